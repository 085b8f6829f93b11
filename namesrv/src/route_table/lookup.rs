//! Route table queries.

use mq_protocol::cluster::{
    BrokerGroupInfo, MemberStatus, NameMember, NameTopic, TopicInfo, TopicRoute, TopicRouteGroup,
};

use mq_protocol::topic_type::takes_fifo;

use super::{Group, RouteTable, key_from_cursor, topic_key};

impl RouteTable {
    /// Returns the broker group with this name.
    #[must_use]
    pub fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name)
    }

    /// Returns all broker groups, ordered by name.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    /// Returns the number of distinct topics.
    #[must_use]
    pub fn topic_count(&self) -> usize {
        self.topic_groups.len()
    }

    /// Returns the route for each key. A deleted topic yields a route without groups.
    pub fn routes_of<'a>(&'a self, keys: impl Iterator<Item = &'a str>) -> impl Iterator<Item = TopicRoute> {
        keys.map(|key| {
            self.route_by_key(key).unwrap_or_else(|| {
                let (namespace, name) = key.split_once('\0').unwrap_or(("", key));
                let topic =
                    TopicInfo { namespace: namespace.into(), name: name.into(), ..TopicInfo::default() };
                TopicRoute { topic: Some(topic), groups: Vec::new() }
            })
        })
    }

    /// Returns a topic's route. It includes lost groups, because their message groups must not move.
    ///
    /// A lost group has no address if another one can take its messages: the first release skips such entries.
    #[must_use]
    pub fn route(&self, namespace: &str, name: &str) -> Option<TopicRoute> {
        self.route_by_key(&topic_key(namespace, name))
    }

    /// Returns up to `limit` routes after the cursor `start_after` (`namespace%name`), ordered by namespace
    /// and name, and whether more follow.
    #[must_use]
    pub fn routes(&self, start_after: &str, limit: usize) -> (Vec<TopicRoute>, bool) {
        let start_after = key_from_cursor(start_after);
        let after = (std::ops::Bound::Excluded(start_after.as_str()), std::ops::Bound::Unbounded);
        let mut keys = self.topic_groups.range::<str, _>(after).map(|(key, _)| key);
        let routes = keys.by_ref().take(limit).filter_map(|key| self.route_by_key(key)).collect();
        (routes, keys.next().is_some())
    }

    fn route_by_key(&self, key: &str) -> Option<TopicRoute> {
        let topic_groups: Vec<(&Group, &NameTopic)> = self
            .topic_groups
            .get(key)?
            .iter()
            .filter_map(|name| self.groups.get(name))
            .filter_map(|group| group.topics.get(key).map(|topic| (group, topic)))
            .collect();
        let all_lost = topic_groups.iter().all(|(group, _)| group.record.lost);
        let topic = topic_groups.first().map(|(_, topic)| topic_info(topic));
        let groups = topic_groups.iter().map(|(group, topic)| {
            let mut entry = route_group(group, topic);
            if entry.lost && !all_lost && !takes_fifo(topic.message_type) {
                entry.leader_client_address.clear();
            }
            entry
        });
        Some(TopicRoute { topic, groups: groups.collect() })
    }
}

impl Group {
    /// Returns the group's entry for `GetCluster`, without the heartbeat age, which is not replicated.
    #[must_use]
    pub fn info(&self, cluster: &str) -> BrokerGroupInfo {
        let record = &self.record;
        BrokerGroupInfo {
            cluster: cluster.to_owned(),
            broker_group: record.broker_group.clone(),
            group_uuid: record.group_uuid.clone(),
            term: record.term,
            applied_index: record.applied_index,
            leader_id: record.leader_id,
            members: record.members.iter().map(member_status).collect(),
            view_index: record.view_index,
            topics: u32::try_from(self.topics.len()).unwrap_or(u32::MAX),
            heard_ms_ago: None,
            lost: record.lost,
        }
    }

    /// Returns the group's state that affects routes: its leader's client address and whether it is lost.
    #[must_use]
    pub fn routing_state(&self) -> (String, bool) {
        (self.leader_client_address(), self.record.lost)
    }

    fn leader_client_address(&self) -> String {
        let leader = self.record.members.iter().find(|member| member.node_id == self.record.leader_id);
        leader.map(|leader| leader.client_address.clone()).unwrap_or_default()
    }
}

fn route_group(group: &Group, topic: &NameTopic) -> TopicRouteGroup {
    TopicRouteGroup {
        broker_group: group.record.broker_group.clone(),
        leader_client_address: group.leader_client_address(),
        queues: topic.queues,
        permission: topic.permission,
        message_type: topic.message_type,
        write_queues: topic.write_queues,
        placement: topic.placement.clone(),
        lost: group.record.lost,
    }
}

fn topic_info(topic: &NameTopic) -> TopicInfo {
    TopicInfo {
        namespace: topic.namespace.clone(),
        name: topic.name.clone(),
        id: topic.id,
        incarnation: topic.incarnation,
        queues: topic.queues,
        permission: topic.permission,
        message_type: topic.message_type,
        write_queues: topic.write_queues,
        placement: topic.placement.clone(),
        ..TopicInfo::default()
    }
}

fn member_status(member: &NameMember) -> MemberStatus {
    MemberStatus {
        node_id: member.node_id,
        node: member.node.clone(),
        raft_address: member.raft_address.clone(),
        api_address: member.api_address.clone(),
        client_address: member.client_address.clone(),
        role: member.role.clone(),
        voter: member.voter,
        matched_index: None,
    }
}
