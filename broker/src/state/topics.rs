//! Topic commands and queue offset assignment.
//!
//! The record of a deleted topic is kept, so that a recreated topic gets the same id and the next
//! incarnation.

use std::collections::BTreeMap;
use std::sync::Arc;

use mq_protocol::cluster::{TopicCommand, TopicResult, item_result::Code, topic_command::Action};
use mq_protocol::{feature_level, topic_type};
use mq_store::seeded::{self, Bug};
use mq_store::{LogOffset, QueueId, QueueOffset, QueueRun, State, Unit, WriteBatch, running_digest};
use prost::Message;

use super::catalog::{READ, Topic, WRITE, full_name};
use super::keys::{KeyReader, QUEUES, TOPICS, queue_key};
use super::size::Size;
use super::types::{MachineError, load_family};

pub use mq_protocol::placement::DEFAULT_QUEUES;

/// Maximum number of queues of a topic.
pub const MAX_QUEUES: u32 = 1_024;
/// Maximum length of a namespace or name in bytes. Stricter validation happens before proposing.
pub(crate) const MAX_NAME: usize = 255;
const NORMAL: u32 = 1;

/// Value in family `topics`. Its field names appear in dump output.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TopicRecord {
    #[prost(string, tag = "1")]
    namespace: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint32, tag = "3")]
    incarnation: u32,
    #[prost(bool, tag = "4")]
    living: bool,
    #[prost(uint32, tag = "5")]
    queues: u32,
    #[prost(uint32, tag = "6")]
    permission: u32,
    #[prost(uint32, tag = "7")]
    message_type: u32,
    #[prost(uint32, tag = "8")]
    write_queues: u32,
    #[prost(string, repeated, tag = "9")]
    placement: Vec<String>,
}

#[derive(Debug)]
struct Entry {
    topic: Arc<Topic>,
    living: bool,
    next: Vec<QueueTail>,
}

impl Entry {
    fn record(&self) -> TopicRecord {
        let topic = &self.topic;
        TopicRecord {
            namespace: topic.namespace.clone(),
            name: topic.name.clone(),
            incarnation: topic.incarnation,
            living: self.living,
            queues: topic.queues,
            permission: topic.permission,
            message_type: topic.message_type,
            write_queues: topic.write_queues,
            placement: topic.placement.clone(),
        }
    }
}

/// Effect of a topic command.
#[derive(Debug)]
pub(crate) enum Changed {
    /// Created or updated.
    Put(Arc<Topic>),
    Deleted(Arc<Topic>),
    Nothing,
}

/// All topics, by id; id 1 comes first.
#[derive(Debug, Default)]
pub(crate) struct Topics {
    entries: Vec<Entry>,
    ids: BTreeMap<String, u32>,
    /// Queues whose next offset is not in the store yet.
    dirty: Vec<(u32, u32)>,
}

impl Topics {
    pub(crate) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_family(state, TOPICS, |key, value| loaded.load_topic(key, value))?;
        load_family(state, QUEUES, |key, value| loaded.load_queue(key, value))?;
        Ok(loaded)
    }

    fn load_topic(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let id = KeyReader(key).u32()?;
        let record = TopicRecord::decode(value).ok()?;
        if id as usize != self.entries.len() + 1 {
            return None;
        }
        self.ids.insert(full_name(&record.namespace, &record.name), id);
        let living = record.living;
        let topic = Topic {
            namespace: record.namespace,
            name: record.name,
            id,
            incarnation: record.incarnation,
            queues: record.queues,
            permission: record.permission,
            message_type: record.message_type,
            write_queues: record.write_queues,
            placement: record.placement,
        };
        let next = if living { vec![QueueTail::default(); topic.queues as usize] } else { Vec::new() };
        self.entries.push(Entry { topic: Arc::new(topic), living, next });
        Some(())
    }

    fn load_queue(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let queue = KeyReader(key).queue()?;
        let entry = self.get_mut(queue.topic_id, queue.incarnation)?;
        *entry.next.get_mut(queue.queue as usize)? = QueueTail::decode(KeyReader(value))?;
        Some(())
    }

    fn entry(&self, id: u32) -> Option<&Entry> {
        self.entries.get((id as usize).checked_sub(1)?)
    }

    fn get_mut(&mut self, id: u32, incarnation: u32) -> Option<&mut Entry> {
        let entry = self.entries.get_mut((id as usize).checked_sub(1)?)?;
        (entry.living && entry.topic.incarnation == incarnation).then_some(entry)
    }

    /// Returns this incarnation of a topic unless it was deleted.
    pub(crate) fn get(&self, id: u32, incarnation: u32) -> Option<&Topic> {
        let entry = self.entry(id)?;
        (entry.living && entry.topic.incarnation == incarnation).then_some(&*entry.topic)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.entries.iter().filter(|entry| entry.living).map(|entry| &entry.topic)
    }

    /// Returns the minimum and next offset of a queue.
    pub(crate) fn range(&self, queue: QueueId) -> Option<(u64, u64)> {
        let entry = self.entry(queue.topic_id)?;
        let exists = entry.living && entry.topic.incarnation == queue.incarnation;
        entry.next.get(queue.queue as usize).filter(|_| exists).map(|tail| (tail.min, tail.next))
    }

    /// Raises a queue's minimum offset, returning the old one if it changed.
    pub(crate) fn raise(&mut self, queue: QueueId, min: u64, batch: &mut WriteBatch) -> Option<u64> {
        let tail = self.tail_mut(queue)?;
        let (before, min) = (tail.min, min.min(tail.next));
        if min <= before {
            return None;
        }
        tail.min = min;
        batch.put(QUEUES, &queue_key(queue), &tail.encode());
        Some(before)
    }

    /// Adds the entry that was just assigned to its queue's size.
    pub(crate) fn count(&mut self, queue: QueueId, size: Size) {
        if let Some(tail) = self.tail_mut(queue) {
            tail.size += size;
            tail.run_size += size;
        }
    }

    /// Subtracts dropped runs from their queue's size. Raising its minimum stores that.
    pub(crate) fn uncount(&mut self, queue: QueueId, size: Size) {
        if let Some(tail) = self.tail_mut(queue) {
            tail.size -= size;
        }
    }

    fn tail_mut(&mut self, queue: QueueId) -> Option<&mut QueueTail> {
        self.get_mut(queue.topic_id, queue.incarnation)?.next.get_mut(queue.queue as usize)
    }

    /// Returns the next offset of every queue.
    pub(crate) fn all_next(&self) -> BTreeMap<QueueId, QueueOffset> {
        let living = self.entries.iter().filter(|entry| entry.living);
        living
            .flat_map(|entry| {
                (0..).zip(&entry.next).map(|(queue, tail)| {
                    (QueueId::new(entry.topic.id, entry.topic.incarnation, queue), QueueOffset(tail.next))
                })
            })
            .collect()
    }

    /// Returns each queue's run in the active segment, which starts at `segment`.
    pub(crate) fn tails(&self, segment: LogOffset) -> Vec<QueueRun> {
        let living = self.entries.iter().filter(|entry| entry.living);
        let runs = living.flat_map(|entry| {
            let id = |queue| QueueId::new(entry.topic.id, entry.topic.incarnation, queue);
            (0..).zip(&entry.next).map(move |(queue, tail)| tail.run(id(queue), segment))
        });
        runs.collect()
    }

    /// Closes and returns the non-empty runs of the sealed `segment`, and starts new ones.
    pub(crate) fn roll(&mut self, segment: LogOffset) -> Vec<(QueueRun, Size)> {
        let mut runs = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.living) {
            let Topic { id, incarnation, .. } = *entry.topic;
            for (queue, tail) in (0..).zip(&mut entry.next) {
                if tail.rolled == tail.next {
                    continue;
                }
                runs.push((
                    tail.run(QueueId::new(id, incarnation, queue), segment),
                    std::mem::take(&mut tail.run_size),
                ));
                (tail.rolled, tail.rolled_digest) = (tail.next, tail.digest);
                if !std::mem::replace(&mut tail.dirty, true) {
                    self.dirty.push((id, queue));
                }
            }
        }
        runs
    }

    /// Assigns the next offset of a writable queue to a message.
    pub(crate) fn assign(&mut self, queue: QueueId, unit: &Unit) -> Result<QueueOffset, Code> {
        self.check_writable(queue)?;
        self.assign_to(queue, unit)
    }

    /// Checks that the queue exists and its topic is writable.
    pub(crate) fn check_writable(&self, queue: QueueId) -> Result<(), Code> {
        let topic = self.get(queue.topic_id, queue.incarnation).ok_or(Code::UnknownTopic)?;
        match topic.writable() {
            _ if queue.queue >= topic.queues => Err(Code::UnknownTopic),
            true => Ok(()),
            false => Err(Code::NotWritable),
        }
    }

    /// Like [`Topics::assign`], for a message accepted earlier: the topic need not be writable.
    pub(crate) fn assign_to(&mut self, queue: QueueId, unit: &Unit) -> Result<QueueOffset, Code> {
        let tail = self.tail_mut(queue).ok_or(Code::UnknownTopic)?;
        let offset = QueueOffset(tail.next);
        tail.next += 1;
        tail.digest = running_digest(tail.digest, unit);
        if !std::mem::replace(&mut tail.dirty, true) {
            self.dirty.push((queue.topic_id, queue.queue));
        }
        Ok(offset)
    }

    /// Writes the queue tails changed since the last flush.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        for (id, queue) in std::mem::take(&mut self.dirty) {
            let Some(entry) = self.entries.get_mut((id as usize) - 1) else { continue };
            // The topic may since have been deleted, or recreated with fewer queues.
            if let Some(tail) = entry.next.get_mut(queue as usize)
                && std::mem::replace(&mut tail.dirty, false)
            {
                let key = queue_key(QueueId::new(id, entry.topic.incarnation, queue));
                batch.put(QUEUES, &key, &tail.encode());
            }
        }
    }

    /// Applies a topic command by the rules of the feature `level`.
    pub(crate) fn command(
        &mut self,
        command: &TopicCommand,
        level: u32,
        batch: &mut WriteBatch,
    ) -> Result<(TopicResult, Changed), (Code, String)> {
        check_names(&command.namespace, &command.name).map_err(|detail| (Code::Invalid, detail))?;
        let id = self.ids.get(&full_name(&command.namespace, &command.name)).copied();
        let living = id.and_then(|id| self.entry(id)).is_some_and(|entry| entry.living);
        match command.action() {
            Action::Create if living => Err((Code::Exists, String::new())),
            Action::Upsert if living => self.change(id.unwrap_or_default(), command, level, batch),
            Action::Create | Action::Upsert => self.create(id, command, level, batch),
            Action::Delete if living => Ok(self.delete(id.unwrap_or_default(), batch)),
            Action::Delete => Err((Code::UnknownTopic, String::new())),
            Action::Unspecified => Err((Code::Invalid, "missing action".to_owned())),
        }
    }

    fn create(
        &mut self,
        id: Option<u32>,
        command: &TopicCommand,
        level: u32,
        batch: &mut WriteBatch,
    ) -> Result<(TopicResult, Changed), (Code, String)> {
        let base = Topic {
            namespace: command.namespace.clone(),
            name: command.name.clone(),
            id: id.unwrap_or(self.entries.len() as u32 + 1),
            incarnation: id.and_then(|id| self.entry(id)).map_or(0, |entry| entry.topic.incarnation) + 1,
            queues: DEFAULT_QUEUES,
            permission: READ | WRITE,
            message_type: NORMAL,
            write_queues: 0,
            placement: Vec::new(),
        };
        let mut topic = merge_settings(base, command).map_err(|detail| (Code::Invalid, detail))?;
        if level >= feature_level::TOPIC_PLACEMENT {
            merge_placement(&mut topic, command).map_err(|detail| (Code::Invalid, detail))?;
        }
        let mut next = vec![QueueTail::default(); topic.queues as usize];
        if let Some(old) = id.and_then(|id| self.entry(id)).filter(|_| seeded::has(Bug::DeletedTopicVisible))
        {
            // Takes over the queues of the deleted topic.
            topic.incarnation = old.topic.incarnation;
            topic.queues = topic.queues.max(old.topic.queues);
            next.clone_from(&old.next);
            next.resize(topic.queues as usize, QueueTail::default());
        }
        let entry = Entry { topic: Arc::new(topic), living: true, next };
        self.ids.insert(full_name(&command.namespace, &command.name), entry.topic.id);
        let id = entry.topic.id;
        match self.entries.get_mut(id as usize - 1) {
            Some(old) => *old = entry,
            None => self.entries.push(entry),
        }
        Ok(self.write_topic(id, 0, batch))
    }

    fn change(
        &mut self,
        id: u32,
        command: &TopicCommand,
        level: u32,
        batch: &mut WriteBatch,
    ) -> Result<(TopicResult, Changed), (Code, String)> {
        let old = Arc::clone(&self.entries[id as usize - 1].topic);
        let topic = updated(&old, command, level).map_err(|detail| (Code::Invalid, detail))?;
        if topic == *old {
            let result = TopicResult { id, incarnation: old.incarnation, changed: false };
            return Ok((result, Changed::Nothing));
        }
        let entry = &mut self.entries[id as usize - 1];
        entry.next.resize(topic.queues as usize, QueueTail::default());
        entry.topic = Arc::new(topic);
        Ok(self.write_topic(id, old.queues, batch))
    }

    /// Writes the topic record and the queues starting at `first_new`.
    fn write_topic(&self, id: u32, first_new: u32, batch: &mut WriteBatch) -> (TopicResult, Changed) {
        let entry = &self.entries[id as usize - 1];
        let incarnation = entry.topic.incarnation;
        batch.put(TOPICS, &id.to_be_bytes(), &entry.record().encode_to_vec());
        for queue in first_new..entry.topic.queues {
            let key = queue_key(QueueId::new(id, incarnation, queue));
            batch.put(QUEUES, &key, &QueueTail::default().encode());
        }
        (TopicResult { id, incarnation, changed: true }, Changed::Put(Arc::clone(&entry.topic)))
    }

    fn delete(&mut self, id: u32, batch: &mut WriteBatch) -> (TopicResult, Changed) {
        let entry = &mut self.entries[id as usize - 1];
        entry.living = false;
        if !seeded::has(Bug::DeletedTopicVisible) {
            entry.next.clear();
        }
        let incarnation = entry.topic.incarnation;
        batch.put(TOPICS, &id.to_be_bytes(), &entry.record().encode_to_vec());
        for queue in 0..entry.topic.queues {
            batch.delete(QUEUES, &queue_key(QueueId::new(id, incarnation, queue)));
        }
        (TopicResult { id, incarnation, changed: true }, Changed::Deleted(Arc::clone(&entry.topic)))
    }
}

/// Validates the settings in `command` and applies them to `topic`.
fn merge_settings(mut topic: Topic, command: &TopicCommand) -> Result<Topic, String> {
    if let Some(queues) = command.queues {
        if !(1..=MAX_QUEUES).contains(&queues) {
            return Err(format!("invalid queue count {queues}: must be 1 to {MAX_QUEUES}"));
        }
        topic.queues = queues;
    }
    if let Some(permission) = command.permission {
        if permission & !(READ | WRITE) != 0 {
            return Err(format!("invalid permission {permission}: bits are {READ} (read), {WRITE} (write)"));
        }
        topic.permission = permission;
    }
    if let Some(message_type) = command.message_type {
        if !topic_type::is_known(message_type) {
            return Err(format!(
                "invalid message type {message_type}: must be 1 to 6 or {}",
                topic_type::MIXED
            ));
        }
        topic.message_type = message_type;
    }
    Ok(topic)
}

/// Applies the write queues and the placement in `command`. A queue count alone sets the write queues.
fn merge_placement(topic: &mut Topic, command: &TopicCommand) -> Result<(), String> {
    if let Some(count) = command.write_queues.or(command.queues) {
        if count > topic.queues {
            return Err(format!("invalid write queue count {count}: the topic has {} queues", topic.queues));
        }
        topic.write_queues = if count == topic.queues { 0 } else { count };
    }
    if !topic_type::takes_fifo(topic.message_type) {
        topic.placement.clear();
    } else if !command.placement.is_empty() {
        topic.placement.clone_from(&command.placement);
        topic.placement.sort();
        topic.placement.dedup();
    }
    Ok(())
}

/// Returns the topic that `command` makes of `old`. Queues are never removed, because they may hold messages or be
/// the destination of delayed and half messages.
fn updated(old: &Topic, command: &TopicCommand, level: u32) -> Result<Topic, String> {
    let mut topic = merge_settings(old.clone(), command)?;
    if level >= feature_level::TOPIC_PLACEMENT {
        topic.queues = topic.queues.max(old.queues);
        merge_placement(&mut topic, command)?;
    } else if topic.queues < old.queues {
        return Err(format!(
            "cannot shrink the topic from {} to {} queues below feature level {}",
            old.queues,
            topic.queues,
            feature_level::TOPIC_PLACEMENT
        ));
    }
    if !topic_type::takes_fifo(topic.message_type) || command.allow_reorder {
        return Ok(topic);
    }
    let change = if topic.write_queue_count() != old.write_queue_count() {
        format!("from {} to {} queues", old.write_queue_count(), topic.write_queue_count())
    } else if !old.placement.is_empty() && topic.placement != old.placement {
        format!("from the broker groups {:?} to {:?}", old.placement, topic.placement)
    } else {
        return Ok(topic);
    };
    Err(format!(
        "changing a FIFO topic {change} would make message groups lose their order; set allow_reorder to proceed"
    ))
}

/// Rejects names that would break the key encoding.
pub(crate) fn check_names(namespace: &str, name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("name must not be empty".to_owned());
    }
    for text in [namespace, name] {
        if text.len() > MAX_NAME {
            return Err(format!("name is {} bytes long, the limit is {MAX_NAME}", text.len()));
        }
        if text.contains('\0') {
            return Err("name must not contain NUL".to_owned());
        }
    }
    Ok(())
}

/// The end of a queue, now and (`rolled`) at the start of the active segment.
#[derive(Clone, Copy, Debug, Default)]
struct QueueTail {
    next: u64,
    /// Running digest of all units.
    digest: u32,
    rolled: u64,
    rolled_digest: u32,
    /// First offset that is not purged.
    min: u64,
    /// Of the entries from `min` on, and from `rolled` on.
    size: Size,
    run_size: Size,
    /// Not in the store yet.
    dirty: bool,
}

impl QueueTail {
    /// Encodes next u64, digest u32, rolled u64, rolled digest u32, min u64, and both sizes unless they are zero.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(80);
        bytes.extend(self.next.to_be_bytes());
        bytes.extend(self.digest.to_be_bytes());
        bytes.extend(self.rolled.to_be_bytes());
        bytes.extend(self.rolled_digest.to_be_bytes());
        bytes.extend(self.min.to_be_bytes());
        if self.size.entries > 0 {
            bytes.extend(self.size.encode());
            bytes.extend(self.run_size.encode());
        }
        bytes
    }

    fn decode(mut reader: KeyReader<'_>) -> Option<Self> {
        let (next, digest) = (reader.u64()?, reader.u32()?);
        let (rolled, rolled_digest, min) = (reader.u64()?, reader.u32()?, reader.u64()?);
        let (size, run_size) = (Size::decode(&mut reader)?, Size::decode(&mut reader)?);
        let valid = reader.rest().is_empty() && rolled <= next && min <= next;
        valid.then_some(Self { next, digest, rolled, rolled_digest, min, size, run_size, dirty: false })
    }

    fn run(&self, id: QueueId, segment: LogOffset) -> QueueRun {
        QueueRun {
            id,
            segment,
            first: QueueOffset(self.rolled),
            next: QueueOffset(self.next),
            digest_before: self.rolled_digest,
            digest: self.digest,
        }
    }
}

/// Decodes a queue's newest run from its value in family `queues`.
pub(crate) fn tail_of(id: QueueId, value: &[u8], segment: LogOffset) -> Option<(QueueRun, Size)> {
    QueueTail::decode(KeyReader(value)).map(|tail| (tail.run(id, segment), tail.run_size))
}

/// Decodes the size of a whole queue from its value in family `queues`.
pub(super) fn size_of(value: &[u8]) -> Option<Size> {
    QueueTail::decode(KeyReader(value)).map(|tail| tail.size)
}
