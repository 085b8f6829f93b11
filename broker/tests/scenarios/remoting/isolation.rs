//! One application's polls, bursts and new groups do not affect another.

use std::sync::Arc;

use futures::future::join_all;
use mq_broker::Broker;
use mq_broker::group::consume::ConsumeService;
use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, request, response};
use serde_json::json;

use super::support::{bodies, connect, ok, pull, send};
use crate::support::{
    self, OK, code, message, put_group, put_topic, receive, stable_leader, started_with, stop, stored,
    wait_for_leader, wait_until,
};

const POLL_MS: u64 = 60_000;

fn consumer(broker: &Broker) -> Arc<ConsumeService> {
    broker.groups().only().expect("one group").open().expect("open").consumer.clone()
}

async fn await_polls(broker: &Broker, count: usize) {
    wait_until(&format!("{count} polls wait"), async || consumer(broker).receives() == count).await;
}

/// Starts pulls of queue 0 of `idle`, and returns their opaques.
async fn start_pulls(client: &mut Client, group: &str, count: usize) -> Vec<i32> {
    let mut opaques = Vec::new();
    for _ in 0..count {
        opaques.push(client.send(pull(group, "idle", 0, 0, POLL_MS)).await.expect("sent"));
    }
    opaques
}

async fn create(config: &mq_broker::Config) {
    join_all(["idle", "t"].map(|topic| put_topic(config, topic, MessageType::Normal))).await;
    join_all(["greedy", "g"].map(|group| put_group(config, group))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_pulls_through_a_follower_wait_undisturbed_and_end_with_their_connection() {
    const PULLS: usize = 12_000;
    let (_env, configs, brokers) = started_with(3, |config| {
        stable_leader(config);
        config.limits.poll_ms_max = POLL_MS;
    })
    .await;
    create(&configs[0]).await;
    let leader = wait_for_leader(&brokers).await;
    let follower = &configs[(leader + 1) % 3];
    let (mut greedy, other) = (connect(follower).await, &mut connect(follower).await);
    ok(other, send("t", 0, "x", &[])).await;
    greedy.call(pull("greedy", "idle", 0, 0, 0)).await.expect("a response");
    start_pulls(&mut greedy, "greedy", PULLS).await;
    await_polls(&brokers[leader], PULLS).await;

    let scans = consumer(&brokers[leader]).scans();
    let subscriptions =
        json!([{ "topic": "t", "subString": "*" }, { "topic": "%RETRY%new", "subString": "*" }]);
    let group = json!({ "groupName": "new", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET", "subscriptionDataSet": subscriptions });
    let heartbeat = json!({ "clientID": "new", "consumerDataSet": [group] });
    ok(other, Frame::request(request::HEART_BEAT).with_json(&heartbeat)).await;
    put_topic(follower, "another", MessageType::Normal).await;
    assert_eq!(bodies(&ok(other, pull("new", "t", 0, 0, POLL_MS)).await), ["x"]);
    let scans = consumer(&brokers[leader]).scans() - scans;
    assert!(scans < PULLS as u64 / 10, "{scans} scans");

    drop(greedy);
    await_polls(&brokers[leader], 0).await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_takes_half_of_the_waiting_slots_and_needs_none_for_stored_messages() {
    let (_env, configs, brokers) = started_with(1, |config| config.limits.waiting_receives_max = 20).await;
    create(&configs[0]).await;
    let (greedy, other) = (&mut connect(&configs[0]).await, &mut connect(&configs[0]).await);
    let grpc = support::Client::for_node(&configs[0]);
    start_pulls(greedy, "greedy", 10).await;
    await_polls(&brokers[0], 10).await;
    let rejected = greedy.call(pull("greedy", "idle", 0, 0, POLL_MS)).await.expect("a response");
    assert!(rejected.code == response::SYSTEM_BUSY && rejected.remark.contains("long polls"), "{rejected:?}");

    let waiting = other.send(pull("g", "t", 0, 0, POLL_MS)).await.expect("sent");
    await_polls(&brokers[0], 11).await;
    ok(greedy, send("t", 0, "x", &[])).await;
    assert_eq!(bodies(&other.response(waiting).await.expect("a response")), ["x"]);
    assert_eq!(bodies(&ok(greedy, pull("greedy", "t", 0, 0, POLL_MS)).await), ["x"]);

    put_topic(&configs[0], "popped", MessageType::Normal).await;
    assert_eq!(grpc.receive(receive("greedy", "popped", 5_000)).await.0, 42_900);
    grpc.store(message("popped", "y")).await;
    assert_eq!(grpc.receive(receive("greedy", "popped", 5_000)).await.0, OK);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_the_largest_messages_is_stored() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    let (leader, body) = (&configs[wait_for_leader(&brokers).await], bytes::Bytes::from(vec![7; 4_000_000]));
    let topics = Vec::from_iter((0..6).map(|number| format!("t{number}")));
    join_all(topics.iter().map(|topic| put_topic(leader, topic, MessageType::Normal))).await;
    let over_grpc = async |topic: &String| {
        let response = support::Client::for_node(leader).send(message(topic, body.clone())).await;
        assert_eq!(code(&response.status), OK, "{:?}", response.status);
    };
    join_all(topics.iter().map(over_grpc)).await;
    for topic in &topics {
        assert_eq!(stored(leader, topic).await, 1);
    }
    stop(brokers).await;
}
