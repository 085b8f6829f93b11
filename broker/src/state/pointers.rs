//! Pointers and what they come from: messages that wait in the log, and how they reach their queue.
//!
//! ```text
//! value of `timers`          target 32 bytes
//! value of `outcome_times`   outcome u8, target 32 bytes
//! target                     queue 12, item offset u64, record size u32, tag hash i64   big-endian
//! ```
//!
//! What always holds:
//! * A message that waits has one entry in the state; the pointer that shows it ends this entry in the same step, so it is
//!   shown once, or never if it was taken back.
//! * What became of a message that waited is remembered for 24 hours of lease time at least, unless 1,000,000 others
//!   ended after it; the oldest are forgotten when one more ends.
//! * A pointer whose source is gone, or whose topic is, uses no queue offset.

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

/// What became of messages that waited, by lease time.
pub(crate) const OUTCOME_FAMILIES: Families =
    Families { by_id: OUTCOMES, by_time: OUTCOME_TIMES, count: OUTCOMES_COUNT };
/// Outcomes that are remembered.
pub(crate) const MAX_OUTCOMES: u64 = 1_000_000;
/// Lease time, in milliseconds, for which an outcome is remembered.
const OUTCOME_AGE_MS: u64 = 24 * 60 * 60 * 1_000;

/// Queue offset of a message that has none yet.
pub(crate) const NO_OFFSET: u64 = u64::MAX;

pub(crate) const TARGET_LEN: usize = 32;

/// What became of a message that waited. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Outcome {
    /// Taken back by its producer.
    Recalled = 1,
    /// Its transaction was committed.
    Committed = 2,
    /// Its transaction was rolled back, or its topic deleted.
    RolledBack = 3,
    /// Its transaction was given up after the last check.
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

/// A message that waits in the log, and the queue it is for.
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

    /// From the beginning of an entry's value.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let mut numbers = KeyReader(value);
        let queue = numbers.queue()?;
        let (offset, size) = (LogOffset(numbers.u64()?), numbers.u32()?);
        let tag_hash = numbers.u64()?.cast_signed();
        Some(Self { queue, unit: Unit { offset, size, tag_hash } })
    }

    /// Whether a pointer says of its target what the state says.
    pub(crate) fn matches(&self, pointer: &Pointer<'_>) -> bool {
        let Pointer { topic_id, incarnation, queue, target_size, target_offset, tag_hash, .. } = *pointer;
        let unit = Unit { offset: LogOffset(target_offset), size: target_size, tag_hash };
        *self == Self { queue: QueueId::new(topic_id, incarnation, queue), unit }
    }

    /// The pointer that shows the message.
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

/// The queue of a pointer, and its unit there.
pub(crate) fn unit_of(frame: LogOffset, item: &ItemView, pointer: &Pointer<'_>) -> (QueueId, Unit) {
    let offset = LogOffset(frame.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
    let unit = Unit { offset, size: pointer.target_size, tag_hash: pointer.tag_hash };
    (QueueId::new(pointer.topic_id, pointer.incarnation, pointer.queue), unit)
}

/// A message's place in the log, if the command names one.
pub(crate) fn item_at(message: Option<ItemRef>) -> Option<ItemId> {
    message.map(|ItemRef { index, item }| ItemId { index, item })
}

impl Machine {
    /// Stores a message that is to be shown at `due`.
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

    /// A pointer puts its target into a queue, if what it comes from is still there.
    pub(super) fn place(
        &mut self,
        (head, number): (FrameHead, u32),
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        let pointer = Pointer::parse(&item.body).map_err(|error| undecodable(item, error))?;
        let (queue, unit) = unit_of(head.offset, item, &pointer);
        let there = self.topics.range(queue).is_some();
        let name = LogOffset(pointer.target_offset);
        // Before the message stops waiting, which may be all that knows of the place.
        let record = self.needs.place(name)?;
        let ended = self.end_source(&pointer, (head.at(), there), batch, effects)?;
        let offset = match ended.and_then(|()| self.topics.assign_to(queue, &unit)) {
            Ok(offset) => offset,
            Err(code) => {
                queue_ranges::unplaced(unit.offset, batch);
                return Ok(code_only(code));
            }
        };
        effects.units.push((queue, offset, unit));
        self.needs.show((name, record), (unit.offset, unit.size), batch);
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

    /// Ends the state entry that a pointer comes from; `there`: its queue exists. An error leaves the pointer without
    /// effect. A delayed message whose topic is gone has nothing left to wait for.
    fn end_source(
        &mut self,
        pointer: &Pointer<'_>,
        (at, there): (LogTime, bool),
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<Result<(), Code>, MachineError> {
        match pointer.source {
            Source::Delay => self.end_delay(pointer, batch),
            Source::Transaction => self.end_half(pointer, there, at, batch),
            Source::DeadLetter if !there => Ok(Err(Code::UnknownTopic)),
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

    /// Takes a delayed message back: for its producer, or because its topic is gone.
    pub(super) fn recall(
        &mut self,
        command: &RecallCommand,
        now: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<ItemResult, MachineError> {
        let Some(at) = item_at(command.message) else { return Ok(code_only(Code::Invalid)) };
        let waiting = self.timers.get(at)?;
        let target = match &waiting {
            Some(entry) => {
                Some(PointerTarget::decode(&entry.value).ok_or_else(|| CorruptState::new(TIMERS))?)
            }
            None => match self.outcome(at)? {
                Some((Outcome::Recalled, target)) => Some(target),
                _ => None,
            },
        };
        let life = (command.topic_id, command.incarnation);
        let living = self.topics.living(life.0, life.1).is_some();
        // Whoever proposed it saw the topics as they were.
        if command.abandoned && living {
            return Ok(code_only(Code::Invalid));
        }
        let target = target.filter(|PointerTarget { queue, .. }| (queue.topic_id, queue.incarnation) == life);
        let Some(mut target) = target else { return Ok(code_only(Code::SourceGone)) };
        if let Some(entry) = waiting {
            self.timers.remove(&entry, batch);
            // Nothing knows the record by its name any more.
            target.unit.offset = self.needs.end_wait(target.unit.offset, batch)?;
            // Nobody asks again for a message of a topic that is gone.
            if living {
                self.remember(at, (Outcome::Recalled, target), now, batch)?;
            }
        }
        let recall = Some(RecallResult { item_offset: target.unit.offset.0 });
        Ok(ItemResult { recall, ..ItemResult::default() })
    }

    /// What became of a message that waited, if that is remembered.
    pub(super) fn outcome(&self, at: ItemId) -> Result<Option<(Outcome, PointerTarget)>, MachineError> {
        let Some(entry) = self.outcomes.get(at)? else { return Ok(None) };
        let known = entry.value.split_first().and_then(|(outcome, target)| {
            Some((Outcome::try_from(*outcome).ok()?, PointerTarget::decode(target)?))
        });
        Ok(Some(known.ok_or_else(|| CorruptState::new(OUTCOME_TIMES))?))
    }

    /// Remembers what became of a message, and forgets what is too old or too much.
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
