//! Delayed messages: when they are shown, that they survive, and that they can be taken back.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{DeleteTopicRequest, ReadQueueRequest};
use mq_protocol::v2;
use mq_runtime::clock::SystemClock;
use mq_runtime::shutdown::Shutdown;

use crate::support::{
    Client, OK, admin, cluster, code, deps, dev, join, leader, message, put_group, put_topic, receive,
    resource, start, until,
};

pub fn now_ms() -> i64 {
    i64::try_from(SystemClock::wall_now_ms()).expect("before the year 292 million")
}

/// A message that is due at that time, Unix ms.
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

/// What the topic's queues hold, by message id: (due, store time) of each place.
pub async fn shown(config: &Config, topic: &str) -> BTreeMap<String, Vec<(i64, i64)>> {
    let mut all: BTreeMap<String, Vec<(i64, i64)>> = BTreeMap::new();
    for queue in 0..4 {
        let mut from = 0;
        loop {
            let request = ReadQueueRequest { topic: topic.into(), queue, from, ..Default::default() };
            let answer = admin(config).read_queue(request).await.expect("answered").into_inner();
            assert_eq!(answer.result.map(|result| result.code), Some(OK));
            let Some(last) = answer.records.last() else { break };
            from = last.offset + 1;
            for record in answer.records {
                let due = record.properties["TIMER_DELIVER_MS"].parse().expect("a time");
                let stored = i64::try_from(record.store_time).expect("a time");
                assert!(record.record_offset <= record.log_offset, "the record lies where it was sent");
                all.entry(record.message_id).or_default().push((due, stored));
            }
        }
    }
    all
}

pub async fn recall(client: &Client, topic: &str, handle: &str) -> v2::RecallMessageResponse {
    let request = v2::RecallMessageRequest { topic: resource(topic), recall_handle: handle.to_owned() };
    client.stub.clone().recall_message(client.request(request)).await.expect("answered").into_inner()
}

/// Sends to the delay topic and expects OK; the recall handle.
pub async fn store(client: &Client, message: v2::Message) -> String {
    let answer = client.send(message).await;
    assert_eq!(code(&answer.status), OK, "{:?}", answer.status);
    answer.entries[0].recall_handle.clone()
}

/// RB-83, check 62
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_are_shown_neither_early_nor_more_than_a_second_late() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let config = dev(folder.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_group(&config, "g").await;
    let client = Client::of(&config);
    let began = now_ms() + 3_000;
    for after in [0, 1, 500, 999, 1_000] {
        let sent = (0..200).map(|_| delayed("t", began + after)).collect();
        assert_eq!(client.send_all(sent).await.into_inner().entries.len(), 200);
    }
    assert!(shown(&config, "t").await.is_empty(), "nothing is shown before its time");
    until("all are shown", async || shown(&config, "t").await.len() == 1_000).await;
    for (due, stored) in shown(&config, "t").await.into_values().flatten() {
        assert!((0..=1_000).contains(&(stored - due)), "due at {due}, shown at {stored}");
    }
    let (status, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages.is_empty()), (OK, false));
    let system = messages[0].system_properties.clone().expect("system properties");
    assert_eq!(system.message_type, v2::MessageType::Delay as i32);
    assert!(system.delivery_timestamp.is_some() && messages[0].body == "delayed");
    crate::support::stop(brokers).await;
}

/// RB-84, RB-85 (scaled: 400 within 4 s), check 62: the leader is killed in the middle, then all are.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_survive_the_leader_and_all_nodes_and_each_is_shown_once() {
    let _turn = crate::support::turn().await;
    kills_while_messages_wait(8, 500, 50).await;
}

/// RB-84, RB-85 in full: 10,000 over 60 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than a minute; part of `make long`"]
async fn ten_thousand_delayed_messages_survive_the_leader_and_all_nodes() {
    kills_while_messages_wait(200, 300, 50).await;
}

/// So many parts of so many messages each, a part every `every_ms`.
async fn kills_while_messages_wait(parts: i64, every_ms: i64, each: i64) {
    let folder = tempfile::tempdir().expect("a folder");
    let configs = cluster(folder.path(), 3);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Delay).await;
    let client = Client::of(&configs[leader(&brokers).expect("a leader")]);
    let began = now_ms() + 1_000 + parts * 20;
    let mut due_at = BTreeMap::new();
    for part in 0..parts {
        let due = |n: i64| began + part * every_ms + n * every_ms / each;
        let sent: Vec<_> = (0..each).map(|n| delayed("t", due(n))).collect();
        due_at.extend(sent.iter().map(id).zip((0..each).map(due)));
        let answer = client.send_all(sent).await.into_inner();
        assert_eq!(code(&answer.status), OK, "{:?}", answer.status);
    }
    until("some are shown", async || {
        let place = leader(&brokers).unwrap_or_default();
        shown(&configs[place], "t").await.len() > usize::try_from(each).expect("small")
    })
    .await;
    let dead = leader(&brokers).expect("a leader");
    brokers.remove(dead).kill().await;
    until("another leads", async || leader(&brokers).is_some()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    for broker in brokers {
        broker.kill().await;
    }
    // Some become due while nobody is there.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let brokers = join(&configs).await;
    let left = u64::try_from(began + parts * every_ms - now_ms()).unwrap_or(0);
    tokio::time::sleep(Duration::from_millis(left)).await;
    until("all are shown", async || match leader(&brokers) {
        Some(place) => shown(&configs[place], "t").await.len() == due_at.len(),
        None => false,
    })
    .await;
    let place = leader(&brokers).expect("a leader");
    for (id, places) in shown(&configs[place], "t").await {
        let [(due, stored)] = places[..] else { panic!("{id} is shown {} times", places.len()) };
        assert_eq!(due_at.get(&id), Some(&due));
        assert!(stored >= due, "{id}: due at {due}, shown at {stored}");
    }
    crate::support::stop(brokers).await;
}

/// RB-88 (scaled: 100 in one second), checks 63, 64: taken back through a node that does not lead.
#[tokio::test(flavor = "multi_thread")]
async fn recalled_message_is_never_shown_and_the_others_of_its_second_are() {
    let (_kept, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Delay).await;
    let place = leader(&brokers).expect("a leader");
    let client = Client::of(&configs[place]);
    let follower = Client { id: client.id.clone(), ..Client::of(&configs[(place + 1) % 3]) };
    let due = now_ms() + 3_000;
    let sent: Vec<_> = (0..1_000).map(|_| delayed("t", due)).collect();
    let taken = id(&sent[50]);
    let repeated = sent[50].clone();
    let answer = client.send_all(sent).await.into_inner();
    let handle = answer.entries[50].recall_handle.clone();
    // P15: the answer to a repeat is the first one's.
    assert_eq!(store(&follower, repeated).await, handle);
    for _ in 0..2 {
        let recalled = recall(&follower, "t", &handle).await;
        assert_eq!((code(&recalled.status), &recalled.message_id), (OK, &taken), "{:?}", recalled.status);
    }
    let own = client.send(delayed("t", now_ms() - 10_000)).await;
    assert!(own.entries[0].offset >= 0, "RB-87: a past time is now");
    let late = recall(&client, "t", &own.entries[0].recall_handle).await;
    assert_eq!(code(&late.status), v2::Code::NotFound as i32, "{:?}", late.status);
    let broken = recall(&client, "t", "broken").await;
    assert_eq!(code(&broken.status), v2::Code::BadRequest as i32, "{:?}", broken.status);
    until("the others are shown", async || shown(&configs[place], "t").await.len() >= 1_000).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let shown = shown(&configs[place], "t").await;
    assert!(shown.len() == 1_000 && !shown.contains_key(&taken));
    crate::support::stop(brokers).await;
}

/// D13: what waits goes with its topic, not when it would have been due.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_go_with_their_topic() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let config = dev(folder.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_topic(&config, "gone", v2::MessageType::Delay).await;
    let (client, hour) = (Client::of(&config), now_ms() + 3_600_000);
    for topic in ["gone", "t", "gone", "gone"] {
        client.send_all((0..100).map(|_| delayed(topic, hour)).collect()).await;
    }
    let group = brokers[0].groups().only().expect("one").clone();
    let waiting = || group.open().map_or(0, |open| open.view.pending_counts()[0]);
    assert_eq!(waiting(), 400);
    let request = DeleteTopicRequest { name: "gone".into(), ..Default::default() };
    assert_eq!(admin(&config).delete_topic(request).await.expect("answered").into_inner().code, OK);
    put_topic(&config, "gone", v2::MessageType::Delay).await;
    store(&client, delayed("gone", hour)).await;
    until("the deleted topic's messages are gone", async || waiting() == 101).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(waiting(), 101, "those of the other topic, and of the next life of the name, stay");
    crate::support::stop(brokers).await;
}

/// RB-86, RB-87, RB-105, checks 29, 30
#[tokio::test(flavor = "multi_thread")]
async fn types_and_delivery_times_are_checked_with_the_right_codes() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = dev(folder.path());
    let broker = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts");
    until("ready", async || broker.readiness()().ready).await;
    for (name, kind) in [
        ("normal", v2::MessageType::Normal),
        ("fifo", v2::MessageType::Fifo),
        ("delay", v2::MessageType::Delay),
        ("priority", v2::MessageType::Priority),
    ] {
        put_topic(&config, name, kind).await;
    }
    let client = Client::of(&config);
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
        let answer = client.send(sent.clone()).await;
        assert_eq!(code(&answer.status), expected, "{sent:?}: {:?}", answer.status);
    }
    broker.stop().await;
}

/// D13, P8: what waits longer than the log is kept, is kept, but not the file it was sent into; and it goes with its pointer.
#[tokio::test(flavor = "multi_thread")]
async fn delay_longer_than_the_retention_keeps_its_message() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = dev(folder.path());
    config.log.segment_size = 64 << 10;
    config.log.frame_limit = 32 << 10;
    config.limits.body_bytes_max = 16 << 10;
    config.retention.file_reserved_s = 1;
    config.retention.delete_when = Vec::new();
    config.retention.clean_interval_ms = 100;
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Delay).await;
    put_topic(&config, "n", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client = Client::of(&config);
    let due = now_ms() + 5_000;
    store(&client, delayed("t", due)).await;
    let group = brokers[0].groups().only().expect("one").clone();
    let given_up = || group.open().map_or(0, |open| open.view.floor().offset.0);
    let mut gone_before = 0;
    while now_ms() < due {
        client.store(message("n", vec![7; 8 << 10])).await;
        gone_before = given_up();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(gone_before > 0, "one message keeps no file");
    until("it is shown", async || !shown(&config, "t").await.is_empty()).await;
    let (status, messages) = client.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages[0].body.as_ref()), (OK, b"delayed".as_slice()));
    until("all of it is given up at last", async || {
        client.store(message("n", vec![7; 8 << 10])).await;
        given_up() > gone_before && shown(&config, "t").await.is_empty()
    })
    .await;
    crate::support::stop(brokers).await;
}
