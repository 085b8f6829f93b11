//! Full-scale scenarios that use the default durations and take minutes. Scaled-down versions are in the
//! module of each feature.
//! Run them with `cargo test -p mq-broker --test scenarios -- --ignored full_scale`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_protocol::cluster::{ListTopicsRequest, PutSubscriptionGroupRequest};
use mq_protocol::v2;
use tokio_util::sync::CancellationToken;

use crate::support::{
    Client, OK, admin, attempt, code, handle, leader, message, put_group, put_topic, receive, resource,
    started, stop, stored, wait_until,
};

const INVALID_HANDLE: i32 = v2::Code::InvalidReceiptHandle as i32;

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Builds a receive request for topic `name` by the consumer group of the same name.
fn invisible(name: &str, for_s: i64, poll_ms: u64) -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest { invisible_duration: seconds(for_s), ..receive(name, name, poll_ms) }
}

fn auto_renewed(name: &str) -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest { auto_renew: true, invisible_duration: None, ..receive(name, name, 2_000) }
}

async fn topic_and_group(config: &Config, name: &str) {
    put_topic(config, name, v2::MessageType::Normal).await;
    put_group(config, name).await;
}

/// Waits for exactly one message and returns it with its arrival time.
async fn receive_one(
    client: &Client,
    request: impl Fn() -> v2::ReceiveMessageRequest,
    within_s: u64,
) -> (v2::Message, Instant) {
    let deadline = Instant::now() + Duration::from_secs(within_s);
    while Instant::now() < deadline {
        let (_, mut messages) = client.receive(request()).await;
        if let Some(message) = messages.pop() {
            assert!(messages.is_empty(), "one at a time");
            return (message, Instant::now());
        }
    }
    panic!("nothing within {within_s} s");
}

/// Asserts that no message is delivered for `for_s` seconds.
async fn assert_no_delivery(client: &Client, name: &str, for_s: u64) {
    let deadline = Instant::now() + Duration::from_secs(for_s);
    while Instant::now() < deadline {
        let (_, messages) = client.receive(invisible(name, 30, 2_000)).await;
        assert!(messages.is_empty(), "{name}: {messages:?}");
    }
}

fn assert_elapsed(from: Instant, to: Instant, expected_s: u64) {
    let took = to - from;
    let expected = Duration::from_secs(expected_s);
    // Allow for request latency: a response arrives slightly after its log entry is applied.
    let range = expected.saturating_sub(Duration::from_millis(500))..expected + Duration::from_secs(1);
    assert!(range.contains(&took), "took {took:?}, expected {expected:?}");
}

/// Sends a heartbeat every 10 s, as clients do, until the returned token is cancelled.
fn start_heartbeats(client: &Client, group: &'static str) -> CancellationToken {
    let (stop, client) = (CancellationToken::new(), client.clone());
    let stopped = stop.clone();
    mq_runtime::tasks::spawn("push consumer", async move {
        loop {
            let client_type = v2::ClientType::PushConsumer as i32;
            let heartbeat = v2::HeartbeatRequest { group: resource(group), client_type };
            let _ = client.stub.clone().heartbeat(client.request(heartbeat)).await;
            if tokio::time::timeout(Duration::from_secs(10), stopped.cancelled()).await.is_ok() {
                return;
            }
        }
    });
    stop
}

/// A push consumer holds a message for 120 s across a leader kill. Then ten messages are redelivered after
/// the consumer dies, and ten more after it terminates gracefully.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; see `.ci/job long:list`"]
async fn push_consumer_holds_a_message_for_two_minutes_and_releases_it_on_exit() {
    let (_env, configs, mut brokers) = started(3).await;
    topic_and_group(&configs[0], "t").await;
    let leader_index = leader(&brokers).expect("a leader");
    let [first, second] =
        [(leader_index + 1) % 3, (leader_index + 2) % 3].map(|index| Client::for_node(&configs[index]));
    let push = Client { id: "push@1".into(), ..first.clone() };
    let heartbeats = start_heartbeats(&push, "t");
    second.store(message("t", "long")).await;
    let (held, _) = receive_one(&push, || auto_renewed("t"), 20).await;
    assert_no_delivery(&second, "t", 40).await;
    brokers.remove(leader_index).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    assert_no_delivery(&second, "t", 80).await;
    assert_eq!(code(&push.ack("t", &held).await.status), OK, "the original handle is still valid");
    for (graceful, within_s) in [(false, 60), (true, 5)] {
        for number in 0..10 {
            second.store(message("t", format!("{number}"))).await;
        }
        let mut received = 0;
        while received < 10 {
            received += push.receive(auto_renewed("t")).await.1.len();
        }
        // Wait until the broker considers the response delivered.
        tokio::time::sleep(Duration::from_secs(2)).await;
        if graceful {
            let termination = v2::NotifyClientTerminationRequest { group: resource("t") };
            let response = push.stub.clone().notify_client_termination(push.request(termination)).await;
            assert_eq!(code(&response.expect("a response").into_inner().status), OK);
        } else {
            heartbeats.cancel();
        }
        let (left_at, mut got) = (Instant::now(), 0);
        while got < 10 {
            for message in second.receive(invisible("t", 30, 1_000)).await.1 {
                assert_eq!(attempt(&message), 2);
                assert_eq!(code(&second.ack("t", &message).await.status), OK);
                got += 1;
            }
            assert!(left_at.elapsed() < Duration::from_secs(within_s), "{got} of 10, orderly {graceful}");
        }
    }
    stop(brokers).await;
}

/// Receives with a duration of 30 s and changes it to 20 s after 10 s. Expects one redelivery, at 30 s.
async fn check_unchanged_deadline(client: &Client) {
    client.store(message("same", "x")).await;
    let (received, at) = receive_one(client, || invisible("same", 30, 2_000), 20).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(code(&client.change("same", &received, &handle(&received), 20).await.status), OK);
    let (redelivered, arrived_at) = receive_one(client, || invisible("same", 60, 2_000), 40).await;
    assert_elapsed(at, arrived_at, 30);
    assert_eq!(attempt(&redelivered), 2);
    assert_no_delivery(client, "same", 15).await;
    assert_eq!(code(&client.ack("same", &redelivered).await.status), OK);
}

/// Changes the duration to 60 s and acks with the new handle. Expects no redelivery within 90 s.
async fn check_ack_with_new_handle(client: &Client) {
    client.store(message("new", "x")).await;
    let (received, _) = receive_one(client, || invisible("new", 30, 2_000), 20).await;
    let changed = client.change("new", &received, &handle(&received), 60).await;
    assert_eq!(code(&changed.status), OK);
    let mut updated = received.clone();
    updated.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
    assert_eq!(
        code(&client.ack("new", &received).await.status),
        INVALID_HANDLE,
        "the replaced handle is invalid"
    );
    assert_eq!(code(&client.ack("new", &updated).await.status), OK);
    assert_no_delivery(client, "new", 90).await;
}

/// Checks that an expired handle cannot ack the next delivery, and that five extensions do not count as
/// attempts.
async fn check_stale_handle(client: &Client, other: &Client) {
    client.store(message("stale", "x")).await;
    let (first, _) = receive_one(client, || invisible("stale", 10, 2_000), 20).await;
    let (second, _) = receive_one(other, || invisible("stale", 10, 2_000), 20).await;
    assert_eq!((code(&client.ack("stale", &first).await.status), attempt(&second)), (INVALID_HANDLE, 2));
    let mut held = handle(&second);
    let mut changed = Instant::now();
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let response = other.change("stale", &second, &held, 10).await;
        assert_eq!(code(&response.status), OK);
        (held, changed) = (response.receipt_handle, Instant::now());
    }
    let (third, arrived_at) = receive_one(client, || invisible("stale", 10, 2_000), 20).await;
    assert_elapsed(changed, arrived_at, 10);
    assert_eq!(attempt(&third), 3);
    assert_eq!(code(&client.ack("stale", &third).await.status), OK);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; see `.ci/job long:list`"]
async fn long_invisible_durations_expire_on_time() {
    let (_env, configs, brokers) = started(3).await;
    for name in ["same", "new", "stale"] {
        topic_and_group(&configs[0], name).await;
    }
    let leader_index = leader(&brokers).expect("a leader");
    let [client, other] =
        [leader_index, (leader_index + 1) % 3].map(|index| Client::for_node(&configs[index]));
    tokio::join!(
        check_unchanged_deadline(&client),
        check_ack_with_new_handle(&other),
        check_stale_handle(&client, &other)
    );
    stop(brokers).await;
}

/// Forty deliveries with an invisible duration of 20 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; see `.ci/job long:list`"]
async fn redelivery_is_on_time_across_two_leader_failures() {
    let (_env, configs, mut brokers) = started(5).await;
    topic_and_group(&configs[0], "t").await;
    let producer = Client::for_node(&configs[leader(&brokers).expect("a leader")]);
    for number in 0..40 {
        producer.store(message("t", format!("{number}"))).await;
    }
    let mut received = BTreeMap::new();
    while received.len() < 40 {
        let (_, messages) = producer.receive(invisible("t", 20, 2_000)).await;
        received.extend(messages.into_iter().map(|message| (message.body.to_vec(), Instant::now())));
    }
    let mut survivors: Vec<usize> = (0..5).collect();
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_secs(4)).await;
        let leader_index = leader(&brokers).expect("a leader");
        brokers.remove(leader_index).kill().await;
        survivors.remove(leader_index);
        wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    }
    let client = Client::for_node(&configs[survivors[0]]);
    let mut redelivered = 0;
    while redelivered < 40 {
        let (_, messages) = client.receive(invisible("t", 60, 1_000)).await;
        for message in messages {
            let since = received[&message.body.to_vec()].elapsed();
            assert!((Duration::from_millis(19_500)..Duration::from_secs(25)).contains(&since), "{since:?}");
            assert_eq!(attempt(&message), 2);
            assert_eq!(code(&client.ack("t", &message).await.status), OK);
            redelivered += 1;
        }
        assert!(
            received.values().all(|at| at.elapsed() < Duration::from_secs(30)),
            "only {redelivered} of 40 were redelivered"
        );
    }
    stop(brokers).await;
}

/// Backoffs of 1 s, 5 s and 10 s between four deliveries, then the dead-letter queue.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; see `.ci/job long:list`"]
async fn push_consumer_retries_follow_the_groups_backoff() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let group = PutSubscriptionGroupRequest {
        name: "t".into(),
        retry_pauses_ms: vec![1_000, 5_000, 10_000],
        max_attempts: Some(4),
        ..Default::default()
    };
    let result = admin(&configs[0]).put_subscription_group(group).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
    let follower = (leader(&brokers).expect("a leader") + 1) % 3;
    let push = Client::for_node(&configs[follower]);
    let heartbeats = start_heartbeats(&push, "t");
    push.store(message("t", "fails")).await;
    let mut failed: Option<Instant> = None;
    for (number, backoff_s) in [(1, 0), (2, 1), (3, 5), (4, 10)] {
        let (message, arrived_at) = receive_one(&push, || auto_renewed("t"), 30).await;
        assert_eq!(attempt(&message), number);
        if let Some(failed) = failed {
            assert_elapsed(failed, arrived_at, backoff_s);
        }
        // A push consumer nacks a message that it failed to process.
        assert_eq!(code(&push.change("t", &message, &handle(&message), 0).await.status), OK);
        failed = Some(Instant::now());
    }
    wait_until("the message is dead-lettered", async || {
        let listed =
            admin(&configs[follower]).list_topics(ListTopicsRequest::default()).await.expect("a response");
        let created = listed.into_inner().topics.iter().any(|topic| topic.name == "%DLQ%t");
        created && stored(&configs[follower], "%DLQ%t").await == 1
    })
    .await;
    assert!(failed.is_some_and(|failed| failed.elapsed() < Duration::from_secs(5)));
    assert_no_delivery(&push, "t", 15).await;
    heartbeats.cancel();
    stop(brokers).await;
}
