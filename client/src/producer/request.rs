//! A producer's requests other than sends.

use std::sync::Arc;

use mq_protocol::{headers, v2};
use tokio::time::Instant;

use super::Shared;
use crate::core::RpcFuture;
use crate::error::{Cause, RequestError};
use crate::leader_request::{Failure, Hop, LeaderRequest, MessagingClient, RetryPolicy};
use crate::response::status_of;
use crate::route::Route;

/// The pending message that a request settles.
pub(super) struct Settlement<'a> {
    pub(super) topic: &'a v2::Resource,
    pub(super) broker_group: &'a str,
    /// The rejection that the log decides. It holds for all attempts, because a duplicate would have succeeded.
    pub(super) final_code: v2::Code,
}

impl Shared {
    /// Builds a request under the producer's client id.
    pub(super) fn request<T>(&self, hop: Hop, body: T) -> tonic::Request<T> {
        let mut request = hop.request(&self.core, body);
        if let Some(client_id) = &self.client_id {
            crate::identity::put(request.metadata_mut(), headers::CLIENT_ID, client_id);
        }
        request
    }

    pub(super) async fn route(&self, topic: &v2::Resource) -> Result<Arc<Route>, RequestError> {
        self.core.route(topic, Instant::now() + self.timeout).await.map_err(|cause| match cause {
            Cause::Status { .. } => RequestError::Refused(cause),
            cause => RequestError::Unavailable(cause),
        })
    }

    /// Retries an idempotent request at the leader until it has a final status or the timeout elapses.
    pub(super) async fn settle<T, R: RpcFuture<T>>(
        &self,
        settlement: Settlement<'_>,
        rpc: impl Fn(MessagingClient, Hop) -> R,
        status: fn(&T) -> Option<&v2::Status>,
    ) -> Result<(), RequestError> {
        let Settlement { topic, broker_group, final_code } = settlement;
        let deadline = Instant::now() + self.timeout;
        // The token may come from another process, so the group's members may be unknown.
        self.route(topic).await?;
        let group = self.core.routes.group(broker_group);
        let rpc = |channel, hop| rpc(self.core.messaging(channel), hop);
        let request = LeaderRequest::new(&self.core, &group, topic);
        let settled =
            request.retry(deadline, deadline, RetryPolicy::WRITE, rpc, |body| status_of(status(body)));
        settled.await.map(drop).map_err(|Failure { cause, rejection, maybe_applied }| match rejection {
            Some(code) if !maybe_applied || code == i32::from(final_code) => RequestError::Refused(cause),
            _ if maybe_applied => RequestError::Unknown(cause),
            _ => RequestError::Unavailable(cause),
        })
    }
}
