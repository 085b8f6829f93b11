//! The list of a consumer group's members, from which each member computes its share of the queues.
//!
//! Broker groups add and remove a member at different times, and a client asks a random one in each rebalance. With
//! differing lists it would drop a queue and take it again, which repeats messages. So each responds with the union of
//! all their lists: a member appears with its first registration and disappears with its last removal.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::names;

use crate::group::BrokerGroup;
use crate::model::{ClientInfo, ListMembersRequest, RequestContext, Result};
use crate::service::BrokerService;

/// How long to wait for another broker group. The client waits for 3 s.
const OTHER_GROUP_TIMEOUT: Duration = Duration::from_millis(1_500);

impl BrokerService {
    /// Returns the sorted ids of a group's members in `broker` and in every other broker group that responds.
    pub(crate) async fn consumer_ids(
        &self,
        broker: &BrokerGroup,
        group: &str,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        names::group(group)?;
        let cluster = &self.cluster;
        let mut others: BTreeSet<_> = cluster.groups.serving().map(|group| group.name.clone()).collect();
        others.extend(cluster.routes.broker_groups());
        others.retain(|name| *name != broker.name && !cluster.availability.is_down(name));
        let timeout = OTHER_GROUP_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let cx = &RequestContext::new(ClientInfo::default(), Some(timeout));
        let others = others.into_iter().map(|broker_group| async move {
            let request = ListMembersRequest { broker_group, consumer_group: group.to_owned() };
            self.list_members(cx, &request).await.unwrap_or_else(|error| {
                tracing::debug!(group = request.broker_group, %error, "failed to list consumers");
                Vec::new()
            })
        });
        let (own, others) = tokio::join!(members(broker, group, deadline), join_all(others));
        let ids: BTreeSet<_> = own?.into_iter().chain(others.into_iter().flatten()).collect();
        Ok(ids.into_iter().collect())
    }

    /// Returns the ids of a group's members in one broker group, from its leader.
    pub(crate) async fn list_members(
        &self,
        cx: &RequestContext,
        request: &ListMembersRequest,
    ) -> Result<Vec<String>> {
        let target = self.cluster.named_target(&request.broker_group)?;
        let local = |broker, _| members(broker, &request.consumer_group, cx.respond_by());
        self.cluster.on_leader(cx, &target, request, local).await
    }
}

/// The read is linearizable, because clients that act on different lists leave queues unconsumed.
async fn members(broker: &BrokerGroup, group: &str, deadline: Instant) -> Result<Vec<String>> {
    broker.read_barrier(deadline).await?;
    let view = &broker.open()?.view;
    let members = view.group("", group).map(|group| view.members(&group)).unwrap_or_default();
    Ok(members.iter().map(|member| member.client_id.clone()).collect())
}
