//! Pointers, which make a pending (delayed or half) message visible in its queue.
//!
//! ```text
//! value of `timers`          target 32 bytes
//! value of `outcome_times`   outcome u8, target 32 bytes
//! target                     queue 12, item offset u64, record size u32, tag hash i64   big-endian
//! ```
//!
//! Invariants:
//! - A pending message has one state entry, which its pointer removes in the same step. It therefore becomes
//!   visible once, or never if recalled.
//! - An outcome is kept for at least 24 hours of lease time, unless 1,000,000 newer ones follow. The oldest
//!   are evicted when another is added.
//! - A pointer whose source or topic no longer exists gets no queue offset.

use mq_protocol::cluster::ItemRef;
use mq_protocol::message::MessagePointer;
use mq_protocol::message::pointer::Source;
use mq_store::item::{ITEM_HEADER_LEN, ItemView};
use mq_store::{LogOffset, QueueId, Unit};

use super::keys::{
    CorruptState, DELAYED, DELAYED_COUNT, KeyReader, OUTCOME_TIMES, OUTCOMES, OUTCOMES_COUNT, TIMERS,
    queue_key,
};
use super::schedule::Families;
use super::types::ItemId;

/// Delayed messages, by due time.
pub(crate) const TIMER_FAMILIES: Families =
    Families { by_id: DELAYED, by_time: TIMERS, count: DELAYED_COUNT };

/// Outcomes of pending messages, by lease time.
pub(crate) const OUTCOME_FAMILIES: Families =
    Families { by_id: OUTCOMES, by_time: OUTCOME_TIMES, count: OUTCOMES_COUNT };
/// Maximum number of outcomes kept.
pub(crate) const MAX_OUTCOMES: u64 = 1_000_000;
/// How long an outcome is kept, in milliseconds of lease time.
pub(super) const OUTCOME_AGE_MS: u64 = 24 * 60 * 60 * 1_000;

/// Queue offset of a message that has none yet.
pub(crate) const NO_OFFSET: u64 = u64::MAX;

pub(crate) const TARGET_LEN: usize = 32;

/// Final state of a pending message. The discriminants are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Outcome {
    /// Recalled by its producer.
    Recalled = 1,
    /// Its transaction was committed.
    Committed = 2,
    /// Its transaction was rolled back, or its topic deleted.
    RolledBack = 3,
    /// Its transaction expired after the last check.
    Expired = 4,
}

impl TryFrom<u8> for Outcome {
    type Error = CorruptState;

    fn try_from(value: u8) -> Result<Self, CorruptState> {
        match value {
            1 => Ok(Self::Recalled),
            2 => Ok(Self::Committed),
            3 => Ok(Self::RolledBack),
            4 => Ok(Self::Expired),
            _ => Err(CorruptState::new(OUTCOME_TIMES)),
        }
    }
}

/// A pending message and its destination queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PointerTarget {
    pub queue: QueueId,
    pub unit: Unit,
}

impl PointerTarget {
    pub(crate) fn encode(&self) -> [u8; TARGET_LEN] {
        let mut bytes = [0; TARGET_LEN];
        bytes[..12].copy_from_slice(&queue_key(self.queue));
        bytes[12..20].copy_from_slice(&self.unit.offset.0.to_be_bytes());
        bytes[20..24].copy_from_slice(&self.unit.size.to_be_bytes());
        bytes[24..].copy_from_slice(&self.unit.tag_hash.to_be_bytes());
        bytes
    }

    /// Decodes the prefix of a schedule entry's value.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = KeyReader(value);
        let queue = reader.queue()?;
        let (offset, size) = (LogOffset(reader.u64()?), reader.u32()?);
        let tag_hash = reader.u64()?.cast_signed();
        Some(Self { queue, unit: Unit { offset, size, tag_hash } })
    }

    /// Returns whether `pointer` refers to this target.
    pub(crate) fn matches(&self, pointer: &MessagePointer<'_>) -> bool {
        let MessagePointer { topic_id, incarnation, queue, target_size, target_offset, tag_hash, .. } =
            *pointer;
        let unit = Unit { offset: LogOffset(target_offset), size: target_size, tag_hash };
        *self == Self { queue: QueueId::new(topic_id, incarnation, queue), unit }
    }

    /// Builds the pointer that makes the message visible.
    pub(crate) fn pointer<'a>(&self, source: Source, source_key: &'a [u8]) -> MessagePointer<'a> {
        MessagePointer {
            topic_id: self.queue.topic_id,
            incarnation: self.queue.incarnation,
            queue: self.queue.queue,
            target_size: self.unit.size,
            target_offset: self.unit.offset.0,
            tag_hash: self.unit.tag_hash,
            source,
            source_key,
            attempt: 0,
            overlay: &[],
        }
    }
}

/// Returns the destination queue and the unit of a pointer.
pub(crate) fn unit_of(frame: LogOffset, item: &ItemView, pointer: &MessagePointer<'_>) -> (QueueId, Unit) {
    let offset = LogOffset(frame.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
    let unit = Unit { offset, size: pointer.target_size, tag_hash: pointer.tag_hash };
    (QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue), unit)
}

/// Converts a command's item reference.
pub(crate) fn item_at(message: Option<ItemRef>) -> Option<ItemId> {
    message.map(|ItemRef { index, item }| ItemId { index, item })
}
