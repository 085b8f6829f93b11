//! Applies pointers and the commands for pending messages: delay, recall, transactions and dead-lettering.

use mq_protocol::cluster::{
    CheckTransactionCommand, EndTransactionCommand, ItemResult, RecallCommand, RecallResult,
    end_transaction_command::Resolution, item_result::Code,
};
use mq_protocol::feature_level;
use mq_protocol::message::MessagePointer;
use mq_protocol::message::pointer::Source;
use mq_store::item::ItemView;
use mq_store::seeded::{self, Bug};
use mq_store::{LogOffset, Unit, WriteBatch};

use super::results::{code_only, stored, undecodable};
use super::{Effects, Machine};
use crate::state::dead_letters::{DeadLetter, dead_letter_topic};
use crate::state::keys::{CHECKS, CorruptState, KeyReader, OUTCOME_TIMES, ProgressKey, TIMERS};
use crate::state::pointers::{OUTCOME_AGE_MS, Outcome, PointerTarget, item_at, unit_of};
use crate::state::queue_ranges;
use crate::state::schedule::{Entry, decode_time_key};
use crate::state::send_back::MARK;
use crate::state::size::Size;
use crate::state::transactions::HalfMessage;
use crate::state::types::{FrameHead, ItemId, LogTime, MachineError, StoredLocation};

impl Machine {
    /// Schedules a message to become visible at `due`.
    pub(super) fn delay(
        &mut self,
        location: StoredLocation,
        due: u64,
        unit: Unit,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) {
        let value = PointerTarget { queue: location.queue, unit }.encode().to_vec();
        self.timers.insert(Entry { time: due, id: location.at, value }, batch);
        self.pins.pin_pending(unit.offset, location.at, unit.size, batch);
        effects.timer = Some(effects.timer.map_or(due, |earliest| earliest.min(due)));
    }

    /// Applies a pointer: appends its target to a queue if its source entry still exists.
    pub(super) fn apply_pointer(
        &mut self,
        head: FrameHead,
        at: ItemId,
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        let pointer = MessagePointer::parse(&item.body).map_err(|error| undecodable(item, error))?;
        if pointer.source == Source::Redrive && head.feature_level < feature_level::REDRIVE {
            return Err(undecodable(item, "unknown pointer source"));
        }
        let (queue, unit) = unit_of(head.offset, item, &pointer);
        let queue_exists = self.topics.range(queue).is_some();
        let original = LogOffset(pointer.target_offset);
        // Resolve first: removing the source entry may drop the relocation mapping.
        let record = self.pins.resolve(original)?;
        let ended = self.end_source(&pointer, record, head, queue_exists, batch, effects)?;
        let offset = match ended.and_then(|()| self.topics.assign_to(queue, &unit)) {
            Ok(offset) => offset,
            Err(code) => {
                queue_ranges::unplaced(unit.offset, batch);
                return Ok(code_only(code));
            }
        };
        effects.units.push((queue, offset, unit));
        let holder = ((head.feature_level >= feature_level::TRIM).then_some(queue), unit.offset);
        let mut size = Size::of(unit.size, item.body.len());
        if !self.pins.pin_pointer(original, record, holder, unit.size, batch) {
            size.kept += Size::kept_record(unit.size);
        }
        self.count(queue, size);
        self.retained.write().stored(head.store_time);
        effects.wake.insert(queue.topic_id);
        let location = StoredLocation {
            queue,
            queue_offset: offset,
            item_offset: unit.offset,
            store_time: head.store_time,
            at,
        };
        Ok(stored(location, false))
    }

    /// Removes the source entry of a pointer. An inner error rejects the pointer, which then gets no queue
    /// offset. A delayed message is removed even if its topic was deleted.
    fn end_source(
        &mut self,
        pointer: &MessagePointer<'_>,
        record: LogOffset,
        head: FrameHead,
        queue_exists: bool,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<Result<(), Code>, MachineError> {
        match pointer.source {
            Source::Delay => self.end_delay(pointer, batch),
            Source::Transaction => self.commit_half(pointer, queue_exists, head.at(), batch),
            Source::DeadLetter if !queue_exists => Ok(Err(Code::UnknownTopic)),
            Source::DeadLetter => Ok(self.end_delivery(pointer, record, head, batch, effects)),
            Source::SendBack
                if decode_time_key(pointer.source_key).is_some_and(|(_, id)| id.index & MARK != 0) =>
            {
                self.end_delay(pointer, batch)
            }
            Source::SendBack => Ok(Err(Code::SourceGone)),
            Source::Redrive => Ok(self.redrive(pointer, record, batch)),
        }
    }

    fn end_delay(
        &mut self,
        pointer: &MessagePointer<'_>,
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
        self.unschedule(&entry, target.unit.offset, batch)?;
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
        // No producer can recall a send-back.
        let pending = self.timers.get(at)?.filter(|_| command.abandoned || at.index & MARK == 0);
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
        let living = self.topics.get(incarnation.0, incarnation.1).is_some();
        // The proposer may have had a stale view of the topics.
        if command.abandoned && living {
            return Ok(code_only(Code::Invalid));
        }
        let target =
            target.filter(|PointerTarget { queue, .. }| (queue.topic_id, queue.incarnation) == incarnation);
        let Some(mut target) = target else { return Ok(code_only(Code::SourceGone)) };
        if let Some(entry) = pending {
            // The relocation mapping is dropped, so keep the current offset.
            target.unit.offset = self.unschedule(&entry, target.unit.offset, batch)?;
            // Recalls for a deleted topic are never retried.
            if living {
                self.record_outcome(at, Outcome::Recalled, target, now, batch)?;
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
    pub(super) fn record_outcome(
        &mut self,
        at: ItemId,
        outcome: Outcome,
        target: PointerTarget,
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

    /// Stores a half message and schedules its first check.
    pub(super) fn prepare(
        &mut self,
        location: StoredLocation,
        stored_at: u64,
        check_after_ms: u64,
        unit: Unit,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) {
        let first_check = stored_at.saturating_add(check_after_ms);
        let half =
            HalfMessage { target: PointerTarget { queue: location.queue, unit }, checks: 0, stored_at };
        self.pins.pin_pending(unit.offset, location.at, unit.size, batch);
        self.halves.insert(Entry { time: first_check, id: location.at, value: half.encode() }, batch);
        effects.check = Some(effects.check.map_or(first_check, |earliest| earliest.min(first_check)));
    }

    /// Commits the transaction of a pointer.
    pub(super) fn commit_half(
        &mut self,
        pointer: &MessagePointer<'_>,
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
        self.pins.unpin_pending(half.target.unit.offset, batch)?;
        let outcome = if queue_exists { Outcome::Committed } else { Outcome::RolledBack };
        self.record_outcome(at, outcome, half.target, now, batch)?;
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
        let in_topic =
            |target: &PointerTarget| (target.queue.topic_id, target.queue.incarnation) == incarnation;
        let Some(entry) = self.halves.get(at)? else {
            let known = self.outcome(at)?.filter(|(_, target)| in_topic(target));
            let Some((outcome, target)) = known else { return Ok(code_only(Code::SourceGone)) };
            if command.resolution() == Resolution::Rollback && seeded::has(Bug::LaterEndCounts) {
                self.record_outcome(at, Outcome::RolledBack, target, now, batch)?;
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
            self.pins.unpin_pending(offset, batch)?;
        } else {
            self.pins.expire(offset, at, size, batch)?;
            self.expired.insert(Entry { time: now.lease_time, ..entry }, batch);
        }
        self.record_outcome(at, outcome, half.target, now, batch)?;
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

    /// Ends the delivery of a dead-letter pointer whose queue exists. `record` is the current offset of its target.
    /// Changes nothing on error.
    pub(super) fn end_delivery(
        &mut self,
        pointer: &MessagePointer<'_>,
        record: LogOffset,
        head: FrameHead,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<(), Code> {
        let letter = DeadLetter::decode(pointer.source_key).ok_or(Code::Invalid)?;
        let ProgressKey { group, queue } = letter.key;
        let group = self.groups.get(group).ok_or(Code::SourceGone)?;
        self.topics.get(queue.topic_id, queue.incarnation).ok_or(Code::SourceGone)?;
        let to = self.topics.get(pointer.topic_id, pointer.incarnation).ok_or(Code::UnknownTopic)?;
        if to.namespace != group.namespace || to.name != dead_letter_topic(group) {
            return Err(Code::Invalid);
        }
        let is_single = head.feature_level >= feature_level::SINGLE_DEAD_LETTER;
        let (min, _) = self.topics.range(queue).unwrap_or_default();
        // The minimum follows a floor that this frame has raised only after the frame, which counts the delivery as skipped.
        if is_single && (letter.queue_offset < min || self.is_purged(record)) {
            return Err(Code::SourceGone);
        }
        let mut deliveries = self.deliveries.lock();
        deliveries.dead_letter(&letter, head.at(), batch)?;
        if is_single {
            // A consumer may have pulled the message meanwhile, and send it back.
            deliveries.give_up((letter.key, letter.queue_offset), head.lease_time, batch);
        }
        // An ordered queue may have been blocked by it.
        effects.wake.insert(queue.topic_id);
        Ok(())
    }
}

fn decode_half(entry: &Entry) -> Result<HalfMessage, MachineError> {
    HalfMessage::decode(&entry.value).ok_or_else(|| CorruptState::new(CHECKS).into())
}

fn ended(outcome: Outcome) -> ItemResult {
    ItemResult { outcome: u32::from(outcome as u8), ..ItemResult::default() }
}
