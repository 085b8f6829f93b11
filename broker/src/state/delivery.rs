//! Consumption state: each group's cursor in each queue, and the in-flight deliveries.
//!
//! Invariants:
//! - An offset below the cursor is in flight, waiting for its message group or permanently settled; one at or
//!   above it was never delivered.
//! - An offset has at most one in-flight entry, tagged with the log index of its last `deliver` or of the
//!   client's last `change_invisible`.
//! - An ordered group gets a message only after the earlier ones of its message group are settled.
//! - A delivery without a known message group locks an ordered queue: it yields no first deliveries, and
//!   retries, lowest offset first, only while nothing is invisible. Below feature level 3 no message group
//!   is known.
//! - After its last attempt a message is dead-lettered, never redelivered.
//! - Invisible durations expire by the lease time of the current frame, never by a clock.

mod deliver;
mod history;
mod in_flight;
pub(super) mod kept;
mod message_groups;
mod progress;
mod pull;
#[cfg(feature = "seeded-bugs")]
mod seeded_bugs;
pub(crate) mod sent_back;
mod skips;
pub(crate) mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::sync::Arc;

use mq_protocol::cluster::{AckPosition, ChangeInvisibleCommand, item_result::Code};
use mq_protocol::feature_level::{INDEPENDENT_DELIVERIES, SINGLE_DEAD_LETTER};
use mq_store::{State, WriteBatch};

use self::history::Histories;
pub(crate) use self::in_flight::InFlight;
use self::kept::KeptOffsets;
pub(super) use self::message_groups::decode_waiting;
pub(crate) use self::message_groups::{MessageGroups, NO_MESSAGE_GROUP, message_group_hash};
pub(crate) use self::progress::{Moved, Progress};
use self::sent_back::Marks;
pub(crate) use self::skips::SkipReason;
use self::skips::Skips;
use self::subscriptions::Subscriptions;
use super::dead_letters::{DeadLetter, DeadLetterReason};
use super::keys::{CURSORS, GroupRef, IN_FLIGHT, KeyReader, ProgressKey, SubscriptionKey};
use super::types::{LogTime, MachineError, load_family};

pub use crate::model::MAX_IN_FLIGHT_PER_QUEUE;
/// Maximum in-flight messages per broker group.
pub const MAX_IN_FLIGHT: u64 = 1_000_000;
/// Maximum messages per broker group that wait for their message group.
const MAX_WAITING: u64 = 2_000_000;

/// The delivery settings of a subscription group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    pub ordered: bool,
    pub max_attempts: u32,
}

/// Delivery state of all groups of a broker group.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Deliveries {
    queues: BTreeMap<ProgressKey, Progress>,
    /// The subscriptions that have a record or progress, by topic id.
    by_topic: BTreeSet<(u32, SubscriptionKey)>,
    renewed: BTreeMap<Arc<str>, BTreeSet<(ProgressKey, u64)>>,
    /// (invisible end, queue, queue offset) of each auto-renewed delivery.
    renewals: BTreeSet<(u64, ProgressKey, u64)>,
    /// Likewise for each delivery on its last attempt.
    last_attempts: BTreeSet<(u64, ProgressKey, u64)>,
    total: u64,
    total_waiting: u64,
    /// The level of the current frame.
    feature_level: u32,
    subscriptions: Subscriptions,
    skips: Skips,
    kept: KeptOffsets,
    marks: Marks,
    histories: Histories,
}

impl Deliveries {
    pub(crate) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self {
            subscriptions: Subscriptions::load(state)?,
            skips: Skips::load(state)?,
            kept: KeptOffsets::load(state)?,
            histories: Histories::load(state)?,
            ..Self::default()
        };
        load_family(state, CURSORS, |key, value| {
            loaded.queues.insert(ProgressKey::decode(&mut KeyReader(key))?, Progress::decode_cursor(value)?);
            Some(())
        })?;
        loaded.by_topic = loaded.subscriptions().into_iter().map(|(key, _)| (key.topic_id, key)).collect();
        let mut interned = BTreeSet::new();
        load_family(state, IN_FLIGHT, |key, value| {
            let mut reader = KeyReader(key);
            let (key, offset) = (ProgressKey::decode(&mut reader)?, reader.u64()?);
            match decode_waiting(value) {
                Some(message_group) => loaded.insert_waiting(key, offset, message_group),
                None => loaded.insert(key, offset, InFlight::decode(value, &mut interned)?),
            }
            Some(())
        })?;
        loaded.marks = Marks::load(state, |key| loaded.stored_cursor(key))?;
        Ok(loaded)
    }

    pub(crate) fn progress(&self, key: &ProgressKey) -> Option<&Progress> {
        self.queues.get(key)
    }

    fn progress_mut(&mut self, key: ProgressKey) -> &mut Progress {
        self.queues.entry(key).or_insert_with(|| {
            self.by_topic.insert((key.queue.topic_id, key.subscription()));
            Progress::default()
        })
    }

    /// Returns the subscriptions of a topic, including those that have ended.
    pub(crate) fn subscriptions_of(&self, topic_id: u32) -> impl Iterator<Item = SubscriptionKey> {
        let (first, last) = SubscriptionKey::ALL.into_inner();
        self.by_topic.range((topic_id, first)..=(topic_id, last)).map(|(_, key)| *key)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Selects the rules for the frames that follow.
    pub(crate) fn set_feature_level(&mut self, level: u32) {
        self.feature_level = level;
    }

    /// Returns whether cursors record [`Progress::popped`].
    fn records_pops(&self) -> bool {
        self.feature_level >= SINGLE_DEAD_LETTER
    }

    fn has_independent_deliveries(&self) -> bool {
        self.feature_level >= INDEPENDENT_DELIVERIES
    }

    /// Returns whether `deliver` commands may name message groups.
    pub(crate) fn tracks_message_groups(&self) -> bool {
        self.has_independent_deliveries()
    }

    /// Returns how many more first deliveries a queue may make.
    ///
    /// Postponed deliveries are exempt from the limit per queue as long as the queue holds fewer deliveries
    /// than the broker group has room for, so that one queue cannot use up the room of the others.
    pub(crate) fn capacity(&self, key: &ProgressKey) -> u64 {
        let counts = |progress: &Progress| (progress.in_flight.len() as u64, progress.postponed);
        let (held, postponed) = self.queues.get(key).map_or((0, 0), counts);
        in_flight_capacity(held, postponed, MAX_IN_FLIGHT.saturating_sub(self.total))
    }

    /// Returns how many more messages of a queue may wait. A queue gets no more than it leaves to the others.
    pub(crate) fn waiting_capacity(&self, key: &ProgressKey) -> u64 {
        let held = self.queues.get(key).map_or(0, |progress| progress.message_groups.waiting().len() as u64);
        if self.has_independent_deliveries() {
            MAX_WAITING.saturating_sub(self.total_waiting + held) / 2
        } else {
            0
        }
    }

    fn in_flight(&self, key: ProgressKey, offset: u64) -> Option<&InFlight> {
        self.queues.get(&key)?.in_flight.get(&offset)
    }

    /// Returns whether the client has auto-renewed deliveries.
    pub(crate) fn has_auto_renewed(&self, client: &str) -> bool {
        self.renewed.contains_key(client)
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
        self.progress_mut(key).insert(offset, entry);
        self.total += 1;
    }

    /// Returns whether there was a delivery.
    fn remove(&mut self, key: ProgressKey, offset: u64) -> bool {
        let Some(entry) = self.queues.get_mut(&key).and_then(|progress| progress.remove(offset)) else {
            return false;
        };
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
        true
    }

    /// Inserts or replaces a delivery, in memory and in the store.
    fn put(&mut self, key: ProgressKey, offset: u64, entry: InFlight, batch: &mut WriteBatch) {
        let write = if self.remove(key, offset) { WriteBatch::put } else { WriteBatch::insert };
        write(batch, IN_FLIGHT, &key.with_offset(offset), &entry.encode());
        self.insert(key, offset, entry);
    }

    /// Removes a delivery, in memory and in the store.
    fn settle(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        self.remove(key, offset);
        batch.delete(IN_FLIGHT, &key.with_offset(offset));
    }

    fn insert_waiting(&mut self, key: ProgressKey, offset: u64, message_group: u64) {
        self.progress_mut(key).message_groups.push(offset, message_group);
        self.total_waiting += 1;
    }

    /// Removes a waiting message, in memory and in the store, and returns its message group.
    fn remove_waiting(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) -> Option<u64> {
        let message_group = self.queues.get_mut(&key)?.message_groups.remove(offset)?;
        self.total_waiting -= 1;
        batch.delete(IN_FLIGHT, &key.with_offset(offset));
        Some(message_group)
    }

    /// Drops the in-flight and waiting messages below `end` and returns their number.
    fn settle_below(&mut self, key: ProgressKey, end: u64, batch: &mut WriteBatch) -> u64 {
        let Some(progress) = self.queues.get(&key) else { return 0 };
        let in_flight: Vec<u64> = progress.in_flight.range(..end).map(|(offset, _)| *offset).collect();
        let waiting: Vec<u64> =
            progress.message_groups.waiting().range(..end).map(|(offset, _)| *offset).collect();
        for &offset in &waiting {
            self.remove_waiting(key, offset, batch);
        }
        for &offset in &in_flight {
            self.settle(key, offset, batch);
        }
        (in_flight.len() + waiting.len()) as u64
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

    /// Returns the deliveries whose last attempt has expired, oldest first.
    pub(crate) fn exhausted(&self, lease_time: u64) -> impl Iterator<Item = (ProgressKey, u64, &InFlight)> {
        let ended = self.last_attempts.iter().take_while(move |(end, ..)| *end <= lease_time);
        ended.filter_map(|&(_, key, offset)| Some((key, offset, self.in_flight(key, offset)?)))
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
            None if progress.is_settled(offset) => return Err(Code::SourceGone),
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
            None if progress.is_settled(offset) => Ok(false),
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
        let mut entry = self.in_flight(key, command.position).cloned().ok_or(Code::HandleExpired)?;
        let call_key = NonZeroU64::new(command.call_key);
        if call_key.is_some() && entry.changed_by == call_key && command.deliver_index < entry.deliver_index {
            // An earlier attempt of this request already made the change.
            return Ok(entry.deliver_index);
        }
        self.check_handle(key, command.position, command.deliver_index, at)?;
        entry.invisible_end = at.lease_time.saturating_add(command.invisible_ms);
        match command.renewal {
            // The leader only renews deliveries that the client is known to have received.
            true => {
                entry.received = true;
                entry.postponed |= self.has_independent_deliveries() && !entry.auto_renew;
            }
            false => {
                entry.deliver_index = at.index;
                entry.changed_by = call_key;
                // The client has chosen the redelivery time itself.
                entry.auto_renew = false;
                entry.postponed = self.has_independent_deliveries();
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
            let entry = self.in_flight(key, offset).cloned();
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

    /// Changes a cursor or its fence, in memory and in the store.
    fn update_cursor(
        &mut self,
        key: ProgressKey,
        batch: &mut WriteBatch,
        change: impl FnOnce(&mut Progress),
    ) {
        let progress = self.progress_mut(key);
        let before = progress.cursor;
        change(progress);
        let (after, value) = (progress.cursor, progress.encode_cursor());
        self.marks.pass(key, before..after);
        batch.put(CURSORS, &key.encode(), &value);
        self.trim_history(key, batch);
    }

    /// Moves the cursor to `offset`, lifts its fence and drops the queue's in-flight and waiting messages.
    pub(crate) fn set_cursor(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        self.update_cursor(key, batch, |progress| progress.set_by_consumer(offset));
        self.skips.trim(key, 0..offset, batch);
        self.marks.forget_from(key, offset, batch);
        self.settle_below(key, u64::MAX, batch);
    }

    /// Moves a cursor that is at `offset` past it, so that a message for another group does not count as lag.
    pub(crate) fn skip_if_next(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        if self.queues.get(&key).is_some_and(|progress| progress.cursor == offset && !progress.fenced) {
            self.update_cursor(key, batch, |progress| progress.cursor += 1);
        }
    }

    /// Recomputes which deliveries are on their last attempt after `max_attempts` changed.
    pub(crate) fn set_max_attempts(&mut self, group: GroupRef, max_attempts: u32, batch: &mut WriteBatch) {
        let of_group = self.queues.range(ProgressKey::within(&SubscriptionKey::of_group(group)));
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

    /// Drops all progress in a topic.
    pub(crate) fn remove_topic(&mut self, topic_id: u32, batch: &mut WriteBatch) {
        self.kept.remove_topic(topic_id, batch);
        self.forget_where(&SubscriptionKey::ALL, |key| key.topic_id == topic_id, batch);
        for key in Vec::from_iter(self.subscriptions_of(topic_id)) {
            self.remove_subscription(key, batch);
        }
    }

    /// Drops all progress of a group.
    pub(crate) fn remove_group(&mut self, group: GroupRef, batch: &mut WriteBatch) {
        self.forget_where(&SubscriptionKey::of_group(group), |_| true, batch);
        for (key, _) in self.subscriptions_in(SubscriptionKey::of_group(group)) {
            self.remove_subscription(key, batch);
        }
    }

    /// Drops the skips, marks and histories of subscriptions. They can exist without a record or progress.
    fn forget_where(
        &mut self,
        range: &RangeInclusive<SubscriptionKey>,
        dropped: impl Fn(SubscriptionKey) -> bool,
        batch: &mut WriteBatch,
    ) {
        self.skips.forget(range, &dropped, batch);
        self.marks.forget(range, &dropped, batch);
        self.histories.forget(range, &dropped, batch);
    }

    fn remove_subscription(&mut self, subscription: SubscriptionKey, batch: &mut WriteBatch) {
        self.by_topic.remove(&(subscription.topic_id, subscription));
        self.subscriptions.forget(subscription, batch);
        let keys = self.queues.range(ProgressKey::within(&(subscription..=subscription)));
        for key in Vec::from_iter(keys.map(|(key, _)| *key)) {
            self.settle_below(key, u64::MAX, batch);
            self.queues.remove(&key);
            batch.delete(CURSORS, &key.encode());
        }
    }
}

impl Deliveries {
    /// Returns how many more deliveries a consumer group may select, so that it holds no more than remain free.
    pub(crate) fn share_left(&self, group: GroupRef) -> u64 {
        let queues = || self.queues.range(ProgressKey::within(&SubscriptionKey::of_group(group)));
        share_left(self.total, || queues().map(|(_, progress)| progress.in_flight.len() as u64).sum())
    }
}

/// `held` counts the group's deliveries, which is needed only if there are many in all.
fn share_left(total: u64, held: impl FnOnce() -> u64) -> u64 {
    let held = if total < MAX_IN_FLIGHT / 3 { total } else { held() };
    MAX_IN_FLIGHT.saturating_sub(total + held).div_ceil(2)
}

/// Implements [`Deliveries::capacity`] for a queue with `held` deliveries in a broker group with room for `free`.
fn in_flight_capacity(held: u64, postponed: u64, free: u64) -> u64 {
    let guaranteed = MAX_IN_FLIGHT_PER_QUEUE.saturating_sub(held).min(free);
    let exempting = MAX_IN_FLIGHT_PER_QUEUE.saturating_sub(held - postponed);
    guaranteed.max(exempting.min(free.saturating_sub(held) / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_group_leaves_as_many_deliveries_as_it_holds() {
        let left = |total, held| share_left(total, || held);
        assert_eq!([left(499_999, 499_999), left(500_000, 500_000)], [1, 0]);
        assert_eq!([left(500_000, 0), left(750_000, 250_000), left(MAX_IN_FLIGHT, 0)], [250_000, 0, 0]);
    }

    #[test]
    fn postponed_deliveries_leave_room_for_other_queues() {
        let alone = |held, postponed| in_flight_capacity(held, postponed, MAX_IN_FLIGHT - held);
        assert_eq!((alone(0, 0), alone(9_999, 0), alone(10_000, 0)), (10_000, 1, 0));
        assert_eq!((alone(400_000, 400_000), alone(400_000, 390_000)), (10_000, 0));
        assert_eq!((alone(499_999, 499_999), alone(500_000, 500_000)), (1, 0));
        assert_eq!(in_flight_capacity(0, 0, 500_000), 10_000, "another queue");
        assert_eq!(in_flight_capacity(100, 100, 7), 7, "the limit of the broker group");
    }
}
