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

use mq_protocol::cluster::{ItemRef, ItemResult, RecallCommand, RecallResult, item_result::Code};
use mq_protocol::message::Place as Pointer;
use mq_protocol::message::place::Source;
use mq_store::item::{ITEM_HEADER_LEN, ItemView};
use mq_store::{LogOffset, QueueId, Unit, WriteBatch};

use super::keys::{
    CorruptState, DELAYED, DELAYED_COUNT, KeyReader, OUTCOME_TIMES, OUTCOMES, OUTCOMES_COUNT, TIMERS,
    queue_key,
};
use super::machine::{Effects, Machine, code_only, stored, undecodable};
use super::message::MessageMeta;
use super::queue_ranges;
use super::schedule::{Entry, Families, decode_time_key};
use super::types::{FrameHead, ItemId, LogTime, MachineError, StoredLocation};

/// Delayed messages, by due time.
pub(crate) const TIMER_FAMILIES: Families =
    Families { by_id: DELAYED, by_time: TIMERS, count: DELAYED_COUNT };

/// Outcomes of pending messages, by lease time.
pub(crate) const OUTCOME_FAMILIES: Families =
    Families { by_id: OUTCOMES, by_time: OUTCOME_TIMES, count: OUTCOMES_COUNT };
/// Maximum number of outcomes kept.
pub(crate) const MAX_OUTCOMES: u64 = 1_000_000;
/// How long an outcome is kept, in milliseconds of lease time.
const OUTCOME_AGE_MS: u64 = 24 * 60 * 60 * 1_000;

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
        let mut numbers = KeyReader(value);
        let queue = numbers.queue()?;
        let (offset, size) = (LogOffset(numbers.u64()?), numbers.u32()?);
        let tag_hash = numbers.u64()?.cast_signed();
        Some(Self { queue, unit: Unit { offset, size, tag_hash } })
    }

    /// Returns whether `pointer` refers to this target.
    pub(crate) fn matches(&self, pointer: &Pointer<'_>) -> bool {
        let Pointer { topic_id, incarnation, queue, target_size, target_offset, tag_hash, .. } = *pointer;
        let unit = Unit { offset: LogOffset(target_offset), size: target_size, tag_hash };
        *self == Self { queue: QueueId::new(topic_id, incarnation, queue), unit }
    }

    /// Builds the pointer that makes the message visible.
    pub(crate) fn pointer<'a>(&self, source: Source, source_key: &'a [u8]) -> Pointer<'a> {
        Pointer {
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
pub(crate) fn unit_of(frame: LogOffset, item: &ItemView, pointer: &Pointer<'_>) -> (QueueId, Unit) {
    let offset = LogOffset(frame.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
    let unit = Unit { offset, size: pointer.target_size, tag_hash: pointer.tag_hash };
    (QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue), unit)
}

/// Converts a command's item reference.
pub(crate) fn item_at(message: Option<ItemRef>) -> Option<ItemId> {
    message.map(|ItemRef { index, item }| ItemId { index, item })
}

impl Machine {
    /// Schedules a message to become visible at `due`.
    pub(super) fn delay(
        &mut self,
        meta: &MessageMeta,
        (place, due): (StoredLocation, u64),
        unit: Unit,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) {
        let value = PointerTarget { queue: meta.queue, unit }.encode().to_vec();
        self.timers.insert(Entry { time: due, id: place.at, value }, batch);
        self.needs.wait(unit.offset, (place.at, unit.size), batch);
        effects.timer = Some(effects.timer.map_or(due, |earliest| earliest.min(due)));
    }

    /// Applies a pointer: appends its target to a queue if its source entry still exists.
    pub(super) fn place(
        &mut self,
        (head, number): (FrameHead, u32),
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        let pointer = Pointer::parse(&item.body).map_err(|error| undecodable(item, error))?;
        let (queue, unit) = unit_of(head.offset, item, &pointer);
        let queue_exists = self.topics.range(queue).is_some();
        let original = LogOffset(pointer.target_offset);
        // Resolve first: removing the source entry may drop the relocation mapping.
        let record = self.needs.place(original)?;
        let ended = self.end_source(&pointer, (head.at(), queue_exists), batch, effects)?;
        let offset = match ended.and_then(|()| self.topics.assign_to(queue, &unit)) {
            Ok(offset) => offset,
            Err(code) => {
                queue_ranges::unplaced(unit.offset, batch);
                return Ok(code_only(code));
            }
        };
        effects.units.push((queue, offset, unit));
        self.needs.show((original, record), (unit.offset, unit.size), batch);
        self.retained.write().stored(head.store_time);
        effects.wake.insert(queue.topic_id);
        let at = ItemId { index: head.index, item: number };
        let place = StoredLocation {
            queue,
            queue_offset: offset,
            item_offset: unit.offset,
            store_time: head.store_time,
            at,
        };
        Ok(stored(place, false))
    }

    /// Removes the source entry of a pointer. An inner error voids the pointer. A delayed message is removed
    /// even if its topic was deleted.
    fn end_source(
        &mut self,
        pointer: &Pointer<'_>,
        (at, queue_exists): (LogTime, bool),
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<Result<(), Code>, MachineError> {
        match pointer.source {
            Source::Delay => self.end_delay(pointer, batch),
            Source::Transaction => self.end_half(pointer, queue_exists, at, batch),
            Source::DeadLetter if !queue_exists => Ok(Err(Code::UnknownTopic)),
            Source::DeadLetter => Ok(self.end_delivery(pointer, at, batch, effects)),
            Source::SendBack => Ok(Err(Code::SourceGone)),
        }
    }

    fn end_delay(
        &mut self,
        pointer: &Pointer<'_>,
        batch: &mut WriteBatch,
    ) -> Result<Result<(), Code>, MachineError> {
        let Some((due, at)) = decode_time_key(pointer.source_key) else { return Ok(Err(Code::Invalid)) };
        if due > self.retained.read().due_time() {
            return Ok(Err(Code::NotDue));
        }
        let Some(entry) = self.timers.get(at)?.filter(|entry| entry.time == due) else {
            return Ok(Err(Code::SourceGone));
        };
        let target = PointerTarget::decode(&entry.value).ok_or_else(|| CorruptState::new(TIMERS))?;
        if !target.matches(pointer) {
            return Ok(Err(Code::Invalid));
        }
        self.timers.remove(&entry, batch);
        self.needs.end_wait(target.unit.offset, batch)?;
        Ok(Ok(()))
    }

    /// Recalls a delayed message, for its producer or because its topic was deleted.
    pub(super) fn recall(
        &mut self,
        command: &RecallCommand,
        now: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<ItemResult, MachineError> {
        let Some(at) = item_at(command.message) else { return Ok(code_only(Code::Invalid)) };
        let pending = self.timers.get(at)?;
        let target = match &pending {
            Some(entry) => {
                Some(PointerTarget::decode(&entry.value).ok_or_else(|| CorruptState::new(TIMERS))?)
            }
            None => match self.outcome(at)? {
                Some((Outcome::Recalled, target)) => Some(target),
                _ => None,
            },
        };
        let incarnation = (command.topic_id, command.incarnation);
        let living = self.topics.living(incarnation.0, incarnation.1).is_some();
        // The proposer may have had a stale view of the topics.
        if command.abandoned && living {
            return Ok(code_only(Code::Invalid));
        }
        let target = target.filter(|PointerTarget { queue, .. }| (queue.topic_id, queue.incarnation) == incarnation);
        let Some(mut target) = target else { return Ok(code_only(Code::SourceGone)) };
        if let Some(entry) = pending {
            self.timers.remove(&entry, batch);
            // The relocation mapping is dropped, so keep the current offset.
            target.unit.offset = self.needs.end_wait(target.unit.offset, batch)?;
            // Recalls for a deleted topic are never retried.
            if living {
                self.remember(at, (Outcome::Recalled, target), now, batch)?;
            }
        }
        let recall = Some(RecallResult { item_offset: target.unit.offset.0 });
        Ok(ItemResult { recall, ..ItemResult::default() })
    }

    /// Returns the recorded outcome of a pending message.
    pub(super) fn outcome(&self, at: ItemId) -> Result<Option<(Outcome, PointerTarget)>, MachineError> {
        let Some(entry) = self.outcomes.get(at)? else { return Ok(None) };
        let known = entry.value.split_first().and_then(|(outcome, target)| {
            Some((Outcome::try_from(*outcome).ok()?, PointerTarget::decode(target)?))
        });
        Ok(Some(known.ok_or_else(|| CorruptState::new(OUTCOME_TIMES))?))
    }

    /// Records an outcome and evicts those beyond the age and count limits.
    pub(super) fn remember(
        &mut self,
        at: ItemId,
        (outcome, target): (Outcome, PointerTarget),
        now: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), MachineError> {
        let value = [&[outcome as u8][..], &target.encode()].concat();
        self.outcomes.insert(Entry { time: now.lease_time, id: at, value }, batch);
        while let Some(first) = self.outcomes.first()? {
            let old = first.time.saturating_add(OUTCOME_AGE_MS) < now.lease_time;
            if !old && self.outcomes.len() <= self.max_outcomes {
                break;
            }
            self.outcomes.remove(&first, batch);
        }
        Ok(())
    }
}
