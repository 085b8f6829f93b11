//! Delayed messages: delivery time, durability and recall.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{DeleteTopicRequest, ReadQueueRequest};
use mq_protocol::v2;
use mq_runtime::clock::SystemClock;
use mq_runtime::shutdown::Shutdown;
use mq_timing::speed_bounds;

use crate::support::{
    Client, OK, admin, admin_request, cluster, code, deps, dev_config, join, leader, message, put_group,
    put_topic, receive, resource, start, wait_for_leader, wait_until,
};

pub fn now_ms() -> i64 {
    i64::try_from(SystemClock::wall_now_ms()).expect("before the year 292 million")
}

/// Returns a delayed message with the given due time (Unix ms).
pub fn delayed(topic: &str, due: i64) -> v2::Message {
    let mut message = message(topic, "delayed");
    let system = message.system_properties.get_or_insert_default();
    system.message_type = v2::MessageType::Delay as i32;
    let nanos = i32::try_from(due.rem_euclid(1_000) * 1_000_000).expect("below a second");
    system.delivery_timestamp = Some(prost_types::Timestamp { seconds: due.div_euclid(1_000), nanos });
    message
}

pub fn id(message: &v2::Message) -> String {
    message.system_properties.clone().unwrap_or_default().message_id
}

/// Returns the (due time, store time) of every entry in the topic's queues, by message id.
pub async fn visible_entries(config: &Config, topic: &str) -> BTreeMap<String, Vec<(i64, i64)>> {
    let mut all: BTreeMap<String, Vec<(i64, i64)>> = BTreeMap::new();
    for queue in 0..4 {
        let mut from = 0;
        loop {
            let request = ReadQueueRequest { topic: topic.into(), queue, from, ..Default::default() };
            let response =
                admin(config).read_queue(admin_request(request)).await.expect("a response").into_inner();
            assert_eq!(response.result.map(|result| result.code), Some(OK));
            let Some(last) = response.records.last() else { break };
            from = last.offset + 1;
            for record in response.records {
                let due = record.properties["TIMER_DELIVER_MS"].parse().expect("a time");
                let stored = i64::try_from(record.store_time).expect("a time");
                assert!(
                    record.record_offset <= record.log_offset,
                    "the record must not come after its pointer"
                );
                all.entry(record.message_id).or_default().push((due, stored));
            }
        }
    }
    all
}

pub async fn recall(client: &Client, topic: &str, handle: &str) -> v2::RecallMessageResponse {
    let request = v2::RecallMessageRequest { topic: resource(topic), recall_handle: handle.to_owned() };
    client.stub.clone().recall_message(client.request(request)).await.expect("a response").into_inner()
}

/// Sends a delayed message, asserts success and returns its recall handle.
pub async fn store(client: &Client, message: v2::Message) -> String {
    let response = client.send(message).await;
    assert_eq!(code(&response.status), OK, "{:?}", response.status);
    response.entries[0].recall_handle.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_become_visible_within_a_second_after_due_time() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    let first_due = now_ms() + 3_000;
    for after in [0, 1, 500, 999, 1_000] {
        let sent = (0..200).map(|_| delayed("t", first_due + after)).collect();
        assert_eq!(client.send_all(sent).await.into_inner().entries.len(), 200);
    }
    let visible = visible_entries(&config, "t").await;
    assert!(visible.is_empty() || now_ms() >= first_due, "nothing is visible before its due time");
    wait_until("all messages are visible", async || visible_entries(&config, "t").await.len() == 1_000).await;
    for (due, stored) in visible_entries(&config, "t").await.into_values().flatten() {
        assert!(
            stored >= due && (stored - due <= 1_000 || !speed_bounds()),
            "due at {due}, visible at {stored}"
        );
    }
    let (status, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages.is_empty()), (OK, false));
    let system = messages[0].system_properties.clone().expect("system properties");
    assert_eq!(system.message_type, v2::MessageType::Delay as i32);
    assert!(system.delivery_timestamp.is_some() && messages[0].body == "delayed");
    crate::support::stop(brokers).await;
}

/// Scaled down to 400 messages due over 4 s. Kills the leader midway, then all nodes.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_survive_crashes_and_become_visible_once() {
    let _permit = crate::support::test_permit().await;
    check_crashes_with_pending_messages(8, 500, 50).await;
}

/// Full scale: 10,000 messages due over 60 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute; see `.ci/job long:list`"]
async fn ten_thousand_delayed_messages_survive_crashes() {
    check_crashes_with_pending_messages(200, 300, 50).await;
}

/// Schedules `batches` batches of `batch_size` messages, one batch due every `every_ms`, and kills brokers
/// while they are pending.
async fn check_crashes_with_pending_messages(batches: i64, every_ms: i64, batch_size: i64) {
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Delay).await;
    let client = Client::for_node(&configs[wait_for_leader(&brokers).await]);
    let first_due = now_ms() + 1_000 + batches * 20;
    let mut due_at = BTreeMap::new();
    for batch in 0..batches {
        let due = |n: i64| first_due + batch * every_ms + n * every_ms / batch_size;
        let sent: Vec<_> = (0..batch_size).map(|n| delayed("t", due(n))).collect();
        due_at.extend(sent.iter().map(id).zip((0..batch_size).map(due)));
        let response = client.send_all(sent).await.into_inner();
        assert_eq!(code(&response.status), OK, "{:?}", response.status);
    }
    wait_until("some messages are visible", async || {
        let index = leader(&brokers).unwrap_or_default();
        visible_entries(&configs[index], "t").await.len() > usize::try_from(batch_size).expect("in range")
    })
    .await;
    let dead = wait_for_leader(&brokers).await;
    brokers.remove(dead).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    for broker in brokers {
        broker.kill().await;
    }
    // Some messages become due while all nodes are down.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let brokers = join(&configs).await;
    let remaining_ms = u64::try_from(first_due + batches * every_ms - now_ms()).unwrap_or(0);
    tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
    wait_until("all messages are visible", async || match leader(&brokers) {
        Some(index) => visible_entries(&configs[index], "t").await.len() == due_at.len(),
        None => false,
    })
    .await;
    let index = wait_for_leader(&brokers).await;
    for (id, entries) in visible_entries(&configs[index], "t").await {
        let [(due, stored)] = entries[..] else { panic!("{id} is visible {} times", entries.len()) };
        assert_eq!(due_at.get(&id), Some(&due));
        assert!(stored >= due, "{id}: due at {due}, visible at {stored}");
    }
    crate::support::stop(brokers).await;
}

/// Recalls, through a follower, one of 1,000 messages with the same due time.
#[tokio::test(flavor = "multi_thread")]
async fn recall_removes_only_the_recalled_message() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let (clock, brokers) = crate::manual_clock::start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Delay).await;
    let index = wait_for_leader(&brokers).await;
    let client = Client::for_node(&configs[index]);
    let follower = Client { id: client.id.clone(), ..Client::for_node(&configs[(index + 1) % 3]) };
    let due = now_ms() + 3_600_000;
    let sent: Vec<_> = (0..1_000).map(|_| delayed("t", due)).collect();
    let recalled_id = id(&sent[50]);
    let duplicate = sent[50].clone();
    let response = client.send_all(sent).await.into_inner();
    let handle = response.entries[50].recall_handle.clone();
    // A duplicate send returns the original recall handle.
    assert_eq!(store(&follower, duplicate).await, handle);
    for _ in 0..2 {
        let recalled = recall(&follower, "t", &handle).await;
        assert_eq!(
            (code(&recalled.status), &recalled.message_id),
            (OK, &recalled_id),
            "{:?}",
            recalled.status
        );
    }
    let past_due = client.send(delayed("t", now_ms() - 3_600_000)).await;
    assert!(past_due.entries[0].offset >= 0, "a past due time means immediate delivery");
    let late = recall(&client, "t", &past_due.entries[0].recall_handle).await;
    assert_eq!(code(&late.status), v2::Code::NotFound as i32, "{:?}", late.status);
    let broken = recall(&client, "t", "broken").await;
    assert_eq!(code(&broken.status), v2::Code::BadRequest as i32, "{:?}", broken.status);
    clock.advance(2 * 3_600_000);
    wait_until("the other messages are visible", async || {
        visible_entries(&configs[index], "t").await.len() >= 1_000
    })
    .await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let visible = visible_entries(&configs[index], "t").await;
    assert!(visible.len() == 1_000 && !visible.contains_key(&recalled_id));
    crate::support::stop(brokers).await;
}

/// Pending messages are deleted with their topic, not at their due time.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_are_deleted_with_their_topic() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_topic(&config, "gone", v2::MessageType::Delay).await;
    let (client, hour) = (Client::for_node(&config), now_ms() + 3_600_000);
    for topic in ["gone", "t", "gone", "gone"] {
        client.send_all((0..100).map(|_| delayed(topic, hour)).collect()).await;
    }
    let group = brokers[0].groups().only().expect("one group").clone();
    let pending = || group.open().map_or(0, |open| open.view.pending_counts()[0]);
    assert_eq!(pending(), 400);
    let request = DeleteTopicRequest { name: "gone".into(), ..Default::default() };
    assert_eq!(admin(&config).delete_topic(request).await.expect("a response").into_inner().code, OK);
    put_topic(&config, "gone", v2::MessageType::Delay).await;
    store(&client, delayed("gone", hour)).await;
    wait_until("the deleted topic's messages are gone", async || pending() == 101).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(pending(), 101, "messages of the other topic and of the new incarnation remain");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_types_and_due_times_are_validated() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let broker = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts");
    wait_until("ready", async || broker.readiness()().ready).await;
    for (name, kind) in [
        ("normal", v2::MessageType::Normal),
        ("fifo", v2::MessageType::Fifo),
        ("delay", v2::MessageType::Delay),
        ("priority", v2::MessageType::Priority),
    ] {
        put_topic(&config, name, kind).await;
    }
    let client = Client::for_node(&config);
    let day = 86_400_000;
    let conflict = v2::Code::MessagePropertyConflictWithType as i32;
    let illegal = v2::Code::IllegalDeliveryTime as i32;
    let fifo = |topic: &str| {
        let mut message = message(topic, "x");
        let system = message.system_properties.get_or_insert_default();
        (system.message_group, system.message_type) = (Some("g".into()), v2::MessageType::Fifo as i32);
        message
    };
    let mut far = delayed("delay", 0);
    far.system_properties.get_or_insert_default().delivery_timestamp =
        Some(prost_types::Timestamp { seconds: i64::MAX, nanos: 0 });
    for (sent, expected) in [
        (message("normal", "x"), OK),
        (message("delay", "x"), conflict),
        (fifo("normal"), conflict),
        (fifo("fifo"), OK),
        (message("fifo", "x"), conflict),
        (delayed("normal", now_ms()), conflict),
        (delayed("delay", now_ms() + 39 * day), OK),
        (delayed("delay", now_ms() + 41 * day), illegal),
        (delayed("delay", 253_402_300_799_000), illegal),
        (far, illegal),
        (delayed("delay", -62_135_596_800_000), OK),
    ] {
        let response = client.send(sent.clone()).await;
        assert_eq!(code(&response.status), expected, "{sent:?}: {:?}", response.status);
    }
    broker.stop().await;
}

/// A message delayed beyond the retention period survives without pinning its original segment, and is purged
/// together with its pointer.
#[tokio::test(flavor = "multi_thread")]
async fn delay_longer_than_the_retention_keeps_its_message() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.log.segment_size = 64 << 10;
    config.log.frame_limit = 32 << 10;
    config.limits.body_bytes_max = 16 << 10;
    config.retention.file_reserved_s = 1;
    config.retention.delete_when = Vec::new();
    config.retention.clean_interval_ms = 100;
    let (clock, brokers) = crate::manual_clock::start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_topic(&config, "n", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    let due = now_ms() + 3_600_000;
    store(&client, delayed("t", due)).await;
    let group = brokers[0].groups().only().expect("one group").clone();
    let purged_offset = || group.open().map_or(0, |open| open.view.floor().offset.0);
    wait_until("the pending message no longer pins its segment", async || {
        client.store(message("n", vec![7; 8 << 10])).await;
        clock.advance(1_000);
        tokio::time::sleep(Duration::from_millis(50)).await;
        purged_offset() > 0
    })
    .await;
    let purged_before_due = purged_offset();
    clock.advance(2 * 3_600_000);
    wait_until("the message is visible", async || !visible_entries(&config, "t").await.is_empty()).await;
    let (status, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages[0].body.as_ref()), (OK, b"delayed".as_slice()));
    wait_until("the message is purged", async || {
        client.store(message("n", vec![7; 8 << 10])).await;
        clock.advance(1_000);
        purged_offset() > purged_before_due && visible_entries(&config, "t").await.is_empty()
    })
    .await;
    crate::support::stop(brokers).await;
}
