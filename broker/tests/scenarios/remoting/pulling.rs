//! Remoting pulls: results, filters, permissions, compression, followers and failover.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest, ReadQueueRequest};
use mq_protocol::message::digest::md5_upper_hex;
use mq_protocol::v2;
use mq_remoting::{Client, Frame, request, response};
use mq_timing::speed_bounds;
use serde_json::json;

use super::support::{bodies, connect, elected_in_time, ok, property, pull, records, send};
use crate::support::{
    self, OK, TestEnv, admin, admin_request, message, put_group, receive, stop, wait_for_leader, wait_until,
};

/// 100 times `a`, compressed.
const ZLIB: &[u8] = b"\x78\x9c\x4b\x4c\xa4\x3d\x00\x00\x7a\x47\x25\xe5";
const GZIP: &[u8] =
    b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\x4b\x4c\xa4\x3d\x00\x00\x64\x7a\x70\xaf\x64\x00\x00\x00";

/// Starts a broker group with the topic `t` of one queue and the consumer group `g`.
pub async fn started(count: usize) -> (TestEnv, Vec<Config>, Vec<Broker>) {
    started_with(count, |_| {}).await
}

pub async fn started_with(count: usize, edit: fn(&mut Config)) -> (TestEnv, Vec<Config>, Vec<Broker>) {
    let (env, configs, brokers) = support::started_with(count, edit).await;
    put_topic(&configs[0], "t", 6).await;
    put_group(&configs[0], "g").await;
    (env, configs, brokers)
}

pub async fn put_topic(config: &Config, name: &str, permission: u32) {
    let topic = PutTopicRequest {
        name: name.into(),
        queues: Some(1),
        permission: Some(permission),
        ..Default::default()
    };
    assert_eq!(
        admin(config).put_topic(admin_request(topic)).await.expect("a response").into_inner().code,
        OK
    );
}

pub async fn update_group(config: &Config, request: PutSubscriptionGroupRequest) {
    let result =
        admin(config).put_subscription_group(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
}

/// Sends one message to `t` for each tag, with the tag as its body.
pub async fn produce(client: &mut Client, tags: &[&str]) {
    for tag in tags {
        ok(client, send("t", 0, tag.to_string(), &[("TAGS", tag)])).await;
    }
}

/// Builds the heartbeat of a push consumer of `g` that subscribes to `t`.
pub fn heartbeat(client_id: &str, model: &str, (kind, expression, version): (&str, &str, u64)) -> Frame {
    let subscription =
        json!({ "topic": "t", "subString": expression, "expressionType": kind, "subVersion": version });
    let consumer = json!({
        "groupName": "g",
        "consumeType": "CONSUME_PASSIVELY",
        "messageModel": model,
        "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
        "subscriptionDataSet": [subscription],
    });
    let body = json!({ "clientID": client_id, "producerDataSet": [], "consumerDataSet": [consumer] });
    Frame { language: "JAVA", ..Frame::request(request::HEART_BEAT).with_json(&body) }
}

/// Returns the code and the next offset of a pull.
pub async fn outcome(client: &mut Client, request: Frame) -> (i32, u64) {
    let response = client.call(request).await.expect("a response");
    let next = response.number("nextBeginOffset");
    (response.code, next.unwrap_or_else(|_| panic!("{}: {}", response.code, response.remark)))
}

pub async fn code(client: &mut Client, request: Frame) -> i32 {
    client.call(request).await.expect("a response").code
}

fn waiting(broker: &Broker) -> usize {
    broker.groups().iter().filter_map(|group| group.open().ok()).map(|open| open.consumer.receives()).sum()
}

/// Returns a Zstandard frame of `blocks` times 128 KiB of `a`.
fn zstd(blocks: usize) -> Vec<u8> {
    let block = |number| [2 | u8::from(number == blocks), 0, 0x10, b'a'];
    [0x28, 0xb5, 0x2f, 0xfd, 0, 0x38].into_iter().chain((1..=blocks).flat_map(block)).collect()
}

async fn send_compressed(client: &mut Client, system_flag: u32, body: impl Into<Bytes>) {
    ok(client, send("t", 0, body, &[]).with("f", system_flag)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_returns_messages_and_offsets() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    assert_eq!(outcome(client, pull("g", "t", 0, 0, 0)).await, (response::PULL_NOT_FOUND, 0));
    produce(client, &["a", "b"]).await;
    let sent = ok(client, send("t", 0, "c", &[("color", "red")])).await;

    let found = ok(client, pull("g", "t", 0, 1, 0)).await;
    assert_eq!(bodies(&found), ["b", "c"]);
    let fields = ["nextBeginOffset", "minOffset", "maxOffset", "suggestWhichBrokerId"];
    assert_eq!(fields.map(|name| found.number::<u64>(name).expect("present")), [3, 0, 3, 0]);
    let last = records(&found)[1];
    assert_eq!((last.topic, last.queue_id, last.queue_offset, last.prepared_offset), ("t", 0, 2, 0));
    assert_eq!((property(&last, "color"), property(&last, "CLUSTER")), (Some("red"), Some("test")));
    assert!(last.check_body().is_ok() && last.store_timestamp > 0);
    let id = format!("7F000001{:08X}{:016X}", last.store_host.port(), last.physical_offset);
    assert_eq!(sent.text("msgId"), Ok(id.as_str()));

    let lite = Frame { code: request::LITE_PULL_MESSAGE, ..pull("g", "t", 0, 0, 0) };
    assert_eq!(outcome(client, lite.with("maxMsgNums", 2)).await, (0, 2));
    assert_eq!(outcome(client, pull("g", "t", 0, 0, 0).with("maxMsgBytes", 1)).await, (0, 1));
    assert_eq!(outcome(client, pull("g", "t", 0, 0, 0).with("maxMsgNums", 0)).await, (0, 3));
    assert_eq!(outcome(client, pull("g", "t", 0, 4, 0)).await, (response::PULL_OFFSET_MOVED, 3));
    for _ in 0..3 {
        ok(client, send("t", 0, vec![b'x'; 100 << 10], &[])).await;
    }
    assert_eq!(outcome(client, pull("g", "t", 0, 3, 0)).await, (0, 5), "256 KiB at most");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_and_forbidden_pulls_are_rejected() {
    let (_env, configs, brokers) = started(1).await;
    let (config, client) = (&configs[0], &mut connect(&configs[0]).await);
    produce(client, &["a"]).await;
    let valid = || pull("g", "t", 0, 0, 0);
    for (name, value, expected) in [
        ("topic", "missing", response::TOPIC_NOT_EXIST),
        ("topic", "%RETRY%other", response::INVALID_PARAMETER),
        ("queueId", "1", response::INVALID_PARAMETER),
        ("queueOffset", "-1", response::PULL_OFFSET_MOVED),
        ("maxMsgNums", "-1", response::SUCCESS),
        ("consumerGroup", "a b", response::SUBSCRIPTION_GROUP_NOT_EXIST),
        ("subscription", "||", response::SUBSCRIPTION_PARSE_FAILED),
        ("expressionType", "XPATH", response::SUBSCRIPTION_PARSE_FAILED),
        ("sysFlag", "0", response::SUBSCRIPTION_NOT_EXIST),
    ] {
        assert_eq!(code(client, valid().with(name, value)).await, expected, "{name} = {value}");
    }
    assert_eq!(bodies(&ok(client, pull("TOOLS_CONSUMER", "t", 0, 0, 0)).await), ["a"]);
    assert!(brokers[0].groups().iter().all(|group| group.subscription_group("", "TOOLS_CONSUMER").is_none()));

    let group = || PutSubscriptionGroupRequest { name: "g".into(), ..Default::default() };
    update_group(config, PutSubscriptionGroupRequest { broadcast_enabled: Some(false), ..group() }).await;
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;
    ok(client, valid()).await;
    ok(client, heartbeat("c1", "BROADCASTING", ("TAG", "*", 1))).await;
    assert_eq!(code(client, valid()).await, response::NO_PERMISSION);
    update_group(config, PutSubscriptionGroupRequest { broadcast_enabled: Some(true), ..group() }).await;
    ok(client, valid()).await;
    update_group(config, PutSubscriptionGroupRequest { consume_enabled: Some(false), ..group() }).await;
    assert_eq!(code(client, valid()).await, response::NO_PERMISSION);
    put_topic(config, "t", 2).await;
    assert_eq!(code(client, pull("TOOLS_CONSUMER", "t", 0, 0, 0)).await, response::NO_PERMISSION);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_poll_waits_for_a_match_within_the_limit_on_polls() {
    let (_permit, dir) = (support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = support::cluster(dir.path(), 1);
    configs[0].limits.waiting_receives_max = 1;
    let brokers = support::start(&configs).await;
    put_topic(&configs[0], "t", 6).await;
    put_group(&configs[0], "g").await;
    let client = &mut connect(&configs[0]).await;
    let start = Instant::now();
    assert_eq!(outcome(client, pull("g", "t", 0, 0, 300)).await, (response::PULL_NOT_FOUND, 0));
    assert!(start.elapsed() >= Duration::from_millis(300));

    let held = client.send(pull("g", "t", 0, 0, 20_000).with("subscription", "b")).await.expect("sends");
    wait_until("the pull waits", async || waiting(&brokers[0]) == 1).await;
    assert_eq!(code(client, pull("g", "t", 0, 0, 20_000)).await, response::SYSTEM_BUSY);
    produce(client, &["a", "b"]).await;
    assert_eq!(bodies(&client.response(held).await.expect("a response")), ["b"]);

    let mut leaving = connect(&configs[0]).await;
    leaving.send(pull("g", "t", 0, 2, 25_000)).await.expect("sends");
    wait_until("the pull waits", async || waiting(&brokers[0]) == 1).await;
    let start = Instant::now();
    drop(leaving);
    wait_until("the pull ends with its connection", async || waiting(&brokers[0]) == 0).await;
    assert!(start.elapsed() < Duration::from_secs(10));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_come_from_the_pull_or_the_current_subscription() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    produce(client, &["a", "b", "c"]).await;
    let with =
        |kind, text| pull("g", "t", 0, 0, 20_000).with("expressionType", kind).with("subscription", text);
    assert_eq!(bodies(&ok(client, with("TAG", "a || c")).await), ["a", "c"]);
    assert_eq!(bodies(&ok(client, with("SQL92", "TAGS <> 'a'")).await), ["b", "c"]);
    assert_eq!(outcome(client, with("TAG", "z")).await, (response::PULL_RETRY_IMMEDIATELY, 3));

    let subscribed = |kind, version: u64| with(kind, "").with("sysFlag", 2).with("subVersion", version);
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "a", 10))).await;
    let other = &mut connect(&configs[0]).await;
    ok(other, heartbeat("c2", "CLUSTERING", ("SQL92", "TAGS = 'b'", 20))).await;
    assert_eq!(bodies(&ok(client, subscribed("TAG", 10)).await), ["a"], "each member has its own filter");
    assert_eq!(bodies(&ok(other, subscribed("TAG", 0)).await), ["b"], "Go names neither type nor version");
    let reconnected = &mut connect(&configs[0]).await;
    assert_eq!(bodies(&ok(reconnected, subscribed("TAG", 10)).await), ["a"]);
    ok(&mut connect(&configs[0]).await, heartbeat("c3", "CLUSTERING", ("TAG", "c", 30))).await;
    assert_eq!(bodies(&ok(reconnected, subscribed("TAG", 0)).await), ["a", "b", "c"], "it may be any member");

    // The pull is ahead of the heartbeat.
    assert_eq!(bodies(&ok(client, subscribed("TAG", 11)).await), ["a", "b", "c"]);
    assert_eq!(outcome(other, subscribed("SQL92", 21)).await, (response::PULL_NOT_FOUND, 0));

    let held = client.send(subscribed("TAG", 10).with("queueOffset", 3)).await.expect("sends");
    wait_until("the pull waits", async || waiting(&brokers[0]) == 1).await;
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "d", 12))).await;
    produce(client, &["d"]).await;
    let ended = client.response(held).await.expect("a response");
    assert_eq!((ended.code, ended.number("nextBeginOffset")), (response::PULL_NOT_FOUND, Ok(3)));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_of_a_retry_topic_waits_for_its_creation() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    assert_eq!(outcome(client, pull("g", "%RETRY%g", 0, 0, 100)).await, (response::PULL_NOT_FOUND, 0));
    ok(client, heartbeat("c1", "CLUSTERING", ("TAG", "*", 1))).await;
    assert!(brokers[0].groups().iter().all(|group| group.topic("", "%RETRY%g").is_some()));
    assert_eq!(outcome(client, pull("g", "%RETRY%g", 0, 0, 0)).await, (response::PULL_NOT_FOUND, 0));
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_bodies_cross_between_the_protocols() {
    let (_env, configs, brokers) = started(1).await;
    put_group(&configs[0], "popping").await;
    let (client, grpc) = (&mut connect(&configs[0]).await, support::Client::for_node(&configs[0]));
    let mut zipped = message("t", GZIP);
    zipped.system_properties.get_or_insert_default().body_encoding = v2::Encoding::Gzip as i32;
    grpc.store(zipped).await;
    send_compressed(client, 0x001, ZLIB).await;
    send_compressed(client, 0x201, zstd(1)).await;
    send_compressed(client, 0x101, "corrupt").await;
    let (short, long) = (vec![b'a'; 100], vec![b'a'; 128 << 10]);

    for (language, last_two) in [
        ("GO", [(0, long.clone()), (0, b"corrupt".to_vec())]),
        ("JAVA", [(0x201, zstd(1)), (0x101, b"corrupt".to_vec())]),
    ] {
        let found = ok(client, Frame { language, ..pull("g", "t", 0, 0, 0) }).await;
        assert!(records(&found).iter().all(|record| record.check_body().is_ok()));
        let seen: Vec<_> =
            records(&found).iter().map(|record| (record.system_flag, record.body.to_vec())).collect();
        assert!(seen == [[(0, short.clone()), (0x301, ZLIB.to_vec())], last_two].concat(), "{language}");
    }

    let (status, messages) = grpc.receive(receive("popping", "t", 500)).await;
    assert_eq!((status, messages.len()), (OK, 4));
    let expected = [GZIP, &short, &long, b"corrupt"];
    for (number, (message, body)) in messages.iter().zip(expected).enumerate() {
        let system = message.system_properties.clone().expect("present");
        assert!(message.body == body, "message {number}");
        assert_eq!(
            system.body_encoding(),
            if number == 0 { v2::Encoding::Gzip } else { v2::Encoding::Identity }
        );
        assert_eq!(system.body_digest.expect("present").checksum, md5_upper_hex(body));
    }
    let mut registry = prometheus_client::registry::Registry::default();
    brokers[0].register_metrics(&mut registry);
    let mut metrics = String::new();
    prometheus_client::encoding::text::encode(&mut metrics, &registry).expect("encodes");
    assert!(metrics.contains("raftmq_inflate_failures_total 2\n"), "one for Go and one for gRPC");

    let read = ReadQueueRequest { topic: "t".into(), ..Default::default() };
    let listed = admin(&configs[0]).read_queue(read).await.expect("a response").into_inner().records;
    let inflated: [&[u8]; 4] = [&short, &short, &long, b"corrupt"];
    assert!(listed.iter().map(|record| &record.body[..]).eq(inflated), "mqadmin sees the original bodies");
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn response_stays_bounded_after_inflation() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    for blocks in [12, 12, 12, 120, 8_000] {
        send_compressed(client, 0x201, zstd(blocks)).await;
    }
    let (mut offset, mut pulls) = (0, Vec::new());
    while offset < 5 {
        let found = ok(client, pull("g", "t", 0, offset, 0)).await;
        pulls.push(records(&found).iter().map(|record| record.body.len()).collect::<Vec<_>>());
        offset = found.number("nextBeginOffset").expect("present");
    }
    assert_eq!(pulls, [vec![3 << 19; 2], vec![3 << 19], vec![15 << 20], vec![zstd(8_000).len()]]);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_serves_tools_and_forwards_the_pulls_of_groups_with_offsets() {
    let (_env, configs, brokers) = started_with(3, support::stable_leader).await;
    let leading = wait_for_leader(&brokers).await;
    let follower = (leading + 1) % 3;
    let (producer, client) = (&mut connect(&configs[leading]).await, &mut connect(&configs[follower]).await);
    produce(producer, &["a"]).await;
    assert_eq!(bodies(&ok(client, pull("g", "t", 0, 0, 0)).await), ["a"]);
    assert_eq!(outcome(client, pull("g", "t", 0, 2, 0)).await, (response::PULL_OFFSET_MOVED, 1));

    let committing = pull("g", "t", 0, 1, 20_000).with("sysFlag", 7).with("commitOffset", 1);
    let forwarded = client.send(committing).await.expect("sends");
    let sent = Instant::now();
    let local = client.send(pull("TOOLS_CONSUMER", "t", 0, 1, 20_000)).await.expect("sends");
    wait_until("both wait", async || waiting(&brokers[leading]) + waiting(&brokers[follower]) == 2).await;
    // A follower also forwards a tool's pull if its read barrier takes 500 ms.
    let slow = !speed_bounds() && sent.elapsed() >= Duration::from_millis(500);
    let served = waiting(&brokers[follower]);
    assert!(served == 1 || (slow && served == 0), "the follower holds {served} pulls");
    produce(producer, &["b"]).await;
    for opaque in [forwarded, local] {
        assert_eq!(bodies(&client.response(opaque).await.expect("a response")), ["b"]);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_pull_continues_at_the_new_leader() {
    let (_env, configs, mut brokers) = started_with(3, support::default_waits).await;
    let old = wait_for_leader(&brokers).await;
    let client = &mut connect(&configs[(old + 1) % 3]).await;
    let held = client.send(pull("g", "t", 0, 0, 25_000).with("sysFlag", 7)).await.expect("sends");
    wait_until("the pull waits", async || waiting(&brokers[old]) == 1).await;
    // Outlasts the time for which a request waits for a leader.
    assert_eq!(outcome(client, pull("g", "t", 0, 0, 2_000)).await, (response::PULL_NOT_FOUND, 0));
    let killed = Instant::now();
    brokers.remove(old).kill().await;
    let in_time = elected_in_time(&brokers, killed).await;
    if in_time {
        wait_until("the new leader holds the pull", async || brokers.iter().map(waiting).sum::<usize>() == 1)
            .await;
    }
    produce(client, &["a"]).await;
    let mut pulled = client.response(held).await.expect("a response");
    if !in_time && pulled.code == response::PULL_NOT_FOUND {
        pulled = ok(client, pull("g", "t", 0, 0, 0)).await;
    }
    assert_eq!(bodies(&pulled), ["a"]);
    stop(brokers).await;
}
