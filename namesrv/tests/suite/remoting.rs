//! The remoting protocol on three name servers.

use std::time::{Duration, Instant};

use mq_namesrv::Limits;
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{PutKvRequest, ReportRequest};
use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, request, response};
use mq_timing::DEADLINE;
use serde_json::{Value, json};

use crate::cluster::{Cluster, full, keep_alive};

/// Starts a cluster with the topic `orders` in `broker-a`, and connects to a follower.
async fn start(limits: Limits) -> (Cluster, usize, Client) {
    let cluster = Cluster::start(limits).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.report(follower, &full(3, 10, &["orders"])).await;
    cluster.route(follower, "orders").await;
    let client = Client::connect(&cluster.config(follower).api_listen).await.expect("connects");
    (cluster, follower, client)
}

async fn call(client: &mut Client, request: Frame) -> Frame {
    client.call(request).await.expect("a response")
}

async fn ok(client: &mut Client, request: Frame) -> Frame {
    let response = call(client, request).await;
    assert_eq!(response.code, response::SUCCESS, "{}", response.remark);
    response
}

async fn body(client: &mut Client, request: Frame) -> Value {
    ok(client, request).await.json().expect("standard JSON")
}

fn entry(code: i32, namespace: &str, key: &str) -> Frame {
    Frame::request(code).with("namespace", namespace).with("key", key)
}

/// Writes a value and reads it back, after which the connected name server has it.
async fn put(client: &mut Client, namespace: &str, key: &str, value: &str) {
    ok(client, entry(request::PUT_KV_CONFIG, namespace, key).with("value", value)).await;
    assert_eq!(ok(client, entry(request::GET_KV_CONFIG, namespace, key)).await.fields["value"], value);
}

async fn publish(client: &mut Client, group: &str, node: &str) {
    let port = json!({"address": format!("{node}:10911")}).to_string();
    put(client, "REMOTING_PORT", &format!("{group}/{node}"), &port).await;
}

fn query(topic: &str) -> Frame {
    Frame::request(request::GET_ROUTEINFO_BY_TOPIC).with("topic", topic)
}

async fn addresses(client: &mut Client) -> Value {
    body(client, query("orders")).await["brokerDatas"][0]["brokerAddrs"].take()
}

async fn permissions(client: &mut Client, topic: &str) -> Vec<u64> {
    let route = body(client, query(topic)).await;
    route["queueDatas"].as_array().expect("a list").iter().filter_map(|data| data["perm"].as_u64()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_list_the_published_ports_or_the_stable_address() {
    let (cluster, n, mut client) = start(Limits::default()).await;
    let client = &mut client;
    let unserved = call(client, query("orders")).await;
    assert!(
        unserved.code == response::SYSTEM_ERROR && unserved.remark.contains("[[remoting.port]]"),
        "{unserved:?}"
    );
    for node in ["b2", "b3", "removed"] {
        publish(client, "broker-a", node).await;
    }
    assert_eq!(addresses(client).await, json!({"0": "b2:10911", "3": "b3:10911"}), "a follower stands in");
    publish(client, "broker-a", "b1").await;
    assert_eq!(addresses(client).await, json!({"0": "b1:10911", "2": "b2:10911", "3": "b3:10911"}));
    cluster.report(n, &keep_alive(5, 11)).await;
    cluster.route(n, "orders").await;
    let old_client = ok(client, Frame { version: 317, ..query("orders") }).await;
    let text = String::from_utf8_lossy(&old_client.body);
    assert!(text.contains(r#""brokerAddrs":{0:"b3:10911",1:"b1:10911",2:"b2:10911"}"#), "{text}");

    for invalid in ["balancer", "a:1,b:1", "0.0.0.0:1", "balancer:0", "\"x\":1", ""] {
        let request = entry(request::PUT_KV_CONFIG, "CLASSIC_ADDRESS", "broker-a").with("value", invalid);
        assert_eq!(call(client, request).await.code, response::INVALID_PARAMETER, "{invalid}");
        let (namespace, key) = ("CLASSIC_ADDRESS".into(), "broker-a".into());
        let request = PutKvRequest { namespace, key, value: invalid.into(), expected: None };
        let response =
            KvClient::new(cluster.channel(n)).put_kv(request).await.expect("a response").into_inner();
        assert_eq!(response.result.map(|result| result.code), Some(40_000), "{invalid}");
    }
    put(client, "CLASSIC_ADDRESS", "broker-a", "balancer:1").await;
    assert_eq!(addresses(client).await, json!({"0": "balancer:1"}));
    let info = body(client, Frame::request(request::GET_BROKER_CLUSTER_INFO)).await;
    assert_eq!(info["brokerAddrTable"]["broker-a"]["brokerAddrs"], json!({"0": "balancer:1"}));
    assert_eq!(info["clusterAddrTable"], json!({"test": ["broker-a"]}));
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_list_topics_and_change_entries() {
    let (cluster, n, mut client) = start(Limits::default()).await;
    let client = &mut client;
    publish(client, "broker-a", "b1").await;
    let mut report = full(3, 20, &["orders", "hidden"]);
    let topics = &mut report.full.as_mut().expect("a full report").topics;
    (topics[0].write_queues, topics[1].namespace) = (3, "tenant".into());
    cluster.report(n, &report).await;
    assert_eq!(call(client, query("hidden")).await.code, response::TOPIC_NOT_EXIST);
    let queues = body(client, query("orders")).await["queueDatas"][0].take();
    assert_eq!([&queues["readQueueNums"], &queues["writeQueueNums"]], [4, 3]);
    let system = json!(["TBW102", "BenchmarkTest", "test", "test_REPLY_TOPIC", "broker-a"]);
    for (request, expected) in [
        (Frame::request(request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER), json!(["orders"])),
        (Frame::request(request::GET_TOPICS_BY_CLUSTER).with("cluster", "test"), json!(["orders"])),
        (Frame::request(request::GET_TOPICS_BY_CLUSTER).with("cluster", "other"), json!([])),
        (Frame::request(request::GET_SYSTEM_TOPIC_LIST_FROM_NS), system),
        (Frame::request(request::GET_UNIT_TOPIC_LIST), json!([])),
    ] {
        assert_eq!(body(client, request).await["topicList"], expected);
    }

    ok(client, entry(request::PUT_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders").with("value", "broker-a:4;"))
        .await;
    let stored = ok(client, entry(request::GET_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders")).await;
    assert_eq!(stored.fields["value"], "broker-a:4");
    assert_eq!(body(client, query("orders")).await["orderTopicConf"], "broker-a:3", "it has 3 write queues");
    let list = || entry(request::GET_KVLIST_BY_NAMESPACE, "ORDER_TOPIC_CONFIG", "");
    assert_eq!(body(client, list()).await, json!({"table": {"orders": "broker-a:4"}}));
    for (request, expected) in [
        (
            entry(request::PUT_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders").with("value", "a"),
            response::INVALID_PARAMETER,
        ),
        (entry(request::PUT_KV_CONFIG, "n", "k"), response::INVALID_PARAMETER),
        (entry(request::GET_KV_CONFIG, "n", "a\0b"), response::INVALID_PARAMETER),
        (entry(request::DELETE_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders"), response::SUCCESS),
        (entry(request::DELETE_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders"), response::SUCCESS),
        (entry(request::GET_KV_CONFIG, "ORDER_TOPIC_CONFIG", "orders"), response::QUERY_NOT_FOUND),
        (list(), response::QUERY_NOT_FOUND),
        (Frame::request(request::WIPE_WRITE_PERM_OF_BROKER).with("brokerName", "typo"), response::SUCCESS),
        (entry(request::GET_KV_CONFIG, "REMOTING_READ_ONLY", "typo"), response::QUERY_NOT_FOUND),
        (query(""), response::TOPIC_NOT_EXIST),
        (
            Frame::request(request::UPDATE_NAMESRV_CONFIG).with_body("orderMessageEnable=true"),
            response::SUCCESS,
        ),
        (Frame::request(request::UPDATE_NAMESRV_CONFIG).with_body("kvConfigPath=x"), response::NO_PERMISSION),
        (Frame::request(request::REGISTER_BROKER), response::REQUEST_CODE_NOT_SUPPORTED),
        (
            Frame::request(request::UPDATE_NAMESRV_CONFIG).with_body("listenPort=1"),
            response::INVALID_PARAMETER,
        ),
    ] {
        assert_eq!(call(client, request.clone()).await.code, expected, "{request:?}");
    }
    let properties = ok(client, Frame::request(request::GET_NAMESRV_CONFIG)).await.body;
    assert!(properties.starts_with(b"clusterName=test\n"));

    for (code, count, expected) in [
        (request::WIPE_WRITE_PERM_OF_BROKER, "wipeTopicCount", 4),
        (request::ADD_WRITE_PERM_OF_BROKER, "addTopicCount", 6),
    ] {
        assert_eq!(ok(client, Frame::request(code).with("brokerName", "broker-a")).await.fields[count], "1");
        cluster.route(n, "orders").await;
        assert_eq!(permissions(client, "orders").await, [expected]);
    }

    let delete = || Frame::request(request::DELETE_TOPIC_IN_NAMESRV).with("topic", "orders");
    assert!(call(client, delete()).await.remark.contains("still exists in broker group broker-a"));
    let deleting = client.send(delete()).await.expect("sent");
    cluster.report(n, &full(3, 30, &[])).await;
    assert_eq!(client.response(deleting).await.expect("a response").code, response::SUCCESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_group_stays_readable_and_keeps_only_ordered_sends() {
    let (cluster, n, mut client) = start(Limits { lost_after_ms: 2_000, ..Limits::default() }).await;
    let client = &mut client;
    let mut report = full(3, 20, &["orders", "fifo"]);
    report.full.as_mut().expect("a full report").topics[1].message_type = MessageType::Fifo as u32;
    cluster.report(n, &report).await;
    let alive = ReportRequest { broker_group: "broker-b".into(), group_uuid: "uuid-b".into(), ..report };
    for group in ["broker-a", "broker-b"] {
        publish(client, group, "b1").await;
    }
    let deadline = Instant::now() + DEADLINE;
    while permissions(client, "orders").await != [4, 6] {
        assert!(Instant::now() < deadline, "broker-a still attracts sends");
        cluster.report(n, &alive).await;
        cluster.clock.advance(500);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(permissions(client, "fifo").await, [6, 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_off_name_server_denies_no_topic_and_sends_clients_away() {
    let (mut cluster, n, mut client) = start(Limits { route_age_ms_max: 5_000, ..Limits::default() }).await;
    let client = &mut client;
    publish(client, "broker-a", "b1").await;
    for other in [(n + 1) % 3, (n + 2) % 3] {
        cluster.kill(other).await;
    }
    assert_eq!(call(client, query("missing")).await.code, response::SYSTEM_ERROR);
    let deadline = Instant::now() + DEADLINE;
    let stale = loop {
        // The connection may have been closed after the previous response.
        *client = Client::connect(&cluster.config(n).api_listen).await.expect("connects");
        let response = call(client, query("orders")).await;
        if response.code != response::SUCCESS {
            break response;
        }
        assert!(Instant::now() < deadline, "stale routes are still served");
        cluster.clock.advance(1_000);
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert!(stale.code == response::SYSTEM_ERROR && stale.remark.contains("try another one"), "{stale:?}");
    let closed = client.server_request(0).await.expect_err("the connection ends");
    assert_ne!(closed.kind(), std::io::ErrorKind::TimedOut);
}
