//! Limits, delay levels and the permission of a broker group, and their changes at run time.

use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::v2::{self, MessageType};
use mq_remoting::{Client, Frame, batch, request, response};
use mq_timing::speed_bounds;
use serde_json::{Value, json};

use super::routes::route_query;
use super::support::{bodies, connect, encode_properties, ok, property, pull, records, send};
use crate::delay::{delayed, now_ms};
use crate::support::{
    self, Cluster, OK, code, make_leader, message, put_group, put_topic, receive, started, started_with,
    stop, stored, wait_until,
};
use crate::transactions::{end_in, half};

const FORBIDDEN: i32 = 40_300;

async fn update(config: &Config, properties: &'static str) {
    ok(&mut connect(config).await, Frame::request(request::UPDATE_BROKER_CONFIG).with_body(properties)).await;
}

async fn response_code(client: &mut Client, request: Frame) -> i32 {
    client.call(request).await.expect("a response").code
}

/// Repeats a request until it has this response code.
async fn eventually(client: &mut Client, request: Frame, code: i32) -> Frame {
    let mut response = Frame::ok();
    wait_until(&format!("request {} has response code {code}", request.code), async || {
        response = client.call(request.clone()).await.expect("a response");
        response.code == code
    })
    .await;
    response
}

fn numbered_batch(count: usize, id_digits: usize) -> Frame {
    let entry = |number: usize| {
        let properties = encode_properties(&[("UNIQ_KEY", &format!("{number:0id_digits$}"))]).into();
        batch::Entry { flag: 0, body: number.to_string().into(), properties }
    };
    let entries: Vec<_> = (0..count).map(entry).collect();
    Frame { code: request::SEND_BATCH_MESSAGE, ..send("t", 0, batch::encode(&entries), &[]) }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_batch_is_stored_whole_through_a_follower_if_it_fits_in_a_frame() {
    let (_env, configs, brokers) = started_with(3, support::stable_leader).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let follower = (support::wait_for_leader(&brokers).await + 1) % 3;
    let client = &mut connect(&configs[follower]).await;
    // The ids of either count exceed the limit for the header of a request.
    let count = if speed_bounds() { 40_000 } else { 8_000 };
    let sent = eventually(client, numbered_batch(count, 1), response::SUCCESS).await;
    let ids = sent.text("msgId").expect("ids").split(',');
    let offsets: Vec<_> = ids.map(|id| offset_of_message_id(id).expect("an offset")).collect();
    assert!(offsets.len() == count && offsets.is_sorted_by(|a, b| a < b), "{} ids", offsets.len());
    let last = eventually(client, pull("g", "t", 0, count as u64 - 2, 0), response::SUCCESS).await;
    assert_eq!(bodies(&last), [count - 2, count - 1].map(|number| number.to_string()));

    let rejected = eventually(client, numbered_batch(25_000, 250), response::MESSAGE_ILLEGAL).await;
    assert!(rejected.remark.contains("log entry limit"), "{}", rejected.remark);
    assert_eq!(stored(&configs[0], "t").await, count as u64);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_properties_survive_a_retry_and_a_dead_letter() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = &mut connect(&configs[0]).await;
    let keys: Vec<_> = (0..1_000).map(|number| format!("k{number}")).collect();
    let mut properties: Vec<_> =
        keys.iter().map(|key| (key.as_str(), "v")).chain([("UNIQ_KEY", "ID")]).collect();
    let long = "x".repeat(32_767 - encode_properties(&properties).len() - "long\u{1}\u{2}".len() - 1);
    properties.push(("long", &long));
    ok(client, send("t", 0, "body", &properties)).await;
    for (topic, next_level) in [("t", Some(1)), ("%RETRY%g", Some(-1)), ("%DLQ%g", None)] {
        let pulled = eventually(client, pull("g", topic, 0, 0, 5_000), response::SUCCESS).await;
        let [record] = records(&pulled)[..] else { panic!("expected one message in {topic}") };
        assert!(properties.iter().all(|(key, value)| property(&record, key) == Some(*value)), "{topic}");
        if let Some(level) = next_level {
            ok(client, send_back(record.physical_offset, level)).await;
        }
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_body_works_in_every_kind_of_message_through_a_follower() {
    let (_env, configs, brokers) = started_with(3, support::stable_leader).await;
    for (topic, kind) in
        [("t", MessageType::Normal), ("later", MessageType::Delay), ("half", MessageType::Transaction)]
    {
        put_topic(&configs[0], topic, kind).await;
    }
    put_group(&configs[0], "g").await;
    let follower = &configs[(support::wait_for_leader(&brokers).await + 1) % 3];
    let (client, grpc) = (&mut connect(follower).await, support::Client::for_node(follower));
    let body = bytes::Bytes::from(vec![7; BODY_BYTES_LIMIT_MAX]);
    let long = "x".repeat(32_000);
    let largest = send("t", 0, body.clone(), &[("long", &long)]);
    assert_eq!(response_code(client, largest.clone()).await, response::MESSAGE_ILLEGAL);
    update(follower, "maxMessageSize=8388608\n").await;
    let too_large = send("t", 0, vec![7; BODY_BYTES_LIMIT_MAX + 1], &[]);
    assert_eq!(response_code(client, too_large).await, response::MESSAGE_ILLEGAL);

    ok(client, largest).await;
    for (topic, next_level) in [("t", Some(1)), ("%RETRY%g", Some(-1)), ("%DLQ%g", None)] {
        let pulled = eventually(client, pull("g", topic, 0, 0, 5_000), response::SUCCESS).await;
        let [record] = records(&pulled)[..] else { panic!("expected one message in {topic}") };
        assert!(record.body == &body[..], "{topic}");
        if let Some(level) = next_level {
            ok(client, send_back(record.physical_offset, level)).await;
        }
    }

    grpc.store(v2::Message { body: body.clone(), ..delayed("later", now_ms() + 1_000) }).await;
    let prepared = grpc.send(v2::Message { body: body.clone(), ..half("half") }).await;
    assert_eq!(code(&prepared.status), OK, "{:?}", prepared.status);
    assert_eq!(
        end_in("half", &grpc, &prepared.entries[0].transaction_id, v2::TransactionResolution::Commit).await,
        OK
    );
    let mut received = Vec::new();
    wait_until("the delayed message arrives", async || {
        received = grpc.receive(receive("g", "later", 5_000)).await.1;
        !received.is_empty()
    })
    .await;
    let popped = eventually(client, super::popping::pop("g", "half"), response::SUCCESS).await;
    assert!(received[0].body == body && records(&popped)[0].body == &body[..]);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn body_limit_that_the_frame_limit_cannot_hold_is_reported() {
    let (_env, mut configs, brokers) = started_with(1, |config| config.log.frame_limit = 1 << 20).await;
    let is_warned = |config: &Config| config.warnings("").iter().any(|text| text.contains("log.frame_limit"));
    assert!(is_warned(&configs[0]));
    let change = Frame::request(request::UPDATE_BROKER_CONFIG).with_body("maxMessageSize=5242880");
    let rejected = connect(&configs[0]).await.call(change).await.expect("a response");
    assert!(rejected.remark.contains("is 5242880, but log.frame_limit"), "{rejected:?}");
    update(&configs[0], "maxMessageSize=4194304").await;
    configs[0].limits.body_bytes_max = 512 << 10;
    assert!(!is_warned(&configs[0]));
    stop(brokers).await;
}

fn send_back(offset: u64, level: i32) -> Frame {
    let request = Frame::request(request::CONSUMER_SEND_MSG_BACK);
    request.with("group", "g").with("offset", offset).with("delayLevel", level)
}

#[tokio::test(flavor = "multi_thread")]
async fn delay_levels_of_the_leader_apply_to_sends_and_retries() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    update(&configs[1], "messageDelayLevel=1d 1d 2s\n").await;
    make_leader(&configs, &brokers, 0).await;
    let client = &mut connect(&configs[2]).await;
    let start = Instant::now();
    // With the default table, these would be due after 1 s and 2 h.
    ok(client, send("t", 0, "tomorrow", &[("DELAY", "1")])).await;
    ok(client, send("t", 0, "soon", &[("DELAY", "18")])).await;
    let pulled = eventually(client, pull("g", "t", 0, 0, 5_000), response::SUCCESS).await;
    assert_eq!(bodies(&pulled), ["soon"]);
    assert!(start.elapsed() >= Duration::from_millis(1_500));
    ok(client, send_back(records(&pulled)[0].physical_offset, 18)).await;
    assert_eq!(
        bodies(&eventually(client, pull("g", "%RETRY%g", 0, 0, 5_000), response::SUCCESS).await),
        ["soon"]
    );
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_limits_survive_a_failover_and_a_restart() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let changes = "maxMessageSize=3\nautoCreateTopicEnable=true\ndefaultTopicQueueNums=2\n\
                   maxTransferCountOnMessageInMemory=40\n";
    update(&configs[1], changes).await;
    make_leader(&configs, &brokers, 2).await;
    let client = &mut connect(&configs[0]).await;
    assert_eq!(response_code(client, send("t", 0, "four", &[])).await, response::MESSAGE_ILLEGAL);
    stop(brokers).await;

    let brokers = support::start(&configs).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, send("new", 1, "one", &[])).await;
    assert_eq!(code(&support::Client::for_node(&configs[1]).send(message("t", "four")).await.status), 41_301);
    let route: Value = eventually(client, route_query("new"), response::SUCCESS).await.json().expect("JSON");
    assert_eq!(route["queueDatas"][0]["writeQueueNums"], 2);
    let shown = ok(client, Frame::request(request::GET_BROKER_CONFIG)).await;
    let shown = String::from_utf8_lossy(&shown.body).into_owned();
    assert!(changes.lines().all(|change| shown.lines().any(|line| line == change)), "{shown}");
    ok(client, numbered_batch(50, 1)).await;
    wait_until("a pull returns 40 messages", async || {
        let pulled = client.call(pull("g", "t", 0, 0, 0).with("maxMsgNums", 100)).await.expect("a response");
        records(&pulled).len() == 40
    })
    .await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permission_and_topic_creation_show_in_routes_and_are_enforced() {
    let mut cluster = Cluster::plan(3, 1).await;
    cluster.start("t").await;
    let configs = cluster.configs.clone();
    put_topic(&configs[0], "fifo", MessageType::Fifo).await;
    put_group(&configs[0], "g").await;
    let address = cluster.name_servers[0].api_address().to_string();
    let routed = async |topic: &str, field: &str, expected: Value| {
        wait_until(&format!("{field} of {topic} is {expected}"), async || {
            let mut names = Client::connect(&address).await.expect("connects");
            let route = names.call(route_query(topic)).await.expect("a response").json::<Value>();
            route.unwrap_or_default()["queueDatas"][0][field] == expected
        })
        .await;
    };
    let (client, grpc) = (&mut connect(&configs[1]).await, support::Client::for_node(&configs[1]));
    update(&configs[1], "autoCreateTopicEnable=true\ndefaultTopicQueueNums=16\n").await;
    routed("TBW102", "writeQueueNums", json!(16)).await;

    update(&configs[1], "brokerPermission=4\n").await;
    routed("t", "perm", json!(4)).await;
    routed("TBW102", "perm", Value::Null).await;
    assert_eq!(code(&grpc.send(message("t", "x")).await.status), FORBIDDEN);
    assert_eq!(response_code(client, send("fifo", 0, "x", &[])).await, response::NO_PERMISSION);
    ok(client, send("t", 0, "with an old route", &[])).await;
    eventually(client, pull("g", "t", 0, 0, 5_000), response::SUCCESS).await;

    update(&configs[1], "brokerPermission=2\n").await;
    make_leader(&configs, &cluster.brokers, 2).await;
    routed("t", "perm", json!(2)).await;
    eventually(client, pull("g", "t", 0, 0, 0), response::NO_PERMISSION).await;
    assert_eq!(grpc.receive(receive("g", "t", 0)).await.0, FORBIDDEN);
    assert_eq!(code(&grpc.send(message("t", "x")).await.status), OK);

    update(&configs[1], "brokerPermission=6\n").await;
    routed("t", "perm", json!(6)).await;
    eventually(client, pull("g", "t", 0, 0, 0), response::SUCCESS).await;
    cluster.stop().await;
}
