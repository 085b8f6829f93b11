//! Collects what the APIs report of the replicated state, without the values that depend on the node or on its clients.

use std::collections::BTreeMap;
use std::fmt::Debug;

use mq_protocol::cluster as api;

use super::entries::topics;
use crate::workload::actor::{Actor, Retry, Step};

/// Stands for a value that cannot be compared.
const UNKNOWN: &str = "unknown";

/// Values by a description of what they belong to.
#[derive(Debug, Default)]
pub(super) struct Report(pub BTreeMap<String, String>);

impl Report {
    fn add(&mut self, what: String, value: impl Debug) {
        self.0.insert(what, format!("{value:?}"));
    }

    /// Returns the first value that differs in `self` although it is the same in `before` and `later`.
    pub(super) fn deviation(&self, before: &Self, later: &Self) -> Option<String> {
        before.0.keys().chain(self.0.keys()).find_map(|what| {
            let [found, before, later] =
                [self, before, later].map(|report| report.0.get(what).map_or("absent", String::as_str));
            let deviates = found != before && before == later && ![found, before].contains(&UNKNOWN);
            deviates.then(|| format!("{what} is {found} instead of {before}"))
        })
    }

    /// Asks the leader of every broker group.
    pub(super) async fn of_brokers(c: &mut Actor) -> Step<Self> {
        let mut report = Self::default();
        for at in 0..c.context.cluster.broker_groups.len() {
            c.at = at;
            report.add_topics(c).await?;
            report.add_consumer_groups(c).await?;
            report.add_progress(c).await?;
        }
        Ok(report)
    }

    async fn add_topics(&mut self, c: &mut Actor) -> Step {
        let group = c.broker_group();
        for mut topic in topics(c, "", "").await? {
            let what = format!("topic {}%{} in {group}", topic.namespace, topic.name);
            for queue in std::mem::take(&mut topic.queue_info) {
                self.add(format!("queue {} of {what}", queue.queue), queue.min_offset..queue.max_offset);
            }
            self.add(what, topic);
        }
        let request = api::GetBacklogRequest { group: group.clone() };
        let backlog: api::GetBacklogResponse =
            c.rpc("PlacementAdmin/GetBacklog", Retry::Safe, request).await?;
        for mut topic in backlog.topics {
            // The leader learns this from its clients.
            topic.consumers.iter_mut().for_each(|consumer| consumer.unread_queues = 0);
            self.add(format!("backlog of {}%{} in {group}", topic.namespace, topic.name), topic);
        }
        let request = api::ListGivenUpRequest { group: group.clone(), ..Default::default() };
        let expired: api::ListGivenUpResponse =
            c.rpc("BrokerAdmin/ListGivenUp", Retry::Safe, request).await?;
        self.add(format!("list of expired transactions in {group}"), (expired.total, expired.transactions));
        Ok(())
    }

    async fn add_consumer_groups(&mut self, c: &mut Actor) -> Step {
        let group = c.broker_group();
        let request = api::ListSubscriptionGroupsRequest { group: group.clone(), ..Default::default() };
        let listed: api::ListSubscriptionGroupsResponse =
            c.rpc("BrokerAdmin/ListSubscriptionGroups", Retry::Safe, request).await?;
        for mut info in listed.groups {
            let (namespace, consumer_group) = (info.namespace.clone(), info.name.clone());
            let what = format!("consumer group {namespace}%{consumer_group} in {group}");
            info.contradicting_filters.clear();
            self.add(what.clone(), info);
            if self.0.contains_key(&format!("topic {namespace}%%DLQ%{consumer_group} in {group}")) {
                let (group, max) = (group.clone(), 1);
                let request = api::ListDeadLettersRequest {
                    group,
                    namespace,
                    consumer_group,
                    max,
                    ..Default::default()
                };
                let page: api::ListDeadLettersResponse =
                    c.rpc("MessageAdmin/ListDeadLetters", Retry::Safe, request).await?;
                self.add(format!("list of dead letters of {what}"), (page.pending, page.end, page.letters));
            }
        }
        Ok(())
    }

    async fn add_progress(&mut self, c: &mut Actor) -> Step {
        let group = c.broker_group();
        let mut request = api::GetConsumerProgressRequest { group: group.clone(), ..Default::default() };
        loop {
            let page: api::GetConsumerProgressResponse =
                c.rpc("MessageAdmin/GetConsumerProgress", Retry::Safe, request.clone()).await?;
            for api::ConsumerGroupLag { namespace, name, topics, problems } in page.consumer_groups {
                for topic in topics {
                    let of = format!("{namespace}%{name} in {}%{} of {group}", topic.namespace, topic.name);
                    // A dropped topic has no lag, and whether it is dropped depends on the leader's clients.
                    let is_dropped = problems
                        .iter()
                        .any(|problem| problem.kind == "dropped_topic" && problem.topic == topic.name);
                    for queue in topic.queues {
                        let value = if is_dropped { UNKNOWN.to_owned() } else { format!("{queue:?}") };
                        self.0.insert(format!("progress in queue {} of {of}", queue.queue), value);
                    }
                    self.add(format!("skipped count of {of}"), topic.skipped);
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Asks the actor's name server.
    pub(super) async fn of_name_server(c: &mut Actor) -> Step<Self> {
        let mut report = Self::default();
        let cluster: api::GetClusterResponse =
            c.rpc("Registry/GetCluster", Retry::Safe, api::GetClusterRequest {}).await?;
        for group in cluster.groups {
            let what = format!("registration of {}", group.broker_group);
            report.add(what, api::BrokerGroupInfo { heard_ms_ago: None, lost: false, ..group });
        }
        let users: api::ListUsersResponse =
            c.rpc("AclAdmin/ListUsers", Retry::Safe, api::ListUsersRequest::default()).await?;
        report.add("table of users".into(), users.table);
        report.add_routes(c).await?;
        report.add_keys(c).await?;
        Ok(report)
    }

    async fn add_routes(&mut self, c: &mut Actor) -> Step {
        let mut request = api::ListTopicRoutesRequest { limit: 1_000, ..Default::default() };
        loop {
            let page: api::ListTopicRoutesResponse =
                c.rpc("Registry/ListTopicRoutes", Retry::Safe, request.clone()).await?;
            for mut route in page.routes {
                // These can change and change back.
                for copy in &mut route.groups {
                    (copy.leader_client_address, copy.lost) = Default::default();
                }
                let topic = route.topic.clone().unwrap_or_default();
                request.start_after = mq_protocol::names::resource_key(&topic.namespace, &topic.name);
                self.add(format!("route of {}", request.start_after), route);
            }
            if !page.more {
                return Ok(());
            }
        }
    }

    async fn add_keys(&mut self, c: &mut Actor) -> Step {
        let mut request = api::ListKvRequest { local: true, ..Default::default() };
        loop {
            let page: api::ListKvResponse = c.rpc("Kv/ListKv", Retry::Safe, request.clone()).await?;
            self.add("revision of the key-value store".into(), page.revision);
            for entry in page.entries {
                (request.after_namespace, request.after_key) = (entry.namespace.clone(), entry.key.clone());
                self.add(format!("key {} in {}", entry.key, entry.namespace), entry);
            }
            if !page.more {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deviation(values: [Option<u32>; 3]) -> Option<String> {
        let [before, restarted, later] = values.map(|value| {
            let mut report = Report::default();
            value.into_iter().for_each(|value| report.add("x".into(), value));
            report
        });
        restarted.deviation(&before, &later)
    }

    #[test]
    fn a_value_deviates_only_if_another_member_still_has_the_earlier_one() {
        assert_eq!(deviation([Some(1), Some(2), Some(1)]).as_deref(), Some("x is 2 instead of 1"));
        assert_eq!(deviation([Some(1), None, Some(1)]).as_deref(), Some("x is absent instead of 1"));
        assert_eq!(deviation([None, Some(1), None]).as_deref(), Some("x is 1 instead of absent"));
        assert_eq!(deviation([Some(1), Some(1), Some(1)]), None);
        assert_eq!(deviation([Some(1), Some(2), Some(2)]), None);
        assert_eq!(deviation([Some(1), Some(2), Some(3)]), None);
    }
}
