//! Proposes queue locks. Apply decides, so a deposed leader cannot grant one.

use std::time::Instant;

use mq_protocol::cluster::{QueueLockCommand, QueueRef, item_result::Code};
use mq_protocol::command;
use mq_store::Term;

use super::contacts::MemberId;
use crate::group::{BrokerGroup, encode_command};
use crate::model::BrokerError;
use crate::state::SubscriptionGroup;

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
            tracing::warn!(group = self.name, consumer_group, error, "failed to lock a queue");
        }
        let mut granted = vec![false; request.queues.len()];
        for (position, result) in positions.into_iter().zip(results) {
            granted[position] = result.code() == Code::Ok;
        }
        Ok(granted)
    }
}
