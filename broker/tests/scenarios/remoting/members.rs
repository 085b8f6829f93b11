//! Heartbeats, consumer lists, retry topics and assignments.

use std::io::ErrorKind;
use std::time::Duration;

use mq_broker::Config;
use mq_broker::config::{GroupSection, PortSection};
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::{
    ConsumerGroupLag, GetBacklogRequest, GetConsumerProgressRequest, ListClientsRequest,
    PutSubscriptionGroupRequest, PutTopicRequest,
};
use mq_protocol::v2::{ClientType, MessageType};
use mq_remoting::{Client, Frame, request, response};
use mq_timing::{DEADLINE, speed_bounds};
use serde_json::{Value, json};

use super::pulling::update_group;
use super::routes::route_query;
use super::support::{bodies, connect, ok, pull, send};
use crate::support::{
    self, Cluster, OK, admin, channel, cluster, default_waits, digests, make_leader, message, put_group,
    put_topic, receive, stop, test_permit, wait_until,
};

impl Cluster {
    /// Starts a broker group with the topic `t` of four queues and the consumer group `g`, led by its first node.
    pub async fn new(nodes: usize) -> Self {
        Self::configured(nodes, |_| {}).await
    }

    pub async fn configured(nodes: usize, edit: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::plan(nodes, 0).await;
        for config in &mut cluster.configs {
            config.remoting.stop_grace_ms = 0;
            edit(config);
        }
        cluster.start("t").await;
        put_group(&cluster.configs[0], "g").await;
        cluster
    }

    pub async fn connect(&self, node: usize) -> Client {
        connect(&self.configs[node]).await
    }

    /// Connects a new member of `g`.
    async fn join(&self, node: usize, client_id: &str) -> Client {
        let mut client = self.connect(node).await;
        ok(&mut client, heartbeat(client_id, &[consumer("g", "*", 1)])).await;
        client
    }

    async fn ids(&self, group: &str) -> Vec<String> {
        let response = self.connect(0).await.call(list(group)).await.expect("a response");
        if response.code != response::SUCCESS {
            assert!(response.remark.contains("has no members"), "{response:?}");
            return Vec::new();
        }
        serde_json::from_value(body(&response)["consumerIdList"].clone()).expect("a list of ids")
    }

    /// Waits without a connection, which would count as an unidentified consumer.
    async fn wait_for_members(&self, expected: &[&str]) {
        wait_until(&format!("the members are {expected:?}"), async || {
            let view =
                &self.brokers[0].groups().only().expect("one group").open().expect("open").view.clone();
            let members = view.members(&view.group("", "g").expect("the group"));
            members.iter().map(|member| member.client_id.as_str()).eq(expected.iter().copied())
        })
        .await;
    }

    async fn progress(&self) -> ConsumerGroupLag {
        let request = GetConsumerProgressRequest {
            consumer_group: "g".into(),
            with_clients: true,
            ..Default::default()
        };
        let mut client = MessageAdminClient::new(channel(&self.configs[0].api_listen));
        client
            .get_consumer_progress(request)
            .await
            .expect("a response")
            .into_inner()
            .consumer_groups
            .remove(0)
    }

    /// Returns the kind and the topic of each problem of `g`.
    async fn problems(&self) -> Vec<String> {
        let problems = self.progress().await.problems.into_iter();
        problems.map(|problem| format!("{} {}", problem.kind, problem.topic).trim_end().to_owned()).collect()
    }

    async fn update_topic(&self, request: PutTopicRequest) {
        let result = admin(&self.configs[0]).put_topic(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
    }

    /// Waits until the routes of both protocols have this many queues of `t`.
    async fn wait_for_queues(&self, expected: usize) {
        wait_until(&format!("the routes have {expected} queues"), async || {
            let remoting = match self.name_servers.is_empty() {
                true => self.connect(0).await.call(route_query("t")).await.expect("a response"),
                false => self.ask(route_query("t")).await,
            };
            let grpc = support::Client::for_node(&self.configs[0]).route("t").await;
            remoting.code == response::SUCCESS
                && body(&remoting)["queueDatas"][0]["readQueueNums"] == expected
                && grpc.message_queues.len() == expected
        })
        .await;
    }

    fn applied(&self) -> u64 {
        self.brokers[0].groups().only().expect("one group").open().expect("open").view.applied().index.0
    }

    fn retry_queues(&self, group: &str) -> Option<u32> {
        self.brokers[0]
            .groups()
            .only()
            .expect("one group")
            .topic("", &format!("%RETRY%{group}"))
            .map(|topic| topic.queues)
    }
}

pub fn body(frame: &Frame) -> Value {
    frame.json().expect("JSON")
}

/// Describes a push consumer of `t` as Java does.
fn consumer(group: &str, expression: &str, version: i64) -> Value {
    let subscription = |topic: &str, expression: &str| {
        json!({
            "classFilterMode": false, "codeSet": [97], "expressionType": "TAG", "subString": expression,
            "subVersion": version, "tagsSet": ["a"], "topic": topic,
        })
    };
    json!({
        "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET", "consumeType": "CONSUME_PASSIVELY", "groupName": group,
        "messageModel": "CLUSTERING", "unitMode": false,
        "subscriptionDataSet": [subscription("t", expression), subscription(&format!("%RETRY%{group}"), "*")],
    })
}

fn with(mut object: Value, key: &str, value: impl Into<Value>) -> Value {
    object[key] = value.into();
    object
}

/// Describes a push consumer of `g` with these topics.
fn consumer_of(topics: &[&str]) -> Value {
    let subscriptions = topics.iter().chain(&["%RETRY%g"]).map(|topic| json!({ "topic": topic }));
    with(consumer("g", "*", 1), "subscriptionDataSet", subscriptions.collect::<Value>())
}

fn heartbeat(client_id: &str, consumers: &[Value]) -> Frame {
    let producers = [json!({ "groupName": "CLIENT_INNER_PRODUCER" })];
    let body = json!({ "clientID": client_id, "consumerDataSet": consumers, "producerDataSet": producers });
    Frame::request(request::HEART_BEAT).with_json(&body)
}

fn list(group: &str) -> Frame {
    Frame::request(request::GET_CONSUMER_LIST_BY_GROUP).with("consumerGroup", group)
}

pub fn unregister(client_id: &str) -> Frame {
    Frame::request(request::UNREGISTER_CLIENT).with("clientID", client_id).with("consumerGroup", "g")
}

/// Rebalances at every notification, as a client does, until the list is `expected`.
async fn rebalance_until(client: &mut Client, expected: &[&str]) {
    loop {
        let notice =
            client.server_request(request::NOTIFY_CONSUMER_IDS_CHANGED).await.expect("a notification");
        assert!(notice.one_way && notice.text("consumerGroup") == Ok("g"), "{notice:?}");
        if body(&ok(client, list("g")).await)["consumerIdList"] == json!(expected) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_on_any_node_are_listed_and_notified() {
    let cluster = Cluster::new(3).await;
    assert!(cluster.ids("g").await.is_empty() && cluster.ids("unknown").await.is_empty());
    let started = std::time::Instant::now();
    let mut b = cluster.join(1, "b").await;
    // For joining, and for the retry topic's route, which takes Java two rebalances.
    for _ in 0..2 {
        rebalance_until(&mut b, &["b"]).await;
        assert!(started.elapsed() >= Duration::from_millis(900), "a starting consumer is left alone");
    }
    assert_eq!(cluster.retry_queues("g"), Some(1));
    let mut a = cluster.join(2, "a").await;
    rebalance_until(&mut a, &["a", "b"]).await;
    rebalance_until(&mut b, &["a", "b"]).await;
    ok(&mut a, unregister("a")).await;
    assert_eq!(cluster.ids("g").await, ["b"]);
    rebalance_until(&mut b, &["b"]).await;
    let all = digests(&cluster.configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]));
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_that_start_together_are_notified_once_they_have_rebalanced() {
    let cluster = Cluster::new(3).await;
    let (started, ids, mut running) = (std::time::Instant::now(), ["a", "b", "c"], Vec::new());
    for (node, id) in ids.into_iter().enumerate() {
        let mut client = cluster.join(node, id).await;
        assert_eq!(body(&ok(&mut client, list("g")).await)["consumerIdList"], json!(ids[..=node]));
        running.push(client);
    }
    for client in &mut running[..2] {
        rebalance_until(client, &ids).await;
    }
    assert!(!speed_bounds() || started.elapsed() < Duration::from_millis(900), "{:?}", started.elapsed());
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_announces_only_the_recent_changes() {
    let cluster = Cluster::new(3).await;
    let earlier = Vec::from_iter((0..8).map(|number| format!("earlier-{number}")));
    let recent = Vec::from_iter((0..128).map(|number| format!("recent-{number}")));
    let member = |group: &String| with(consumer_of(&["t"]), "groupName", &**group);
    let broadcasting = |group| with(member(group), "messageModel", "BROADCASTING");
    let consumers = Vec::from_iter(earlier.iter().chain(&recent).map(broadcasting));
    let mut first = cluster.connect(0).await;
    for count in 1..=consumers.len() / earlier.len() {
        ok(&mut first, heartbeat("a", &consumers[..count * earlier.len()])).await;
    }
    // This ends the first leader's notices, before the second connection exists.
    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    let mut second = cluster.connect(2).await;
    ok(&mut second, heartbeat("a", &consumers)).await;
    ok(&mut second, list(&recent[0])).await;
    make_leader(&cluster.configs, &cluster.brokers, 2).await;
    let mut missing = recent.clone();
    while !missing.is_empty() {
        let notice =
            second.server_request(request::NOTIFY_CONSUMER_IDS_CHANGED).await.expect("a notification");
        let group = notice.text("consumerGroup").expect("a group");
        assert!(group.starts_with("recent-"), "{group}");
        missing.retain(|other| other != group);
    }
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_topic_has_no_lag_while_the_group_runs() {
    let cluster = Cluster::new(3).await;
    put_topic(&cluster.configs[0], "u", MessageType::Normal).await;
    // The lag in RaftMQ's tools and in RocketMQ's, and the backlog that a drain waits for.
    let figures = async || {
        let topic = cluster.progress().await.topics.into_iter().find(|topic| topic.name == "u");
        let lag: u64 = topic.expect("listed").queues.iter().map(|queue| queue.lag).sum();
        let stats = Frame::request(request::GET_CONSUME_STATS).with("consumerGroup", "g").with("topic", "u");
        let stats = ok(&mut cluster.connect(0).await, stats).await;
        let is_listed = String::from_utf8_lossy(&stats.body).contains(r#""brokerOffset":20"#);
        let backlog = PlacementAdminClient::new(channel(&cluster.configs[0].api_listen))
            .get_backlog(GetBacklogRequest::default())
            .await;
        let backlog =
            backlog.expect("a response").into_inner().topics.into_iter().find(|topic| topic.name == "u");
        (lag, is_listed, backlog.expect("listed").consumers[0].messages)
    };
    let (mut a, mut b) = (cluster.connect(1).await, cluster.connect(2).await);
    ok(&mut a, heartbeat("a", &[consumer_of(&["t", "u"])])).await;
    ok(&mut b, heartbeat("b", &[with(consumer_of(&["t", "u"]), "consumeType", "CONSUME_POP")])).await;
    ok(&mut a, heartbeat("a", &[consumer_of(&["t"])])).await;
    for _ in 0..20 {
        ok(&mut a, send("u", 0, "x", &[])).await;
    }
    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    assert_eq!(figures().await, (20, true, 20), "one member still subscribes");
    ok(&mut b, heartbeat("b", &[with(consumer_of(&["t"]), "hasForbidden", true)])).await;
    assert_eq!(figures().await, (20, true, 20), "the guard has removed its subscription");
    ok(&mut b, heartbeat("b", &[consumer_of(&["t"])])).await;
    assert_eq!(figures().await, (0, false, 20));
    make_leader(&cluster.configs, &cluster.brokers, 0).await;
    assert_eq!(figures().await, (0, false, 20));
    assert_eq!(cluster.problems().await, ["dropped_topic u"]);
    ok(&mut a, unregister("a")).await;
    ok(&mut b, unregister("b")).await;
    assert_eq!(figures().await, (20, true, 20), "a stopped group keeps its lag");
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_has_changed_to_broadcasting_has_no_lag() {
    let cluster = Cluster::new(1).await;
    let mut client = cluster.join(0, "a").await;
    for _ in 0..20 {
        ok(&mut client, send("t", 0, "x", &[])).await;
    }
    // The lag in RaftMQ's tools, and whether RocketMQ's get offsets to compute one from.
    let figures = async || {
        let queues = cluster.progress().await.topics.into_iter().flat_map(|topic| topic.queues);
        let lag: u64 = queues.map(|queue| queue.lag).sum();
        let stats = Frame::request(request::GET_CONSUME_STATS).with("consumerGroup", "g");
        let stats = ok(&mut cluster.connect(0).await, stats).await;
        (lag, String::from_utf8_lossy(&stats.body).contains(r#""brokerOffset":20"#))
    };
    ok(&mut client, pull("g", "t", 0, 0, 0)).await;
    assert_eq!(figures().await, (20, true));
    ok(&mut client, heartbeat("a", &[with(consumer("g", "*", 2), "messageModel", "BROADCASTING")])).await;
    assert_eq!(bodies(&ok(&mut client, pull("g", "t", 0, 0, 0)).await).len(), 20);
    // The clustering pull counts for 10 s, and the long polls of a broadcasting consumer must not prolong that.
    wait_until("the lag is gone", async || {
        client.call(pull("g", "t", 0, 20, 500)).await.expect("a response");
        figures().await == (0, false)
    })
    .await;
    let problems = cluster.progress().await.problems;
    let protected = problems.iter().find(|problem| problem.topic == "t").expect("the old subscription");
    assert!(
        protected.kind == "dropped_topic" && protected.description.contains("broadcast"),
        "{protected:?}"
    );

    let _clustering = cluster.join(0, "b").await;
    assert_eq!(figures().await, (20, true));
    assert_eq!(cluster.problems().await, ["mixed_models"]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_that_no_consumer_can_reach_is_a_problem() {
    let cluster = Cluster::new(1).await;
    let config = &cluster.configs[0];
    let permission =
        |permission| PutTopicRequest { name: "t".into(), permission: Some(permission), ..Default::default() };
    let enabled = |enabled| PutSubscriptionGroupRequest {
        name: "g".into(),
        consume_enabled: Some(enabled),
        ..Default::default()
    };
    let mut client = cluster.join(0, "a").await;
    cluster.update_topic(permission(2)).await;
    assert_eq!(cluster.problems().await, [""; 0], "there is no lag");
    ok(&mut client, send("t", 0, "x", &[])).await;
    assert_eq!(cluster.problems().await, ["unreachable_lag t"]);
    cluster.update_topic(permission(6)).await;
    assert_eq!(cluster.problems().await, [""; 0]);
    update_group(config, enabled(false)).await;
    assert_eq!(cluster.problems().await, ["unreachable_lag t"]);
    update_group(config, enabled(true)).await;
    ok(&mut client, heartbeat("a", &[with(consumer_of(&[]), "hasForbidden", true)])).await;
    assert_eq!(cluster.problems().await, ["unreachable_lag t"]);

    ok(&mut client, heartbeat("a", &[consumer_of(&["t"])])).await;
    ok(&mut client, send("%RETRY%g", 0, "retry", &[])).await;
    ok(&mut client, unregister("a")).await;
    assert_eq!(cluster.problems().await, [""; 0], "the group has stopped");
    let grpc = support::Client::for_node(config);
    assert_eq!(grpc.receive(receive("g", "t", 1_000)).await.1.len(), 1);
    assert_eq!(cluster.problems().await, ["unreachable_lag %RETRY%g"]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_omit_empty_closed_queues_and_their_idle_consumers_are_named() {
    for name_servers in [0, 1] {
        let mut cluster = Cluster::plan(1, name_servers).await;
        cluster.configs[0].remoting.stop_grace_ms = 0;
        cluster.start("t").await;
        for queues in [8, 4] {
            let request = PutTopicRequest { name: "t".into(), queues: Some(queues), ..Default::default() };
            cluster.update_topic(request).await;
            cluster.wait_for_queues(queues as usize).await;
        }
        let mut members = Vec::new();
        for id in ["a", "b", "c", "d"] {
            members.push(cluster.join(0, id).await);
        }
        assert_eq!(cluster.problems().await, [""; 0]);

        // A producer with an old route.
        let sent = ok(&mut members[0], send("t", 7, "late", &[])).await;
        assert_eq!(sent.number::<u32>("queueId").ok(), Some(3));
        assert_eq!(bodies(&ok(&mut members[3], pull("g", "t", 3, 0, 0)).await), ["late"]);
        assert_eq!(cluster.problems().await, [""; 0]);

        let resize =
            |queues| PutTopicRequest { name: "t".into(), queues: Some(queues), ..Default::default() };
        cluster.update_topic(resize(8)).await;
        ok(&mut members[0], send("t", 7, "stored", &[])).await;
        cluster.update_topic(resize(4)).await;
        ok(&mut members[0], send("t", 7, "late", &[])).await;
        cluster.wait_for_queues(8).await;
        assert_eq!(bodies(&ok(&mut members[3], pull("g", "t", 7, 0, 0)).await), ["stored", "late"]);
        assert_eq!(cluster.problems().await, ["idle_consumers t"]);
        let description = cluster.progress().await.problems.remove(0).description;
        assert!(description.contains(r#": "c", "d". "#), "{description}");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_in_another_namespace_are_a_problem() {
    let cluster = Cluster::configured(1, |config| config.auto_create_topics = true).await;
    let grpc = support::Client::for_node(&cluster.configs[0]).with("x-mq-namespace", "uat");
    let mut remoting = cluster.connect(0).await;
    let problems_in_uat = async || {
        let request = GetConsumerProgressRequest { namespace: "uat".into(), ..Default::default() };
        let mut client = MessageAdminClient::new(channel(&cluster.configs[0].api_listen));
        let groups = client.get_consumer_progress(request).await.expect("a response").into_inner();
        let problems = groups.consumer_groups.into_iter().flat_map(|group| group.problems);
        Vec::from_iter(problems.map(|problem| format!("{} {}", problem.kind, problem.topic)))
    };
    for topic in ["t", "prefixed"] {
        assert!(grpc.receive(receive("g", topic, 0)).await.1.is_empty());
    }
    assert_eq!(problems_in_uat().await, [""; 0]);
    ok(&mut remoting, send("t", 0, "x", &[]).with("ns", "uat").with("nsd", true)).await;
    ok(&mut remoting, send("uat%prefixed", 0, "x", &[])).await;
    assert_eq!(problems_in_uat().await, ["different_namespaces prefixed", "different_namespaces t"]);
    grpc.store(message("t", "own")).await;
    assert_eq!(problems_in_uat().await, ["different_namespaces prefixed"]);

    grpc.store(message("u", "x")).await;
    ok(&mut remoting, heartbeat("a", &[consumer_of(&["t", "u"])])).await;
    assert_eq!(cluster.problems().await, ["different_namespaces u"]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mistakes_of_consumers_are_named() {
    let cluster = Cluster::new(1).await;
    put_topic(&cluster.configs[0], "u", MessageType::Normal).await;
    let (mut a, mut b) = (cluster.connect(0).await, cluster.connect(0).await);
    let broadcasts = |consumer| with(consumer, "messageModel", "BROADCASTING");
    let pops = |consumer| with(consumer, "consumeType", "CONSUME_POP");
    for (first, second, expected) in [
        (consumer("g", "x || y", 1), consumer("g", "y||x", 2), &[][..]),
        (consumer("g", "*", 1), consumer("g", "", 2), &[]),
        (consumer("g", "x", 1), pops(consumer("g", "y", 2)), &["different_filters t"]),
        (consumer("g", "x", 1), broadcasts(consumer("g", "x", 2)), &["mixed_models"]),
        (
            broadcasts(consumer("g", "x", 1)),
            broadcasts(consumer("g", "y", 2)),
            &["dropped_topic t", "dropped_topic %RETRY%g"],
        ),
        (consumer_of(&["t"]), consumer_of(&["u"]), &["different_topics t", "different_topics u"]),
    ] {
        ok(&mut a, heartbeat("a", &[first])).await;
        ok(&mut b, heartbeat("b", &[second])).await;
        assert_eq!(cluster.problems().await, expected);
    }
    let queues = cluster.progress().await.topics.into_iter().flat_map(|topic| topic.queues);
    assert_eq!(
        queues.flat_map(|queue| queue.clients).count(),
        0,
        "the only subscriber reads half the queues"
    );

    let mut others = Vec::new();
    ok(&mut a, heartbeat("a", &[consumer_of(&["t", "u"])])).await;
    ok(&mut b, heartbeat("b", &[consumer_of(&["t", "u"])])).await;
    for (id, expected) in [
        ("c", &[][..]),
        ("d", &[]),
        ("e", &["idle_consumers"]),
        ("e", &["duplicate_client_id", "idle_consumers"]),
    ] {
        let mut other = cluster.connect(0).await;
        ok(&mut other, heartbeat(id, &[consumer_of(&["t", "u"])])).await;
        others.push(other);
        assert_eq!(cluster.problems().await, expected);
    }
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changes_are_logged() {
    let cluster = Cluster::new(1).await;
    let mut java = cluster.join(0, "java").await;
    let go = |version| Frame { language: "GO", ..heartbeat("go", &[consumer("g", "*", version)]) };
    let mut go_client = cluster.connect(0).await;
    ok(&mut go_client, go(1)).await;
    let before = cluster.applied();
    let mut reordered = consumer("g", "*", 1);
    reordered["subscriptionDataSet"].as_array_mut().expect("a list").reverse();
    for version in 2..10 {
        ok(&mut java, heartbeat("java", std::slice::from_ref(&reordered))).await;
        ok(&mut go_client, go(version)).await;
    }
    assert_eq!(cluster.applied(), before);

    ok(&mut java, heartbeat("java", &[consumer("g", "a || b", 2)])).await;
    let view = cluster.brokers[0].groups().only().expect("one group").open().expect("open").view.clone();
    let group = view.group("", "g").expect("the group");
    let expression =
        |client_id| Some(view.subscriber(&group, client_id, "t")?.subscription("t")?.expression.clone());
    assert_eq!(["java", "go", ""].map(|id| expression(id).expect("subscribed")), ["a || b", "*", "a || b"]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_outlive_their_node_and_a_full_restart() {
    let mut cluster = Cluster::new(3).await;
    make_leader(&cluster.configs, &cluster.brokers, 2).await;
    let (mut a, _b) = (cluster.join(0, "a").await, cluster.join(2, "b").await);
    let witness = cluster.join(0, "witness").await;
    cluster.brokers.pop().expect("the leader").stop().await;
    make_leader(&cluster.configs, &cluster.brokers, 0).await;
    // Once the witness is gone, so would be a member that had lost its connection before.
    drop(witness);
    cluster.wait_for_members(&["a", "b"]).await;
    rebalance_until(&mut a, &["a", "b"]).await;
    stop(std::mem::take(&mut cluster.brokers)).await;
    cluster.start_stopped().await;
    assert_eq!(cluster.ids("g").await, ["a", "b"]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_leaves_with_its_last_connection() {
    let cluster = Cluster::new(3).await;
    let (first, second) =
        (cluster.join(0, "two-connections").await, cluster.join(1, "two-connections").await);
    let (closed, mut stopped) = (cluster.join(2, "one-connection").await, cluster.join(1, "stopped").await);
    let _observer = cluster.join(0, "observer").await;
    drop((first, closed));
    // A Go client that has stopped one of its consumers.
    ok(&mut stopped, heartbeat("stopped", &[])).await;
    cluster.wait_for_members(&["observer", "two-connections"]).await;
    drop(second);
    cluster.wait_for_members(&["observer"]).await;
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_connection_is_reported_to_the_next_leader() {
    let mut cluster = Cluster::new(3).await;
    make_leader(&cluster.configs, &cluster.brokers, 2).await;
    let (a, mut b) = (cluster.join(1, "a").await, cluster.join(1, "b").await);
    drop(a);
    ok(&mut b, list("g")).await;
    cluster.brokers.pop().expect("the leader").stop().await;
    cluster.wait_for_members(&["b"]).await;
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_reconnects_stays_until_its_next_heartbeat() {
    let cluster = Cluster::new(3).await;
    put_group(&cluster.configs[0], "witnesses").await;
    let (a, dead) = (cluster.join(1, "a").await, cluster.join(1, "dead").await);
    let mut witness = cluster.connect(1).await;
    ok(&mut witness, heartbeat("witness", &[consumer("witnesses", "*", 1)])).await;
    // A load balancer restarts, and `a` comes back on another node without a heartbeat.
    drop((a, dead));
    let mut a = cluster.connect(2).await;
    ok(&mut a, list("g")).await;
    drop(witness);
    let view = cluster.brokers[0].groups().only().expect("one group").open().expect("open").view.clone();
    let witnesses = view.group("", "witnesses").expect("the group");
    wait_until("the witness has left", async || view.members(&witnesses).is_empty()).await;
    assert_eq!(cluster.ids("g").await, ["a", "dead"], "either may be the client that is back");
    ok(&mut a, heartbeat("a", &[consumer("g", "*", 1)])).await;
    rebalance_until(&mut a, &["a"]).await;
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_removes_a_member_and_counts_anew_in_each_term() {
    let cluster = Cluster::new(3).await;
    let (mut a, _b) = (cluster.join(1, "a").await, cluster.join(1, "b").await);
    cluster.skip(70);
    ok(&mut a, heartbeat("a", &[consumer("g", "*", 1)])).await;
    cluster.skip(50);
    cluster.wait_for_members(&["a"]).await;

    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    make_leader(&cluster.configs, &cluster.brokers, 0).await;
    cluster.skip(75);
    drop(cluster.join(1, "witness").await);
    cluster.wait_for_members(&["a", "witness"]).await;
    cluster.wait_for_members(&["a"]).await;
    cluster.skip(120);
    cluster.wait_for_members(&[]).await;
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_consumer_list_gets_no_response_without_a_quorum() {
    let mut cluster = Cluster::configured(3, default_waits).await;
    let mut a = cluster.join(0, "a").await;
    stop(cluster.brokers.split_off(1)).await;
    // The broker gives up after 2.7 s. The first request finds a leader that does not know its state yet.
    a.timeout = Duration::from_secs(4);
    for _ in 0..2 {
        assert_eq!(a.call(list("g")).await.map_err(|error| error.kind()), Err(ErrorKind::TimedOut));
    }
    a.timeout = DEADLINE;
    cluster.start_stopped().await;
    assert_eq!(body(&ok(&mut a, list("g")).await), json!({ "consumerIdList": ["a"] }));
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_leaves_even_if_its_unregistration_fails() {
    let mut cluster = Cluster::configured(3, default_waits).await;
    let mut a = cluster.join(0, "a").await;
    stop(cluster.brokers.split_off(1)).await;
    // After this the leader knows that it has no quorum, and proposes nothing.
    a.timeout = Duration::from_secs(4);
    a.call(list("g")).await.expect_err("no response");
    a.timeout = DEADLINE;
    assert_ne!(a.call(unregister("a")).await.expect("a response").code, response::SUCCESS);
    cluster.start_stopped().await;
    cluster.wait_for_members(&[]).await;
    stop(cluster.brokers).await;
}

/// A registered group needs no proposal, so it succeeds while a transfer rejects those of a new group.
#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_during_a_leadership_transfer_registers_every_group() {
    let cluster = Cluster::configured(3, |config| {
        default_waits(config);
        config.auto_create_groups = true;
    })
    .await;
    let mut client = cluster.join(0, "a").await;
    let transfers = async {
        for round in 1..=6 {
            make_leader(&cluster.configs, &cluster.brokers, round % 3).await;
        }
    };
    let heartbeats = async {
        for version in 1.. {
            let both = heartbeat("a", &[consumer("g", "*", 1), consumer("h", "*", version)]);
            assert_eq!(ok(&mut client, both).await.remark, "");
        }
    };
    tokio::select! {
        () = transfers => {}
        () = heartbeats => {}
    }
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_group_does_not_block_the_others() {
    let cluster = Cluster::configured(1, |config| config.auto_create_groups = false).await;
    put_group(&cluster.configs[0], "h").await;
    let subscribed =
        |subscription: Value| with(consumer("h", "*", 1), "subscriptionDataSet", vec![subscription]);
    let mut client = cluster.connect(0).await;
    for (bad, code, remark) in [
        (consumer("unknown", "*", 1), response::SUBSCRIPTION_GROUP_NOT_EXIST, "does not exist"),
        (consumer("a b", "*", 1), response::INVALID_PARAMETER, "not allowed"),
        (consumer("h", &"x".repeat(70_000), 1), response::INVALID_PARAMETER, "the limit is 65536"),
        (
            with(consumer("h", "*", 1), "messageModel", "UNKNOWN"),
            response::INVALID_PARAMETER,
            "message model",
        ),
        (
            subscribed(json!({ "topic": "t", "expressionType": "XPATH" })),
            response::SUBSCRIPTION_PARSE_FAILED,
            "XPATH",
        ),
        (
            subscribed(json!({ "topic": "t", "classFilterMode": true })),
            response::SUBSCRIPTION_PARSE_FAILED,
            "class",
        ),
    ] {
        let alone = client.call(heartbeat("a", std::slice::from_ref(&bad))).await.expect("a response");
        assert!(alone.code == code && alone.remark.contains(remark), "{alone:?}");
        let together = ok(&mut client, heartbeat("a", &[bad, consumer("g", "*", 1)])).await;
        assert!(together.remark.starts_with("1 of 2") && together.remark.contains(remark), "{together:?}");
        assert_eq!((cluster.ids("g").await, cluster.ids("h").await), (vec!["a".to_owned()], Vec::new()));
        ok(&mut client, unregister("a")).await;
    }
    for bad in [
        heartbeat("", &[]),
        heartbeat("a", &vec![json!({}); 1_025]),
        heartbeat("a", &[consumer("g", &"x".repeat(2 << 20), 1)]),
        Frame::request(request::HEART_BEAT).with_body("{"),
    ] {
        let response = client.call(bad).await.expect("a response");
        assert!(response.code != response::SUCCESS && response.remark.len() < 400, "{response:?}");
    }
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_of_all_dialects_are_accepted_and_v2_is_declined() {
    let cluster = Cluster::new(1).await;
    let go = json!({ "groupName": "g", "consumeFromWhere": "UNKNOWN", "messageModel": "CLUSTERING", "subscriptionDataSet": [
        { "topic": "t", "subString": "a", "tagsSet": {}, "codeSet": ["97"], "expressionType": "" },
    ]});
    let ordinals = json!({ "groupName": "g", "consumeType": 1, "messageModel": 1, "consumeFromWhere": 4,
        "subscriptionDataSet": [{ "topic": "t", "subString": null, "subVersion": "17" }] });
    let nulls = json!({ "groupName": "g", "consumeType": null, "subscriptionDataSet": null });
    let mut client = cluster.connect(0).await;
    for (id, consumer) in [("go", go), ("nulls", nulls), ("ordinals", ordinals)] {
        let body = json!({ "clientID": id, "consumerDataSet": [consumer], "producerDataSet": null, "heartbeatFingerprint": 7 });
        let response = ok(&mut client, Frame::request(request::HEART_BEAT).with_json(&body)).await;
        assert!(!response.flag("IS_SUPPORT_HEART_BEAT_V2") && response.remark.is_empty(), "{response:?}");
    }
    assert_eq!(cluster.ids("g").await, ["go", "nulls", "ordinals"]);
    let before = cluster.applied();
    let short =
        json!({ "clientID": "ordinals", "consumerDataSet": [{ "groupName": "g" }], "withoutSub": true });
    assert!(
        ok(&mut client, Frame::request(request::HEART_BEAT).with_json(&short)).await.flag("IS_SUB_CHANGE")
    );
    assert_eq!(cluster.applied(), before, "the subscriptions stay");
    ok(&mut client, heartbeat("tool", &[consumer("TOOLS_CONSUMER", "*", 1)])).await;
    assert_eq!(cluster.applied(), before, "admin tools leave no state");
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_topic_is_created_only_where_messages_can_fail() {
    let cluster = Cluster::configured(1, |config| config.auto_create_groups = true).await;
    let mut admin = admin(&cluster.configs[0]);
    let disabled = PutSubscriptionGroupRequest {
        name: "disabled".into(),
        consume_enabled: Some(false),
        ..Default::default()
    };
    assert_eq!(admin.put_subscription_group(disabled).await.expect("a response").into_inner().code, OK);
    let drained = PutTopicRequest { name: "drained".into(), permission: Some(4), ..Default::default() };
    assert_eq!(admin.put_topic(drained).await.expect("a response").into_inner().code, OK);
    let only =
        |name: &str| with(consumer(name, "*", 1), "subscriptionDataSet", vec![json!({ "topic": name })]);
    let broadcast = with(consumer("broadcast", "*", 1), "messageModel", "BROADCASTING");
    let consumers = [
        consumer("new", "*", 1),
        consumer("disabled", "*", 1),
        broadcast,
        only("drained"),
        only("elsewhere"),
    ];
    let mut client = cluster.connect(0).await;
    assert_eq!(ok(&mut client, heartbeat("a", &consumers)).await.remark, "");
    for group in ["new", "disabled", "broadcast", "drained", "elsewhere"] {
        assert_eq!(cluster.ids(group).await, ["a"], "{group}");
        assert_eq!(cluster.retry_queues(group), (group == "new").then_some(1), "{group}");
    }
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_and_request_modes_are_checked() {
    let cluster = Cluster::new(1).await;
    let check = |kind: &str, expression: &str| {
        let subscription = json!({ "topic": "t", "expressionType": kind, "subString": expression });
        let body = json!({ "clientId": "a", "group": "g", "subscriptionData": subscription });
        Frame::request(request::CHECK_CLIENT_CONFIG).with_json(&body)
    };
    let mode = |mode: &str| {
        let body = json!({ "topic": "t", "consumerGroup": "g", "mode": mode, "popShareQueueNum": 0 });
        Frame::request(request::SET_MESSAGE_REQUEST_MODE).with_json(&body)
    };
    let mut client = cluster.connect(0).await;
    for (request, code) in [
        (check("SQL92", "a > 1 AND b IS NULL"), response::SUCCESS),
        (check("SQL92", "a >"), response::SUBSCRIPTION_PARSE_FAILED),
        (check("TAG", "a >"), response::SUCCESS),
        (check("TAG", "||"), response::SUBSCRIPTION_PARSE_FAILED),
        (mode("PULL"), response::SUCCESS),
        (mode("POP"), response::SUCCESS),
        (mode("PEEK"), response::INVALID_PARAMETER),
    ] {
        assert_eq!(client.call(request.clone()).await.expect("a response").code, code, "{request:?}");
    }
    stop(cluster.brokers).await;
}

/// Starts three nodes with two broker groups, which both have the topic `t`. The first node leads neither.
pub async fn two_broker_groups(dir: &std::path::Path) -> (Vec<Config>, Vec<mq_broker::Broker>) {
    let mut configs = cluster(dir, 3);
    for (config, port) in configs.iter_mut().zip(crate::support::free_ports::<3>()) {
        config.broker.group.push(GroupSection { name: "broker-b".into(), ..config.broker.group[0].clone() });
        config.auto_create_groups = true;
        config.remoting.stop_grace_ms = 0;
        config.remoting.port =
            [("broker-a", config.api_listen.clone()), ("broker-b", format!("127.0.0.1:{port}"))]
                .map(|(group, listen)| PortSection { group: group.into(), listen, advertise: None })
                .into();
    }
    let brokers = crate::support::join(&configs).await;
    crate::broker_groups::make_leader(&configs, &brokers, [1, 2]).await;
    for group in ["broker-a", "broker-b"] {
        let (group, name) = (group.into(), "t".into());
        let topic = PutTopicRequest { group, name, allow_several_broker_groups: true, ..Default::default() };
        assert_eq!(admin(&configs[0]).put_topic(topic).await.expect("a response").into_inner().code, OK);
    }
    (configs, brokers)
}

/// A client asks a random broker group. If their lists differed, it would drop a queue and take it again, which repeats
/// messages.
#[tokio::test(flavor = "multi_thread")]
async fn all_broker_groups_respond_with_the_same_list() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let (configs, brokers) = two_broker_groups(dir.path()).await;
    let open = async |group: usize| {
        Client::connect(&configs[0].remoting.port[group].listen).await.expect("connects")
    };
    let (mut x, mut y) = ([open(0).await, open(1).await], [open(0).await, open(1).await]);
    for connection in &mut x {
        ok(connection, heartbeat("x", &[consumer("g", "*", 1)])).await;
    }
    let mut expect = async |expected: &[&str]| {
        for connection in &mut x {
            assert_eq!(body(&ok(connection, list("g")).await)["consumerIdList"], json!(expected));
        }
    };
    for connection in &mut y {
        ok(connection, heartbeat("y", &[consumer("g", "*", 1)])).await;
        expect(&["x", "y"]).await;
    }
    for (connection, remaining) in y.iter_mut().zip([&["x", "y"][..], &["x"]]) {
        ok(connection, unregister("y")).await;
        expect(remaining).await;
    }

    // The second group gets a new leader and misses a departure.
    for connection in &mut y {
        ok(connection, heartbeat("y", &[consumer("g", "*", 1)])).await;
    }
    crate::broker_groups::make_leader(&configs, &brokers, [1, 0]).await;
    expect(&["x", "y"]).await;
    ok(&mut y[0], unregister("y")).await;
    expect(&["x", "y"]).await;
    // It stops consuming on its last connection, but the second group would keep it for another 6 s.
    ok(&mut y[1], heartbeat("y", &[])).await;
    expect(&["x"]).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn assignments_cover_the_queues_of_all_broker_groups() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = crate::support::two_groups(dir.path());
    let port = PortSection { group: "broker-a".into(), listen: config.api_listen.clone(), advertise: None };
    config.remoting.port.push(port);
    let brokers = crate::support::start(std::slice::from_ref(&config)).await;
    for (group, queues) in [("broker-b", 2), ("broker-a", 3)] {
        let (group, name, queues) = (group.into(), "t".into(), Some(queues));
        let topic =
            PutTopicRequest { group, name, queues, allow_several_broker_groups: true, ..Default::default() };
        assert_eq!(admin(&config).put_topic(topic).await.expect("a response").into_inner().code, OK);
    }
    let query = |client_id: &str, strategy: &str| {
        Frame::request(request::QUERY_ASSIGNMENT).with_json(&json!({
            "topic": "t", "consumerGroup": "g", "clientId": client_id, "strategyName": strategy, "messageModel": "CLUSTERING",
        }))
    };
    let (mut x, mut y) = (connect(&config).await, connect(&config).await);
    assert_eq!(body(&ok(&mut x, query("x", "AVG")).await), json!({}));
    ok(&mut y, heartbeat("y", &[consumer("g", "*", 1)])).await;
    ok(&mut x, heartbeat("x", &[consumer("g", "*", 1)])).await;
    for (client_id, strategy, expected) in [
        ("x", "AVG", &[("a", 0), ("a", 1), ("a", 2)][..]),
        ("y", "AVG", &[("b", 0), ("b", 1)]),
        ("y", "AVG_BY_CIRCLE", &[("a", 1), ("b", 0)]),
        ("z", "AVG", &[]),
    ] {
        let expected = expected.iter().map(|(broker, queue)| {
            json!({ "mode": "PULL", "messageQueue": { "topic": "t", "brokerName": format!("broker-{broker}"), "queueId": queue } })
        });
        let response = ok(&mut x, query(client_id, strategy)).await;
        assert_eq!(body(&response)["messageQueueAssignments"], expected.collect::<Value>());
    }
    assert_eq!(
        x.call(query("x", "CONSISTENT_HASH")).await.expect("a response").code,
        response::INVALID_PARAMETER
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_appear_in_listings_and_metrics() {
    let cluster = Cluster::new(1).await;
    put_group(&cluster.configs[0], "h").await;
    let consumers =
        [consumer("g", "a || b", 1), with(consumer("h", "*", 1), "consumeType", "CONSUME_ACTIVELY")];
    let body = json!({ "clientID": "app@1", "consumerDataSet": consumers, "producerDataSet": [{ "groupName": "p" }] });
    let java = Frame { language: "JAVA", version: 409, ..Frame::request(request::HEART_BEAT) };
    let mut client = cluster.connect(0).await;
    ok(&mut client, java.with_json(&body)).await;
    client.call(send("t", 0, "body", &[])).await.expect("a response");
    let listed = async |of: Of| {
        let request = ListClientsRequest { of: Some(of), ..Default::default() };
        admin(&cluster.configs[0]).list_clients(request).await.expect("a response").into_inner().clients
    };
    let group = |name: &str| Of::SubscriptionGroup(name.into());
    for (of, client_type) in [
        (group("g"), ClientType::PushConsumer),
        (group("h"), ClientType::PullConsumer),
        (Of::Topic("t".into()), ClientType::Producer),
    ] {
        let clients = listed(of).await;
        let found =
            clients.iter().map(|one| (&*one.client_id, &*one.language, &*one.version, one.client_type));
        assert_eq!(found.collect::<Vec<_>>(), [("app@1", "JAVA", "4.9.8", client_type as i32)]);
    }
    assert!(listed(group("g")).await[0].subscriptions.iter().any(|one| one.expression == "a || b"));
    assert!(listed(Of::Topic("t".into())).await[0].producer_groups.contains(&"p".to_owned()));
    let mut registry = prometheus_client::registry::Registry::default();
    cluster.brokers[0].register_metrics(&mut registry);
    wait_until("the metrics count two consumers and a producer", async || {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
        let remoting = || text.lines().filter(|line| line.contains(r#"protocol_type="remoting""#));
        let count = |name| remoting().filter(|line| line.starts_with(name) && line.ends_with(" 1")).count();
        (count("rocketmq_consumer_connections"), count("rocketmq_producer_connections")) == (2, 1)
    })
    .await;
    ok(&mut client, unregister("app@1")).await;
    assert_eq!((listed(group("g")).await.len(), listed(group("h")).await.len()), (0, 1));
    drop(client);
    wait_until("the closed client is not listed", async || listed(group("h")).await.is_empty()).await;
    stop(cluster.brokers).await;
}

/// A pull consumer need not subscribe, so no subscription leads from a new connection to its member.
#[tokio::test(flavor = "multi_thread")]
async fn broadcasting_pull_consumer_stores_no_offset_after_a_reconnect() {
    let mut cluster = Cluster::new(1).await;
    let (mut member, mut reconnected) = (cluster.connect(0).await, cluster.connect(0).await);
    let consumer =
        json!({ "groupName": "g", "consumeType": "CONSUME_ACTIVELY", "messageModel": "BROADCASTING" });
    ok(&mut member, heartbeat("a", &[consumer])).await;
    ok(&mut member, send("t", 0, "body", &[])).await;
    let pull = super::support::pull("g", "t", 0, 0, 0);
    let query =
        Frame { code: request::QUERY_CONSUMER_OFFSET, ..pull.clone().with("setZeroIfNotFound", false) };
    for client in [&mut member, &mut reconnected] {
        ok(client, pull.clone()).await;
        assert_eq!(client.call(query.clone()).await.expect("a response").code, response::QUERY_NOT_FOUND);
    }
    cluster.stop().await;
}
