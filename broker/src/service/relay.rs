//! Takes a remoting request to the leader of its broker group.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mq_store::Term;

use super::routing::Target;
use super::{BrokerService, traced};
use crate::cluster::forward::Operation as _;
use crate::group::BrokerGroup;
use crate::model::{BrokerError, Forwarding, Outcome, RemotingRequest, RequestContext, Result, TermFence};

impl BrokerService {
    /// Runs `execute` if this node leads the broker group, and otherwise forwards the request. Returns the encoded response.
    ///
    /// A request is repeated after an unknown outcome, so `execute` must be idempotent. If it overwrites state, the
    /// request also needs a [`TermFence`].
    pub(crate) async fn relay<F: Future<Output = Result<Bytes>> + Send>(
        &self,
        cx: &RequestContext,
        request: &RemotingRequest,
        execute: impl Fn(Arc<BrokerGroup>, Term) -> F + Send + Sync,
    ) -> Result<Bytes> {
        let attempt = || async {
            let target = self.cluster.named_target(&request.broker_group)?;
            let (execute, found) = (&execute, &target);
            let local = |_, term| async move {
                let Target::Local(group) = found else {
                    return Err(BrokerError::NotLeader { leader: None }.into());
                };
                group.require_remoting()?;
                execute(Arc::clone(group), term).await
            };
            self.cluster.on_leader(cx, &target, request, local).await
        };
        traced(cx, RemotingRequest::NAME, async {
            match attempt().await {
                // The wait for a leader counts from the start of an attempt, and a long poll has used it up.
                Err(error)
                    if matches!(error.outcome, Outcome::NoLeader | Outcome::Unknown)
                        && cx.forwarding == Forwarding::Allowed
                        && cx.fence == TermFence::Off
                        && Instant::now() < cx.respond_by() =>
                {
                    let unknown = error.outcome == Outcome::Unknown;
                    attempt()
                        .await
                        .map_err(|later| if unknown && later.not_applied() { error } else { later })
                }
                result => result,
            }
        })
        .await
    }
}
