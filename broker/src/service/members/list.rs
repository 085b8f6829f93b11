//! The list of a consumer group's members, from which each member computes its share of the queues.
//!
//! Broker groups add and remove a member at different times, and a client asks a random one in each rebalance. With
//! differing lists it would drop a queue and take it again, which repeats messages. So each responds with the same
//! [`merge`] of all their lists.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::names;
use mq_store::Term;

use crate::group::BrokerGroup;
use crate::group::members::contacts::MemberId;
use crate::model::{ClientInfo, ListMembersRequest, MemberList, RequestContext, Result};
use crate::service::{BrokerService, Leader};
use crate::state::Member;

/// How long to wait for another broker group. The client waits for 3 s.
const OTHER_GROUP_TIMEOUT: Duration = Duration::from_millis(1_500);

impl BrokerService {
    /// Returns the sorted ids of a group's members in `broker` and in every other broker group that responds.
    pub(crate) async fn consumer_ids(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        group: &str,
    ) -> Result<Vec<String>> {
        names::group(group)?;
        let cluster = &self.cluster;
        let mut others: BTreeSet<_> = cluster.groups.serving().map(|group| group.name.clone()).collect();
        others.extend(cluster.routes.broker_groups());
        others.retain(|name| *name != broker.name && !cluster.availability.is_down(name));
        let timeout = OTHER_GROUP_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let cx = &RequestContext::new(ClientInfo::default(), Some(timeout));
        let asked = others.iter().map(|name| async move {
            let request = ListMembersRequest { broker_group: name.clone(), consumer_group: group.to_owned() };
            self.list_members(cx, &request).await.unwrap_or_else(|error| {
                tracing::debug!(group = request.broker_group, %error, "failed to list consumers");
                MemberList::default()
            })
        });
        let (own, mut lists) = tokio::join!(members(broker, group, term, deadline), join_all(asked));
        lists.push(list(broker, group, &own?));
        let mut ids = merge(&lists);
        // A disputed member may instead have joined during another broker group's outage. Then it is still connected.
        let is_disputed = |list: &MemberList| list.inherited.iter().any(|id| !ids.contains(id));
        let disputed = others.iter().chain([&broker.name]).zip(&lists).filter(|(_, list)| is_disputed(list));
        let connected =
            join_all(disputed.map(|(name, list)| self.connected(name, group, &list.inherited))).await;
        ids.extend(connected.into_iter().flatten());
        Ok(ids.into_iter().collect())
    }

    /// Returns those of `client_ids` that consume for `group` on a connection to `broker_group`.
    async fn connected(&self, broker_group: &str, group: &str, client_ids: &[String]) -> Vec<String> {
        let sessions = self.list_sessions(broker_group).await.into_iter();
        let consumers = sessions.filter(|session| session.consumer_groups.iter().any(|name| name == group));
        consumers.map(|session| session.client_id).filter(|id| client_ids.contains(id)).collect()
    }

    /// Returns a group's members in one broker group, from its leader. The list is empty if the broker group has none of
    /// their topics: clients also send heartbeats to such a group, but not all of them do, and none asks it for the list.
    pub(crate) async fn list_members(
        &self,
        cx: &RequestContext,
        request: &ListMembersRequest,
    ) -> Result<MemberList> {
        let (target, group) = (self.cluster.named_target(&request.broker_group)?, &request.consumer_group);
        let local = |broker, term| async move {
            let members = members(broker, group, term, cx.respond_by()).await?;
            let mut subscriptions = members.iter().flat_map(|member| &member.registration.subscriptions);
            let has_topic = subscriptions.any(|subscription| broker.topic("", &subscription.topic).is_some());
            Ok(if has_topic { list(broker, group, &members) } else { MemberList::default() })
        };
        self.cluster.on_leader(cx, &target, request, local).await
    }
}

/// Only the current leader responds, because clients that act on different lists leave queues unconsumed.
async fn members(
    broker: &BrokerGroup,
    group: &str,
    term: Term,
    deadline: Instant,
) -> Result<Vec<Arc<Member>>> {
    broker.confirm_leadership(term, deadline).await?;
    let view = &broker.open()?.view;
    Ok(view.group("", group).map(|group| view.members(&group)).unwrap_or_default())
}

fn list(broker: &BrokerGroup, group: &str, members: &[Arc<Member>]) -> MemberList {
    let contacts = broker.members.contacts.lock();
    let (confirmed, inherited) =
        members.iter().map(|member| member.client_id.clone()).partition(|client_id| {
            contacts.is_confirmed(&MemberId { group: group.to_owned(), client_id: client_id.clone() })
        });
    MemberList { confirmed, inherited }
}

/// A member appears with its first registration and disappears with its last removal. But a new leader may have missed a
/// departure, so a member that is only inherited counts only if every list that has members agrees.
fn merge(lists: &[MemberList]) -> BTreeSet<String> {
    let sets = lists.iter().map(|list| list.confirmed.iter().chain(&list.inherited).collect::<BTreeSet<_>>());
    let mut ids = sets.filter(|ids| !ids.is_empty()).reduce(|common, ids| &common & &ids).unwrap_or_default();
    ids.extend(lists.iter().flat_map(|list| &list.confirmed));
    ids.into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each list is its confirmed and its inherited members, with one letter per member.
    fn merged(lists: &[(&str, &str)]) -> String {
        let ids = |letters: &str| letters.chars().map(String::from).collect();
        let list = |(confirmed, inherited): &(&str, &str)| MemberList {
            confirmed: ids(confirmed),
            inherited: ids(inherited),
        };
        merge(&lists.iter().map(list).collect::<Vec<_>>()).into_iter().collect()
    }

    #[test]
    fn inherited_members_stay_until_another_broker_group_has_removed_them() {
        assert_eq!(merged(&[("yx", ""), ("x", "")]), "xy", "y is joining or leaving");
        assert_eq!(merged(&[("", "xy"), ("", "xy"), ("", "")]), "xy", "after a restart of all");
        assert_eq!(merged(&[("", "xy"), ("xz", "")]), "xz", "z replaced y during an outage");
        assert_eq!(merged(&[("", "")]), "");
    }
}
