//! Decides where a consumer group starts in a queue in which it has no cursor.
//!
//! Invariant: a subscribed group never starts after a message that was stored since its first request, unless a consumer
//! seeks past it.

use std::net::SocketAddr;
use std::time::Instant;

use lru::LruCache;
use mq_protocol::cluster::{SubscriptionCommand, SubscriptionState};
use mq_store::{LogOffset, QueueId};
use parking_lot::Mutex;

use super::{ConsumeService, first_stored_at, read};
use crate::model::BrokerError;
use crate::state::delivery::Moved;
use crate::state::keys::ProgressKey;
use crate::state::{StateView, SubscriptionGroup, Topic};

/// A new remoting group starts at offset 0 if that message is this close to the end of the log. RocketMQ asks whether it is
/// still in memory.
const RECENT_BYTES: u64 = 4 << 30;
const QUERIES_MAX: usize = 1 << 19;
const CLIENTS_PER_QUERY_MAX: usize = 8;

/// The groups without a cursor that have asked this node for their offset in a queue. Such a group is not broadcasting.
#[derive(Debug)]
pub(super) struct Queries(Mutex<LruCache<(String, QueueId), Query>>);

#[derive(Debug, Default)]
struct Query {
    /// Whether the last response had an offset.
    has_offset: bool,
    /// The connections that have asked, newest first. Only their consumers are known to have no earlier position.
    clients: Vec<Option<SocketAddr>>,
}

impl Queries {
    fn record(&self, group: &str, queue: QueueId, client: Option<SocketAddr>, has_offset: bool) {
        let mut queries = self.0.lock();
        let query = queries.get_or_insert_mut((group.to_owned(), queue), Query::default);
        query.has_offset = has_offset;
        query.clients.retain(|other| *other != client);
        query.clients.truncate(CLIENTS_PER_QUERY_MAX - 1);
        query.clients.insert(0, client);
        if queries.len() > QUERIES_MAX {
            queries.pop_lru();
        }
    }

    fn has_client(&self, group: &str, queue: QueueId, client: Option<SocketAddr>) -> bool {
        self.0.lock().peek(&(group.to_owned(), queue)).is_some_and(|query| query.clients.contains(&client))
    }
}

impl Default for Queries {
    fn default() -> Self {
        // Unlike a bounded cache, this one allocates only as it grows.
        Self(Mutex::new(LruCache::unbounded()))
    }
}

/// The offset at which to fence a remoting consumer that could miss messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Correction {
    pub offset: u64,
    pub moved: Moved,
}

impl Correction {
    /// For a position that may date from before a recovery or the topic's recreation.
    pub(crate) fn stale(offset: u64) -> Self {
        Self { offset, moved: Moved::ByRecovery }
    }

    pub(crate) fn current(offset: u64) -> Self {
        Self { offset, moved: Moved::ByReset }
    }
}

/// Returns the first offset that a group without a cursor is owed. Blocks on disk.
pub(crate) fn start_offset(
    view: &StateView,
    group: &SubscriptionGroup,
    queue: QueueId,
) -> Result<u64, BrokerError> {
    match recorded_start(view, ProgressKey { group: group.key(), queue }) {
        Some(start) => Ok(start),
        None if group.from_latest => read::first_from(view, queue, group.created_at),
        None => Ok(view.queue_range(queue).0),
    }
}

fn recorded_start(view: &StateView, key: ProgressKey) -> Option<u64> {
    let start = view.shared().deliveries.lock().recorded_start(&key)?;
    Some(start.max(view.queue_range(key.queue).0))
}

/// Returns whether a queue still has its first message, and that is recent. Blocks on disk.
fn is_young(view: &StateView, queue: QueueId) -> Result<bool, BrokerError> {
    let ((min, end), log_end) = (view.queue_range(queue), view.shared().index.applied().0);
    let first = if min == 0 { read::unit_at(view, queue, 0)? } else { None };
    Ok(end == 0 || first.is_some_and(|unit| log_end.saturating_sub(unit.offset.0) <= RECENT_BYTES))
}

/// Returns the offset from which clients may know other messages than those in the queue, because the topic was recreated or the
/// broker group recovered. Returns `None` once retention has passed that point. Blocks on disk.
fn first_reused(view: &StateView, queue: QueueId) -> Result<Option<u64>, BrokerError> {
    if queue.incarnation > 1 && view.queue_range(queue).0 == 0 {
        return Ok(Some(0));
    }
    let recovered_at = view.recovery().map(|epoch| LogOffset(epoch.first_offset));
    recovered_at
        .filter(|at| *at >= view.floor().offset)
        .map(|at| read::first_from(view, queue, at))
        .transpose()
}

impl ConsumeService {
    pub(super) async fn find<T: Send + 'static>(
        &self,
        deadline: Instant,
        search: impl FnOnce(&StateView) -> Result<T, BrokerError> + Send + 'static,
    ) -> Result<T, BrokerError> {
        let view = self.view.clone();
        let found =
            tokio::time::timeout_at(deadline.into(), tokio::task::spawn_blocking(move || search(&view)))
                .await;
        found.map_err(|_| BrokerError::ReadTimeout { operation: "offset query" })??
    }

    /// Builds the command that records a subscription, with its start in each queue. `requested_at` is the store time of its
    /// first request.
    pub(crate) async fn subscription_command(
        &self,
        (group, topic): (&SubscriptionGroup, &Topic),
        state: SubscriptionState,
        requested_at: u64,
        deadline: Instant,
    ) -> Result<SubscriptionCommand, BrokerError> {
        let (&Topic { id, incarnation, queues, .. }, created_at) =
            (topic, group.from_latest.then_some(group.created_at));
        let start = move |view: &StateView, queue| match created_at {
            Some(created_at) => read::first_from(view, queue, created_at),
            None if state.from_oldest || !state.by_time && is_young(view, queue)? => Ok(0),
            None => first_stored_at(view, queue, requested_at),
        };
        let all = move |view: &StateView| {
            (0..queues).map(|queue| start(view, QueueId::new(id, incarnation, queue))).collect()
        };
        let mut starts: Vec<u64> = self.find(deadline, all).await?;
        while starts.pop_if(|start| *start == 0).is_some() {}
        Ok(SubscriptionCommand {
            group_id: group.id,
            group_incarnation: group.incarnation,
            topic_id: id,
            topic_incarnation: incarnation,
            state: Some(state),
            starts,
            began: None,
        })
    }

    /// Like [`start_offset`], without blocking.
    pub(crate) async fn start(&self, key: ProgressKey, deadline: Instant) -> Result<u64, BrokerError> {
        match (recorded_start(&self.view, key), self.view.group_by_id(key.group.id)) {
            (Some(start), _) => Ok(start),
            (None, Some(group)) if group.from_latest => {
                self.find(deadline, move |view| start_offset(view, &group, key.queue)).await
            }
            (None, _) => Ok(self.view.queue_range(key.queue).0),
        }
    }

    /// Answers the offset query of a remoting group without a cursor. `None` leaves the choice to the consumer, which may want older
    /// messages than it is owed, unless `wants_latest` rules that out.
    pub(crate) async fn initial_offset(
        &self,
        group: &str,
        queue: QueueId,
        client: Option<SocketAddr>,
        wants_latest: bool,
        deadline: Instant,
    ) -> Result<Option<u64>, BrokerError> {
        let known = self
            .view
            .group("", group)
            .map(|group| (ProgressKey { group: group.key(), queue }, group.from_latest));
        let offset = match known {
            Some((key, true)) => Some(self.start(key, deadline).await?),
            Some((key, _)) if self.has_subscription(key) => {
                let start = self.start(key, deadline).await?;
                (wants_latest || start == self.view.queue_range(queue).0).then_some(start)
            }
            _ => self.find(deadline, move |view| is_young(view, queue)).await?.then_some(0),
        };
        self.queries.record(group, queue, client, offset.is_some());
        Ok(offset)
    }

    /// Returns whether subscriptions are durable and the group has one.
    pub(crate) fn has_subscription(&self, key: ProgressKey) -> bool {
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        deliveries.records_subscriptions() && deliveries.is_subscribed(key.subscription())
    }

    /// Returns `None` unless the group has asked for its offset in a queue, and otherwise whether it got one.
    pub(crate) fn offset_query(&self, group: &str, queue: QueueId) -> Option<bool> {
        self.queries.0.lock().peek(&(group.to_owned(), queue)).map(|query| query.has_offset)
    }

    /// Returns the correction for a remoting consumer that is at `offset`, if that could make it miss messages.
    pub(crate) async fn corrected_start(
        &self,
        (group, key): (&str, ProgressKey),
        client: Option<SocketAddr>,
        offset: u64,
        is_push: bool,
        deadline: Instant,
    ) -> Result<Option<Correction>, BrokerError> {
        // Below feature level 8, apply fences nothing at a recovery.
        let unfenced = self.view.recovery().filter(|_| !self.view.records_subscriptions());
        if let Some(cursor) = self.cursor(key) {
            let is_doubtful = offset >= cursor.offset
                && unfenced.is_some_and(|epoch| cursor.reset_index < epoch.first_index);
            return Ok(is_doubtful.then_some(Correction::stale(cursor.offset)));
        }
        let (start, query) = (self.start(key, deadline).await?, self.offset_query(group, key.queue));
        let may_be_stale = !self.queries.has_client(group, key.queue, client);
        if may_be_stale
            && let Some(reused) =
                self.first_reused(key.queue, deadline).await?.filter(|reused| offset > start.min(*reused))
        {
            // The subscription may be younger than the messages, unless the operator has chosen its start.
            let from_latest = self.view.group_by_id(key.group.id).is_some_and(|group| group.from_latest);
            return Ok(Some(Correction::stale(start.min(if from_latest { offset } else { reused }))));
        }
        if may_be_stale
            && offset > start
            && self.view.shared().deliveries.lock().predates_purge_of_reused(&key)
        {
            return Ok(Some(Correction::stale(start)));
        }
        if !self.has_subscription(key) {
            // Marks the cursor as newer than the recovery.
            return Ok(unfenced.map(|_| Correction::current(offset.min(self.view.queue_range(key.queue).1))));
        }
        // The client library has chosen the end of the queue. Any other offset is the application's choice.
        Ok((offset > start && (is_push || query == Some(false))).then_some(Correction::current(start)))
    }

    /// Like [`first_reused`], without blocking.
    pub(crate) async fn first_reused(
        &self,
        queue: QueueId,
        deadline: Instant,
    ) -> Result<Option<u64>, BrokerError> {
        if queue.incarnation == 1 && self.view.recovery().is_none() {
            return Ok(None);
        }
        self.find(deadline, move |view| first_reused(view, queue)).await
    }
}
