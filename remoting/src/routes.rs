//! Serves name server queries from a [`Registry`]. Name servers use it, and so do brokers that have none.
//!
//! Invariants:
//! - A route lists every broker group that has the topic, or the query fails. Clients keep their cached route after a
//!   failure, whereas a shorter route would hide queues.
//! - Broker groups are ordered by name, because the Go client hashes over the order of the response.

use std::collections::BTreeMap;

use mq_protocol::kv_namespaces;
use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::plan::{INHERIT, READ, WRITE};
use mq_protocol::predefined::{self, BENCHMARK_TOPIC, StoredCopy};
use serde_json::{Value, json};

use crate::{Frame, Rejection, request, response, version};

/// Key-value namespace: a broker group's name maps to the `host:port` that replaces its members' addresses in routes.
pub const STABLE_ADDRESSES: &str = kv_namespaces::STABLE_ADDRESSES;
/// Key-value namespace: a topic whose keys must not move in an outage maps to the order of its broker groups, such as
/// `broker-a:4;broker-b:4`. Routes take the numbers of queues from the topic.
pub const ORDER_TOPICS: &str = "ORDER_TOPIC_CONFIG";
/// Key-value namespace: the broker groups whose write permission is masked in routes.
pub const READ_ONLY_GROUPS: &str = kv_namespaces::READ_ONLY_GROUPS;
/// Key-value namespace: a [`member_key`] maps to that member's [`MemberPort`].
pub const MEMBER_PORTS: &str = "REMOTING_PORT";
/// Key-value namespace: a gateway's node name maps to its API address.
pub const GATEWAYS: &str = "REMOTING_GATEWAY";

/// The topic whose route producers use for a topic that does not exist yet.
pub const AUTO_CREATE_TOPIC: &str = "TBW102";
/// Upper bound on the queues that a producer asks for when it creates a topic.
const AUTO_CREATE_QUEUES: u32 = 8;
const ORDER_QUEUES_MAX: u32 = 1_024;

/// Returns the key of a member in [`MEMBER_PORTS`]. Neither name contains a slash.
#[must_use]
pub fn member_key(broker_group: &str, node: &str) -> String {
    format!("{broker_group}/{node}")
}

/// What a member publishes about its remoting port.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub struct MemberPort {
    /// The advertised `host:port`.
    pub address: String,
    /// Whether a send creates a missing topic.
    #[serde(default)]
    pub auto_create_topics: bool,
}

/// A value in [`MEMBER_PORTS`].
#[doc(hidden)]
#[derive(Clone, Debug, serde::Deserialize, serde::Serialize)]
pub struct PublishedPort {
    #[serde(flatten)]
    pub port: MemberPort,
    /// The most queues that a send gives a missing topic. Release 0.1.1 does not publish it.
    pub auto_create_queues: Option<u32>,
    /// The broker's setting of that name, which name servers apply to gRPC route queries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_namespaces: bool,
}

/// A broker group as remoting clients see it.
#[derive(Clone, Debug, Default)]
pub struct BrokerGroup {
    /// RocketMQ's `brokerName`.
    pub name: String,
    /// Addresses by broker id; clients send to id 0. Empty if no member serves remoting.
    pub addresses: BTreeMap<u64, String>,
    /// Whether the group has had no leader for longer than a failover takes.
    pub down: bool,
    /// Whether an operator has masked its write permission.
    pub read_only: bool,
    /// Whether a send creates a missing topic.
    pub auto_create_topics: bool,
}

/// The queues of a topic in one broker group.
#[derive(Clone, Debug, Default)]
pub struct Queues {
    /// The broker group.
    pub group: BrokerGroup,
    /// Number of readable queues.
    pub read: u32,
    /// Number of writable queues.
    pub write: u32,
    /// RocketMQ's permission bits.
    pub permission: u32,
    /// Whether the topic is ordered, so that its keys must not move while the group is down.
    pub ordered: bool,
}

/// The broker groups and topics of a cluster. Topics in a gRPC namespace are not part of it.
pub trait Registry {
    /// Returns the cluster's name.
    fn cluster(&self) -> &str;
    /// Returns further names by which tools may select the cluster.
    #[doc(hidden)]
    fn cluster_aliases(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns all broker groups.
    fn groups(&self) -> Vec<BrokerGroup>;
    /// Returns the copies of a topic.
    fn queues(&self, topic: &str) -> Vec<Queues>;
    /// Returns the names of all topics.
    fn topics(&self) -> Vec<String>;
    /// Returns a topic's entry in [`ORDER_TOPICS`].
    fn order_config(&self, topic: &str) -> Option<String>;
    /// Returns whether a broker group has topics and none of them takes sends, as during a drain.
    fn is_closed(&self, _broker_group: &str) -> bool {
        false
    }
    /// Returns the most queues that a send gives a missing topic in a broker group, if that is known.
    fn auto_create_queues(&self, _broker_group: &str) -> Option<u32> {
        None
    }
}

/// Returns whether [`respond`] serves a request code.
#[must_use]
pub fn is_query(code: i32) -> bool {
    matches!(
        code,
        request::GET_ROUTEINFO_BY_TOPIC
            | request::GET_BROKER_CLUSTER_INFO
            | request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER
            | request::GET_TOPICS_BY_CLUSTER
            | request::GET_SYSTEM_TOPIC_LIST_FROM_NS
            | request::GET_UNIT_TOPIC_LIST
            | request::GET_HAS_UNIT_SUB_TOPIC_LIST
            | request::GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST
    )
}

/// Serves a query for which [`is_query`] holds.
pub fn respond(registry: &impl Registry, query: &Frame) -> Result<Frame, Rejection> {
    let topics = |topics: Vec<String>| json!({ "topicList": topics }).to_string();
    let body = match query.code {
        request::GET_ROUTEINFO_BY_TOPIC if query.fields.get("topic").is_some_and(String::is_empty) => {
            return Err(Rejection::new(response::TOPIC_NOT_EXIST, "no topic has an empty name"));
        }
        request::GET_ROUTEINFO_BY_TOPIC => route(registry, query.text("topic")?, quotes_ids(query))?,
        request::GET_BROKER_CLUSTER_INFO => cluster_info(registry, quotes_ids(query))?,
        request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER => topics(registry.topics()),
        request::GET_TOPICS_BY_CLUSTER if is_cluster(registry, query.text("cluster")?) => {
            topics(registry.topics())
        }
        request::GET_SYSTEM_TOPIC_LIST_FROM_NS => {
            // The client asks this broker for further system topics.
            let mut serving = registry.groups().into_iter().filter(|group| !group.down);
            let address = serving.find_map(|mut group| group.addresses.remove(&0));
            let fixed = [AUTO_CREATE_TOPIC, BENCHMARK_TOPIC, registry.cluster()].map(str::to_owned);
            let groups = registry.groups().into_iter().map(|group| group.name);
            let list = Vec::from_iter(fixed.into_iter().chain([reply_topic(registry)]).chain(groups));
            json!({ "topicList": list, "brokerAddr": address }).to_string()
        }
        // Another cluster, or unit topics, which RaftMQ does not have.
        _ => topics(Vec::new()),
    };
    Ok(Frame::ok().with_body(body.into_bytes()))
}

/// Serves `DELETE_TOPIC_IN_NAMESRV`. Routes follow the brokers, so it only checks that they have deleted the topic.
pub fn confirm_deletion(registry: &impl Registry, query: &Frame) -> Result<Frame, Rejection> {
    let topic = query.text("topic")?;
    let here = query.optional_text("clusterName").is_none_or(|name| is_cluster(registry, name));
    match registry.queues(topic).first().filter(|_| here) {
        None => Ok(Frame::ok()),
        Some(Queues { group, .. }) => Err(Rejection {
            code: response::SYSTEM_ERROR,
            remark: format!("topic {topic:?} still exists in broker group {}; delete it there", group.name),
        }),
    }
}

/// Checks the syntax of an entry in [`ORDER_TOPICS`]. Clients fail or crash on a malformed one.
pub fn check_order_config(value: &str) -> Result<(), String> {
    let valid = |part: &str| {
        part.split_once(':').is_some_and(|(group, queues)| {
            !group.is_empty() && queues.parse().is_ok_and(|queues| (1..=ORDER_QUEUES_MAX).contains(&queues))
        })
    };
    match value.split(';').find(|part| !valid(part)) {
        None => Ok(()),
        Some(part) => Err(format!(
            "{:?} is not a broker group with 1 to {ORDER_QUEUES_MAX} queues, as in broker-a:4;broker-b:4",
            shortened(part)
        )),
    }
}

fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(255)]
}

/// Older clients may read every quoted broker id as 0.
fn quotes_ids(query: &Frame) -> bool {
    query.version >= version::V4_9_4 || query.flag("acceptStandardJsonOnly")
}

fn is_cluster(registry: &impl Registry, name: &str) -> bool {
    name == registry.cluster() || registry.cluster_aliases().iter().any(|alias| alias == name)
}

fn reply_topic(registry: &impl Registry) -> String {
    format!("{}_REPLY_TOPIC", registry.cluster())
}

fn route(registry: &impl Registry, topic: &str, quoted: bool) -> Result<String, Rejection> {
    let mut copies = registry.queues(topic);
    copies.extend(unstored(registry, topic, &copies));
    if copies.is_empty() {
        copies = computed(registry, topic)?;
    }
    if copies.is_empty() {
        let remark = format!("topic {:?} does not exist", shortened(topic));
        return Err(Rejection { code: response::TOPIC_NOT_EXIST, remark });
    }
    copies.sort_by(|a, b| a.group.name.cmp(&b.group.name));
    let entry = registry.order_config(topic).filter(|value| check_order_config(value).is_ok());
    let order = entry.and_then(|entry| current_order(&entry, &copies));
    // With nowhere else to send, a client that keeps its queues resumes as soon as the group does.
    let can_move = order.is_none() && copies.iter().any(|copy| is_writable(copy) && !copy.group.down);
    let queue_data = |copy: &Queues| {
        let closed = copy.group.read_only || (copy.group.down && can_move && !copy.ordered);
        json!({
            "brokerName": copy.group.name,
            "readQueueNums": copy.read,
            "writeQueueNums": copy.write,
            "perm": if closed { copy.permission & !WRITE } else { copy.permission },
            "topicSysFlag": 0,
        })
    };
    let brokers = copies.iter().map(|copy| broker_data(registry, &copy.group, quoted));
    Ok(format!(
        r#"{{"brokerDatas":[{}],"filterServerTable":{{}},{}"queueDatas":{}}}"#,
        brokers.collect::<Result<Vec<_>, _>>()?.join(","),
        order.map(|order| format!(r#""orderTopicConf":{},"#, Value::from(order))).unwrap_or_default(),
        Value::from_iter(copies.iter().map(queue_data)),
    ))
}

fn is_writable(copy: &Queues) -> bool {
    copy.permission & WRITE != 0 && !copy.group.read_only
}

/// Returns an entry of [`ORDER_TOPICS`] with the present write queues, or `None` if there are none. Producers use it instead
/// of the queues in the route, and tools leave it behind when they change the topic.
///
/// The broker groups keep the entry's order, on which the queue of every key depends, even if their write permission is
/// masked. Those that it lacks follow.
fn current_order(entry: &str, copies: &[Queues]) -> Option<String> {
    let position = |name: &str| entry.split(';').position(|part| part.split(':').next() == Some(name));
    let is_listed = |copy: &Queues| copy.permission & WRITE != 0 && position(&copy.group.name).is_some();
    let mut writable = Vec::from_iter(copies.iter().filter(|copy| is_writable(copy) || is_listed(copy)));
    writable.sort_by_key(|copy| position(&copy.group.name).unwrap_or(usize::MAX));
    let parts = writable.iter().map(|copy| format!("{}:{}", copy.group.name, copy.write));
    let order = Vec::from_iter(parts).join(";");
    // Clients cannot parse a colon in a name.
    check_order_config(&order).is_ok().then_some(order)
}

/// Returns the copies of a predefined topic in the broker groups that have not stored it yet.
fn unstored(registry: &impl Registry, topic: &str, stored: &[Queues]) -> Vec<Queues> {
    let mut groups = registry.groups();
    prefer(&mut groups, |group| !group.addresses.is_empty());
    groups.retain(|group| stored.iter().all(|copy| copy.group.name != group.name));
    let copy = |group: BrokerGroup| {
        let stored =
            stored.iter().map(|copy| StoredCopy { write_queues: copy.write, takes_fifo: copy.ordered });
        let queues = predefined::queues((registry.cluster(), &group.name), topic, stored)?;
        let permission = if registry.is_closed(&group.name) { READ } else { READ | WRITE };
        Some(Queues { group, read: queues, write: queues, permission, ordered: false })
    };
    groups.into_iter().filter_map(copy).collect()
}

/// Returns the route of a topic that clients look up although no broker group stores it.
fn computed(registry: &impl Registry, topic: &str) -> Result<Vec<Queues>, Rejection> {
    let (queues, permission) = if topic == AUTO_CREATE_TOPIC {
        (AUTO_CREATE_QUEUES, READ | WRITE | INHERIT)
    } else if topic == reply_topic(registry) {
        (1, READ | WRITE)
    } else if topic.strip_prefix(RETRY_PREFIX).is_some_and(|group| !group.is_empty()) {
        // Tools find a consumer group's brokers through this route. A new consumer caches it until its next query, so it
        // has the queue that its first heartbeat may create. Without write permission, a producer asks again.
        (1, READ)
    } else if registry.cluster_aliases().iter().any(|alias| alias == topic) {
        // Tools find a cluster's brokers through the route of its name.
        (1, READ)
    } else {
        return Ok(Vec::new());
    };
    let mut groups = registry.groups();
    prefer(&mut groups, |group| !group.down);
    if topic == AUTO_CREATE_TOPIC {
        // A producer falls back to this route when its topic's query fails, and must not get past a missing port that way.
        groups.iter().try_for_each(require_address)?;
        groups.retain(|group| group.auto_create_topics);
        prefer(&mut groups, |group| !registry.is_closed(&group.name));
    }
    prefer(&mut groups, |group| !group.addresses.is_empty());
    let copy = |group: BrokerGroup| {
        let configured = (topic == AUTO_CREATE_TOPIC).then(|| registry.auto_create_queues(&group.name));
        let queues = configured.flatten().unwrap_or(queues);
        Queues { group, read: queues, write: queues, permission, ordered: false }
    };
    Ok(groups.into_iter().map(copy).collect())
}

/// Keeps only the groups that meet `condition`, if there are any.
fn prefer(groups: &mut Vec<BrokerGroup>, condition: impl Fn(&BrokerGroup) -> bool) {
    if groups.iter().any(&condition) {
        groups.retain(condition);
    }
}

/// Leaves out the groups that serve only gRPC, so that tools work with the others.
fn cluster_info(registry: &impl Registry, quoted: bool) -> Result<String, Rejection> {
    let mut groups = registry.groups();
    prefer(&mut groups, |group| !group.addresses.is_empty());
    groups.sort_by(|a, b| a.name.cmp(&b.name));
    let entry = |group: &BrokerGroup| {
        Ok(format!("{}:{}", Value::from(group.name.as_str()), broker_data(registry, group, quoted)?))
    };
    let members = Value::from_iter(groups.iter().map(|group| group.name.as_str()));
    let names = registry.cluster_aliases().into_iter().chain([registry.cluster().to_owned()]);
    Ok(format!(
        r#"{{"brokerAddrTable":{{{}}},"clusterAddrTable":{}}}"#,
        groups.iter().map(entry).collect::<Result<Vec<_>, Rejection>>()?.join(","),
        Value::from_iter(names.map(|name| (name, members.clone()))),
    ))
}

fn require_address(group: &BrokerGroup) -> Result<(), Rejection> {
    if !group.addresses.is_empty() {
        return Ok(());
    }
    let remark = format!(
        "broker group {0} has no remoting port; a broker with several groups needs `[[remoting.port]]` with \
         `group = \"{0}\"` in its settings",
        group.name
    );
    Err(Rejection { code: response::SYSTEM_ERROR, remark })
}

/// Writes RocketMQ's `BrokerData`, without white space: the Go client splits `brokerAddrs` at commas and colons.
fn broker_data(registry: &impl Registry, group: &BrokerGroup, quoted: bool) -> Result<String, Rejection> {
    require_address(group)?;
    let quote = if quoted { "\"" } else { "" };
    let entry =
        |(id, address): (&u64, &String)| format!("{quote}{id}{quote}:{}", Value::from(address.as_str()));
    Ok(format!(
        r#"{{"brokerAddrs":{{{}}},"brokerName":{},"cluster":{}}}"#,
        group.addresses.iter().map(entry).collect::<Vec<_>>().join(","),
        Value::from(group.name.as_str()),
        Value::from(registry.cluster()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two broker groups, listed in reverse order, that both have the topic `orders`.
    struct Fixed {
        copies: Vec<Queues>,
        order: Option<String>,
    }

    impl Registry for Fixed {
        fn cluster(&self) -> &str {
            "prod"
        }

        fn groups(&self) -> Vec<BrokerGroup> {
            self.copies.iter().map(|copy| copy.group.clone()).collect()
        }

        fn queues(&self, topic: &str) -> Vec<Queues> {
            self.copies.iter().filter(|_| topic == "orders").cloned().collect()
        }

        fn topics(&self) -> Vec<String> {
            vec!["orders".to_owned()]
        }

        fn order_config(&self, _: &str) -> Option<String> {
            self.order.clone()
        }
    }

    fn registry(change: impl FnOnce(&mut Fixed)) -> Fixed {
        let copy = |name: &str| {
            let addresses = [(0, format!("{name}1:1")), (2, format!("{name}2:1"))].into();
            let group = BrokerGroup { name: name.to_owned(), addresses, ..BrokerGroup::default() };
            Queues { group, read: 4, write: 2, permission: 6, ordered: false }
        };
        let mut registry = Fixed { copies: vec![copy("b"), copy("a")], order: None };
        change(&mut registry);
        registry
    }

    /// Returns each broker group of a route with its permission, or the response code.
    fn permissions(topic: &str, change: impl FnOnce(&mut Fixed)) -> String {
        let route: Value = match route(&registry(change), topic, true) {
            Ok(route) => serde_json::from_str(&route).expect("standard JSON"),
            Err(rejection) => return rejection.code.to_string(),
        };
        let queues = route["queueDatas"].as_array().expect("a list").iter();
        queues
            .map(|data| data["brokerName"].as_str().expect("a name").to_owned() + &data["perm"].to_string())
            .collect()
    }

    #[test]
    fn broker_ids_are_quoted_only_for_clients_that_can_read_them() {
        let body = |version, standard: &str| {
            let query = Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", "orders");
            let mut query = query.with("acceptStandardJsonOnly", standard);
            query.version = version;
            let response = respond(&registry(|_| ()), &query).expect("a route");
            String::from_utf8_lossy(&response.body).into_owned()
        };
        assert!(body(400, "false").starts_with(r#"{"brokerDatas":[{"brokerAddrs":{0:"a1:1",2:"a2:1"},"#));
        assert!(body(401, "false").contains(r#"{"0":"a1:1","2":"a2:1"}"#));
        assert_eq!(body(317, "true"), body(401, "false"));
    }

    #[test]
    fn group_that_is_down_loses_sends_only_if_they_can_move() {
        let down = |r: &mut Fixed| r.copies[0].group.down = true;
        assert_eq!(permissions("orders", down), "a6b4");
        let cannot_move: [fn(&mut Fixed); 4] = [
            |r| r.copies[1].group.down = true,
            |r| r.copies[0].ordered = true,
            |r| r.order = Some("a:2;b:2".to_owned()),
            |r| r.copies[1].permission = 4,
        ];
        for (index, change) in cannot_move.into_iter().enumerate() {
            let found = permissions("orders", |r| {
                down(r);
                change(r);
            });
            assert!(found.ends_with("b6"), "case {index}: {found}");
        }
        assert_eq!(permissions("orders", |r| r.copies[1].group.read_only = true), "a4b6");
    }

    #[test]
    fn computed_routes_cover_the_serving_groups() {
        assert_eq!(permissions("TBW102", |_| ()), "17");
        assert_eq!(permissions("TBW102", |r| r.copies[0].group.auto_create_topics = true), "b7");
        assert_eq!(permissions("prod_REPLY_TOPIC", |_| ()), "a6b6");
        assert_eq!(permissions("%RETRY%readers", |_| ()), "a4b4");
        assert_eq!(permissions("%RETRY%readers", |r| r.copies[1].group.down = true), "b4");
        for unknown in ["other_REPLY_TOPIC", "%RETRY%", "%DLQ%readers", ""] {
            assert_eq!(permissions(unknown, |_| ()), "17", "{unknown}");
        }
    }

    #[test]
    fn predefined_topics_are_routed_to_groups_that_do_not_store_them() {
        assert_eq!(permissions("prod", |_| ()), "a6b6");
        assert_eq!(permissions("BenchmarkTest", |r| r.copies[0].group.down = true), "a6b4");
        assert_eq!(permissions("b", |r| r.copies[0].group.down = true), "b6");

        let registry = registry(|_| ());
        let added = |write, ordered| {
            let stored = [Queues { write, ordered, ..registry.copies[0].clone() }];
            Vec::from_iter(unstored(&registry, "prod", &stored).into_iter().map(|copy| copy.group.name))
        };
        assert_eq!(added(16, false), ["a"]);
        assert!(
            added(8, false).is_empty() && added(16, true).is_empty(),
            "an operator's topic stays as it is"
        );
    }

    #[test]
    fn group_without_a_port_fails_only_the_queries_that_would_hide_queues() {
        let no_port = |r: &mut Fixed| r.copies[0].group.addresses.clear();
        assert_eq!(permissions("prod_REPLY_TOPIC", no_port), "a6");
        assert_eq!(permissions("%RETRY%readers", no_port), "a4");
        let mut registry = registry(no_port);
        registry.copies[1].group.auto_create_topics = true;
        assert!(cluster_info(&registry, true).expect("one group is served").ends_with(r#"{"prod":["a"]}}"#));
        let routes = ["orders", "TBW102"].map(|topic| route(&registry, topic, true));
        registry.copies.truncate(1);
        for result in routes.into_iter().chain([cluster_info(&registry, true)]) {
            let Rejection { code, remark } = result.expect_err("queues would be hidden");
            assert_eq!(code, response::SYSTEM_ERROR);
            assert!(remark.contains("broker group b") && remark.contains("[[remoting.port]]"), "{remark}");
        }
    }

    #[test]
    fn order_config_names_the_present_write_queues_in_its_own_order() {
        let served = |entry: &str, change: fn(&mut Fixed)| {
            let registry = Fixed { order: Some(entry.to_owned()), ..registry(change) };
            let route = route(&registry, "orders", true).expect("a route");
            let route: Value = serde_json::from_str(&route).expect("standard JSON");
            route["orderTopicConf"].as_str().unwrap_or("none").to_owned()
        };
        assert_eq!(served("b:2;a:2", |_| ()), "b:2;a:2");
        assert_eq!(served("a:1;b:8", |_| ()), "a:2;b:2", "one copy has grown and one has shrunk");
        assert_eq!(served("gone:2;b:2", |_| ()), "b:2;a:2", "one copy was deleted and one added");
        assert_eq!(served("b:2;a:2", |r| r.copies[0].group.down = true), "b:2;a:2");
        assert_eq!(served("b:2;a:2", |r| r.copies[0].group.read_only = true), "b:2;a:2");
        assert_eq!(served("a:2", |r| r.copies[0].group.read_only = true), "a:2");
        assert_eq!(
            served("b:2;a:2", |r| r.copies.iter_mut().for_each(|copy| copy.permission = READ)),
            "none"
        );
    }

    #[test]
    fn malformed_order_config_never_reaches_a_client() {
        for (value, valid) in
            [("a:2;b:2", true), ("a", false), ("a:2;", false), ("a:0", false), (":1", false)]
        {
            let route =
                route(&registry(|r| r.order = Some(value.to_owned())), "orders", true).expect("a route");
            let route: Value = serde_json::from_str(&route).expect("standard JSON");
            assert_eq!(route["orderTopicConf"].as_str(), valid.then_some(value));
        }
    }
}
