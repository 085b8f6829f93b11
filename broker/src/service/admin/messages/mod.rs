//! Inspects consumption and messages, and redrives dead letters.
//!
//! Each request concerns one broker group, of which this node need not have a member.

mod consumers;
mod dead_letters;
mod explain;
mod lag;
mod subscriptions;
mod tail;

use std::sync::Arc;
use std::time::Instant;

use mq_store::{LogOffset, StoreError, Term, key_hash};

use super::AdminService;
use crate::cluster::forward::Operation;
use crate::group::BrokerGroup;
use crate::model::{BrokerError, InvalidRequest, RequestContext, Result, resource};
use crate::service::consumer_group::future_copy;
use crate::service::routing::Target;
use crate::service::{traced, validate};
use crate::state::{StateView, SubscriptionGroup, Topic};

const KEY_BYTES_MAX: usize = 16 << 10;

impl AdminService {
    /// Executes a request on the leader of any broker group of the cluster, after a read barrier.
    async fn on_any_leader<R: Operation, F: Future<Output = Result<R::Response>> + Send>(
        &self,
        cx: &RequestContext,
        group: &str,
        request: &R,
        local: impl Fn(Arc<BrokerGroup>, Term, Instant) -> F + Send + Sync,
    ) -> Result<R::Response> {
        traced(cx, R::NAME, async {
            cx.check_deadline()?;
            let target = match group {
                "" => Target::Local(self.group(group)?),
                name => self.broker.cluster.named_target(name)?,
            };
            let (local, found, deadline) = (&local, &target, cx.respond_by());
            let local = |_, term| async move {
                let Target::Local(group) = found else {
                    return Err(BrokerError::NotLeader { leader: None }.into());
                };
                group.read_barrier(deadline).await?;
                local(Arc::clone(group), term, deadline).await
            };
            self.broker.cluster.on_leader(cx, &target, request, local).await
        })
        .await
    }

    /// Returns a consumer group, or a stand-in if only other broker groups have it so far.
    async fn consumer_group_in(
        &self,
        view: &StateView,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<SubscriptionGroup>> {
        let group = resource(namespace, name);
        validate::group(&group)?;
        if let Some(local) = view.group(namespace, name) {
            return Ok(local);
        }
        let found = self.broker.consumer_group(&group).await?;
        let found = found.ok_or_else(|| BrokerError::UnknownGroup { group: name.to_owned() })?;
        Ok(future_copy(&found))
    }
}

fn find_topic(view: &StateView, namespace: &str, name: &str) -> Result<Arc<Topic>> {
    validate::topic(&resource(namespace, name))?;
    Ok(view.topic(namespace, name).ok_or_else(|| BrokerError::UnknownTopic { topic: name.to_owned() })?)
}

fn check_key(what: &str, key: &str) -> Result<(), InvalidRequest> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    Err(InvalidRequest::BadRequest(format!("{what} must be 1 to {KEY_BYTES_MAX} bytes, got {}", key.len())))
}

/// Runs disk reads on a blocking thread.
async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, BrokerError> + Send + 'static,
) -> Result<T> {
    Ok(tokio::task::spawn_blocking(read).await.map_err(BrokerError::from)??)
}

fn check_deadline(operation: &'static str, deadline: Instant) -> Result<(), BrokerError> {
    if Instant::now() > deadline { Err(BrokerError::ReadTimeout { operation }) } else { Ok(()) }
}

/// Returns up to `max` items that may have a key or message id, newest first. Blocks on disk.
fn indexed(
    view: &StateView,
    topic: &Topic,
    key: &str,
    max: usize,
    deadline: Instant,
) -> Result<Vec<LogOffset>, BrokerError> {
    let mut offsets = Vec::new();
    let found = view.shared().find_key(key_hash(topic.id, key), (0, u32::MAX), deadline, &mut |offset| {
        offsets.push(offset);
        Ok(offsets.len() < max)
    });
    match found {
        Err(StoreError::NotIndexed { from, to, .. }) => Err(BrokerError::Busy {
            what: "the message index is still being built",
            value: to.0.saturating_sub(from.0),
            limit: 0,
        }),
        found => Ok(found.map(|()| offsets)?),
    }
}
