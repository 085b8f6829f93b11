//! Finds the offsets that need a disk read: where a group starts, and where a queue's offsets are reused.

use std::time::Instant;

use mq_protocol::cluster::{SubscriptionCommand, SubscriptionState};
use mq_store::{LogOffset, QueueId};

use crate::group::consume::{ConsumeService, first_stored_at, read};
use crate::model::BrokerError;
use crate::state::keys::ProgressKey;
use crate::state::{StateView, SubscriptionGroup, Topic};

/// A new remoting group starts at offset 0 if that message is this close to the end of the log. RocketMQ asks whether it is
/// still in memory.
const RECENT_BYTES: u64 = 4 << 30;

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
pub(super) fn is_young(view: &StateView, queue: QueueId) -> Result<bool, BrokerError> {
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
        .filter(|at| *at >= view.shared().retained.read().start())
        .map(|at| read::first_from(view, queue, at))
        .transpose()
}

impl ConsumeService {
    pub(in crate::group::consume) async fn find<T: Send + 'static>(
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
