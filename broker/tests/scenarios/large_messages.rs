//! Any accepted message, whatever its size, can be retried, delayed, committed and dead-lettered, and keeps
//! its origin.

use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2;
use mq_timing::DEADLINE;

use crate::lookup::{by_key, find, id_of};
use crate::pop::{duration, forward, put};
use crate::support::{
    Client, OK, attempt, cluster, code, message, put_group, put_topic, receive, receive_and_hold, resource,
    start, wait_until,
};

/// Returns a message of the maximum size: a 4 MiB body and 16 KiB across 128 properties, the tag and the
/// keys.
fn largest(topic: &str) -> v2::Message {
    let mut largest = message(topic, vec![7_u8; 4 << 20]);
    let system = largest.system_properties.get_or_insert_default();
    (system.tag, system.keys) = (Some("a tag".into()), vec!["large".into(), "another key".into()]);
    let used = "a tag".len() + "large".len() + "another key".len();
    let names = (0..128).map(|number| format!("k{number:03}"));
    let value_len = ((16 << 10) - used) / 128 - 4;
    largest.user_properties = names.map(|name| (name, "v".repeat(value_len))).collect();
    largest
}

/// Asserts that `got` equals `sent`, ignoring the fields that delivery adds.
fn assert_same_message(got: &v2::Message, sent: &v2::Message) {
    assert!(
        got.body == sent.body && got.user_properties == sent.user_properties,
        "body or properties differ"
    );
    let (got, sent) = (got.system_properties.clone(), sent.system_properties.clone());
    let (got, sent) = (got.unwrap_or_default(), sent.unwrap_or_default());
    assert_eq!(
        (got.tag, got.keys, got.message_id, got.born_timestamp.is_some()),
        (sent.tag, sent.keys, sent.message_id, true)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_message_is_retried_delayed_committed_and_dead_lettered_intact() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = cluster(dir.path(), 1).remove(0);
    config.limits.invisible_ms_min = 200;
    let brokers = start(std::slice::from_ref(&config)).await;
    let kinds = [
        ("normal", v2::MessageType::Normal),
        ("delay", v2::MessageType::Delay),
        ("transaction", v2::MessageType::Transaction),
    ];
    for (topic, kind) in kinds {
        put_topic(&config, topic, kind).await;
        let group = PutSubscriptionGroupRequest {
            name: format!("g-{topic}"),
            max_attempts: Some(3),
            ..Default::default()
        };
        put(&config, group).await;
    }
    put_group(&config, "reader").await;
    let client = Client { timeout: DEADLINE, ..Client::for_node(&config) };
    for (topic, kind) in kinds {
        let mut sent = largest(topic);
        let system = sent.system_properties.get_or_insert_default();
        system.message_type = kind as i32;
        system.born_timestamp = Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 });
        if kind == v2::MessageType::Delay {
            let due = crate::delay::now_ms() / 1_000 + 2;
            system.delivery_timestamp = Some(prost_types::Timestamp { seconds: due, nanos: 0 });
        }
        let response = client.send(sent.clone()).await;
        assert_eq!(code(&response.status), OK, "{topic}: {:?}", response.status);
        if kind == v2::MessageType::Transaction {
            let request = v2::EndTransactionRequest {
                topic: resource(topic),
                transaction_id: response.entries[0].transaction_id.clone(),
                resolution: v2::TransactionResolution::Commit as i32,
                ..Default::default()
            };
            let ended = client.stub.clone().end_transaction(client.request(request)).await;
            assert_eq!(code(&ended.expect("a response").into_inner().status), OK);
        }
        let group = format!("g-{topic}");
        let short =
            v2::ReceiveMessageRequest { invisible_duration: duration(500), ..receive(&group, topic, 20_000) };
        for number in 1..=3 {
            let (status, got) = client.receive(short.clone()).await;
            assert_eq!((status, got.iter().map(attempt).collect::<Vec<_>>()), (OK, vec![number]), "{topic}");
            assert_same_message(&got[0], &sent);
        }
        // After the third attempt the message is dead-lettered, which creates the dead-letter topic.
        let dead_letters = format!("%DLQ%{group}");
        let mut dead = Vec::new();
        wait_until("the message is dead-lettered", async || {
            dead = client.receive(receive("reader", &dead_letters, 1_000)).await.1;
            !dead.is_empty()
        })
        .await;
        assert_same_message(&dead[0], &sent);
        let system = dead[0].system_properties.clone().unwrap_or_default();
        let origin = system.dead_letter_queue.expect("an origin");
        assert_eq!((origin.topic.as_str(), origin.message_id), (topic, id_of(&sent)));
        assert_eq!(system.born_timestamp.map(|born| born.seconds), Some(1_700_000_000));
        assert_eq!(system.delivery_attempt, Some(4), "three attempts on the original topic plus this one");
    }
    crate::support::stop(brokers).await;
}

/// Each key finds its message in both the original and the dead-letter topic.
#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_found_by_their_key() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    for number in 0..10 {
        let mut sent = message("t", format!("body {number}"));
        sent.system_properties.get_or_insert_default().keys = vec![format!("key{number}"), "all".into()];
        client.store(sent).await;
    }
    let mut forwarded = 0;
    while forwarded < 10 {
        let (status, got) = client.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK);
        for message in got {
            assert_eq!(forward(&client, "g", &message).await, OK);
            forwarded += 1;
        }
    }
    let bodies = async |topic: &str, key: &str| {
        let found = find(&config, by_key(topic, key)).await;
        assert_eq!(found.result.map(|result| result.code), Some(OK));
        let records = found.messages.into_iter().filter_map(|found| found.record);
        let mut bodies: Vec<_> =
            records.map(|record| String::from_utf8_lossy(&record.body).into_owned()).collect();
        bodies.sort();
        bodies
    };
    for number in 0..10 {
        let key = format!("key{number}");
        for topic in ["t", "%DLQ%g"] {
            assert_eq!(bodies(topic, &key).await, [format!("body {number}")], "{key} in {topic}");
        }
    }
    assert_eq!(bodies("%DLQ%g", "all").await.len(), 10);
    assert_eq!(bodies("%DLQ%g", "none").await, Vec::<String>::new());
    crate::support::stop(brokers).await;
}
