//! Retries an idempotent request at the leader of a source.

use tokio::time::Instant;
use tonic::transport::Channel;

use super::Shared;
use super::receive::Source;
use crate::core::RpcFuture;
use crate::error::{Cause, ReceiveError};
use crate::leader_request::{Attempt, Hop, LeaderRequest, RetryPolicy};
use crate::response::{ResponseMetadata, StatusClass, cause};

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
        let mut request = LeaderRequest::new(&self.core, group, topic);
        let mut last_error = Cause::NoLeader { broker_group: group.name.clone() };
        while Instant::now() < deadline {
            let response = match request.attempt_on_channel(deadline, policy, &rpc).await {
                Attempt::Response(response) => response,
                Attempt::NotSent(cause) | Attempt::NoResponse(cause) => {
                    request.before_retry(deadline, &cause).await;
                    last_error = cause;
                    continue;
                }
            };
            let (metadata, (code, text)) =
                (ResponseMetadata::parse(response.metadata()), status(response.get_ref()));
            last_error = cause(code, &text, &metadata);
            match StatusClass::from_code(code) {
                StatusClass::Ok => return Ok(response.into_inner()),
                StatusClass::Rejected => return Err(ReceiveError::Refused(last_error)),
                StatusClass::NotLeader if request.not_leader(metadata.leader.as_ref()) => {}
                _ => request.backoff(deadline).await,
            }
        }
        Err(ReceiveError::Unavailable(last_error))
    }
}
