//! Client heartbeats and termination.
//!
//! Both are soft state. The node that receives one relays it to the leaders of its own broker groups, and for a consumer
//! to all leaders, which renew the consumer's deliveries while it is alive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mq_runtime::tasks::OnError;

use super::clients::{Client, TopicUse};
use super::{BrokerService, ClusterView, serve, validate};
use crate::cluster::forward::Operation;
use crate::model::{HeartbeatRequest, RequestContext, Result, TerminateRequest};

const RELAY_TIMEOUT: Duration = Duration::from_millis(800);

impl BrokerService {
    /// Records that a client is alive.
    pub async fn heartbeat(&self, cx: &RequestContext, request: HeartbeatRequest) -> Result<()> {
        serve::<HeartbeatRequest>(cx, async {
            validate::client(request.client_type, &request.group)?;
            self.clients.seen(&cx.client.id, Client::new(cx, request.client_type, &request.group));
            // If too many are in progress this one is not relayed; the next heartbeat makes up for it.
            if cx.forwarded_by().is_none()
                && let Ok(permit) = Arc::clone(&self.relayed_heartbeats).try_acquire_owned()
            {
                let (cluster, cx) = (Arc::clone(&self.cluster), cx.clone());
                self.tasks.spawn("relay heartbeat", OnError::Log, async move {
                    cluster.relay(&cx, &request, !request.group.name.is_empty()).await;
                    drop(permit);
                });
            }
            Ok(())
        })
        .await
    }

    /// Records the topics that a client publishes or subscribes to, replacing earlier ones.
    pub fn announce(
        &self,
        cx: &RequestContext,
        client: &HeartbeatRequest,
        topics: Vec<TopicUse>,
    ) -> Result<()> {
        validate::client(client.client_type, &client.group)?;
        self.clients.announced(&cx.client.id, Client::new(cx, client.client_type, &client.group), topics);
        Ok(())
    }

    /// Forgets a client that is shutting down. Its automatically renewed deliveries become visible shortly.
    pub async fn terminate(&self, cx: &RequestContext, request: TerminateRequest) -> Result<()> {
        serve::<TerminateRequest>(cx, async {
            validate::client(0, &request.group)?;
            self.clients.remove(&cx.client.id);
            if request.group.name.is_empty() {
                return Ok(());
            }
            for group in self.cluster.groups.iter().filter(|group| group.leads()) {
                let Ok(open) = group.open() else { continue };
                // After a failure the deliveries become visible when their invisible duration ends.
                if let Err(error) = open.consumer.client_gone(&cx.client.id, self.commit_by(cx)).await {
                    tracing::debug!(group = group.name, %error, "failed to release the deliveries of a client");
                }
            }
            if cx.forwarded_by().is_none() {
                self.cluster.relay(cx, &request, true).await;
            }
            Ok(())
        })
        .await
    }
}

impl ClusterView {
    /// Sends a request, best effort, to the other nodes that lead a local broker group, or any broker group.
    async fn relay(&self, cx: &RequestContext, request: &impl Operation, all_groups: bool) {
        let followed = self.groups.iter().filter(|group| !group.leads());
        let leaders = followed.filter_map(|group| group.leadership().borrow().leader.clone());
        let mut addresses: BTreeSet<_> = leaders.map(|leader| leader.api_address).collect();
        if all_groups {
            addresses.extend(self.routes.leaders().into_iter().map(|(_, address)| address));
        }
        let requests = addresses
            .iter()
            .map(|address| self.forwarder.try_send(Some(cx), address, request, RELAY_TIMEOUT));
        futures::future::join_all(requests).await;
    }
}
