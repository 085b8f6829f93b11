//! Read access to a broker group's state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use mq_node::health::TaskHealth;
use mq_protocol::cluster::{SkippedMessages, SubscriptionState};
use mq_protocol::names::resource_key;
use mq_store::{
    CommitLog, DigestReport, Digests, EntryId, Index, LogOffset, QueueId, QueueOffset, QueueTable, State,
    StoreError,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::catalog::{Catalog, ChangedTopics, SubscriptionGroup, Topic};
use super::delivery::Deliveries;
use super::dispatch::Arrivals;
use super::handovers::Handovers;
use super::keys::{GroupRef, ProgressKey, SubscriptionKey};
use super::locks;
use super::members::{Member, Members};
use super::needs::{self, Needs};
use super::pins::{RecordPin, pins_between};
use super::records::RecordReader;
use super::redrive::Redriven;
use super::request_modes::RequestModes;
use super::retention::{LogFloor, Retained, SealedSegment};
use super::schedule::ScheduleView;

/// Read handle to the locally applied state, which may lag behind the leader. Cheap to clone, and stays valid
/// when the state is reopened.
#[derive(Clone)]
pub struct StateView(Arc<ArcSwap<Shared>>);

/// State shared between apply, the only writer, and readers.
pub(crate) struct Shared {
    pub log: CommitLog,
    pub records: RecordReader,
    pub timers: Arc<ScheduleView>,
    pub halves: Arc<ScheduleView>,
    pub expired: Arc<ScheduleView>,
    /// Its length is not maintained.
    pub outcomes: ScheduleView,
    pub queues: QueueTable,
    /// Failures of the threads that rebuild `queues` and write kept files.
    pub rebuild: Arc<TaskHealth>,
    pub index: Index,
    pub catalog: Arc<RwLock<Catalog>>,
    pub deliveries: Arc<Mutex<Deliveries>>,
    pub handovers: Arc<RwLock<Handovers>>,
    pub members: Arc<RwLock<Members>>,
    pub redriven: Arc<RwLock<Redriven>>,
    pub request_modes: Arc<RwLock<RequestModes>>,
    pub retained: Arc<RwLock<Retained>>,
    pub arrivals: Arc<Arrivals>,
    pub digests: Arc<Digests>,
    pub applied: Mutex<EntryId>,
    /// The end of each queue when the last applied term began.
    pub term_start: Mutex<BTreeMap<QueueId, QueueOffset>>,
    pub topics_changed: Arc<watch::Sender<u64>>,
    /// Number of topic deletions written since the state was opened.
    pub topics_removed: AtomicU64,
    pub oldest_message: Mutex<OldestMessage>,
}

/// The last search for the oldest message.
#[derive(Default)]
pub(crate) struct OldestMessage {
    /// Its physical offset, queue and queue offset.
    pub found: Option<(LogOffset, QueueId, u64)>,
    /// The topics that are still to be searched.
    pub remaining: Vec<Arc<Topic>>,
}

impl Shared {
    pub(crate) fn needs(&self) -> Needs<'_> {
        Needs::new(&self.deliveries, &self.redriven, &self.retained)
    }

    /// Returns the topic of a queue, unless that incarnation was deleted.
    pub(crate) fn topic_of(&self, queue: QueueId) -> Option<Arc<Topic>> {
        self.catalog.read().topic_by_id(queue.topic_id).filter(|topic| topic.incarnation == queue.incarnation)
    }

    /// Reads the applied state. Blocks on disk I/O.
    pub(crate) fn with_state<T>(
        &self,
        read: impl FnOnce(&dyn State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.timers.with_state(read)
    }

    /// Like [`Index::find`], and continues in the kept files.
    pub(crate) fn find_key(
        &self,
        hash: u64,
        seconds: (u32, u32),
        deadline: Instant,
        visit: &mut dyn FnMut(LogOffset) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        // For a while, a thinned segment has both indexes.
        let mut below = Some(LogOffset(u64::MAX));
        self.index.find(hash, seconds, deadline, &mut |offset| {
            below = visit(offset)?.then_some(offset);
            Ok(below.is_some())
        })?;
        below.map_or(Ok(()), |below| self.records.kept.find((hash, seconds), below, deadline, visit))
    }

    fn is_held(&self, pin: &RecordPin) -> bool {
        needs::is_held(pin, &self.retained, |queue| self.topic_of(queue).is_some())
    }
}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

impl StateView {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self(Arc::new(ArcSwap::new(shared)))
    }

    /// Switches to a reopened state and wakes all waiters.
    pub(crate) fn swap(&self, shared: Arc<Shared>) {
        let applied = shared.applied.lock().index.0;
        let (arrivals, topics_changed) = (Arc::clone(&shared.arrivals), Arc::clone(&shared.topics_changed));
        let notifiers = [&shared.timers, &shared.halves].map(|schedule| Arc::clone(&schedule.notifier));
        self.0.store(shared);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
        topics_changed.send_replace(applied);
        arrivals.notify_all();
    }

    /// Returns the topic with this name.
    #[must_use]
    pub fn topic(&self, namespace: &str, name: &str) -> Option<Arc<Topic>> {
        self.shared().catalog.read().topic(namespace, name)
    }

    /// Returns the topic with this id.
    #[must_use]
    pub fn topic_by_id(&self, id: u32) -> Option<Arc<Topic>> {
        self.shared().catalog.read().topic_by_id(id)
    }

    /// Returns the number of queues that a topic's routes list. They omit the last queues if those are no write queues and
    /// have neither stored nor pending messages.
    pub(crate) fn routed_queues(&self, topic: &Topic) -> u32 {
        if topic.write_queues == 0 {
            return topic.queues;
        }
        self.shared().catalog.read().routed_queues(topic)
    }

    /// Returns the topics with this name that have a namespace.
    pub(crate) fn namespaced_topics(&self, name: &str) -> Vec<Arc<Topic>> {
        self.shared().catalog.read().namespaced_topics(name).cloned().collect()
    }

    /// Returns all topics, sorted by namespace and name.
    #[must_use]
    pub fn topics(&self) -> Vec<Arc<Topic>> {
        self.shared().catalog.read().topics()
    }

    /// Returns [`Self::topics_index`] and all topics, which reflect at least the changes up to that index.
    #[must_use]
    pub fn topics_with_index(&self) -> (u64, Vec<Arc<Topic>>) {
        self.shared().catalog.read().topics_with_index()
    }

    /// Returns the subscription group with this name.
    #[must_use]
    pub fn group(&self, namespace: &str, name: &str) -> Option<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().group(namespace, name)
    }

    /// Returns the subscription group with this id.
    #[must_use]
    pub fn group_by_id(&self, id: u32) -> Option<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().group_by_id(id)
    }

    /// Returns all subscription groups, sorted by namespace and name.
    #[must_use]
    pub fn groups(&self) -> Vec<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().groups()
    }

    /// Returns up to `max` subscription groups in the order of their ids, from `first` on.
    pub(crate) fn groups_from(&self, first: u32, max: usize) -> Vec<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().groups_from(first).take(max).cloned().collect()
    }

    /// Returns the groups that subscribe or have subscribed to a topic, or have a member that does, in the order of their ids.
    pub(crate) fn groups_of(&self, topic: &Topic) -> Vec<Arc<SubscriptionGroup>> {
        let shared = self.shared();
        let mut groups: BTreeSet<_> = shared.members.read().groups_of(&topic.name).collect();
        groups.extend(shared.deliveries.lock().subscriptions_of(topic.id).map(|key| key.group));
        let resolve = |key: GroupRef| self.group_by_id(key.id).filter(|group| group.key() == key);
        groups.into_iter().filter_map(resolve).collect()
    }

    /// Returns the remoting clients of a consumer group, sorted by id.
    #[must_use]
    pub fn members(&self, group: &SubscriptionGroup) -> Vec<Arc<Member>> {
        self.shared().members.read().of(group.key()).cloned().collect()
    }

    /// Returns one remoting client of a consumer group.
    #[must_use]
    pub fn member(&self, group: &SubscriptionGroup, client_id: &str) -> Option<Arc<Member>> {
        self.shared().members.read().get(group.key(), client_id).cloned()
    }

    /// Returns the member that registered last.
    #[must_use]
    pub fn latest_member(&self, group: &SubscriptionGroup) -> Option<Arc<Member>> {
        self.shared().members.read().of(group.key()).max_by_key(|member| member.index).cloned()
    }

    /// Returns the member whose subscription applies to a pull of `topic`: the client itself if it has one, otherwise
    /// the subscriber that registered last.
    #[must_use]
    pub fn subscriber(&self, group: &SubscriptionGroup, client_id: &str, topic: &str) -> Option<Arc<Member>> {
        let shared = self.shared();
        let members = shared.members.read();
        let subscribes = |member: &&Arc<Member>| member.subscription(topic).is_some();
        let latest = || members.of(group.key()).filter(subscribes).max_by_key(|member| member.index);
        members.get(group.key(), client_id).filter(subscribes).or_else(latest).cloned()
    }

    /// Returns the client that has locked a queue at lease time `now`, and the number of its request. Blocks on disk I/O.
    pub(crate) fn lock_holder(
        &self,
        key: &ProgressKey,
        now: u64,
    ) -> Result<Option<(String, u32)>, StoreError> {
        self.shared().with_state(|state| locks::holder(state, key, now))
    }

    /// Returns the minimum and next offset of a queue, as visible to consumers.
    #[must_use]
    pub fn queue_range(&self, queue: QueueId) -> (u64, u64) {
        let (min, next) = self.shared().queues.range(queue);
        (min.0, next.0)
    }

    /// Returns the newest entry whose effects are visible; 0-0 before the first.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        *self.shared().applied.lock()
    }

    /// Returns the log index of the last topic change; initially the applied index at open.
    #[must_use]
    pub fn topics_index(&self) -> u64 {
        self.shared().catalog.read().topics_index()
    }

    /// Returns the number of topics deleted since the state was opened. Earlier sends to them are applied.
    #[must_use]
    pub(crate) fn topics_removed(&self) -> u64 {
        self.shared().topics_removed.load(Ordering::Acquire)
    }

    /// Returns the topics changed after `index`, or `None` if the history does not reach that far back.
    #[must_use]
    pub fn topics_changed_since(&self, index: u64) -> Option<ChangedTopics> {
        self.shared().catalog.read().topics_changed_since(index)
    }

    /// Subscribes to topic changes. Read the topics with [`Self::topics_with_index`].
    #[must_use]
    pub fn topics_changed(&self) -> watch::Receiver<u64> {
        self.shared().topics_changed.subscribe()
    }

    /// Returns the number of in-flight messages of all subscription groups.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.shared().deliveries.lock().total()
    }

    /// Returns the replicated retention floor.
    #[must_use]
    pub fn floor(&self) -> LogFloor {
        self.shared().retained.read().floor()
    }

    /// Returns the due time set by the last `time` command, in milliseconds.
    #[must_use]
    pub fn due_time(&self) -> u64 {
        self.shared().retained.read().due_time()
    }

    /// Returns the numbers of delayed messages, half messages and expired transactions.
    #[must_use]
    pub fn pending_counts(&self) -> [u64; 3] {
        let shared = self.shared();
        [&shared.timers, &shared.halves, &shared.expired].map(|schedule| schedule.len())
    }

    /// Returns the sealed segments above the floor, oldest first.
    #[must_use]
    pub fn sealed_segments(&self) -> Vec<SealedSegment> {
        self.shared().retained.read().segments()
    }

    /// Returns a topic's own retention in seconds, or 0.
    pub(crate) fn topic_retention_s(&self, topic: &Topic) -> u64 {
        self.shared().retained.read().topic_retention_s(topic.id)
    }

    /// Returns the size of this member's kept files.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.shared().records.kept.bytes()
    }

    /// Returns, per group and topic, the number of messages purged before they were consumed.
    #[must_use]
    pub fn skipped(&self) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, u64)> {
        let all =
            self.skip_counts().into_iter().map(|(group, topic, counts)| (group, topic, counts.retention));
        all.filter(|(.., count)| *count > 0).collect()
    }

    /// Returns the skipped messages of every group and topic that has any.
    pub(crate) fn skip_counts(&self) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, SkippedMessages)> {
        let counts = self.shared().deliveries.lock().skips().counts().clone();
        self.resolve_all(counts)
    }

    pub(crate) fn skipped_by(&self, group: &SubscriptionGroup, topic: &Topic) -> Option<SkippedMessages> {
        self.shared().deliveries.lock().skips().counts().get(&SubscriptionKey::new(group, topic)).copied()
    }

    /// Returns whether retention has dropped a topic's queue entries at a physical offset, in any of its queues.
    pub(crate) fn is_purged(&self, topic: &Topic, offset: LogOffset) -> bool {
        let shared = self.shared();
        let retained = shared.retained.read();
        let is_trimmed =
            |queue| retained.released.is_trimmed(QueueId::new(topic.id, topic.incarnation, queue), offset);
        offset < retained.start() || (0..topic.queues).any(is_trimmed)
    }

    /// Returns whether the feature level has durable subscriptions.
    pub(crate) fn records_subscriptions(&self) -> bool {
        self.shared().deliveries.lock().records_subscriptions()
    }

    /// Returns a subscription, which may have ended.
    pub(crate) fn subscription(&self, group: &SubscriptionGroup, topic: &Topic) -> Option<SubscriptionState> {
        self.shared().deliveries.lock().subscription(SubscriptionKey::new(group, topic))
    }

    /// Returns whether there is a subscription that has not ended.
    pub(crate) fn is_subscribed(&self, group: &SubscriptionGroup, topic: &Topic) -> bool {
        self.shared().deliveries.lock().is_subscribed(SubscriptionKey::new(group, topic))
    }

    /// Returns all subscriptions by group id and topic id, including those that have ended.
    pub(crate) fn subscriptions(&self) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, SubscriptionState)> {
        let subscriptions = self.shared().deliveries.lock().subscriptions();
        self.resolve_all(subscriptions)
    }

    /// Like [`Self::subscriptions`], for one group.
    pub(crate) fn subscriptions_of(
        &self,
        group: &SubscriptionGroup,
    ) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, SubscriptionState)> {
        let subscriptions =
            self.shared().deliveries.lock().subscriptions_in(SubscriptionKey::of_group(group.key()));
        self.resolve_all(subscriptions)
    }

    /// Returns the group and the topic of a subscription, unless one of them was deleted.
    pub(crate) fn resolve(&self, key: SubscriptionKey) -> Option<(Arc<SubscriptionGroup>, Arc<Topic>)> {
        let (group, topic) = (self.group_by_id(key.group.id)?, self.topic_by_id(key.topic_id)?);
        (SubscriptionKey::new(&group, &topic) == key).then_some((group, topic))
    }

    fn resolve_all<T>(
        &self,
        entries: impl IntoIterator<Item = (SubscriptionKey, T)>,
    ) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, T)> {
        let resolved = |(key, value)| self.resolve(key).map(|(group, topic)| (group, topic, value));
        entries.into_iter().filter_map(resolved).collect()
    }

    /// Returns the pins of up to `max` records in `from..to` whose holders are at or above `to`, in order. Blocks on disk
    /// I/O.
    pub(crate) fn pins_between(
        &self,
        (from, to): (LogOffset, LogOffset),
        max: usize,
    ) -> Result<Vec<RecordPin>, StoreError> {
        let shared = self.shared();
        shared.with_state(|state| pins_between(state, (from, to), max, |pin| shared.is_held(pin)))
    }

    /// Returns the offset that a deleted consumer group has kept in a queue, until its successor subscribes.
    pub(crate) fn kept_offset(&self, namespace: &str, group: &str, queue: QueueId) -> Option<u64> {
        let kept = self.shared().deliveries.lock().kept_offset(resource_key(namespace, group), queue)?;
        Some(kept.max(self.queue_range(queue).0))
    }

    /// Returns the number of applied log bytes that the key index does not cover yet.
    #[must_use]
    pub fn index_lag(&self) -> u64 {
        self.shared().index.lag()
    }

    /// Returns the digests of a mark once this member has computed them. The last four are kept.
    #[must_use]
    pub fn digest(&self, mark: u64) -> Option<DigestReport> {
        self.shared().digests.report(mark)
    }

    /// Returns the current state. Do not keep it: after a reopen it is stale and holds the old log open.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        self.0.load_full()
    }
}
