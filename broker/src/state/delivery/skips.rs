//! The messages that subscribed groups have passed without acknowledging them.
//!
//! Counts last as long as their group and topic. The offsets are kept while the messages are retained and stay skipped.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use mq_protocol::cluster::SkippedMessages;
use mq_store::{QueueId, State, WriteBatch};

use super::Deliveries;
use crate::state::keys::{
    GroupRef, KeyReader, META, ProgressKey, SKIP_COUNT_PREFIX, SKIP_RANGE_PREFIX, SKIPPED, SubscriptionKey,
};
use crate::state::types::{MachineError, load_family, load_prefix};

/// Maximum ranges of skipped offsets per group and queue. The lowest are forgotten; their count remains.
const RANGES_MAX: usize = 1_024;

/// Why a message that is still stored was skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    Reset,
    Restore,
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Skips {
    counts: BTreeMap<SubscriptionKey, SkippedMessages>,
    /// The end and the reason of each range, by its queue and start.
    ranges: BTreeMap<(ProgressKey, u64), (u64, SkipReason)>,
}

fn range_key((key, start): (ProgressKey, u64)) -> Vec<u8> {
    [SKIP_RANGE_PREFIX, &key.with_offset(start)].concat()
}

impl Skips {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let Self { mut counts, mut ranges } = Self::default();
        load_family(state, SKIPPED, |key, value| {
            counts.entry(SubscriptionKey::decode(&mut KeyReader(key))?).or_default().retention =
                KeyReader(value).u64()?;
            Some(())
        })?;
        load_prefix(state, META, SKIP_COUNT_PREFIX, |key, value| {
            let counts = counts.entry(SubscriptionKey::decode(&mut KeyReader(key))?).or_default();
            let mut value = KeyReader(value);
            (counts.reset, counts.restore) = (value.u64()?, value.u64()?);
            Some(())
        })?;
        load_prefix(state, META, SKIP_RANGE_PREFIX, |key, value| {
            let (mut key, mut value) = (KeyReader(key), KeyReader(value));
            let end = value.u64()?;
            let reason = if value.u8()? == 0 { SkipReason::Reset } else { SkipReason::Restore };
            ranges.insert((ProgressKey::decode(&mut key)?, key.u64()?), (end, reason));
            Some(())
        })?;
        Ok(Self { counts, ranges })
    }

    pub(crate) fn counts(&self) -> &BTreeMap<SubscriptionKey, SkippedMessages> {
        &self.counts
    }

    /// Returns why the message at `offset` was skipped, if it was.
    pub(crate) fn reason(&self, key: ProgressKey, offset: u64) -> Option<SkipReason> {
        let (_, (end, reason)) = self.ranges.range((key, 0)..=(key, offset)).next_back()?;
        (offset < *end).then_some(*reason)
    }

    fn put(&mut self, key: ProgressKey, range: Range<u64>, reason: SkipReason, batch: &mut WriteBatch) {
        let value = [&range.end.to_be_bytes()[..], &[u8::from(reason == SkipReason::Restore)]].concat();
        batch.put(META, &range_key((key, range.start)), &value);
        self.ranges.insert((key, range.start), (range.end, reason));
    }

    /// Forgets the skipped offsets of a queue outside `kept`.
    pub(super) fn trim(&mut self, key: ProgressKey, kept: Range<u64>, batch: &mut WriteBatch) {
        let all = (key, 0)..=(key, u64::MAX);
        let outside =
            self.ranges.extract_if(all, |(_, start), (end, _)| *start < kept.start || *end > kept.end);
        for (row @ (_, start), (end, reason)) in outside.collect::<Vec<_>>() {
            batch.delete(META, &range_key(row));
            let rest = start.max(kept.start)..end.min(kept.end);
            if !rest.is_empty() {
                self.put(key, rest, reason, batch);
            }
        }
    }

    /// Counts ascending ranges as skipped.
    pub(super) fn add(
        &mut self,
        key: ProgressKey,
        ranges: &[Range<u64>],
        reason: SkipReason,
        batch: &mut WriteBatch,
    ) {
        if ranges.is_empty() {
            return;
        }
        let counts = self.counts.entry(key.subscription()).or_default();
        let count = if reason == SkipReason::Reset { &mut counts.reset } else { &mut counts.restore };
        *count += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        let value = [counts.reset, counts.restore].map(u64::to_be_bytes);
        batch.put(META, &key.subscription().encode(SKIP_COUNT_PREFIX), value.as_flattened());
        for range in ranges.iter().rev().take(RANGES_MAX) {
            self.put(key, range.clone(), reason, batch);
        }
        if let Some((&(_, lowest), _)) =
            self.ranges.range((key, 0)..=(key, u64::MAX)).nth_back(RANGES_MAX - 1)
        {
            self.trim(key, lowest..u64::MAX, batch);
        }
    }

    pub(super) fn forget(
        &mut self,
        range: &RangeInclusive<SubscriptionKey>,
        is_deleted: impl Fn(SubscriptionKey) -> bool,
        batch: &mut WriteBatch,
    ) {
        for (key, _) in self.counts.extract_if(range.clone(), |key, _| is_deleted(*key)) {
            batch.delete(SKIPPED, &key.encode(&[]));
            batch.delete(META, &key.encode(SKIP_COUNT_PREFIX));
        }
        for (row, _) in self
            .ranges
            .extract_if(ProgressKey::offsets_within(range), |(key, _), _| is_deleted(key.subscription()))
        {
            batch.delete(META, &range_key(row));
        }
    }
}

impl Deliveries {
    pub(crate) fn skips(&self) -> &Skips {
        &self.skips
    }

    /// Returns the offsets within the ascending ranges that a subscribed group has not settled.
    pub(super) fn owed(
        &self,
        key: ProgressKey,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> Vec<Range<u64>> {
        let mut owed: Vec<Range<u64>> = Vec::new();
        if !self.records_subscriptions() || !self.is_subscribed(key.subscription()) {
            return owed;
        }
        let (cursor, _) = self.position(&key);
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            let mut unsettled = Vec::new();
            if let Some(progress) = self.queues.get(&key) {
                unsettled.extend(progress.in_flight.range(range.clone()).map(|(offset, _)| *offset));
                unsettled.extend(
                    progress.message_groups.waiting().range(range.clone()).map(|(offset, _)| *offset),
                );
                unsettled.sort_unstable();
            }
            let undelivered = Some(range.start.max(cursor)..range.end).filter(|range| !range.is_empty());
            for part in unsettled.into_iter().map(|offset| offset..offset + 1).chain(undelivered) {
                match owed.last_mut() {
                    Some(last) if last.end == part.start => last.end = part.end,
                    _ => owed.push(part),
                }
            }
        }
        owed
    }

    /// Advances all groups to the raised minimum offsets, given as (old, new), and returns how many messages each
    /// subscription lost. Without a record, a queue in which a `starts_at_latest` group has no progress is not counted,
    /// because the group's start there is not fixed yet.
    pub(crate) fn raise(
        &mut self,
        minimums: &BTreeMap<QueueId, (u64, u64)>,
        starts_at_latest: impl Fn(GroupRef) -> bool,
        batch: &mut WriteBatch,
    ) -> Vec<(SubscriptionKey, u64)> {
        let mut lost = Vec::new();
        for (subscription, state) in self.subscriptions() {
            let mut count = 0;
            let queues = subscription.queue(0).queue..=subscription.queue(u32::MAX).queue;
            for (queue, &(before, min)) in minimums.range(queues) {
                let key = subscription.queue(queue.queue);
                count += match (self.queues.contains_key(&key), self.recorded_start(&key)) {
                    (false, Some(start)) => min.saturating_sub(start.max(before)),
                    (false, None) if starts_at_latest(key.group) => 0,
                    _ => self.raise_cursor(key, before..min, batch),
                };
            }
            if count > 0 && !state.ended {
                let total = &mut self.skips.counts.entry(subscription).or_default().retention;
                *total += count;
                batch.put(SKIPPED, &subscription.encode(&[]), &total.to_be_bytes());
                lost.push((subscription, count));
            }
        }
        lost
    }

    fn raise_cursor(&mut self, key: ProgressKey, purged: Range<u64>, batch: &mut WriteBatch) -> u64 {
        let min = purged.end;
        let cursor = self.progress_mut(key).cursor;
        if cursor < min {
            self.update_cursor(key, batch, |progress| progress.cursor = min);
        }
        self.skips.trim(key, min..u64::MAX, batch);
        self.settle_below(key, min, batch) + min.saturating_sub(cursor.max(purged.start))
    }
}
