//! Receives: batch sizes, invisible durations, redelivery and defaults.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{ListSubscriptionGroupsRequest, ListTopicsRequest, PutTopicRequest};
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound, speed_bounds};

use crate::manual_clock;
use crate::pop::{bodies, duration, grouped, put};
use crate::support::{
    Client, OK, admin, attempt, cluster, code, dev_config, handle, message, put_group, put_topic, receive,
    receive_and_hold, start,
};

/// The longest poll that a broker grants by default.
pub const LONG_POLL_MS: u64 = 20_000;

/// Returns `bound` if speed bounds apply, and otherwise a bound that only shows that a poll of [`LONG_POLL_MS`]
/// was woken before its end.
pub fn wake_bound(bound: Duration) -> Duration {
    if speed_bounds() { bound } else { Duration::from_millis(LONG_POLL_MS / 4 * 3) }
}

/// Performs a receive and returns its duration, status code and messages.
pub async fn timed(client: &Client, request: v2::ReceiveMessageRequest) -> (Duration, i32, Vec<v2::Message>) {
    let start_time = Instant::now();
    let (status, messages) = client.receive(request).await;
    (start_time.elapsed(), status, messages)
}

/// Builds a request that only the broker times out, so that its response cannot race with the client's timer.
pub fn without_deadline<T>(client: &Client, message: T) -> tonic::Request<T> {
    let mut request = client.request(message);
    request.metadata_mut().remove("grpc-timeout");
    request
}

/// Returns the status code of a receive that is sent [`without_deadline`].
pub async fn receive_status(client: &Client, request: v2::ReceiveMessageRequest) -> i32 {
    let stream = client.stub.clone().receive_message(without_deadline(client, request)).await;
    let first = stream.expect("a response").into_inner().message().await.expect("a stream").expect("an item");
    match first.content {
        Some(v2::receive_message_response::Content::Status(status)) => status.code,
        other => panic!("the first item is {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receive_reaches_every_queue_and_is_bounded_by_its_batch_size() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client { timeout: DEADLINE, ..Client::for_node(&config) };
    let wide = PutTopicRequest { name: "wide".into(), queues: Some(16), ..Default::default() };
    assert_eq!(admin(&config).put_topic(wide).await.expect("a response").into_inner().code, OK);
    client.receive(receive_and_hold("g", "wide", 100)).await;
    // Round-robin selection puts one message in each of the 16 queues, so the last receive must find the only
    // non-empty one.
    for number in 0..16 {
        client.store(message("wide", number.to_string())).await;
    }
    let mut queues = Vec::new();
    for _ in 0..16 {
        let one = v2::ReceiveMessageRequest { batch_size: 1, ..receive("g", "wide", LONG_POLL_MS) };
        let (took, status, messages) = timed(&client, one).await;
        assert_eq!((status, messages.len()), (OK, 1));
        assert!(took < wake_bound(Duration::from_secs(5)), "{took:?}");
        queues.push(messages[0].system_properties.clone().unwrap_or_default().queue_id);
        assert_eq!(code(&client.ack("g", &messages[0]).await.status), OK);
    }
    queues.sort_unstable();
    assert_eq!(queues, (0..16).collect::<Vec<_>>());

    for _ in 0..30 {
        let ten = (0..10).map(|number| message("many", number.to_string())).collect();
        assert_eq!(code(&client.send_all(ten).await.into_inner().status), OK);
    }
    for (batch_size, expected) in [(1, 1), (32, 32), (0, 32), (100, 100), (1_000, 256), (i32::MAX, 256)] {
        let request =
            v2::ReceiveMessageRequest { batch_size, ..receive(&format!("b{batch_size}"), "many", 500) };
        let (status, messages) = client.receive(request).await;
        assert_eq!((status, messages.len()), (OK, expected), "batch size {batch_size}");
    }
    for negative in [-1, i32::MIN] {
        let request = v2::ReceiveMessageRequest { batch_size: negative, ..receive("b", "many", 500) };
        assert_eq!(client.receive(request).await, (40_000, vec![]), "batch size {negative}");
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invisible_durations_are_bounded_and_expire_on_time() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let (second, max_ms) = (1_000, 12 * 3_600_000);
    let signed = |ms: i64| {
        let nanos = i32::try_from(ms % 1_000 * 1_000_000).expect("in range");
        Some(prost_types::Duration { seconds: ms / 1_000, nanos })
    };
    client.store(message("t", "x")).await;
    let receives = [0, -second, 1, 5 * second, 10 * second - 1, max_ms + 1, max_ms + 3_600_000];
    for ms in receives.into_iter().chain([i64::MAX, i64::MIN]) {
        let request = v2::ReceiveMessageRequest { invisible_duration: signed(ms), ..receive("g", "t", 100) };
        assert_eq!(client.receive(request).await.0, 40_011, "a receive with {ms} ms");
    }
    for (group, ms) in [("shortest", 10 * second), ("longest", max_ms)] {
        let request =
            v2::ReceiveMessageRequest { invisible_duration: signed(ms), ..receive(group, "t", 500) };
        let (status, messages) = client.receive(request).await;
        assert_eq!((status, messages.len()), (OK, 1), "{group}");
        let granted = messages[0].system_properties.clone().unwrap_or_default().invisible_duration;
        assert_eq!(granted, signed(ms));
    }
    let (_, got) = client.receive(receive_and_hold("g", "t", 500)).await;
    let change = async |handle: &str, ms| {
        let request = v2::ChangeInvisibleDurationRequest {
            group: crate::support::resource("g"),
            topic: crate::support::resource("t"),
            receipt_handle: handle.to_owned(),
            invisible_duration: signed(ms),
            ..Default::default()
        };
        let response = client.stub.clone().change_invisible_duration(client.request(request)).await;
        let response = response.expect("a response").into_inner();
        (code(&response.status), response.receipt_handle)
    };
    let mut latest = handle(&got[0]);
    for ms in [-second, -1, max_ms + 1, 13 * 3_600_000, i64::MAX] {
        assert_eq!(change(&latest, ms).await.0, 40_011, "a change to {ms} ms");
    }
    // Change to the maximum, then to a duration short enough to wait for. Each change invalidates the
    // previous handle.
    let mut requested_at = Instant::now();
    for ms in [max_ms, 1_000] {
        requested_at = Instant::now();
        let (status, next) = change(&latest, ms).await;
        assert!(status == OK && !next.is_empty() && next != latest);
        assert_eq!(change(&latest, ms).await.0, 40_013, "replaced");
        latest = next;
    }
    let mut expected = 1_000;
    for (number, next_ms) in [(2, Some(1)), (3, Some(0)), (4, None)] {
        let changed = Instant::now();
        let long_poller = Client { timeout: DEADLINE, ..client.clone() };
        let (status, redelivered) = long_poller.receive(receive_and_hold("g", "t", LONG_POLL_MS)).await;
        assert_eq!((status, redelivered.iter().map(attempt).collect::<Vec<_>>()), (OK, vec![number]));
        // The broker started the timer between the request and its response.
        let (least, most) = (changed.elapsed(), requested_at.elapsed());
        assert!(most >= Duration::from_millis(u64::max(expected, 150) - 150), "{expected} ms: {most:?}");
        assert!(least < wake_bound(Duration::from_millis(expected + 1_000)), "{expected} ms: {least:?}");
        if let Some(ms) = next_ms {
            requested_at = Instant::now();
            assert_eq!(change(&handle(&redelivered[0]), ms).await.0, OK);
            expected = u64::try_from(ms).expect("not negative");
        }
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duration_change_causes_one_redelivery_and_invalidates_the_old_handle() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.limits.invisible_ms_min = 200;
    let (clock, brokers) = manual_clock::start(std::slice::from_ref(&config)).await;
    let client = Client { timeout: DEADLINE, ..Client::for_node(&config) };
    let invisible = |topic: &str, ms| v2::ReceiveMessageRequest {
        invisible_duration: duration(ms),
        ..receive("g", topic, 5_000)
    };
    let short_poll = |topic: &str| v2::ReceiveMessageRequest {
        invisible_duration: duration(60_000),
        ..receive("g", topic, 0)
    };

    client.store(message("end", "x")).await;
    let (_, first) = client.receive(invisible("end", 3_000)).await;
    clock.advance(1_000);
    assert_eq!(code(&client.change("g", &first[0], &handle(&first[0]), 2).await.status), OK);
    clock.advance(1_999);
    assert_eq!(client.receive(short_poll("end")).await, (40_401, vec![]), "still invisible");
    clock.advance(1);
    let (status, redelivered) = client.receive(invisible("end", 60_000)).await;
    assert_eq!((status, redelivered.len(), attempt(&redelivered[0])), (OK, 1, 2));
    clock.advance(1_000);
    assert_eq!(client.receive(short_poll("end")).await, (40_401, vec![]), "one redelivery");

    client.store(message("new", "x")).await;
    let (_, first) = client.receive(invisible("new", 1_000)).await;
    let mut latest = handle(&first[0]);
    for _ in 0..5 {
        let changed = client.change("g", &first[0], &latest, 1).await;
        assert_eq!(code(&changed.status), OK);
        latest = changed.receipt_handle;
        clock.advance(300);
    }
    clock.advance(700);
    // The message never became visible in between, and the five extensions do not count as attempts.
    let (_, redelivered) = client.receive(invisible("new", 1_000)).await;
    assert_eq!(redelivered.iter().map(attempt).collect::<Vec<_>>(), [2]);
    let changed = client.change("g", &redelivered[0], &handle(&redelivered[0]), 2).await;
    let mut updated = redelivered[0].clone();
    updated.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
    assert_eq!(code(&client.ack("g", &redelivered[0]).await.status), 40_013, "replaced by the change");
    assert_eq!(code(&client.ack("g", &updated).await.status), OK);
    clock.advance(2_200);
    assert_eq!(client.receive(short_poll("new")).await, (40_401, vec![]), "acked by the new handle");

    let (one, two) = (client.clone(), Client { id: "another".into(), ..client.clone() });
    client.store(message("stale", "x")).await;
    let (_, first) = one.receive(invisible("stale", 500)).await;
    clock.advance(500);
    let (_, second) = two.receive(invisible("stale", 1_500)).await;
    assert_eq!((attempt(&first[0]), attempt(&second[0])), (1, 2));
    let response = one.ack("g", &first[0]).await;
    assert_eq!((code(&response.status), code(&response.entries[0].status)), (40_013, 40_013));
    clock.advance(1_500);
    let (_, third) = one.receive(invisible("stale", 60_000)).await;
    assert_eq!(third.iter().map(attempt).collect::<Vec<_>>(), [3], "the stale ack had no effect");
    crate::support::stop(brokers).await;
}

/// Receives batches of 32 and acks a random half of each.
#[tokio::test(flavor = "multi_thread")]
async fn only_unacked_messages_are_redelivered() {
    let count: usize = if speed_bounds() { 1_000 } else { 300 };
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.limits.invisible_ms_min = 200;
    let (clock, brokers) = manual_clock::start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    for from in (0..count).step_by(100) {
        let batch = (from..from + 100).map(|number| message("t", number.to_string())).collect();
        assert_eq!(code(&client.send_all(batch).await.into_inner().status), OK);
    }
    let random = mq_runtime::random::Random::seeded(63);
    // By body: the number of deliveries and whether the message was acked.
    let mut received: BTreeMap<String, (u32, bool)> = BTreeMap::new();
    let start_time = Instant::now();
    while received.values().filter(|(_, acked)| *acked).count() < count {
        assert!(start_time.elapsed() < DEADLINE, "not done after {:?}", start_time.elapsed());
        let request = v2::ReceiveMessageRequest { invisible_duration: duration(700), ..receive("g", "t", 0) };
        let (_, mut messages) = client.receive(request).await;
        // Redeliveries mix with first deliveries.
        clock.advance(200);
        for message in &messages {
            let (times, acked) = received.entry(bodies(std::slice::from_ref(message)).remove(0)).or_default();
            assert!(!*acked, "redelivered after its ack");
            *times += 1;
            assert_eq!(attempt(message), i32::try_from(*times).expect("in range"));
        }
        let half = messages.len() / 2;
        while messages.len() > half {
            let at = random.u64() as usize % messages.len();
            let chosen = messages.swap_remove(at);
            assert_eq!(code(&client.ack("g", &chosen).await.status), OK);
            received.entry(bodies(&[chosen]).remove(0)).or_default().1 = true;
        }
    }
    assert_eq!(received.len(), count);
    assert!(received.values().any(|(times, _)| *times > 1), "some messages were redelivered");
    clock.advance(700);
    let request = receive_and_hold("g", "t", 0);
    assert_eq!(client.receive(request).await, (40_401, vec![]));
    crate::support::stop(brokers).await;
}

/// Each message goes to one consumer of a group, and every group gets all messages.
#[tokio::test(flavor = "multi_thread")]
async fn consumers_share_messages_within_a_group_but_not_across_groups() {
    let count: usize = if speed_bounds() { 1_000 } else { 300 };
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    for from in (0..count).step_by(100) {
        let batch = (from..from + 100).map(|number| message("t", number.to_string())).collect();
        assert_eq!(code(&client.send_all(batch).await.into_inner().status), OK);
    }
    let consume = async |group: &'static str, id: &str| {
        let client = Client { id: id.into(), ..client.clone() };
        let mut got = Vec::new();
        loop {
            let (status, messages) = client.receive(receive_and_hold(group, "t", 800)).await;
            if status == 40_401 {
                return got;
            }
            for message in messages {
                assert_eq!(code(&client.ack(group, &message).await.status), OK);
                got.extend(bodies(&[message]));
            }
        }
    };
    let (one, two, other) = tokio::join!(consume("g", "one"), consume("g", "two"), consume("other", "three"));
    assert!(!one.is_empty() && !two.is_empty(), "{} and {}", one.len(), two.len());
    let all = |got: Vec<String>| {
        let mut numbers: Vec<usize> = got.iter().map(|body| body.parse().expect("a number")).collect();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(all([one, two].concat()), (0..count).collect::<Vec<_>>());
    assert_eq!(all(other), (0..count).collect::<Vec<_>>());
    crate::support::stop(brokers).await;
}

/// Omitted request fields and unconfigured group settings take the server's defaults.
#[tokio::test(flavor = "multi_thread")]
async fn zero_and_absent_fields_use_the_defaults() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    client.store(message("t", "x")).await;
    let bare = v2::ReceiveMessageRequest {
        group: crate::support::resource("unheard-of"),
        message_queue: Some(v2::MessageQueue { topic: crate::support::resource("t"), ..Default::default() }),
        ..Default::default()
    };
    let (took, status, first) = timed(&client, bare.clone()).await;
    assert_eq!((status, first.iter().map(attempt).collect::<Vec<_>>()), (OK, vec![1]), "{took:?}");
    let granted = first[0].system_properties.clone().unwrap_or_default().invisible_duration;
    assert_eq!(
        granted,
        Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        "a duration of 0 would redeliver in a loop"
    );
    let mut last = first;
    for number in 2..=16 {
        assert_eq!(code(&client.change("unheard-of", &last[0], &handle(&last[0]), 0).await.status), OK);
        last = client.receive(bare.clone()).await.1;
        assert_eq!(last.iter().map(attempt).collect::<Vec<_>>(), [number]);
    }
    let groups = admin(&config).list_subscription_groups(ListSubscriptionGroupsRequest::default()).await;
    let groups = groups.expect("a response").into_inner().groups;
    let group = groups.iter().find(|group| group.name == "unheard-of").expect("created by its first receive");
    assert_eq!((group.max_attempts, group.ordered, group.consume_enabled), (17, false, true));
    let topics = admin(&config).list_topics(ListTopicsRequest::default()).await.expect("a response");
    let dead = topics.into_inner().topics.into_iter().find(|topic| topic.name.starts_with("%DLQ%"));
    assert_eq!(dead, None, "16 of 17 attempts must not dead-letter");
    crate::support::stop(brokers).await;
}

/// The settings response carries the FIFO flag, and the backlog is delivered in order from the first message.
#[tokio::test(flavor = "multi_thread")]
async fn ordered_group_gets_the_fifo_setting_and_its_backlog_in_order() {
    const MESSAGES: usize = 50;
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "f", v2::MessageType::Fifo).await;
    let ordered = mq_protocol::cluster::PutSubscriptionGroupRequest {
        name: "o".into(),
        ordered: Some(true),
        ..Default::default()
    };
    put(&config, ordered).await;
    put_group(&config, "plain").await;
    let client = Client::for_node(&config);
    for number in 0..MESSAGES {
        client.store(grouped("f", "only", &number.to_string())).await;
    }
    for (group, fifo) in [("o", true), ("plain", false)] {
        let subscription =
            v2::Subscription { group: crate::support::resource(group), ..v2::Subscription::default() };
        let settings = v2::Settings {
            client_type: Some(v2::ClientType::PushConsumer as i32),
            pub_sub: Some(v2::settings::PubSub::Subscription(subscription)),
            ..v2::Settings::default()
        };
        let stream = tokio_stream::iter([crate::telemetry::command(settings)]);
        let start_time = Instant::now();
        let mut responses =
            client.stub.clone().telemetry(client.request(stream)).await.expect("open").into_inner();
        let first = responses.message().await.expect("a stream").expect("a response");
        assert!(start_time.elapsed() < speed_bound(Duration::from_millis(500)), "{:?}", start_time.elapsed());
        let Some(v2::settings::PubSub::Subscription(subscription)) =
            crate::telemetry::settings_of(first).pub_sub
        else {
            panic!("expected subscription settings");
        };
        assert_eq!(subscription.fifo, Some(fifo), "group {group}");
    }
    let mut got = Vec::new();
    while got.len() < MESSAGES {
        let mut request = v2::ReceiveMessageRequest {
            auto_renew: true,
            invisible_duration: None,
            ..receive("o", "f", 2_000)
        };
        request.message_queue.get_or_insert_default().id = -1;
        let (status, messages) = client.receive(request).await;
        assert_eq!(status, OK, "after {} messages", got.len());
        for message in messages {
            got.extend(bodies(std::slice::from_ref(&message)));
            assert_eq!(code(&client.ack("o", &message).await.status), OK);
        }
    }
    assert_eq!(got, (0..MESSAGES).map(|number| number.to_string()).collect::<Vec<_>>());
    crate::support::stop(brokers).await;
}
