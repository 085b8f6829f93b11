//! Subscriptions: which messages each consumer group is owed, also in queues where it has no cursor yet.
//!
//! A group that has a cursor in a topic but no record subscribed below feature level 8, and is owed every message.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::ops::Bound::{Excluded, Included};
use std::ops::{Range, RangeInclusive};

use mq_protocol::cluster::{SubscriptionCommand, SubscriptionState};
use mq_protocol::feature_level::SUBSCRIPTIONS;
use mq_protocol::names::resource_key;
use mq_store::{State, WriteBatch};
use prost::Message as _;

use super::{Deliveries, Progress};
use crate::state::catalog::SubscriptionGroup;
use crate::state::keys::{
    GROUP_DELETED_PREFIX, KeyReader, META, ProgressKey, RECOVERY_PURGED, SUBSCRIPTION_PREFIX, SubscriptionKey,
};
use crate::state::types::{FrameHead, MachineError, load_prefix};

/// Followed by `namespace%name`. The value lists `since` of each subscription.
const DELETED_PREFIX: &[u8] = b"deleted_subscriptions/";
/// How many subscriptions from the earlier deletions of a consumer group are remembered. A change needs a feature level.
const EARLIER_DELETED_MAX: usize = 1_024;

/// The subscription that a cursor without a record stands for.
const IMPLIED: SubscriptionState = SubscriptionState {
    generation: 0,
    ended: false,
    since: 0,
    from_oldest: true,
    by_time: false,
    retracted: false,
};

/// Keeps the cursors of a broadcasting group from implying a subscription.
pub(crate) const VOID: SubscriptionState = SubscriptionState { ended: true, from_oldest: false, ..IMPLIED };

/// Returns whether a record stands for no subscription, not even a former one.
pub(crate) fn is_void(state: SubscriptionState) -> bool {
    state.retracted || state == VOID
}

/// Combines two states of one subscription. The result does not depend on order or repetition, so broker groups converge.
pub(crate) fn merge(known: Option<SubscriptionState>, other: SubscriptionState) -> SubscriptionState {
    let Some(known) = known else { return other };
    match known.generation.cmp(&other.generation) {
        Ordering::Greater => known,
        Ordering::Less => other,
        Ordering::Equal => SubscriptionState {
            generation: known.generation,
            ended: known.ended || other.ended,
            since: known.since.min(other.since),
            from_oldest: known.from_oldest || other.from_oldest,
            by_time: known.by_time && other.by_time,
            retracted: known.retracted || other.retracted,
        },
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Subscriptions {
    records: BTreeMap<SubscriptionKey, SubscriptionCommand>,
    /// The store time of each consumer group's last deletion, by `namespace%name`. Used below feature level 11.
    deleted_groups: BTreeMap<String, u64>,
    /// The subscriptions that each consumer group had when it was deleted. `since` identifies them.
    deleted: BTreeMap<String, BTreeSet<u64>>,
    /// The store time at which retention last passed the start of a recovery epoch.
    recovery_purged_at: Option<u64>,
    /// The lease time of that purge, from feature level 11.
    recovery_purged_lease: Option<u64>,
}

impl Subscriptions {
    pub(super) fn load(state: &dyn State) -> Result<Self, MachineError> {
        let mut loaded = Self::default();
        load_prefix(state, META, SUBSCRIPTION_PREFIX, |key, value| {
            loaded.records.insert(
                SubscriptionKey::decode(&mut KeyReader(key))?,
                SubscriptionCommand::decode(value).ok()?,
            );
            Some(())
        })?;
        load_prefix(state, META, GROUP_DELETED_PREFIX, |key, value| {
            loaded.deleted_groups.insert(str::from_utf8(key).ok()?.to_owned(), KeyReader(value).u64()?);
            Some(())
        })?;
        load_prefix(state, META, DELETED_PREFIX, |key, value| {
            let all = value.as_chunks().0.iter().map(|since| u64::from_be_bytes(*since));
            loaded.deleted.insert(str::from_utf8(key).ok()?.to_owned(), all.collect());
            Some(())
        })?;
        load_prefix(state, META, RECOVERY_PURGED, |_, value| {
            let mut value = KeyReader(value);
            (loaded.recovery_purged_at, loaded.recovery_purged_lease) = (Some(value.u64()?), value.u64());
            Some(())
        })?;
        Ok(loaded)
    }

    pub(super) fn forget(&mut self, key: SubscriptionKey, batch: &mut WriteBatch) {
        if self.records.remove(&key).is_some() {
            batch.delete(META, &key.encode(SUBSCRIPTION_PREFIX));
        }
    }

    /// Returns the recorded start in a queue.
    pub(super) fn start(&self, key: &ProgressKey) -> Option<u64> {
        let record = self.records.get(&key.subscription())?;
        Some(record.starts.get(key.queue.queue as usize).copied().unwrap_or(0))
    }
}

impl Deliveries {
    /// Returns whether the feature level has durable subscriptions.
    pub(crate) fn records_subscriptions(&self) -> bool {
        self.feature_level >= SUBSCRIPTIONS
    }

    /// Returns a subscription, which may have ended.
    pub(crate) fn subscription(&self, key: SubscriptionKey) -> Option<SubscriptionState> {
        match self.subscriptions.records.get(&key) {
            Some(record) => record.state,
            None => self.queues.range(key.queue(0)..=key.queue(u32::MAX)).next().map(|_| IMPLIED),
        }
    }

    /// Returns the lease time of a subscription's first request, if that was recorded from feature level 11 on.
    pub(crate) fn began(&self, key: SubscriptionKey) -> Option<i64> {
        self.subscriptions.records.get(&key)?.began
    }

    pub(crate) fn is_subscribed(&self, key: SubscriptionKey) -> bool {
        self.subscription(key).is_some_and(|state| !state.ended)
    }

    /// Returns all subscriptions in order, including those that have ended.
    pub(crate) fn subscriptions(&self) -> Vec<(SubscriptionKey, SubscriptionState)> {
        self.subscriptions_in(SubscriptionKey::ALL)
    }

    /// Like [`Self::subscriptions`], for a range of keys.
    pub(crate) fn subscriptions_in(
        &self,
        range: RangeInclusive<SubscriptionKey>,
    ) -> Vec<(SubscriptionKey, SubscriptionState)> {
        let (first, last) = ProgressKey::within(&range).into_inner();
        let first_from =
            |bound| self.queues.range((bound, Included(last))).next().map(|(key, _)| key.subscription());
        let with_cursors =
            successors(first_from(Included(first)), |key| first_from(Excluded(key.queue(u32::MAX))));
        let keys: BTreeSet<_> =
            with_cursors.chain(self.subscriptions.records.range(range).map(|(key, _)| *key)).collect();
        keys.into_iter().filter_map(|key| Some((key, self.subscription(key)?))).collect()
    }

    /// Returns the first offset that a subscription's record covers in a queue. It may be below the queue's minimum.
    pub(crate) fn recorded_start(&self, key: &ProgressKey) -> Option<u64> {
        self.subscriptions.start(key)
    }

    /// Returns the cursor, or else the start, and the number of unsettled messages below it.
    pub(crate) fn position(&self, key: &ProgressKey) -> (u64, u64) {
        match self.queues.get(key) {
            Some(progress) => (progress.cursor, progress.unsettled()),
            None => (self.recorded_start(key).unwrap_or(0), 0),
        }
    }

    /// Returns the offset below which a group has settled a queue.
    pub(crate) fn settled(&self, key: ProgressKey) -> u64 {
        self.queues.get(&key).map(Progress::first_unsettled).or(self.recorded_start(&key)).unwrap_or(0)
    }

    /// Returns the settled offsets of a queue from the subscription's start on.
    pub(crate) fn covered(&self, key: ProgressKey) -> Range<u64> {
        self.recorded_start(&key).unwrap_or(0)..self.settled(key)
    }

    /// Merges a subscription into the stored one. Within a generation, a start can only move back.
    pub(crate) fn subscribe(
        &mut self,
        key: SubscriptionKey,
        mut record: SubscriptionCommand,
        batch: &mut WriteBatch,
    ) {
        let offered = record.state.unwrap_or_default();
        let merged = merge(self.subscription(key), offered);
        if merged.generation != offered.generation {
            return;
        }
        if self.subscription(key).is_some_and(|known| known.generation == merged.generation) {
            record.began = record.began.min(self.began(key));
        }
        // A broker group that missed the end of the previous generation has kept its messages.
        let known = self.subscriptions.records.get(&key).filter(|_| self.is_subscribed(key));
        if let Some(known) = known {
            record.starts = record.starts.iter().zip(&known.starts).map(|(new, old)| *new.min(old)).collect();
        }
        record.state = Some(merged);
        batch.put(META, &key.encode(SUBSCRIPTION_PREFIX), &record.encode_to_vec());
        self.subscriptions.records.insert(key, record);
        self.by_topic.insert((key.topic_id, key));
    }

    /// Records when a consumer group was deleted, so that its older subscriptions in other broker groups do not revive it.
    pub(crate) fn record_group_deletion(&mut self, name: String, store_time: u64, batch: &mut WriteBatch) {
        if self.records_subscriptions() {
            batch.put(META, &[GROUP_DELETED_PREFIX, name.as_bytes()].concat(), &store_time.to_be_bytes());
            self.subscriptions.deleted_groups.insert(name, store_time);
        }
    }

    /// Records the subscriptions of a consumer group that is about to be deleted, so that other broker groups do not revive them.
    pub(crate) fn record_deleted_subscriptions(&mut self, group: &SubscriptionGroup, batch: &mut WriteBatch) {
        let records = self.subscriptions.records.range(SubscriptionKey::of_group(group.key()));
        let name = resource_key(&group.namespace, &group.name);
        let earlier =
            self.subscriptions.deleted.get(&name).into_iter().flatten().rev().take(EARLIER_DELETED_MAX);
        let all: BTreeSet<_> =
            records.filter_map(|(_, record)| Some(record.state?.since)).chain(earlier.copied()).collect();
        let value = Vec::from_iter(all.iter().flat_map(|since| since.to_be_bytes()));
        batch.put(META, &[DELETED_PREFIX, name.as_bytes()].concat(), &value);
        self.subscriptions.deleted.insert(name, all);
    }

    /// Returns whether a subscription ended with a deletion of its consumer group, or `None` unless there was one from
    /// feature level 11 on.
    pub(crate) fn was_deleted(&self, name: &str, state: SubscriptionState) -> Option<bool> {
        let deleted = self.subscriptions.deleted.get(name)?;
        Some(state.since == IMPLIED.since || deleted.contains(&state.since))
    }

    /// Adds the lease time if this frame has recorded the purge.
    pub(crate) fn date_recovery_purge(&mut self, head: FrameHead, batch: &mut WriteBatch) {
        if self.subscriptions.recovery_purged_at == Some(head.store_time) {
            batch.put(
                META,
                RECOVERY_PURGED,
                &[head.store_time.to_be_bytes(), head.lease_time.to_be_bytes()].concat(),
            );
            self.subscriptions.recovery_purged_lease = Some(head.lease_time);
        }
    }

    /// Records that retention has passed the start of a recovery epoch.
    pub(crate) fn record_recovery_purge(&mut self, store_time: u64, batch: &mut WriteBatch) {
        if self.records_subscriptions() {
            batch.put(META, RECOVERY_PURGED, &store_time.to_be_bytes());
            self.subscriptions.recovery_purged_at = Some(store_time);
        }
    }

    /// Returns whether a subscription is older than the purge of a queue's first reused offset. Its consumers may then still hold
    /// positions from before the recovery or the topic's recreation.
    pub(crate) fn predates_purge_of_reused(&self, key: &ProgressKey) -> bool {
        let Subscriptions { recovery_purged_at, recovery_purged_lease, .. } = self.subscriptions;
        let is_older = |state: SubscriptionState| match recovery_purged_lease {
            // One without a lease time is from below feature level 11.
            Some(purged) => self.began(key.subscription()).is_none_or(|began| began <= purged.cast_signed()),
            None => recovery_purged_at.is_some_and(|purged_at| state.since <= purged_at),
        };
        self.subscription(key.subscription()).is_some_and(is_older)
            || key.queue.incarnation > 1 && self.recorded_start(key) == Some(0)
    }

    pub(crate) fn group_deleted_at(&self, name: &str) -> Option<u64> {
        self.subscriptions.deleted_groups.get(name).copied()
    }
}
