//! Proposes queue locks. Apply decides, so a deposed leader cannot grant one.

use std::time::Instant;

use mq_protocol::cluster::{QueueLockCommand, QueueRef, item_result::Code};
use mq_protocol::command;
use mq_store::{QueueId, Term};

use super::contacts::MemberId;
use crate::group::{BrokerGroup, blocking, encode_command};
use crate::model::BrokerError;
use crate::state::SubscriptionGroup;
use crate::state::keys::ProgressKey;

/// Clients renew a lock every 20 s and rely on it for 30 s.
const LEASE_MS: u64 = 60_000;

/// A client's request to lock or unlock queues of this broker group.
#[derive(Clone, Debug)]
pub(crate) struct LockRequest {
    pub member: MemberId,
    /// Topic and queue number.
    pub queues: Vec<(String, u32)>,
    /// The client's request counter.
    pub sequence: u32,
}

impl BrokerGroup {
    /// Locks queues or renews their locks. Returns for each queue whether the client holds it now.
    pub(crate) async fn lock_queues(
        &self,
        group: &SubscriptionGroup,
        request: &LockRequest,
        term: Term,
        deadline: Instant,
    ) -> Result<Vec<bool>, BrokerError> {
        self.set_leases(group, request, LEASE_MS, term, deadline).await
    }

    /// Returns for each queue whether this very request still holds it. Proposes nothing, and so renews nothing.
    pub(crate) async fn confirm_locks(
        &self,
        group: &SubscriptionGroup,
        request: &LockRequest,
        deadline: Instant,
    ) -> Result<Vec<bool>, BrokerError> {
        self.read_barrier(deadline).await?;
        let key = |(topic, queue): &(String, u32)| {
            let topic = self.topic("", topic)?;
            Some(ProgressKey { group: group.key(), queue: QueueId::new(topic.id, topic.incarnation, *queue) })
        };
        let keys: Vec<_> = request.queues.iter().map(key).collect();
        let (view, now) = (self.open()?.view.clone(), self.raft.lease_now());
        let own = Some((request.member.client_id.clone(), request.sequence));
        let is_held = move |key: Option<ProgressKey>| match key {
            Some(key) => Ok(view.lock_holder(&key, now)? == own),
            None => Ok(false),
        };
        blocking(move || keys.into_iter().map(is_held).collect()).await
    }

    /// Releases those of the queues that the client holds.
    pub(crate) async fn unlock_queues(
        &self,
        group: &SubscriptionGroup,
        request: &LockRequest,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        self.set_leases(group, request, 0, term, deadline).await.map(drop)
    }

    async fn set_leases(
        &self,
        group: &SubscriptionGroup,
        request: &LockRequest,
        lease_ms: u64,
        term: Term,
        deadline: Instant,
    ) -> Result<Vec<bool>, BrokerError> {
        let with_item = |(position, (topic, queue)): (usize, &(String, u32))| {
            let topic = self.topic("", topic).filter(|topic| *queue < topic.queues)?;
            let command = QueueLockCommand {
                group_id: group.id,
                group_incarnation: group.incarnation,
                queue: Some(QueueRef { topic_id: topic.id, incarnation: topic.incarnation, queue: *queue }),
                client_id: request.member.client_id.clone(),
                lease_ms,
                sequence: request.sequence,
            };
            Some((position, encode_command(command::QUEUE_LOCK, &command)))
        };
        let (positions, items): (Vec<_>, Vec<_>) =
            request.queues.iter().enumerate().filter_map(with_item).unzip();
        let results = self.propose_all(items, term, deadline).await?;
        // The other results still count: an error would cost the client the locks that it has just renewed.
        if let Some(result) = results.iter().find(|result| result.code() == Code::Invalid) {
            let (consumer_group, error) = (&group.name, &result.detail);
            let event = format_args!("failed to lock a queue for consumer group {consumer_group:?}: {error}");
            mq_node::health::Limit::QueueLocks.reached(event);
        }
        let mut granted = vec![false; request.queues.len()];
        for (position, result) in positions.into_iter().zip(results) {
            granted[position] = result.code() == Code::Ok;
        }
        Ok(granted)
    }
}
