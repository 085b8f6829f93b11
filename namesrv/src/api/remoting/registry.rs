//! Presents the route table and the brokers' published ports as the registry that remoting routes are built from.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::cluster::NameMember;
use mq_protocol::placement::writable_queues;
use mq_protocol::topic_type::takes_fifo;
use mq_protocol::v2::MessageType;
use mq_remoting::migration::CLUSTER_ALIASES;
use mq_remoting::routes::{self, BrokerGroup, PublishedPort, Queues, Registry};
use mq_runtime::host_port;

use crate::name_state::Tables;
use crate::route_table::Group;

/// The state of a name server at one log entry.
pub(super) struct Snapshot<'a> {
    pub cluster: &'a str,
    pub tables: &'a Tables,
}

impl Snapshot<'_> {
    pub(super) fn value(&self, namespace: &str, key: &str) -> Option<String> {
        let entry = self.tables.kv.get(&(namespace.to_owned(), key.to_owned()))?;
        Some(String::from_utf8_lossy(&entry.value).into_owned())
    }

    /// Returns what the voters have published, by broker id.
    fn ports(&self, group: &Group) -> BTreeMap<u64, PublishedPort> {
        let record = group.record();
        let port = |member: &NameMember| {
            let value =
                self.value(routes::MEMBER_PORTS, &routes::member_key(&record.broker_group, &member.node))?;
            let published: PublishedPort = serde_json::from_str(&value).ok()?;
            host_port::check(&published.port.address).is_ok().then_some((member.node_id, published))
        };
        let mut ports: BTreeMap<_, _> =
            record.members.iter().filter(|member| member.voter).filter_map(port).collect();
        // Every member forwards, so another one can stand in for a leader that has not published its port.
        let first = ports.remove(&record.leader_id).or_else(|| Some(ports.pop_first()?.1));
        ports.extend(first.map(|port| (0, port)));
        ports
    }

    /// Asks one leader, since all brokers should have the same setting.
    pub(super) fn ignores_namespaces(&self) -> bool {
        let live = self.tables.table.groups().filter(|group| !group.record().lost);
        live.chain(self.tables.table.groups())
            .find_map(|group| self.ports(group).remove(&0))
            .is_some_and(|port| port.ignore_namespaces)
    }

    fn group(&self, group: &Group) -> BrokerGroup {
        let (record, ports) = (group.record(), self.ports(group));
        let name = &record.broker_group;
        let auto_create_topics = ports.get(&0).is_some_and(|first| first.port.auto_create_topics);
        let stable =
            self.value(routes::STABLE_ADDRESSES, name).filter(|address| host_port::check(address).is_ok());
        BrokerGroup {
            name: name.clone(),
            addresses: match stable {
                Some(address) => [(0, address)].into(),
                None => ports.into_iter().map(|(id, published)| (id, published.port.address)).collect(),
            },
            down: record.lost,
            read_only: self.value(routes::READ_ONLY_GROUPS, name).is_some(),
            auto_create_topics,
        }
    }
}

impl Registry for Snapshot<'_> {
    fn cluster(&self) -> &str {
        self.cluster
    }

    fn cluster_aliases(&self) -> Vec<String> {
        self.tables.kv.namespace(CLUSTER_ALIASES).map(|(name, _)| name.to_owned()).collect()
    }

    fn groups(&self) -> Vec<BrokerGroup> {
        self.tables.table.groups().map(|group| self.group(group)).collect()
    }

    fn queues(&self, topic: &str) -> Vec<Queues> {
        let copies = self.tables.table.route("", topic).into_iter().flat_map(|route| route.groups);
        let queues = copies.filter_map(|copy| {
            let mut group = self.group(self.tables.table.group(&copy.broker_group)?);
            let is_placed = copy.placement.is_empty() || copy.placement.contains(&copy.broker_group);
            group.read_only |= copy.message_type == MessageType::Fifo as u32 && !is_placed;
            Some(Queues {
                group,
                read: copy.queues,
                write: writable_queues(copy.write_queues, copy.queues),
                permission: copy.permission,
                ordered: takes_fifo(copy.message_type),
            })
        });
        queues.collect()
    }

    fn topics(&self) -> Vec<String> {
        let topics =
            self.tables.table.groups().flat_map(Group::topics).filter(|topic| topic.namespace.is_empty());
        topics.map(|topic| &topic.name).collect::<BTreeSet<_>>().into_iter().cloned().collect()
    }

    fn order_config(&self, topic: &str) -> Option<String> {
        self.value(routes::ORDER_TOPICS, topic)
    }

    fn is_closed(&self, broker_group: &str) -> bool {
        let topics = self.tables.table.group(broker_group).into_iter().flat_map(Group::topics);
        mq_protocol::predefined::is_closed(topics.map(|topic| (topic.name.as_str(), topic.permission)))
    }

    fn auto_create_queues(&self, broker_group: &str) -> Option<u32> {
        self.ports(self.tables.table.group(broker_group)?).get(&0)?.auto_create_queues
    }
}
