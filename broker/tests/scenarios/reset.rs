//! Resetting consumer offsets through the admin API, with and without active consumers.

use std::collections::BTreeSet;
use std::time::Duration;

use mq_broker::Config;
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    ListSubscriptionGroupsRequest, PutSubscriptionGroupRequest, PutTopicRequest, ResetOffsetRequest,
    ResetOffsetResponse,
};
use mq_protocol::v2;
use mq_timing::DEADLINE;

use crate::pop::{bodies, grouped, put};
use crate::receiving::LONG_POLL_MS;
use crate::support::{
    Client, OK, admin, cluster, code, make_leader, message, put_group, put_topic, receive_and_hold, start,
    wait_for_leader,
};

/// Resets the offsets of group `g` on topic `t`, after applying `change` to the request.
pub async fn reset(
    config: &Config,
    change: impl FnOnce(&mut ResetOffsetRequest),
) -> (i32, ResetOffsetResponse) {
    let mut request =
        ResetOffsetRequest { topic: "t".into(), subscription_group: "g".into(), ..Default::default() };
    change(&mut request);
    let response = admin(config).reset_offset(request).await.expect("a response").into_inner();
    let result = response.result.clone().expect("field is set");
    assert!(result.code == OK || !result.message.is_empty());
    (result.code, response)
}

pub fn to_time(ms: u64) -> impl FnOnce(&mut ResetOffsetRequest) {
    move |request| request.to = Some(To::StoreTime(ms))
}

/// Receives and acks messages until none are left, and returns their bodies.
pub async fn drain_topic(client: &Client, group: &str, topic: &str) -> Vec<String> {
    let mut got = Vec::new();
    loop {
        let (status, messages) = client.receive(receive_and_hold(group, topic, 300)).await;
        if status == 40_401 {
            return got;
        }
        assert_eq!(status, OK);
        for message in messages {
            assert_eq!(code(&client.ack(group, &message).await.status), OK);
            got.extend(bodies(&[message]));
        }
    }
}

fn numbers(values: impl IntoIterator<Item = usize>) -> BTreeSet<String> {
    values.into_iter().map(|number| number.to_string()).collect()
}

type Change = fn(&mut ResetOffsetRequest);

async fn check_invalid_resets(config: &Config) {
    let cases: [(i32, Change); 7] = [
        (40_000, |_| ()),
        (40_000, |request| request.to = Some(To::Offset(1))),
        (40_019, |request| (request.queue, request.to) = (Some(0), Some(To::Offset(26)))),
        (40_000, |request| (request.queue, request.to) = (Some(4), Some(To::Offset(0)))),
        (40_402, |request| (request.topic, request.to) = ("u".into(), Some(To::StoreTime(0)))),
        (40_403, |request| (request.subscription_group, request.to) = ("u".into(), Some(To::StoreTime(0)))),
        (40_003, |request| (request.subscription_group, request.to) = ("a b".into(), Some(To::StoreTime(0)))),
    ];
    for (expected, change) in cases {
        assert_eq!(reset(config, change).await.0, expected);
    }
}

/// Resets work through any node and during a long poll, and survive a leader change.
#[tokio::test(flavor = "multi_thread")]
async fn reset_by_time_redelivers_from_that_time_and_invalidates_old_handles() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    let store = async |numbers: std::ops::Range<usize>| {
        let batch = numbers.map(|number| message("t", number.to_string())).collect();
        assert_eq!(code(&client.send_all(batch).await.into_inner().status), OK);
    };
    store(0..60).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let middle = u64::try_from(crate::delay::now_ms()).expect("after 1970");
    tokio::time::sleep(Duration::from_millis(50)).await;
    store(60..100).await;

    let mut held = Vec::new();
    let mut acked = 0;
    while acked + held.len() < 100 {
        let (status, messages) = client.receive(receive_and_hold("g", "t", 2_000)).await;
        assert_eq!(status, OK);
        for message in messages {
            if held.len() < 10 {
                held.push(message);
                continue;
            }
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            acked += 1;
        }
    }
    // A consumer long-polls at one follower while the reset goes through the other.
    let leader_index = wait_for_leader(&brokers).await;
    let (one, other) = (&configs[(leader_index + 1) % 3], &configs[(leader_index + 2) % 3]);
    let waiter = Client { timeout: DEADLINE, ..Client::for_node(one) };
    let waiting = waiter.receive(receive_and_hold("g", "t", LONG_POLL_MS));
    let resetting = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        reset(other, to_time(0)).await
    };
    let ((status, first), (reset_code, response)) = tokio::join!(waiting, resetting);
    assert_eq!((reset_code, response.queues.len()), (OK, 4));
    assert!(response.queues.iter().all(|queue| queue.after == 0 && queue.before.is_some()));
    assert!(status == OK && !first.is_empty(), "the long poll is woken");
    for message in &held {
        assert_eq!(code(&client.ack("g", message).await.status), 40_013, "issued before the reset");
    }
    let mut redelivered: BTreeSet<String> = bodies(&first).into_iter().collect();
    for message in &first {
        assert_eq!(code(&waiter.ack("g", message).await.status), OK);
    }
    redelivered.extend(drain_topic(&client, "g", "t").await);
    assert_eq!(redelivered, numbers(0..100), "includes messages acked before the reset");

    assert_eq!(reset(one, to_time(middle)).await.0, OK);
    make_leader(&configs, &brokers, (leader_index + 1) % 3).await;
    let from_middle: BTreeSet<String> = drain_topic(&client, "g", "t").await.into_iter().collect();
    assert_eq!(from_middle, numbers(60..100), "the new leader resumes at the reset time");
    // Reset to the end, then reset one queue to an offset.
    assert_eq!(reset(one, to_time(0)).await.0, OK);
    assert_eq!(reset(other, to_time(u64::MAX)).await.0, OK);
    assert_eq!(drain_topic(&client, "g", "t").await, Vec::<String>::new());
    let one_queue = |offset| {
        move |request: &mut ResetOffsetRequest| {
            (request.queue, request.to) = (Some(2), Some(To::Offset(offset)));
        }
    };
    let (reset_code, response) = reset(&configs[leader_index], one_queue(20)).await;
    assert_eq!((reset_code, response.queues.len(), response.queues[0].after), (OK, 1, 20));
    assert_eq!(drain_topic(&client, "g", "t").await.len(), 5);

    check_invalid_resets(&configs[0]).await;
    assert_eq!(drain_topic(&client, "g", "t").await, Vec::<String>::new(), "rejected resets have no effect");
    crate::support::stop(brokers).await;
}

/// A reset releases the FIFO lock and redelivers in order. An unordered group that reads a FIFO topic is
/// reported.
#[tokio::test(flavor = "multi_thread")]
async fn reset_unlocks_an_ordered_group_and_unordered_fifo_reads_are_reported() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "f", v2::MessageType::Fifo).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    let ordered = |ordered| PutSubscriptionGroupRequest {
        name: "o".into(),
        ordered: Some(ordered),
        ..Default::default()
    };
    put(&config, ordered(true)).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    for number in 0..5 {
        client.store(grouped("f", "only", &number.to_string())).await;
    }
    let (_, first) = client.receive(receive_and_hold("o", "f", 1_000)).await;
    assert_eq!(code(&client.ack("o", &first[0]).await.status), OK);
    let (_, held) = client.receive(receive_and_hold("o", "f", 1_000)).await;
    assert_eq!(bodies(&held), ["1"]);
    let rewind_fifo = |request: &mut ResetOffsetRequest| {
        (request.topic, request.subscription_group) = ("f".into(), "o".into());
        request.to = Some(To::StoreTime(0));
    };
    assert_eq!(reset(&config, rewind_fifo).await.0, OK);
    assert_eq!(drain_topic(&client, "o", "f").await, ["0", "1", "2", "3", "4"], "the lock is released");
    assert_eq!(code(&client.ack("o", &held[0]).await.status), OK, "the message is already acked");

    let unordered_topics = async |name: &str| {
        let list = admin(&config).list_subscription_groups(ListSubscriptionGroupsRequest::default()).await;
        let groups = list.expect("a response").into_inner().groups;
        groups.into_iter().find(|group| group.name == name).expect("listed").unordered_fifo_topics
    };
    client.store(message("t", "x")).await;
    drain_topic(&client, "g", "t").await;
    assert_eq!((unordered_topics("o").await, unordered_topics("g").await), (vec![], vec![]));
    client.receive(receive_and_hold("g", "f", 300)).await;
    assert_eq!(unordered_topics("g").await, ["f"], "it reads a FIFO topic without order");
    put(&config, ordered(false)).await;
    assert_eq!(unordered_topics("o").await, ["f"]);
    put(&config, ordered(true)).await;
    assert_eq!(unordered_topics("o").await, Vec::<String>::new());
    crate::support::stop(brokers).await;
}

/// Spanning several broker groups needs an explicit flag. Other topic types are unrestricted.
#[tokio::test(flavor = "multi_thread")]
async fn a_fifo_topic_lives_in_one_broker_group() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = crate::support::two_groups(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let create = async |group: &str, name: &str, kind: Option<v2::MessageType>, several| {
        let request = PutTopicRequest {
            group: group.into(),
            name: name.into(),
            message_type: kind.map(|kind| kind as u32),
            allow_several_broker_groups: several,
            ..Default::default()
        };
        let result = admin(&config).put_topic(request).await.expect("a response").into_inner();
        assert!(result.code == OK || result.message.contains("broker-"), "{}", result.message);
        result.code
    };
    let fifo = Some(v2::MessageType::Fifo);
    assert_eq!(create("broker-a", "f", fifo, false).await, OK);
    assert_eq!(create("broker-b", "f", fifo, false).await, 40_000);
    assert_eq!(create("broker-a", "f", fifo, false).await, OK, "updating in the same broker group");
    assert_eq!(create("broker-b", "f", fifo, true).await, OK, "explicitly allowed");
    assert_eq!(create("broker-b", "f", None, false).await, OK, "already a FIFO topic");
    for group in ["broker-a", "broker-b"] {
        assert_eq!(create(group, "n", None, false).await, OK);
    }
    assert_eq!(create("broker-b", "n", fifo, false).await, 40_000, "converting to FIFO is checked too");
    crate::support::stop(brokers).await;
}
