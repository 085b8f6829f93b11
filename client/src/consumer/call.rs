//! Retries an idempotent request at the leader of a source.

use tokio::time::Instant;

use super::Shared;
use super::receive::Source;
use crate::core::RpcFuture;
use crate::error::ReceiveError;
use crate::leader_request::{Hop, LeaderRequest, RetryPolicy};
use crate::raw::Channel;

impl Shared {
    /// Returns the first response for which `status` yields OK. Fails on a rejection or at the deadline.
    pub(super) async fn call<T, R: RpcFuture<T>>(
        &self,
        Source { topic, group, .. }: &Source,
        deadline: Instant,
        policy: RetryPolicy,
        rpc: impl Fn(Channel, Hop) -> R,
        status: impl Fn(&T) -> (i32, String),
    ) -> Result<T, ReceiveError> {
        Ok(LeaderRequest::new(&self.core, group, topic)
            .retry(deadline, deadline, policy, rpc, status)
            .await?)
    }
}
