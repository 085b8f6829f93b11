//! Who has which message: the cursor of each group in each queue and the deliveries in flight (POP).
//!
//! What always holds:
//! * A position below the cursor is in flight or settled for ever; one at or above it was never handed out.
//! * A position is in flight once, with the number of its last `deliver` or of the client's last `change_invisible`.
//! * In a queue of an ordered group new positions are handed out while nothing is in flight there, and retries while
//!   nothing of it is invisible, from the lowest position on.
//! * What was handed out for the last time is not handed out again: it becomes a dead letter.
//! * Whether an invisible time has ended is judged by the lease time of the frame that asks, never by a clock.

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

/// Most messages that one group may have in flight in one queue.
pub const MAX_IN_FLIGHT_PER_QUEUE: u64 = 10_000;
/// Most messages that all groups of a broker group may have in flight.
pub const MAX_IN_FLIGHT: u64 = 1_000_000;

/// What a subscription group says of its deliveries.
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
    /// (invisible end, position) of everything in flight.
    pub due: BTreeSet<(u64, u64)>,
}

/// Delivery state of all groups of a broker group.
#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    queues: BTreeMap<ProgressKey, Progress>,
    renewed: BTreeMap<Arc<str>, BTreeSet<(ProgressKey, u64)>>,
    /// (invisible end, queue, position) of what the server renews.
    renewals: BTreeSet<(u64, ProgressKey, u64)>,
    /// The same of what becomes a dead letter then.
    dead: BTreeSet<(u64, ProgressKey, u64)>,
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
        let mut texts = BTreeSet::new();
        state.scan(IN_FLIGHT, &[], None, &mut |key, value| {
            let mut numbers = KeyReader(key);
            let (key, position) = (ProgressKey::decode(&mut numbers), numbers.u64());
            match (key, position, InFlight::decode(value, &mut texts)) {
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

    /// Whether a client has deliveries that the server is to renew.
    pub(crate) fn has_auto_renewed(&self, client: &str) -> bool {
        self.renewed.contains_key(client)
    }

    /// The cursor and the number of messages in flight of every group and queue.
    pub(crate) fn cursors(&self) -> Vec<(ProgressKey, u64, u64)> {
        self.queues
            .iter()
            .map(|(key, progress)| (*key, progress.cursor, progress.in_flight.len() as u64))
            .collect()
    }

    /// Every group and queue of which there is something to say.
    pub(crate) fn keys(&self) -> Vec<ProgressKey> {
        self.queues.keys().copied().collect()
    }

    fn insert(&mut self, key: ProgressKey, position: u64, entry: InFlight) {
        if entry.auto_renew {
            self.renewed.entry(Arc::clone(&entry.client)).or_default().insert((key, position));
            self.renewals.insert((entry.invisible_end, key, position));
        }
        if entry.last_attempt {
            self.dead.insert((entry.invisible_end, key, position));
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
        self.dead.remove(&(entry.invisible_end, key, position));
        if entry.auto_renew
            && let Some(entries) = self.renewed.get_mut(&entry.client)
        {
            entries.remove(&(key, position));
            if entries.is_empty() {
                self.renewed.remove(&entry.client);
            }
        }
    }

    /// Replaces or adds what is in flight at `position`, here and in the store.
    fn put(&mut self, key: ProgressKey, position: u64, entry: InFlight, batch: &mut WriteBatch) {
        self.remove(key, position);
        batch.put(IN_FLIGHT, &key.with_offset(position), &entry.encode());
        self.insert(key, position, entry);
    }

    /// Hands out what the command names and is still free. `(min, next)` is the queue's range.
    ///
    /// New positions are taken all or not at all; each redelivery stands for itself.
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
            // Picked before the log was given up up to here.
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

    /// Ends what is in flight at `position`, here and in the store.
    fn settle(&mut self, key: ProgressKey, position: u64, batch: &mut WriteBatch) {
        self.remove(key, position);
        batch.delete(IN_FLIGHT, &key.with_offset(position));
    }

    /// Deliveries whose invisible time ends within `ahead` and that `wanted` wants to be renewed; at most `most`.
    pub(crate) fn renewal_candidates(
        &self,
        (lease_time, ahead): (u64, u64),
        most: usize,
        mut wanted: impl FnMut(&InFlight) -> bool,
    ) -> Vec<(ProgressKey, u64, InFlight)> {
        let begin = (lease_time.saturating_add(1), ProgressKey::LEAST, 0);
        let end = (lease_time.saturating_add(ahead), ProgressKey::LEAST, 0);
        let ending = self.renewals.range(begin..end.max(begin));
        let entries = ending.filter_map(|(_, key, position)| {
            let entry = self.queues.get(key)?.in_flight.get(position).filter(|entry| wanted(entry))?;
            Some((*key, *position, entry.clone()))
        });
        entries.take(most).collect()
    }

    /// Deliveries that ended without success and have no attempt left; at most `most`.
    pub(crate) fn exhausted(&self, lease_time: u64, most: usize) -> Vec<(ProgressKey, u64, InFlight)> {
        let ended = self.dead.iter().take_while(|(end, ..)| *end <= lease_time);
        let entries = ended.filter_map(|(_, key, position)| {
            let entry = self.queues.get(key)?.in_flight.get(position)?;
            Some((*key, *position, entry.clone()))
        });
        entries.take(most).collect()
    }

    /// Settles one position.
    pub(crate) fn ack(
        &mut self,
        key: ProgressKey,
        ack: AckPosition,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        if self.held(key, ack.position, ack.deliver_index, at)? {
            self.settle(key, ack.position, batch);
        }
        Ok(())
    }

    /// Ends a delivery that becomes a dead letter.
    pub(crate) fn bury(
        &mut self,
        letter: &DeadLetter,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let DeadLetter { key, queue_offset: position, deliver_index, reason: why } = *letter;
        let progress = self.queues.get(&key).ok_or(Code::SourceGone)?;
        match progress.in_flight.get(&position) {
            None if position < progress.cursor => return Err(Code::SourceGone),
            Some(entry) if entry.deliver_index == deliver_index => {
                let ended = entry.invisible_end <= at.lease_time;
                match why {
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

    /// `true`: in flight under this number and invisible; `false`: settled before.
    fn held(&self, key: ProgressKey, position: u64, deliver_index: u64, at: LogTime) -> Result<bool, Code> {
        let progress = self.queues.get(&key).ok_or(Code::HandleExpired)?;
        match progress.in_flight.get(&position) {
            Some(entry) if entry.deliver_index == deliver_index && at.lease_time < entry.invisible_end => {
                Ok(true)
            }
            None if position < progress.cursor => Ok(false),
            _ => Err(Code::HandleExpired),
        }
    }

    /// Moves the end of one invisible time; by a client this makes a new handle. Gives the number of the valid handle.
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
            // An earlier try of this call has made the change.
            return Ok(entry.deliver_index);
        }
        self.held(key, command.position, command.deliver_index, at)?;
        entry.invisible_end = at.lease_time.saturating_add(command.invisible_ms);
        match command.renewal {
            // Nothing is renewed for a client that is not known to have it.
            true => entry.received = true,
            false => {
                entry.deliver_index = at.index;
                entry.changed_by = call_key;
                // The client said itself when it is to come again.
                entry.auto_renew = false;
            }
        }
        let deliver_index = entry.deliver_index;
        self.put(key, command.position, entry, batch);
        Ok(deliver_index)
    }

    /// Shortens what the server would renew for a client; returns the topics in which something moved.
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
            // A leader that is new takes all clients to be there: it must not renew for one that said goodbye.
            entry.auto_renew = false;
            if entry.invisible_end > end {
                entry.invisible_end = end;
                topics.insert(key.queue.topic_id);
            }
            self.put(key, position, entry, batch);
        }
        topics
    }

    /// What the groups have settled, of all topics at once.
    pub(crate) fn settled(&self) -> Settled {
        let mut settled = Settled::default();
        for (key, progress) in &self.queues {
            let first = progress.in_flight.keys().next().copied();
            settled.add(key, first.map_or(progress.cursor, |first| progress.cursor.min(first)));
        }
        settled
    }
}
