//! Finds the log items that refer to a message: its record, and the pointers and copies that deliver it later.

use std::sync::Arc;

use mq_protocol::cluster::explain_message_request::By;
use mq_protocol::command;
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::tag::addressee;
use mq_protocol::message::{MessageItem, MessagePointer, Record, Release};
use mq_store::commit_log::FRAME_HEADER_LEN;
use mq_store::item::{ITEM_HEADER_LEN, padded};
use mq_store::{ItemRead, LogOffset, QueueId};

use super::Inquiry;
use crate::group::consume::read;
use crate::model::{BrokerError, origin_topic};
use crate::service::admin::messages::{check_deadline, indexed};
use crate::state::Topic;
use crate::state::pins::pending_id;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::Entry;
use crate::state::send_back::SentBack;
use crate::state::types::ItemId;

/// The newest index entries that a request examines in each topic.
const ITEMS_MAX: usize = 256;
/// The delayed messages that a request examines for records that the index no longer covers, and those that it reads.
const SCAN_MAX: (usize, usize) = (1_024, 100_000);

/// The items of one message, oldest first.
pub(super) type Trail = Vec<Item>;

pub(super) struct Item {
    pub topic: Arc<Topic>,
    /// The topic that the message was first sent to.
    pub origin_topic: String,
    pub queue: QueueId,
    /// `None` for a delayed or half message that no pointer has put in the queue.
    pub offset: Option<u64>,
    /// The schedules' id of such a message.
    pub pending: Option<ItemId>,
    pub physical: LogOffset,
    record: LogOffset,
    pub redriven: bool,
    pub store_time: u64,
    pub failed_attempts: u32,
    pub properties: Vec<u8>,
    pub message_id: String,
    pub keys: Vec<String>,
    pub tag: String,
    pub message_group: String,
}

impl Inquiry {
    /// Returns the trails, oldest first, and whether older ones may be missing.
    pub(super) fn trails(&self) -> Result<(Vec<Trail>, bool), BrokerError> {
        let (By::MessageId(key) | By::Key(key)) = &self.by;
        let own =
            [&self.retries, &self.dead_letters].into_iter().flatten().filter(|own| own.id != self.topic.id);
        let (mut found, mut truncated) = (Vec::new(), false);
        for topic in own.chain([&self.topic]) {
            let offsets = indexed(&self.view, topic, key, ITEMS_MAX, self.deadline)?;
            truncated |= offsets.len() >= ITEMS_MAX;
            for offset in offsets {
                found.extend(self.item(topic, offset, None)?);
            }
        }
        if found.is_empty() {
            found = self.relocated()?;
        }
        found.sort_unstable_by_key(|item| item.physical);
        let mut trails: Vec<Trail> = Vec::new();
        for item in found {
            // Remoting consumers also store copies of a message in their own topics.
            let is_copy =
                |other: &Item| item.topic.id != self.topic.id && other.message_id == item.message_id;
            let of_record =
                trails.iter().rposition(|trail| trail.iter().any(|other| other.record == item.record));
            match of_record.or_else(|| trails.iter().rposition(|trail| trail.iter().any(is_copy))) {
                Some(index) => {
                    trails[index].retain(|other| other.offset.is_some() || other.record != item.record);
                    trails[index].push(item);
                }
                None => trails.push(vec![item]),
            }
        }
        Ok((trails, truncated))
    }

    /// Finds delayed messages that were relocated, which no index covers.
    fn relocated(&self) -> Result<Vec<Item>, BrokerError> {
        let floor = self.view.floor().offset;
        if floor == LogOffset(0) {
            return Ok(Vec::new());
        }
        let record = |entry: &Entry| {
            let target =
                PointerTarget::decode(&entry.value).filter(|_| SentBack::from_entry(entry).is_none())?;
            (target.queue.topic_id == self.topic.id && target.unit.offset < floor)
                .then_some(target.unit.offset)
        };
        let (entries, _) =
            self.view.shared().timers.scan_page(&[], SCAN_MAX, |entry| record(entry).is_some())?;
        let items = entries
            .iter()
            .filter_map(|entry| self.item(&self.topic, record(entry)?, Some(entry.id)).transpose());
        items.collect()
    }

    /// Reads an item. Returns `None` if it is another message, had no effect, or is not for the consumer group.
    fn item(
        &self,
        topic: &Arc<Topic>,
        physical: LogOffset,
        id: Option<ItemId>,
    ) -> Result<Option<Item>, BrokerError> {
        check_deadline("the message lookup", self.deadline)?;
        let shared = self.view.shared();
        let (Some(raw), Some(stored)) =
            (shared.records.read(physical)?, read::read_one(&shared.records, physical)?)
        else {
            return Ok(None);
        };
        let record = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
        let encoded = stored.properties()?;
        let properties = Properties::parse(&encoded).map_err(BrokerError::malformed_record)?;
        let matches = match &self.by {
            By::Key(key) => properties.keys().contains(key),
            By::MessageId(id) => properties.get(name::UNIQ_KEY) == Some(id.as_str()),
        };
        let origin = properties.get(name::DLQ_ORIGIN_TOPIC).or(properties.get(name::RETRY_TOPIC));
        let pointer = (raw.kind == command::POINTER).then(|| MessagePointer::parse(&raw.body).ok()).flatten();
        let addressee = pointer.and_then(|pointer| addressee(pointer.tag_hash));
        if !matches
            || topic.id != self.topic.id && origin != Some(self.topic.name.as_str())
            || addressee.is_some_and(|id| id != self.consumer.id)
        {
            return Ok(None);
        }
        let (queue, offset, pending) = match read::locate(&shared, physical, &raw)? {
            Some((queue, offset)) => (queue, Some(offset.0), None),
            None if pointer.is_some() => return Ok(None),
            None => {
                let message =
                    MessageItem::parse(&raw.body, raw.flags).map_err(BrokerError::malformed_record)?;
                if message.trailer.release == Release::AtOnce {
                    return Ok(None);
                }
                let queue =
                    QueueId::new(message.trailer.topic_id, message.trailer.incarnation, record.queue_id);
                let id = match id {
                    Some(id) => Some(id),
                    None if physical >= self.view.floor().offset => self.item_id(physical, &raw)?,
                    // A kept file holds the record of a message that has left its schedule until it is rewritten.
                    None => match shared.with_state(|state| pending_id(state, physical))? {
                        None => return Ok(None),
                        id => id,
                    },
                };
                (queue, None, id)
            }
        };
        let text = |key| properties.get(key).unwrap_or_default().to_owned();
        Ok(((queue.topic_id, queue.incarnation) == (topic.id, topic.incarnation)).then(|| Item {
            topic: Arc::clone(topic),
            origin_topic: origin_topic(&record),
            queue,
            offset,
            pending,
            physical,
            record: stored.target,
            redriven: addressee.is_some(),
            store_time: stored.store_time,
            failed_attempts: stored.failed_attempts(&record),
            properties: encoded.to_vec(),
            message_id: text(name::UNIQ_KEY),
            keys: properties.keys(),
            tag: text(name::TAGS),
            message_group: text(name::SHARDING_KEY),
        }))
    }

    /// Finds the number of an item in its frame. After a snapshot or restore, the frame cannot be read by its index.
    fn item_id(&self, physical: LogOffset, item: &ItemRead) -> Result<Option<ItemId>, BrokerError> {
        let shared = self.view.shared();
        let (mut at, mut number) = (item.frame_offset.0 + (FRAME_HEADER_LEN + ITEM_HEADER_LEN) as u64, 0);
        while at < physical.0 {
            at += padded(ITEM_HEADER_LEN + shared.log.read_item(LogOffset(at))?.body.len()) as u64;
            number += 1;
        }
        Ok((at == physical.0).then_some(ItemId { index: item.index.0, item: number }))
    }
}
