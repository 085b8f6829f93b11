//! POP consumption state: each group's cursor in each queue, and the in-flight deliveries.
//!
//! Invariants:
//! - An offset below the cursor is in flight or permanently settled; one at or above it was never delivered.
//! - An offset has at most one in-flight entry, tagged with the log index of its last `deliver` or of the
//!   client's last `change_invisible`.
//! - An ordered group gets new offsets only while nothing in the queue is in flight, and retries, lowest
//!   offset first, only while nothing is invisible.
//! - After its last attempt a message is dead-lettered, never redelivered.
//! - Invisible durations expire by the lease time of the current frame, never by a clock.

mod checks;
mod ends;
mod in_flight;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

use mq_protocol::cluster::{
    AckPosition, ChangeInvisibleCommand, DeliverCommand, DeliverResult, Redelivery, item_result::Code,
};
use mq_store::{State, StoreError, WriteBatch};

use self::checks::{check_new_positions, first_delivery, is_free, keep_order};
pub(crate) use self::in_flight::InFlight;
use super::dead_letters::{DeadLetter, DeadLetterReason};
use super::keys::{CURSORS, CorruptState, IN_FLIGHT, KeyReader, ProgressKey};
use super::settled::Settled;
use super::types::LogTime;

/// Maximum in-flight messages per subscription group and queue.
pub const MAX_IN_FLIGHT_PER_QUEUE: u64 = 10_000;
/// Maximum in-flight messages per broker group.
pub const MAX_IN_FLIGHT: u64 = 1_000_000;

/// The delivery settings of a subscription group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    pub ordered: bool,
    pub max_attempts: u32,
}

/// Progress of one group in one queue.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub cursor: u64,
    pub in_flight: BTreeMap<u64, InFlight>,
    /// (invisible end, queue offset) of each in-flight delivery.
    pub due: BTreeSet<(u64, u64)>,
}

/// Delivery state of all groups of a broker group.
#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    queues: BTreeMap<ProgressKey, Progress>,
    renewed: BTreeMap<Arc<str>, BTreeSet<(ProgressKey, u64)>>,
    /// (invisible end, queue, queue offset) of each auto-renewed delivery.
    renewals: BTreeSet<(u64, ProgressKey, u64)>,
    /// Likewise for each delivery on its last attempt.
    last_attempts: BTreeSet<(u64, ProgressKey, u64)>,
    total: u64,
}

impl Deliveries {
    pub(crate) fn load(state: &dyn State) -> Result<Result<Self, CorruptState>, StoreError> {
        let mut loaded = Self::default();
        let mut good = true;
        state.scan(CURSORS, &[], None, &mut |key, value| {
            match (ProgressKey::decode(&mut KeyReader(key)), KeyReader(value).u64()) {
                (Some(key), Some(cursor)) => loaded.queues.entry(key).or_default().cursor = cursor,
                _ => good = false,
            }
            good
        })?;
        if !good {
            return Ok(Err(CorruptState::new(CURSORS)));
        }
        let mut interned = BTreeSet::new();
        state.scan(IN_FLIGHT, &[], None, &mut |key, value| {
            let mut numbers = KeyReader(key);
            let (key, position) = (ProgressKey::decode(&mut numbers), numbers.u64());
            match (key, position, InFlight::decode(value, &mut interned)) {
                (Some(key), Some(position), Some(entry)) => loaded.insert(key, position, entry),
                _ => good = false,
            }
            good
        })?;
        Ok(if good { Ok(loaded) } else { Err(CorruptState::new(IN_FLIGHT)) })
    }

    pub(crate) fn progress(&self, key: &ProgressKey) -> Option<&Progress> {
        self.queues.get(key)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns whether the client has auto-renewed deliveries.
    pub(crate) fn has_auto_renewed(&self, client: &str) -> bool {
        self.renewed.contains_key(client)
    }

    /// Returns the cursor and in-flight count of every group and queue.
    pub(crate) fn cursors(&self) -> Vec<(ProgressKey, u64, u64)> {
        self.queues
            .iter()
            .map(|(key, progress)| (*key, progress.cursor, progress.in_flight.len() as u64))
            .collect()
    }

    /// Returns every group and queue that has progress.
    pub(crate) fn keys(&self) -> Vec<ProgressKey> {
        self.queues.keys().copied().collect()
    }

    fn insert(&mut self, key: ProgressKey, position: u64, entry: InFlight) {
        if entry.auto_renew {
            self.renewed.entry(Arc::clone(&entry.client)).or_default().insert((key, position));
            self.renewals.insert((entry.invisible_end, key, position));
        }
        if entry.last_attempt {
            self.last_attempts.insert((entry.invisible_end, key, position));
        }
        let progress = self.queues.entry(key).or_default();
        progress.due.insert((entry.invisible_end, position));
        progress.in_flight.insert(position, entry);
        self.total += 1;
    }

    fn remove(&mut self, key: ProgressKey, position: u64) {
        let Some(progress) = self.queues.get_mut(&key) else { return };
        let Some(entry) = progress.in_flight.remove(&position) else { return };
        progress.due.remove(&(entry.invisible_end, position));
        self.total -= 1;
        self.renewals.remove(&(entry.invisible_end, key, position));
        self.last_attempts.remove(&(entry.invisible_end, key, position));
        if entry.auto_renew
            && let Some(entries) = self.renewed.get_mut(&entry.client)
        {
            entries.remove(&(key, position));
            if entries.is_empty() {
                self.renewed.remove(&entry.client);
            }
        }
    }

    /// Inserts or replaces a delivery, in memory and in the store.
    fn put(&mut self, key: ProgressKey, position: u64, entry: InFlight, batch: &mut WriteBatch) {
        self.remove(key, position);
        batch.put(IN_FLIGHT, &key.with_offset(position), &entry.encode());
        self.insert(key, position, entry);
    }

    /// Delivers the requested offsets that are still available. `(min, next)` is the queue's range.
    ///
    /// New offsets are accepted all or nothing; redeliveries are accepted individually.
    pub(crate) fn deliver(
        &mut self,
        key: ProgressKey,
        command: &DeliverCommand,
        ((min, next), rules): ((u64, u64), Rules),
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<DeliverResult, Code> {
        check_new_positions(command, next)?;
        if command.taken.first().is_some_and(|first| *first < min) {
            // The offsets were purged after the leader selected them.
            return Err(Code::Rejected);
        }
        let progress = self.queues.get(&key);
        let cursor = progress.map_or(0, |progress| progress.cursor);
        let in_flight = progress.map_or(0, |progress| progress.in_flight.len() as u64);
        let moves = command.next_cursor > command.expected_cursor;
        let free = moves && cursor == command.expected_cursor && !(rules.ordered && in_flight > 0);
        if free {
            let taken = command.taken.len() as u64;
            if in_flight + taken > MAX_IN_FLIGHT_PER_QUEUE || self.total + taken > MAX_IN_FLIGHT {
                return Err(Code::InFlightLimit);
            }
        }
        let again = command.again.iter().filter(|again| is_free(progress, again, command, at.lease_time));
        let mut again: Vec<Redelivery> = again.copied().collect();
        if rules.ordered {
            keep_order(progress, &mut again, at.lease_time);
        }
        if !free && again.is_empty() {
            return Err(Code::Rejected);
        }
        let first = first_delivery(command, rules, at);
        for &Redelivery { position, attempt, .. } in &again {
            let last_attempt = attempt >= rules.max_attempts;
            self.put(key, position, InFlight { attempt, last_attempt, ..first.clone() }, batch);
        }
        let mut result = DeliverResult { taken: Vec::new(), again, moved: free };
        if free {
            for &position in &command.taken {
                self.put(key, position, first.clone(), batch);
            }
            self.queues.entry(key).or_default().cursor = command.next_cursor;
            batch.put(CURSORS, &key.encode(), &command.next_cursor.to_be_bytes());
            result.taken.clone_from(&command.taken);
        }
        Ok(result)
    }

    /// Removes a delivery, in memory and in the store.
    fn settle(&mut self, key: ProgressKey, position: u64, batch: &mut WriteBatch) {
        self.remove(key, position);
        batch.delete(IN_FLIGHT, &key.with_offset(position));
    }

    /// Returns up to `limit` auto-renewed deliveries that match `filter` and expire within `ahead`.
    pub(crate) fn renewal_candidates(
        &self,
        (lease_time, ahead): (u64, u64),
        limit: usize,
        mut filter: impl FnMut(&InFlight) -> bool,
    ) -> Vec<(ProgressKey, u64, InFlight)> {
        let begin = (lease_time.saturating_add(1), ProgressKey::LEAST, 0);
        let end = (lease_time.saturating_add(ahead), ProgressKey::LEAST, 0);
        let ending = self.renewals.range(begin..end.max(begin));
        let entries = ending.filter_map(|(_, key, position)| {
            let entry = self.queues.get(key)?.in_flight.get(position).filter(|entry| filter(entry))?;
            Some((*key, *position, entry.clone()))
        });
        entries.take(limit).collect()
    }

    /// Returns up to `limit` deliveries whose last attempt has expired.
    pub(crate) fn exhausted(&self, lease_time: u64, limit: usize) -> Vec<(ProgressKey, u64, InFlight)> {
        let ended = self.last_attempts.iter().take_while(|(end, ..)| *end <= lease_time);
        let entries = ended.filter_map(|(_, key, position)| {
            let entry = self.queues.get(key)?.in_flight.get(position)?;
            Some((*key, *position, entry.clone()))
        });
        entries.take(limit).collect()
    }

    /// Acknowledges one offset. Idempotent.
    pub(crate) fn ack(
        &mut self,
        key: ProgressKey,
        ack: AckPosition,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        if self.check_handle(key, ack.position, ack.deliver_index, at)? {
            self.settle(key, ack.position, batch);
        }
        Ok(())
    }

    /// Ends a delivery that is being dead-lettered.
    pub(crate) fn bury(
        &mut self,
        letter: &DeadLetter,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let DeadLetter { key, queue_offset: position, deliver_index, reason: reason } = *letter;
        let progress = self.queues.get(&key).ok_or(Code::SourceGone)?;
        match progress.in_flight.get(&position) {
            None if position < progress.cursor => return Err(Code::SourceGone),
            Some(entry) if entry.deliver_index == deliver_index => {
                let ended = entry.invisible_end <= at.lease_time;
                match reason {
                    DeadLetterReason::ClientRequest if ended => return Err(Code::HandleExpired),
                    DeadLetterReason::AttemptsExhausted if !(ended && entry.last_attempt) => {
                        return Err(Code::Rejected);
                    }
                    DeadLetterReason::Filtered if !ended => return Err(Code::Rejected),
                    _ => {}
                }
            }
            _ => return Err(Code::HandleExpired),
        }
        self.settle(key, position, batch);
        Ok(())
    }

    /// Validates a receipt handle. Returns true if the delivery is still invisible, false if it is already
    /// settled.
    fn check_handle(&self, key: ProgressKey, position: u64, deliver_index: u64, at: LogTime) -> Result<bool, Code> {
        let progress = self.queues.get(&key).ok_or(Code::HandleExpired)?;
        match progress.in_flight.get(&position) {
            Some(entry) if entry.deliver_index == deliver_index && at.lease_time < entry.invisible_end => {
                Ok(true)
            }
            None if position < progress.cursor => Ok(false),
            _ => Err(Code::HandleExpired),
        }
    }

    /// Changes an invisible duration and returns the deliver index of the valid handle. A change by the
    /// client, unlike a renewal, issues a new handle.
    pub(crate) fn change(
        &mut self,
        key: ProgressKey,
        command: &ChangeInvisibleCommand,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<u64, Code> {
        let entry = self.queues.get(&key).and_then(|progress| progress.in_flight.get(&command.position));
        let mut entry = entry.cloned().ok_or(Code::HandleExpired)?;
        let call_key = NonZeroU64::new(command.call_key);
        if call_key.is_some() && entry.changed_by == call_key && command.deliver_index < entry.deliver_index {
            // An earlier attempt of this request already made the change.
            return Ok(entry.deliver_index);
        }
        self.check_handle(key, command.position, command.deliver_index, at)?;
        entry.invisible_end = at.lease_time.saturating_add(command.invisible_ms);
        match command.renewal {
            // The leader only renews deliveries that the client is known to have received.
            true => entry.received = true,
            false => {
                entry.deliver_index = at.index;
                entry.changed_by = call_key;
                // The client has chosen the redelivery time itself.
                entry.auto_renew = false;
            }
        }
        let deliver_index = entry.deliver_index;
        self.put(key, command.position, entry, batch);
        Ok(deliver_index)
    }

    /// Shortens the auto-renewed deliveries of a terminated client and returns the affected topics.
    pub(crate) fn client_gone(
        &mut self,
        client: &str,
        invisible_ms: u64,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> BTreeSet<u32> {
        let mut topics = BTreeSet::new();
        let held = self.renewed.get(client).cloned().unwrap_or_default();
        for (key, position) in held {
            let entry = self.queues.get(&key).and_then(|progress| progress.in_flight.get(&position)).cloned();
            let end = at.lease_time.saturating_add(invisible_ms);
            let Some(mut entry) = entry else { continue };
            // A new leader assumes all clients are alive, so it must not renew for this one.
            entry.auto_renew = false;
            if entry.invisible_end > end {
                entry.invisible_end = end;
                topics.insert(key.queue.topic_id);
            }
            self.put(key, position, entry, batch);
        }
        topics
    }

    /// Returns the settled offsets of all topics.
    pub(crate) fn settled(&self) -> Settled {
        let mut settled = Settled::default();
        for (key, progress) in &self.queues {
            let first = progress.in_flight.keys().next().copied();
            settled.add(key, first.map_or(progress.cursor, |first| progress.cursor.min(first)));
        }
        settled
    }
}
