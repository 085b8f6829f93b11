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

mod in_flight;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;

use mq_protocol::cluster::{
    AckPosition, ChangeInvisibleCommand, DeliverCommand, DeliverResult, Redelivery, item_result::Code,
};
use mq_store::{QueueId, State, WriteBatch};

pub(crate) use self::in_flight::InFlight;
use super::dead_letters::{DeadLetter, DeadLetterReason};
use super::keys::{CURSORS, GroupRef, IN_FLIGHT, KeyReader, ProgressKey};
use super::types::{LogTime, MachineError, load_family};

pub use crate::model::MAX_IN_FLIGHT_PER_QUEUE;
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
    pub(crate) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_family(state, CURSORS, |key, value| {
            let (key, cursor) = (ProgressKey::decode(&mut KeyReader(key))?, KeyReader(value).u64()?);
            loaded.queues.entry(key).or_default().cursor = cursor;
            Some(())
        })?;
        let mut interned = BTreeSet::new();
        load_family(state, IN_FLIGHT, |key, value| {
            let mut reader = KeyReader(key);
            let (key, offset) = (ProgressKey::decode(&mut reader)?, reader.u64()?);
            InFlight::decode(value, &mut interned).map(|entry| loaded.insert(key, offset, entry))
        })?;
        Ok(loaded)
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

    fn insert(&mut self, key: ProgressKey, offset: u64, entry: InFlight) {
        if entry.auto_renew {
            self.renewed.entry(Arc::clone(&entry.client)).or_default().insert((key, offset));
            self.renewals.insert((entry.invisible_end, key, offset));
        }
        if entry.last_attempt {
            self.last_attempts.insert((entry.invisible_end, key, offset));
        }
        let progress = self.queues.entry(key).or_default();
        progress.due.insert((entry.invisible_end, offset));
        progress.in_flight.insert(offset, entry);
        self.total += 1;
    }

    fn remove(&mut self, key: ProgressKey, offset: u64) {
        let Some(progress) = self.queues.get_mut(&key) else { return };
        let Some(entry) = progress.in_flight.remove(&offset) else { return };
        progress.due.remove(&(entry.invisible_end, offset));
        self.total -= 1;
        self.renewals.remove(&(entry.invisible_end, key, offset));
        self.last_attempts.remove(&(entry.invisible_end, key, offset));
        if entry.auto_renew
            && let Some(entries) = self.renewed.get_mut(&entry.client)
        {
            entries.remove(&(key, offset));
            if entries.is_empty() {
                self.renewed.remove(&entry.client);
            }
        }
    }

    /// Inserts or replaces a delivery, in memory and in the store.
    fn put(&mut self, key: ProgressKey, offset: u64, entry: InFlight, batch: &mut WriteBatch) {
        self.remove(key, offset);
        batch.put(IN_FLIGHT, &key.with_offset(offset), &entry.encode());
        self.insert(key, offset, entry);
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
        check_new_offsets(command, next)?;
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
        for &Redelivery { position: offset, attempt, .. } in &again {
            let last_attempt = attempt >= rules.max_attempts;
            self.put(key, offset, InFlight { attempt, last_attempt, ..first.clone() }, batch);
        }
        let mut result = DeliverResult { taken: Vec::new(), again, moved: free };
        if free {
            for &offset in &command.taken {
                self.put(key, offset, first.clone(), batch);
            }
            self.queues.entry(key).or_default().cursor = command.next_cursor;
            batch.put(CURSORS, &key.encode(), &command.next_cursor.to_be_bytes());
            result.taken.clone_from(&command.taken);
        }
        Ok(result)
    }

    /// Removes a delivery, in memory and in the store.
    fn settle(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        self.remove(key, offset);
        batch.delete(IN_FLIGHT, &key.with_offset(offset));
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
        let entries = ending.filter_map(|(_, key, offset)| {
            let entry = self.queues.get(key)?.in_flight.get(offset).filter(|entry| filter(entry))?;
            Some((*key, *offset, entry.clone()))
        });
        entries.take(limit).collect()
    }

    /// Returns up to `limit` deliveries whose last attempt has expired.
    pub(crate) fn exhausted(&self, lease_time: u64, limit: usize) -> Vec<(ProgressKey, u64, InFlight)> {
        let ended = self.last_attempts.iter().take_while(|(end, ..)| *end <= lease_time);
        let entries = ended.filter_map(|(_, key, offset)| {
            let entry = self.queues.get(key)?.in_flight.get(offset)?;
            Some((*key, *offset, entry.clone()))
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
    pub(crate) fn dead_letter(
        &mut self,
        letter: &DeadLetter,
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let DeadLetter { key, queue_offset: offset, deliver_index, reason } = *letter;
        let progress = self.queues.get(&key).ok_or(Code::SourceGone)?;
        match progress.in_flight.get(&offset) {
            None if offset < progress.cursor => return Err(Code::SourceGone),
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
        self.settle(key, offset, batch);
        Ok(())
    }

    /// Validates a receipt handle. Returns true if the delivery is still invisible, false if it is already
    /// settled.
    fn check_handle(
        &self,
        key: ProgressKey,
        offset: u64,
        deliver_index: u64,
        at: LogTime,
    ) -> Result<bool, Code> {
        let progress = self.queues.get(&key).ok_or(Code::HandleExpired)?;
        match progress.in_flight.get(&offset) {
            Some(entry) if entry.deliver_index == deliver_index && at.lease_time < entry.invisible_end => {
                Ok(true)
            }
            None if offset < progress.cursor => Ok(false),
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
        for (key, offset) in held {
            let entry = self.queues.get(&key).and_then(|progress| progress.in_flight.get(&offset)).cloned();
            let end = at.lease_time.saturating_add(invisible_ms);
            let Some(mut entry) = entry else { continue };
            // A new leader assumes all clients are alive, so it must not renew for this one.
            entry.auto_renew = false;
            if entry.invisible_end > end {
                entry.invisible_end = end;
                topics.insert(key.queue.topic_id);
            }
            self.put(key, offset, entry, batch);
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

    /// Resets the cursor to `offset` and drops the queue's in-flight deliveries.
    pub(crate) fn set_cursor(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        let progress = self.queues.entry(key).or_default();
        progress.cursor = offset;
        let dropped: Vec<u64> = progress.in_flight.keys().copied().collect();
        batch.put(CURSORS, &key.encode(), &offset.to_be_bytes());
        for offset in dropped {
            self.settle(key, offset, batch);
        }
    }

    /// Recomputes which deliveries are on their last attempt after `max_attempts` changed.
    pub(crate) fn set_max_attempts(&mut self, group: GroupRef, max_attempts: u32, batch: &mut WriteBatch) {
        let begin = ProgressKey { group, ..ProgressKey::LEAST };
        let of_group = self.queues.range(begin..).take_while(|(key, _)| key.group == group);
        let changed = of_group.flat_map(|(key, progress)| {
            let other = progress
                .in_flight
                .iter()
                .filter(|(_, entry)| entry.last_attempt != (entry.attempt >= max_attempts));
            other.map(|(offset, entry)| (*key, *offset, entry.clone()))
        });
        for (key, offset, entry) in changed.collect::<Vec<_>>() {
            let last_attempt = entry.attempt >= max_attempts;
            self.put(key, offset, InFlight { last_attempt, ..entry }, batch);
        }
    }

    /// Advances all groups to the raised minimum offsets, given as (old, new), and returns how many messages
    /// each lost. A queue in which a `starts_at_latest` group has no progress is not counted, because the
    /// group's start there is not fixed yet.
    pub(crate) fn raise(
        &mut self,
        minimums: &BTreeMap<QueueId, (u64, u64)>,
        starts_at_latest: impl Fn(GroupRef) -> bool,
        batch: &mut WriteBatch,
    ) -> BTreeMap<(GroupRef, u32, u32), u64> {
        let topic_of = |queue: &QueueId| (queue.topic_id, queue.incarnation);
        let topics: BTreeSet<_> = minimums.keys().map(topic_of).collect();
        let consumers: BTreeSet<_> = (self.queues.keys())
            .filter(|key| topics.contains(&topic_of(&key.queue)))
            .map(|key| (key.group, topic_of(&key.queue)))
            .collect();
        let mut skipped = BTreeMap::new();
        for (group, (topic_id, incarnation)) in consumers {
            let queues =
                QueueId::new(topic_id, incarnation, 0)..=QueueId::new(topic_id, incarnation, u32::MAX);
            let from_latest = starts_at_latest(group);
            for (&queue, &(before, min)) in minimums.range(queues) {
                if from_latest && !self.queues.contains_key(&ProgressKey { group, queue }) {
                    continue;
                }
                let count = self.raise_one(ProgressKey { group, queue }, before..min, batch);
                if count > 0 {
                    *skipped.entry((group, topic_id, incarnation)).or_insert(0) += count;
                }
            }
        }
        skipped
    }

    fn raise_one(&mut self, key: ProgressKey, purged: std::ops::Range<u64>, batch: &mut WriteBatch) -> u64 {
        let min = purged.end;
        let progress = self.queues.entry(key).or_default();
        let cursor = progress.cursor;
        let dropped: Vec<u64> = progress.in_flight.range(..min).map(|(offset, _)| *offset).collect();
        if cursor < min {
            progress.cursor = min;
            batch.put(CURSORS, &key.encode(), &min.to_be_bytes());
        }
        for &offset in &dropped {
            self.settle(key, offset, batch);
        }
        dropped.len() as u64 + min.saturating_sub(cursor.max(purged.start))
    }

    /// Drops all progress in a topic.
    pub(crate) fn remove_topic(&mut self, topic_id: u32, batch: &mut WriteBatch) {
        self.remove_where(|key| key.queue.topic_id == topic_id, batch);
    }

    /// Drops all progress of a group.
    pub(crate) fn remove_group(&mut self, group: GroupRef, batch: &mut WriteBatch) {
        self.remove_where(|key| key.group == group, batch);
    }

    fn remove_where(&mut self, dropped: impl Fn(&ProgressKey) -> bool, batch: &mut WriteBatch) {
        let keys: Vec<ProgressKey> = self.queues.keys().filter(|key| dropped(key)).copied().collect();
        for key in keys {
            let offsets: Vec<u64> = self.queues[&key].in_flight.keys().copied().collect();
            for offset in offsets {
                self.settle(key, offset, batch);
            }
            self.queues.remove(&key);
            batch.delete(CURSORS, &key.encode());
        }
    }
}

/// Builds the entry for the first attempt of a delivery.
fn first_delivery(command: &DeliverCommand, rules: Rules, at: LogTime) -> InFlight {
    let client = &command.client_id[..command.client_id.floor_char_boundary(usize::from(u16::MAX))];
    InFlight {
        deliver_index: at.index,
        invisible_end: at.lease_time.saturating_add(command.invisible_ms),
        attempt: 1,
        auto_renew: command.auto_renew,
        last_attempt: rules.max_attempts <= 1,
        received: false,
        changed_by: None,
        delivered_at: at.lease_time,
        client: Arc::from(client),
        attempt_id: Arc::from(if rules.ordered { command.attempt_id.as_str() } else { "" }),
    }
}

/// Returns whether an offset may be redelivered: it is visible again and has attempts left, or the same
/// receive is being retried.
fn is_free(
    progress: Option<&Progress>,
    again: &Redelivery,
    command: &DeliverCommand,
    lease_time: u64,
) -> bool {
    let entry = progress.and_then(|progress| progress.in_flight.get(&again.position));
    let entry = entry.filter(|entry| entry.deliver_index == again.previous_deliver_index);
    entry.is_some_and(|entry| match again.repeat {
        true => {
            entry.attempt == again.attempt
                && entry.matches_retry(&command.client_id, &command.attempt_id, lease_time)
        }
        false => {
            !entry.last_attempt
                && entry.invisible_end <= lease_time
                && entry.attempt.checked_add(1) == Some(again.attempt)
        }
    })
}

/// Keeps only the redeliveries of an ordered group that have nothing in flight before them, and none while a
/// message of the queue is invisible. A retried receive does not affect order.
fn keep_order(progress: Option<&Progress>, again: &mut Vec<Redelivery>, lease_time: u64) {
    if again.iter().all(|again| again.repeat) {
        return;
    }
    let Some(progress) = progress else { return };
    let invisible = progress.due.iter().next_back().is_some_and(|(end, _)| *end > lease_time);
    let (mut expected, mut in_order) = (progress.in_flight.keys(), !invisible);
    again.retain(|again| {
        in_order = in_order && !again.repeat && expected.next() == Some(&again.position);
        in_order
    });
}

/// Checks that the new offsets ascend within the cursor's move, and that the move stays in the queue.
fn check_new_offsets(command: &DeliverCommand, queue_next: u64) -> Result<(), Code> {
    let rising = command.taken.windows(2).all(|pair| pair[0] < pair[1]);
    let inside = command.taken.first().is_none_or(|first| *first >= command.expected_cursor)
        && command.taken.last().is_none_or(|last| *last < command.next_cursor);
    let forward = command.expected_cursor <= command.next_cursor && command.next_cursor <= queue_next;
    if rising && inside && forward { Ok(()) } else { Err(Code::Invalid) }
}

/// Per topic incarnation, the queue offsets below which all messages are settled.
#[derive(Debug, Default)]
pub(crate) struct Settled(BTreeMap<(u32, u32), SettledTopic>);

#[derive(Debug, Default)]
struct SettledTopic {
    /// Number of groups that consume the topic.
    groups: usize,
    last: Option<GroupRef>,
    /// Per queue: the number of groups with progress in it, and their lowest offset.
    queues: BTreeMap<u32, (usize, u64)>,
}

impl Settled {
    /// Records that a group has settled a queue up to `below`. Keys must arrive sorted by group.
    fn add(&mut self, key: &ProgressKey, below: u64) {
        let topic = self.0.entry((key.queue.topic_id, key.queue.incarnation)).or_default();
        if topic.last.replace(key.group) != Some(key.group) {
            topic.groups += 1;
        }
        let (groups, lowest) = topic.queues.entry(key.queue.queue).or_insert((0, u64::MAX));
        (*groups, *lowest) = (*groups + 1, below.min(*lowest));
    }

    /// Returns the offset below which all of the topic's groups have settled the queue; 0 if the topic has no
    /// group or one of them has no progress in this queue.
    pub(crate) fn below(&self, (topic_id, incarnation): (u32, u32), queue: u32) -> u64 {
        let Some(topic) = self.0.get(&(topic_id, incarnation)) else { return 0 };
        let all = topic.queues.get(&queue).filter(|(groups, _)| *groups == topic.groups);
        all.map_or(0, |(_, lowest)| *lowest)
    }
}
