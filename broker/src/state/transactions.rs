//! Half messages, their transaction checks and their outcomes.
//!
//! ```text
//! value of `checks`            target 32 bytes, checks u32, lease time of its frame u64
//! value of `given_up_times`    the same
//! big-endian; target: see `pointers`; times are lease times
//! ```
//!
//! Invariants:
//! - A half message stays in `halves` until the first commit, rollback or expiry in the log.
//! - Every check command reschedules the check, but only one that was sent to a producer is counted.

use mq_protocol::cluster::{
    CheckTransactionCommand, EndTransactionCommand, ItemResult, end_transaction_command::Resolution,
    item_result::Code,
};
use mq_protocol::message::Place as Pointer;
use mq_store::seeded::{self, Bug};
use mq_store::{Unit, WriteBatch};

use super::keys::{
    CHECKS, CorruptState, GIVEN_UP, GIVEN_UP_COUNT, GIVEN_UP_TIMES, HALVES, HALVES_COUNT, KeyReader,
};
use super::machine::{Effects, Machine, code_only};
use super::message::MessageMeta;
use super::pointers::{Outcome, PointerTarget, TARGET_LEN, item_at};
use super::schedule::{Entry, Families};
use super::types::{ItemId, LogTime, MachineError, StoredLocation};

/// Half messages, by the lease time of the next check.
pub(crate) const HALF_FAMILIES: Families = Families { by_id: HALVES, by_time: CHECKS, count: HALVES_COUNT };
/// Expired transactions, by lease time.
pub(crate) const GIVEN_UP_FAMILIES: Families =
    Families { by_id: GIVEN_UP, by_time: GIVEN_UP_TIMES, count: GIVEN_UP_COUNT };

/// A half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HalfMessage {
    pub target: PointerTarget,
    /// Number of checks sent.
    pub checks: u32,
    /// Lease time at which it was stored.
    pub stored_at: u64,
}

impl HalfMessage {
    fn encode(&self) -> Vec<u8> {
        [&self.target.encode()[..], &self.checks.to_be_bytes(), &self.stored_at.to_be_bytes()].concat()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let target = PointerTarget::decode(value)?;
        let mut rest = KeyReader(value.get(TARGET_LEN..)?);
        let (checks, stored_at) = (rest.u32()?, rest.u64()?);
        rest.rest().is_empty().then_some(Self { target, checks, stored_at })
    }
}

fn decode_half(entry: &Entry) -> Result<HalfMessage, MachineError> {
    HalfMessage::decode(&entry.value).ok_or_else(|| CorruptState::new(CHECKS).into())
}

impl Machine {
    /// Stores a half message and schedules its first check.
    pub(super) fn prepare(
        &mut self,
        meta: &MessageMeta,
        (place, stored_at, check_after_ms): (StoredLocation, u64, u64),
        unit: Unit,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) {
        let first_check = stored_at.saturating_add(check_after_ms);
        let half = HalfMessage { target: PointerTarget { queue: meta.queue, unit }, checks: 0, stored_at };
        self.needs.wait(unit.offset, (place.at, unit.size), batch);
        self.halves.insert(Entry { time: first_check, id: place.at, value: half.encode() }, batch);
        effects.check = Some(effects.check.map_or(first_check, |earliest| earliest.min(first_check)));
    }

    /// Commits the transaction of a pointer.
    pub(super) fn end_half(
        &mut self,
        pointer: &Pointer<'_>,
        queue_exists: bool,
        now: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<Result<(), Code>, MachineError> {
        let mut key = KeyReader(pointer.source_key);
        let Some(at) = ItemId::decode(&mut key).filter(|_| key.rest().is_empty()) else {
            return Ok(Err(Code::Invalid));
        };
        let Some(entry) = self.halves.get(at)? else { return Ok(Err(Code::SourceGone)) };
        let half = decode_half(&entry)?;
        if !half.target.matches(pointer) {
            return Ok(Err(Code::Invalid));
        }
        self.halves.remove(&entry, batch);
        self.needs.end_wait(half.target.unit.offset, batch)?;
        let outcome = if queue_exists { Outcome::Committed } else { Outcome::RolledBack };
        self.remember(at, (outcome, half.target), now, batch)?;
        Ok(if queue_exists { Ok(()) } else { Err(Code::UnknownTopic) })
    }

    /// Rolls back or expires a transaction. If it has already ended, returns its outcome.
    pub(super) fn end_transaction(
        &mut self,
        command: &EndTransactionCommand,
        now: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<ItemResult, MachineError> {
        let Some(at) = item_at(command.message) else { return Ok(code_only(Code::Invalid)) };
        let incarnation = (command.topic_id, command.incarnation);
        let in_topic = |target: &PointerTarget| (target.queue.topic_id, target.queue.incarnation) == incarnation;
        let Some(entry) = self.halves.get(at)? else {
            let known = self.outcome(at)?.filter(|(_, target)| in_topic(target));
            let Some((outcome, target)) = known else { return Ok(code_only(Code::SourceGone)) };
            if command.resolution() == Resolution::Rollback && seeded::has(Bug::LaterEndCounts) {
                self.remember(at, (Outcome::RolledBack, target), now, batch)?;
                return Ok(ended(Outcome::RolledBack));
            }
            return Ok(ended(outcome));
        };
        let half = decode_half(&entry)?;
        if !in_topic(&half.target) {
            return Ok(code_only(Code::SourceGone));
        }
        let outcome = match command.resolution() {
            Resolution::Rollback => Outcome::RolledBack,
            Resolution::GiveUp => Outcome::Expired,
            // Only a pointer can commit.
            Resolution::Ask => return Ok(code_only(Code::Rejected)),
        };
        self.halves.remove(&entry, batch);
        let Unit { offset, size, .. } = half.target.unit;
        if outcome == Outcome::RolledBack {
            self.needs.end_wait(offset, batch)?;
        } else {
            self.needs.give_up(offset, (at, size), batch)?;
            self.expired.insert(Entry { time: now.lease_time, ..entry }, batch);
        }
        self.remember(at, (outcome, half.target), now, batch)?;
        Ok(ended(outcome))
    }

    /// Schedules the next check, whether or not a producer was available for this one.
    pub(super) fn check_transaction(
        &mut self,
        command: &CheckTransactionCommand,
        now: LogTime,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        let Some(at) = item_at(command.message) else { return Ok(code_only(Code::Invalid)) };
        let Some(entry) = self.halves.get(at)? else { return Ok(code_only(Code::SourceGone)) };
        let half = decode_half(&entry)?;
        if half.checks != command.checks {
            return Ok(code_only(Code::Rejected));
        }
        let checks = half.checks + u32::from(command.asked);
        let time = now.lease_time.saturating_add(command.pause_ms);
        self.halves.remove(&entry, batch);
        self.halves.insert(Entry { time, id: at, value: HalfMessage { checks, ..half }.encode() }, batch);
        effects.check = Some(effects.check.map_or(time, |earliest| earliest.min(time)));
        Ok(ItemResult::default())
    }
}

fn ended(outcome: Outcome) -> ItemResult {
    ItemResult { outcome: u32::from(outcome as u8), ..ItemResult::default() }
}
