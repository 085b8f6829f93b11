//! Sends through any node: accepted messages arrive unchanged and rejected ones leave no trace.

use std::collections::BTreeMap;

use mq_broker::Config;
use mq_protocol::cluster::{PutTopicRequest, QueueOffsetsRequest};
use mq_protocol::v2;

use crate::pop::{bodies, grouped};
use crate::support::{
    Client, OK, admin, cluster, code, message, put_group, put_ordered_group, put_topic, receive_and_hold,
    start, started, stop,
};

pub fn system(message: &mut v2::Message) -> &mut v2::SystemProperties {
    message.system_properties.get_or_insert_default()
}

/// Returns the number of messages in all queues of a topic.
pub async fn stored(config: &Config, topic: &str) -> u64 {
    let request = QueueOffsetsRequest { topic: topic.into(), ..Default::default() };
    let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
    response.topic.expect("the topic exists").queue_info.iter().map(|queue| queue.max_offset).sum()
}

pub async fn one_queue(config: &Config, name: &str, kind: v2::MessageType) {
    let request = PutTopicRequest {
        name: name.into(),
        queues: Some(1),
        message_type: Some(kind as u32),
        ..Default::default()
    };
    let created = admin(config).put_topic(request).await.expect("a response").into_inner();
    assert_eq!(created.code, OK, "{}", created.message);
}

#[tokio::test(flavor = "multi_thread")]
async fn send_returns_an_entry_per_message_and_keeps_opaque_bodies() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    one_queue(&config, "t", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    // Any timestamp format, missing request ids and namespaces, and unneeded credentials are all accepted.
    let headers = [
        ("x-mq-date-time", "2026-11-29T21:03:11.146574318Z"),
        ("x-mq-language", "RUST"),
        ("x-mq-protocol-version", "2.0.0"),
        ("authorization", "MQv2-HMAC-SHA1 Credential=, SignedHeaders=x-mq-date-time, Signature=00"),
    ];
    let plain = Client::for_node(&config);
    let client = headers.into_iter().fold(plain.clone(), |client, (name, value)| client.with(name, value));
    for expected in 0..3 {
        let sent = message("t", expected.to_string());
        let id = sent.system_properties.clone().unwrap_or_default().message_id;
        let response = client.send(sent).await;
        assert_eq!((code(&response.status), response.entries.len()), (OK, 1));
        let entry = &response.entries[0];
        assert_eq!((code(&entry.status), &entry.message_id, entry.offset), (OK, &id, expected));
        assert!(entry.transaction_id.is_empty() && entry.recall_handle.is_empty());
    }
    let three: Vec<_> = (3..6).map(|number| message("t", number.to_string())).collect();
    let ids: Vec<_> =
        three.iter().map(|sent| sent.system_properties.clone().unwrap_or_default().message_id).collect();
    let response = plain.send_all(three).await.into_inner();
    let entries: Vec<_> = response
        .entries
        .iter()
        .map(|entry| (code(&entry.status), entry.message_id.clone(), entry.offset))
        .collect();
    let expected: Vec<_> = ids.into_iter().zip(3..).map(|(id, offset)| (OK, id, offset)).collect();
    assert_eq!((code(&response.status), entries), (OK, expected));

    // A compressed body is passed through unchanged.
    let compressed: &[u8] = &[0x1F, 0x8B, 8, 0, 0, 0, 0, 0, 0, 3, 0x4B, 0x4C, 0x4A, 6, 0];
    let mut gzip = message("t", compressed);
    system(&mut gzip).body_encoding = v2::Encoding::Gzip as i32;
    plain.store(gzip).await;
    let (_, got) = plain.receive(receive_and_hold("g", "t", 1_000)).await;
    assert_eq!(bodies(&got[..6]), ["0", "1", "2", "3", "4", "5"]);
    let last = got[6].system_properties.clone().unwrap_or_default();
    assert_eq!((got[6].body.as_ref(), last.body_encoding), (compressed, v2::Encoding::Gzip as i32));
    let digest = last.body_digest.expect("a digest");
    assert_eq!(digest.checksum, "AD2B45AB063C48543403B9494C323BD0");
    crate::support::stop(brokers).await;
}

/// Covers batches with one message group and with two.
#[tokio::test(flavor = "multi_thread")]
async fn a_batch_keeps_the_order_of_its_message_groups() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "f", v2::MessageType::Fifo).await;
    put_ordered_group(&config, "o").await;
    let client = Client::for_node(&config);
    for request in 0..20 {
        let three = (0..3).map(|number| grouped("f", "one", &(request * 3 + number).to_string())).collect();
        let response = client.send_all(three).await.into_inner();
        assert_eq!((code(&response.status), response.entries.len()), (OK, 3));
        let offsets: Vec<_> = response.entries.iter().map(|entry| entry.offset).collect();
        assert_eq!(offsets, (request * 3..request * 3 + 3).collect::<Vec<i64>>());
    }
    // Two message groups in one request each keep their own order.
    let mixed = [("one", "60"), ("two", "a"), ("one", "61"), ("two", "b")];
    let mixed = mixed.map(|(group, body)| grouped("f", group, body)).to_vec();
    assert_eq!(code(&client.send_all(mixed).await.into_inner().status), OK);
    // One invalid message rejects the whole batch.
    let mut invalid = vec![grouped("f", "one", "no"), grouped("f", "one", "no")];
    system(&mut invalid[1]).message_group = Some("\u{7}".into());
    assert_eq!(code(&client.send_all(invalid).await.into_inner().status), 40_006);
    assert_eq!(stored(&config, "f").await, 64);

    let mut order: BTreeMap<String, Vec<String>> = BTreeMap::new();
    while order.values().map(Vec::len).sum::<usize>() < 64 {
        let (status, messages) = client.receive(receive_and_hold("o", "f", 2_000)).await;
        assert_eq!(status, OK, "{order:?}");
        for message in messages {
            let group = message.system_properties.clone().unwrap_or_default().message_group;
            let entry = order.entry(group.unwrap_or_default()).or_default();
            entry.extend(bodies(std::slice::from_ref(&message)));
            assert_eq!(code(&client.ack("o", &message).await.status), OK);
        }
    }
    assert_eq!(order["one"], (0..62).map(|number| number.to_string()).collect::<Vec<_>>());
    assert_eq!(order["two"], ["a", "b"]);
    crate::support::stop(brokers).await;
}

async fn advertised_max_body_size(client: &Client) -> i32 {
    let publishing = v2::settings::PubSub::Publishing(v2::Publishing::default());
    let settings = v2::Settings { pub_sub: Some(publishing), ..v2::Settings::default() };
    let stream = tokio_stream::iter([crate::telemetry::command(settings)]);
    let mut responses =
        client.stub.clone().telemetry(client.request(stream)).await.expect("open").into_inner();
    let response = responses.message().await.expect("a stream").expect("a response");
    match crate::telemetry::settings_of(response).pub_sub {
        Some(v2::settings::PubSub::Publishing(publishing)) => publishing.max_body_size,
        other => panic!("{other:?}"),
    }
}

/// A body at the limit is accepted, one byte more is rejected, and the limit is advertised to clients.
#[tokio::test(flavor = "multi_thread")]
async fn body_size_limit_follows_the_setting() {
    let _permit = crate::support::test_permit().await;
    for limit in [4 << 20, 1 << 20] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = cluster(dir.path(), 1).remove(0);
        config.limits.body_bytes_max = limit;
        let brokers = start(std::slice::from_ref(&config)).await;
        one_queue(&config, "t", v2::MessageType::Normal).await;
        put_group(&config, "g").await;
        let client = Client::for_node(&config);
        assert_eq!(u32::try_from(advertised_max_body_size(&client).await), Ok(limit));
        for (bytes, expected) in [(limit - 1, OK), (limit, OK), (limit + 1, 41_301), (0, 41_302), (1, OK)] {
            let mut sent = message("t", vec![5; bytes as usize]);
            sent.user_properties = [("k".into(), "v".repeat((16 << 10) - 1))].into();
            let response = client.send(sent).await;
            assert_eq!(code(&response.status), expected, "{bytes} of {limit}: {:?}", response.status);
        }
        assert_eq!(stored(&config, "t").await, 3);
        // A message near 4 MiB is delivered alone.
        let sizes = [limit as usize - 1, limit as usize, 1];
        for expected in sizes.chunks(if limit == 4 << 20 { 1 } else { 3 }) {
            let (_, got) = client.receive(receive_and_hold("g", "t", 2_000)).await;
            assert_eq!(got.iter().map(|message| message.body.len()).collect::<Vec<_>>(), expected);
        }
        crate::support::stop(brokers).await;
    }
}

/// The rejection does not affect the client's other requests.
#[tokio::test(flavor = "multi_thread")]
async fn empty_body_is_rejected_by_every_node() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    for config in &configs {
        let client = Client::for_node(config);
        let response = client.send(message("t", "")).await;
        assert_eq!(code(&response.status), 41_302, "{:?}", response.status);
        assert!(response.status.expect("field is set").message.contains("body"));
        client.store(message("t", "1")).await;
        let both = vec![message("t", "1"), message("t", "")];
        assert_eq!(code(&client.send_all(both).await.into_inner().status), 41_302);
    }
    assert_eq!(stored(&configs[0], "t").await, 3);
    crate::support::stop(brokers).await;
}

/// Tries every message type on every topic type, and messages with contradictory properties.
#[tokio::test(flavor = "multi_thread")]
async fn topic_accepts_only_its_message_type() {
    use v2::MessageType as T;
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let kinds = [T::Normal, T::Fifo, T::Delay, T::Transaction, T::Priority];
    for kind in kinds {
        one_queue(&config, kind.as_str_name(), kind).await;
        let route = client.route(kind.as_str_name()).await;
        let accepted: Vec<_> =
            route.message_queues.iter().map(|queue| queue.accept_message_types.clone()).collect();
        assert_eq!((code(&route.status), accepted), (OK, vec![vec![kind as i32]]), "{kind:?}");
    }
    let due = prost_types::Timestamp { seconds: crate::delay::now_ms() / 1_000 + 3_600, nanos: 0 };
    for topic in kinds {
        for sent in kinds {
            let mut message = message(topic.as_str_name(), "x");
            let system = system(&mut message);
            system.message_type = sent as i32;
            system.message_group = (sent == T::Fifo).then(|| "g".to_owned());
            system.delivery_timestamp = (sent == T::Delay).then_some(due);
            system.priority = (sent == T::Priority).then_some(1);
            let response = client.send(message).await;
            let expected = if topic == sent { OK } else { 40_014 };
            assert_eq!(code(&response.status), expected, "{sent:?} to {topic:?}: {:?}", response.status);
        }
    }
    let mut both = grouped("FIFO", "g", "x");
    system(&mut both).delivery_timestamp = Some(due);
    let mut no_group = message("FIFO", "x");
    system(&mut no_group).message_type = T::Fifo as i32;
    let mut no_time = message("DELAY", "x");
    system(&mut no_time).message_type = T::Delay as i32;
    for invalid in [both, no_group, no_time] {
        assert_eq!(code(&client.send(invalid.clone()).await.status), 40_014, "{invalid:?}");
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mixed_topic_accepts_four_types_and_has_a_fixed_queue_count() {
    use v2::MessageType as T;
    let (_env, configs, brokers) = crate::support::started(1).await;
    let put = async |queues| {
        let (queues, message_type) = (Some(queues), Some(mq_protocol::topic_type::MIXED));
        let request = PutTopicRequest { name: "t".into(), queues, message_type, ..Default::default() };
        admin(&configs[0]).put_topic(request).await.expect("a response").into_inner().code
    };
    assert_eq!([put(1).await, put(2).await], [OK, 40_000]);
    let client = Client::for_node(&configs[0]);
    let accepted = client.route("t").await.message_queues.remove(0).accept_message_types;
    assert_eq!(accepted, [T::Normal, T::Fifo, T::Delay, T::Transaction].map(i32::from));
    let half = client.send(crate::transactions::half("t")).await.entries.remove(0).transaction_id;
    client.store(message("t", "normal")).await;
    assert_eq!(client.store(grouped("t", "g", "fifo")).await, 1, "the half message has no queue offset yet");
    client.store(crate::delay::delayed("t", crate::delay::now_ms() + 300)).await;
    assert_eq!(crate::transactions::end_in("t", &client, &half, v2::TransactionResolution::Commit).await, OK);
    crate::support::wait_until("all four messages are visible", async || stored(&configs[0], "t").await == 4)
        .await;
    let mut urgent = message("t", "x");
    (system(&mut urgent).message_type, system(&mut urgent).priority) = (T::Priority as i32, Some(1));
    assert_eq!(code(&client.send(urgent).await.status), 40_014);
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_share_an_id_are_each_stored_once() {
    let (_env, configs, brokers) = started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    // Bodies of one length that end in their own CRC have the same CRC.
    let body = |text: &[u8]| [text, &crc32c::crc32c(text).to_le_bytes()].concat().into();
    let mut messages = vec![v2::Message { body: body(b"a"), ..message("t", "") }; 6];
    system(&mut messages[1]).tag = Some("other".into());
    system(&mut messages[2]).keys = vec!["other".into()];
    messages[3].user_properties.insert("order".into(), "2".into());
    messages[4].body = body(b"b");
    messages[5].body = body(b"c");
    for config in &configs {
        let client = Client { id: "producer".into(), ..Client::for_node(config) };
        for message in &messages {
            client.store(message.clone()).await;
        }
        assert_eq!(stored(config, "t").await, 6);
    }
    stop(brokers).await;
}
