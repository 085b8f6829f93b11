//! Reads a consumer group's dead letters and proposes the pointers that redrive them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::redrive_result::Outcome;
use mq_protocol::cluster::{DeadLetterInfo, RedriveResult, item_result::Code};
use mq_protocol::command;
use mq_protocol::message::pointer::Source;
use mq_protocol::message::properties::{Properties, PropertiesBuilder, name};
use mq_protocol::message::tag::addressed;
use mq_protocol::message::{MessageItem, MessagePointer, Record};
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_protocol::placement::{queue_of_message_group, rank};
use mq_protocol::plan::is_derived;
use mq_protocol::topic_type::takes_fifo;
use mq_store::item::EncodedItem;
use mq_store::{QueueId, Term, Unit};

use super::ConsumeService;
use super::read::{self, StoredMessage};
use crate::model::{BrokerError, is_remoting_record};
use crate::state::dead_letters::{DeadLetter, dead_letter_topic};
use crate::state::keys::ProgressKey;
use crate::state::redrive::Redrive;
use crate::state::{StateView, SubscriptionGroup, Topic};

/// Maximum redrives that are proposed together.
pub(crate) const BATCH: usize = 256;
/// Record bytes after which a page ends.
const PAGE_BYTES: u64 = 16 << 20;

/// A dead letter and the item that redrives it, or the reason why there is none.
pub(crate) struct Letter {
    pub info: DeadLetterInfo,
    /// With the id of the topic that it is appended to.
    pointer: Result<(u32, EncodedItem), String>,
}

impl Letter {
    /// Returns the id of the topic to which a redrive would append the letter.
    pub(crate) fn destination(&self) -> Option<u32> {
        self.pointer.as_ref().ok().filter(|_| !self.info.redriven).map(|(topic_id, _)| *topic_id)
    }
}

/// The dead letters of a consumer group. They are all in queue 0 of its dead-letter topic.
pub(crate) struct DeadLetterQueue {
    broker_group: String,
    view: StateView,
    consumer: Arc<SubscriptionGroup>,
    pub topic: Arc<Topic>,
    pub id: QueueId,
}

impl DeadLetterQueue {
    /// Returns `None` if the consumer group has never had a dead letter.
    pub(crate) fn of(broker_group: &str, view: &StateView, consumer: Arc<SubscriptionGroup>) -> Option<Self> {
        let topic = view.topic(&consumer.namespace, &dead_letter_topic(&consumer))?;
        let id = QueueId::new(topic.id, topic.incarnation, 0);
        Some(Self { broker_group: broker_group.to_owned(), view: view.clone(), consumer, id, topic })
    }

    /// Restricts `offsets` to those in the queue.
    pub(crate) fn clamp(&self, offsets: Range<u64>) -> Range<u64> {
        let (min, end) = self.view.queue_range(self.id);
        offsets.start.max(min)..offsets.end.min(end)
    }

    /// Counts the letters that have not been redriven.
    pub(crate) fn pending(&self, offsets: Range<u64>) -> u64 {
        let offsets = self.clamp(offsets);
        self.view.shared().redriven.read().pending(self.id, offsets)
    }

    /// Returns up to `max` letters and the offset of the next, if any. Blocks on disk.
    pub(crate) fn page(
        &self,
        offsets: Range<u64>,
        max: usize,
        with_redriven: bool,
    ) -> Result<(Vec<Letter>, Option<u64>), BrokerError> {
        let Range { start: mut offset, end } = self.clamp(offsets);
        let (mut letters, mut bytes) = (Vec::new(), 0);
        loop {
            if !with_redriven {
                offset = self.view.shared().redriven.read().next_pending(self.id, offset);
            }
            if offset >= end || letters.len() >= max || bytes >= PAGE_BYTES {
                return Ok((letters, (offset < end).then_some(offset)));
            }
            if let Some((unit, stored)) = read::read_at(&self.view, self.id, offset)? {
                bytes += u64::from(unit.size);
                letters.push(self.letter(offset, unit, &stored)?);
            }
            offset = (offset + 1).max(self.view.queue_range(self.id).0);
        }
    }

    fn letter(&self, offset: u64, unit: Unit, stored: &StoredMessage) -> Result<Letter, BrokerError> {
        let record = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
        let encoded = stored.properties()?;
        let properties = Properties::parse(&encoded).map_err(BrokerError::malformed_record)?;
        let text =
            |keys: &[&str]| keys.iter().find_map(|key| properties.get(key)).unwrap_or_default().to_owned();
        let info = DeadLetterInfo {
            offset,
            topic: text(&[name::DLQ_ORIGIN_TOPIC, name::RETRY_TOPIC]),
            message_id: text(&[name::UNIQ_KEY, name::DLQ_ORIGIN_MESSAGE_ID]),
            keys: properties.keys(),
            tag: text(&[name::TAGS]),
            message_group: text(&[name::SHARDING_KEY]),
            attempts: stored.failed_attempts(&record),
            store_time: stored.store_time,
            redriven: self.view.shared().redriven.read().contains(self.id, offset),
        };
        let queue = match self.destination(stored, &record, &info)? {
            Ok(queue) => queue,
            Err(reason) => return Ok(Letter { info, pointer: Err(reason) }),
        };
        let mut overlay = PropertiesBuilder::new();
        if record.reconsume_times != 0 {
            overlay.push(name::RECONSUME_TIME, "0").map_err(BrokerError::malformed_record)?;
        }
        // Java's listener sees this topic instead of the retry topic.
        if !info.topic.is_empty() && !info.topic.starts_with(RETRY_PREFIX) && self.retry_queue() == Ok(queue)
        {
            overlay.push(name::RETRY_TOPIC, &info.topic).map_err(BrokerError::malformed_record)?;
        }
        let key = ProgressKey { group: self.consumer.key(), queue: self.id };
        let pointer = MessagePointer {
            topic_id: queue.topic_id,
            incarnation: queue.incarnation,
            queue: queue.queue,
            target_size: unit.size,
            target_offset: stored.target.0,
            tag_hash: addressed(unit.tag_hash, self.consumer.id),
            source: Source::Redrive,
            source_key: &Redrive { key, queue_offset: offset }.encode(),
            attempt: 0,
            overlay: &overlay.finish(),
        };
        let body = pointer.encode().map_err(BrokerError::malformed_record)?;
        let item = EncodedItem::new(command::POINTER, 0, command::VERSION, &[&body]);
        Ok(Letter { info, pointer: Ok((queue.topic_id, item)) })
    }

    /// Returns the queue in which the consumer group gets the message again, or the reason why there is none.
    fn destination(
        &self,
        stored: &StoredMessage,
        record: &Record<'_>,
        info: &DeadLetterInfo,
    ) -> Result<Result<QueueId, String>, BrokerError> {
        let records = &self.view.shared().records;
        let item = records.read(stored.physical_offset)?.filter(|item| item.kind == command::POINTER);
        let delivered_from = item.and_then(|item| {
            let pointer =
                MessagePointer::parse(&item.body).ok().filter(|it| it.source == Source::DeadLetter)?;
            Some(DeadLetter::decode(pointer.source_key)?.key.queue)
        });
        let (topic, queue) = match delivered_from {
            Some(queue) => (self.view.topic_by_id(queue.topic_id), queue.queue),
            None => {
                let Some(item) = records.read(stored.target)? else { return Ok(Err(PURGED.to_owned())) };
                let message =
                    MessageItem::parse(&item.body, item.flags).map_err(BrokerError::malformed_record)?;
                (self.view.topic_by_id(message.trailer.topic_id), record.queue_id)
            }
        };
        let Some(topic) = topic else { return Ok(Err(TOPIC_DELETED.to_owned())) };
        // The letter is a copy, stored by a remoting consumer that did not send the message back, or by a migration.
        if delivered_from.is_none() && topic.id == self.topic.id {
            return Ok(match self.origin_queue(info, record) {
                Some(origin) => origin.or_else(|reason| self.retry_queue().or(Err(reason))),
                None => self.retry_queue(),
            });
        }
        if topic.name.starts_with(DEAD_LETTER_PREFIX) {
            return Ok(Err(format!("it failed in the dead-letter topic {:?}", topic.name)));
        }
        // A topic that was deleted and created again may have fewer queues.
        let queue = QueueId::new(topic.id, topic.incarnation, queue % topic.queues.max(1));
        // A send-back does not record its queue. The group may have read the message in another's dead-letter topic.
        let key = ProgressKey { group: self.consumer.key(), queue };
        if delivered_from.is_none() && self.view.shared().deliveries.lock().progress(&key).is_none() {
            return Ok(self.retry_queue());
        }
        Ok(self.check_owner(&topic, &info.message_group, record).map(|()| queue))
    }

    fn retry_queue(&self) -> Result<QueueId, String> {
        let name = format!("{RETRY_PREFIX}{}", self.consumer.name);
        let topic = self.view.topic(&self.consumer.namespace, &name);
        topic
            .map(|topic| QueueId::new(topic.id, topic.incarnation, 0))
            .ok_or_else(|| format!("the retry topic {name:?} does not exist; start a consumer of the group"))
    }

    /// Returns a queue of the topic that a letter names, if the group subscribes to it. gRPC consumers read no retry topic.
    fn origin_queue(&self, info: &DeadLetterInfo, record: &Record<'_>) -> Option<Result<QueueId, String>> {
        let topic = self
            .view
            .topic(&self.consumer.namespace, &info.topic)
            .filter(|topic| !is_derived(&topic.name))?;
        self.view.subscription(&self.consumer, &topic).filter(|state| !state.ended)?;
        let queue = queue_of_message_group(&info.message_group, topic.write_queue_count());
        Some(
            self.check_owner(&topic, &info.message_group, record)
                .map(|()| QueueId::new(topic.id, topic.incarnation, queue)),
        )
    }

    /// Fails if another broker group has, or may be about to get, the message group. Both would deliver from it at once.
    fn check_owner(&self, topic: &Topic, message_group: &str, record: &Record<'_>) -> Result<(), String> {
        if message_group.is_empty() || !takes_fifo(topic.message_type) {
            return Ok(());
        }
        let (name, here) = (&topic.name, &self.broker_group);
        let is_owner = match is_remoting_record(record) || !self.consumer.ordered {
            // A remoting producer has chosen the broker group itself.
            true => topic.placement.contains(here),
            false => topic.placement.iter().max_by_key(|name| rank(name, message_group)) == Some(here),
        };
        if !topic.placement.is_empty() && !is_owner {
            return Err(format!(
                "its message group in topic {name:?} has moved out of broker group {here:?}; send the message again"
            ));
        }
        // A drain makes the copy read-only before it changes the placement.
        if !topic.writable() {
            return Err(format!(
                "topic {name:?} is read-only in broker group {here:?}, so its message groups may be moving"
            ));
        }
        Ok(())
    }
}

const PURGED: &str = "retention has removed it";
const TOPIC_DELETED: &str = "its topic has been deleted";

impl ConsumeService {
    /// Redrives the letters in order. With `dry_run`, only predicts the results.
    pub(crate) async fn redrive(
        &self,
        letters: Vec<Letter>,
        dry_run: bool,
        term: Term,
        deadline: Instant,
    ) -> Result<Vec<RedriveResult>, BrokerError> {
        let (mut results, mut items) = (Vec::new(), Vec::new());
        for Letter { info, pointer } in letters {
            let (outcome, reason) = match pointer {
                _ if info.redriven => (Outcome::AlreadyRedriven, String::new()),
                Err(reason) => (Outcome::Failed, reason),
                Ok((_, item)) => {
                    items.extend((!dry_run).then_some((results.len(), item)));
                    (Outcome::Redriven, String::new())
                }
            };
            results.push(RedriveResult { letter: Some(info), outcome: outcome as i32, reason });
        }
        for batch in items.chunks(BATCH) {
            let applied = self
                .propose_each(term, batch.iter().map(|(_, item)| item.clone()).collect(), deadline)
                .await?;
            for ((index, _), applied) in batch.iter().zip(applied) {
                let (outcome, reason) = match applied.code() {
                    Code::Ok => (Outcome::Redriven, ""),
                    Code::Exists => (Outcome::AlreadyRedriven, ""),
                    Code::UnknownTopic => (Outcome::Failed, TOPIC_DELETED),
                    Code::UnknownGroup => (Outcome::Failed, "the consumer group has been deleted"),
                    Code::SourceGone => (Outcome::Failed, PURGED),
                    other => (Outcome::Failed, other.as_str_name()),
                };
                let result = &mut results[*index];
                (result.outcome, result.reason) = (outcome as i32, reason.to_owned());
                result.letter.get_or_insert_default().redriven = outcome != Outcome::Failed;
            }
        }
        Ok(results)
    }
}
