//! What the rest of the broker may know of a broker group's state.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use mq_store::{
    CommitLog, DigestReport, Digests, EntryId, Index, LogOffset, QueueId, QueueTable, StoreError,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::catalog::{Catalog, ChangedTopics, SubscriptionGroup, Topic};
use super::delivery::Deliveries;
use super::dispatch::Arrivals;
use super::pins::{RecordPin, is_pinned_below, pins_between};
use super::records::RecordReader;
use super::retention::{LogFloor, Retained, SealedSegment};
use super::schedule::ScheduleView;

/// Read side of the state. Cheap to clone. Shows what is applied here, which may be behind the leader. Goes on showing
/// it when the state is opened again under it.
#[derive(Clone)]
pub struct StateView(Arc<ArcSwap<Shared>>);

/// What apply and its readers share; apply alone writes.
pub(crate) struct Shared {
    pub log: CommitLog,
    pub records: RecordReader,
    pub timers: Arc<ScheduleView>,
    pub halves: Arc<ScheduleView>,
    pub expired: Arc<ScheduleView>,
    pub queues: QueueTable,
    pub index: Index,
    pub catalog: Arc<RwLock<Catalog>>,
    pub deliveries: Arc<Mutex<Deliveries>>,
    pub retained: Arc<RwLock<Retained>>,
    pub arrivals: Arc<Arrivals>,
    pub digests: Arc<Digests>,
    pub applied: Mutex<EntryId>,
    pub topics_changed: Arc<watch::Sender<u64>>,
    /// Topics that were deleted since the state was opened, as far as it is written.
    pub topics_removed: AtomicU64,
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

    /// Shows another opened state from now on, and tells everybody who waits to look again.
    pub(crate) fn swap(&self, shared: Arc<Shared>) {
        let applied = shared.applied.lock().index.0;
        let (arrivals, topics_changed) = (Arc::clone(&shared.arrivals), Arc::clone(&shared.topics_changed));
        let notifiers = [&shared.timers, &shared.halves].map(|schedule| Arc::clone(&schedule.notifier));
        self.0.store(shared);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
        topics_changed.send_replace(applied);
        arrivals.notify_all();
    }

    /// The living topic of that name.
    #[must_use]
    pub fn topic(&self, namespace: &str, name: &str) -> Option<Arc<Topic>> {
        self.shared().catalog.read().topic(namespace, name)
    }

    /// The living topic of that id.
    #[must_use]
    pub fn topic_by_id(&self, id: u32) -> Option<Arc<Topic>> {
        self.shared().catalog.read().topic_by_id(id)
    }

    /// All living topics, by namespace and name.
    #[must_use]
    pub fn topics(&self) -> Vec<Arc<Topic>> {
        self.shared().catalog.read().topics()
    }

    /// All living topics and the log index of their last change, from one moment; at first, the index of what was
    /// applied when the state was opened.
    #[must_use]
    pub fn topics_with_index(&self) -> (u64, Vec<Arc<Topic>>) {
        self.shared().catalog.read().topics_with_index()
    }

    /// The living subscription group of that name.
    #[must_use]
    pub fn group(&self, namespace: &str, name: &str) -> Option<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().group(namespace, name)
    }

    /// The living subscription group of that id.
    #[must_use]
    pub fn group_by_id(&self, id: u32) -> Option<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().group_by_id(id)
    }

    /// All living subscription groups, by namespace and name.
    #[must_use]
    pub fn groups(&self) -> Vec<Arc<SubscriptionGroup>> {
        self.shared().catalog.read().groups()
    }

    /// First and next offset of a queue, as consumers see it.
    #[must_use]
    pub fn queue_range(&self, queue: QueueId) -> (u64, u64) {
        let (min, next) = self.shared().queues.range(queue);
        (min.0, next.0)
    }

    /// The newest entry whose effects are visible; 0-0 before the first.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        *self.shared().applied.lock()
    }

    /// Log index of the last change of a topic.
    #[must_use]
    pub fn topics_index(&self) -> u64 {
        self.shared().catalog.read().topics_index()
    }

    /// Topics that were deleted since the state was opened; what was sent to them before is in the state.
    #[must_use]
    pub(crate) fn topics_removed(&self) -> u64 {
        self.shared().topics_removed.load(Ordering::Acquire)
    }

    /// What changed behind that index; `None` when it is too long ago.
    #[must_use]
    pub fn topics_changed_since(&self, index: u64) -> Option<ChangedTopics> {
        self.shared().catalog.read().topics_changed_since(index)
    }

    /// Changes after topics did; what they are then says [`StateView::topics_with_index`].
    #[must_use]
    pub fn topics_changed(&self) -> watch::Receiver<u64> {
        self.shared().topics_changed.subscribe()
    }

    /// Messages in flight in all subscription groups.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.shared().deliveries.lock().total()
    }

    /// Where the log begins for everybody.
    #[must_use]
    pub fn floor(&self) -> LogFloor {
        self.shared().retained.read().floor()
    }

    /// The due time (ms) that the newest applied `time` command told.
    #[must_use]
    pub fn due_time(&self) -> u64 {
        self.shared().retained.read().due_time()
    }

    /// Messages that wait for their due time, half messages that wait for the end of their transaction, and transactions
    /// that were given up.
    #[must_use]
    pub fn pending_counts(&self) -> [u64; 3] {
        let shared = self.shared();
        [&shared.timers, &shared.halves, &shared.expired].map(|schedule| schedule.len())
    }

    /// Sealed segments above the floor, oldest first.
    #[must_use]
    pub fn sealed_segments(&self) -> Vec<SealedSegment> {
        self.shared().retained.read().segments()
    }

    /// Messages that living groups lost in living topics because the log was given up.
    #[must_use]
    pub fn skipped(&self) -> Vec<(Arc<SubscriptionGroup>, Arc<Topic>, u64)> {
        let shared = self.shared();
        let catalog = shared.catalog.read();
        let retained = shared.retained.read();
        let named = retained.skipped().filter_map(|(group, topic, count)| {
            Some((catalog.group_by_id(group.id)?, catalog.topic_by_id(topic)?, count))
        });
        named.collect()
    }

    /// Whether something that stays needs a record below `floor`: a message that waits, or a pointer. Waits for the disk.
    pub(crate) fn is_pinned_below(&self, floor: LogOffset) -> Result<bool, StoreError> {
        let shared = self.shared();
        let bound = shared.retained.read().floor().offset;
        shared.timers.with_state(|state| is_pinned_below(state, bound, floor))
    }

    /// Records between `from` and `to` that something at or above `to` needs, in their order, at most `max`. Waits for the
    /// disk.
    pub(crate) fn pins_between(
        &self,
        (from, to): (LogOffset, LogOffset),
        max: usize,
    ) -> Result<Vec<RecordPin>, StoreError> {
        self.shared().timers.with_state(|state| pins_between(state, (from, to), max))
    }

    /// Whether every message below `floor` was settled by every group that consumes its topic, and somebody does. Waits
    /// for the disk.
    pub(crate) fn settled_below(&self, floor: LogOffset) -> Result<bool, StoreError> {
        let shared = self.shared();
        let settled = shared.deliveries.lock().settled();
        for topic in self.topics() {
            let life = (topic.id, topic.incarnation);
            for queue in 0..topic.queues {
                let id = QueueId::new(life.0, life.1, queue);
                let first = shared.queues.first_at(id, floor)?;
                if first > shared.queues.range(id).0 && first.0 > settled.below(life, queue) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Bytes of log that are applied and that a look-up by key does not find yet.
    #[must_use]
    pub fn index_lag(&self) -> u64 {
        self.shared().index.lag()
    }

    /// The digests of a mark, when this member has applied it and computed them. The last four are kept.
    #[must_use]
    pub fn digest(&self, mark: u64) -> Option<DigestReport> {
        self.shared().digests.report(mark)
    }

    /// What is shown now. Kept for one use only: a clone of it would show an old state, and hold its log open.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        self.0.load_full()
    }
}
