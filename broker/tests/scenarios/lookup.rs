//! Message lookup by key, id and physical offset: on the leader, on each member, after a leader change and
//! after a restart.

use crate::support::{
    Client, OK, admin, admin_request, dev_config, join, leader, message, put_topic, start, wait_for_leader,
    wait_until,
};
use mq_broker::Config;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{DeleteTopicRequest, FindMessagesRequest, FindMessagesResponse};
use mq_protocol::v2;
use mq_timing::speed_bound;

pub async fn find(config: &Config, request: FindMessagesRequest) -> FindMessagesResponse {
    admin(config).find_messages(admin_request(request)).await.expect("a response").into_inner()
}

pub fn by_key(topic: &str, key: &str) -> FindMessagesRequest {
    FindMessagesRequest { topic: topic.into(), by: Some(By::Key(key.into())), ..Default::default() }
}

fn by_id(topic: &str, id: &str) -> FindMessagesRequest {
    FindMessagesRequest { topic: topic.into(), by: Some(By::MessageId(id.into())), ..Default::default() }
}

fn by_physical_offset(log_offset: u64) -> FindMessagesRequest {
    FindMessagesRequest { by: Some(By::LogOffset(log_offset)), ..Default::default() }
}

fn keyed(topic: &str, body: impl Into<bytes::Bytes>, keys: &[&str]) -> v2::Message {
    let mut message = message(topic, body);
    message.system_properties.as_mut().expect("field is set").keys =
        keys.iter().map(|key| (*key).to_owned()).collect();
    message
}

pub fn id_of(message: &v2::Message) -> String {
    message.system_properties.as_ref().expect("field is set").message_id.clone()
}

fn code(response: &FindMessagesResponse) -> i32 {
    response.result.as_ref().expect("field is set").code
}

fn bodies(response: &FindMessagesResponse) -> Vec<String> {
    assert_eq!(code(response), OK, "{:?}", response.result);
    let body =
        |record: &mq_protocol::cluster::QueueRecord| String::from_utf8_lossy(&record.body).into_owned();
    response.messages.iter().map(|found| body(found.record.as_ref().expect("field is set"))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_message_is_found_before_it_is_due_only_on_request() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "later", v2::MessageType::Delay).await;
    let due = mq_runtime::clock::SystemClock::wall_now_ms() + 3_600_000;
    let timer = crate::delay::delayed("later", due.cast_signed());
    assert_eq!(crate::support::code(&Client::for_node(&config).send(timer.clone()).await.status), OK);
    for (with_delayed, count) in [(false, 0), (true, 1)] {
        let request = FindMessagesRequest { with_delayed, ..by_id("later", &id_of(&timer)) };
        assert_eq!(bodies(&find(&config, request).await).len(), count);
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_by_key_returns_exactly_the_topics_messages_with_that_key() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let broker = start(std::slice::from_ref(&config)).await.remove(0);
    let client = Client::for_node(&config);
    let first = keyed("AaTopic", "1", &["Aa", "Aa", "two words"]);
    let offset = client.store(first.clone()).await;
    client.store(keyed("BBTopic", "2", &["BB"])).await;
    client.store(keyed("AaTopic", "3", &["Aa", "other"])).await;
    // A duplicate send stores nothing, so it is not found twice.
    assert_eq!(client.store(first.clone()).await, offset);

    for (topic, key, expected) in [
        ("AaTopic", "Aa", vec!["3", "1"]),
        ("BBTopic", "BB", vec!["2"]),
        ("AaTopic", "BB", vec![]),
        ("BBTopic", "Aa", vec![]),
        ("AaTopic", "two words", vec!["1"]),
        ("AaTopic", "two", vec![]),
        ("AaTopic", "other", vec!["3"]),
        ("AaTopic", &id_of(&first), vec![]),
    ] {
        assert_eq!(bodies(&find(&config, by_key(topic, key)).await), expected, "{topic} {key}");
    }
    assert_eq!(bodies(&find(&config, by_id("AaTopic", &id_of(&first))).await), ["1"]);
    assert!(bodies(&find(&config, by_id("BBTopic", &id_of(&first))).await).is_empty());
    assert!(bodies(&find(&config, by_id("AaTopic", "Aa")).await).is_empty(), "a key does not match as an id");

    let found = find(&config, by_key("AaTopic", "Aa")).await.messages;
    let (newer, older) =
        (found[0].record.clone().expect("field is set"), found[1].record.clone().expect("field is set"));
    assert_eq!((older.offset as i64, older.message_id), (offset, id_of(&first)));
    let at = find(&config, by_physical_offset(older.log_offset)).await;
    assert_eq!((bodies(&at), at.messages[0].topic.as_str()), (vec!["1".to_owned()], "AaTopic"));
    for wrong in [0, 1, older.log_offset - 8, older.log_offset + 8, 1 << 40, u64::MAX] {
        assert!(
            bodies(&find(&config, by_physical_offset(wrong)).await).is_empty(),
            "no message begins at {wrong}"
        );
    }

    let timed = |begin_ms, end_ms| FindMessagesRequest { begin_ms, end_ms, ..by_key("AaTopic", "Aa") };
    let (old, new) = (older.store_time, newer.store_time);
    assert_eq!(bodies(&find(&config, timed(old, new)).await), ["3", "1"]);
    assert!(bodies(&find(&config, timed(new + 1, 0)).await).is_empty());
    assert!(bodies(&find(&config, timed(0, old - 1)).await).is_empty());
    let limited = find(&config, FindMessagesRequest { max: 1, ..by_key("AaTopic", "Aa") }).await;
    assert_eq!(
        (bodies(&limited), limited.more),
        (vec!["3".to_owned()], true),
        "returns the newest match and sets `more`"
    );
    for bad in [
        FindMessagesRequest { max: 65, ..by_key("AaTopic", "Aa") },
        by_key("AaTopic", ""),
        FindMessagesRequest::default(),
    ] {
        assert_eq!(code(&find(&config, bad).await), v2::Code::BadRequest as i32);
    }
    assert_eq!(code(&find(&config, by_key("Nope", "k")).await), v2::Code::TopicNotFound as i32);

    // A recreated topic does not return messages of its previous incarnation.
    let request = DeleteTopicRequest { name: "AaTopic".into(), ..Default::default() };
    assert_eq!(admin(&config).delete_topic(request).await.expect("a response").into_inner().code, OK);
    client.store(keyed("AaTopic", "4", &["other"])).await;
    assert!(bodies(&find(&config, by_key("AaTopic", "Aa")).await).is_empty());
    assert_eq!(bodies(&find(&config, by_key("AaTopic", "other")).await), ["4"]);
    assert!(bodies(&find(&config, by_physical_offset(older.log_offset)).await).is_empty());
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_message_is_found_on_every_node_and_after_a_leader_change() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    let leader_index = wait_for_leader(&brokers).await;
    put_topic(&configs[leader_index], "t", v2::MessageType::Normal).await;
    let sent = keyed("t", "body", &["order 7"]);
    Client::for_node(&configs[leader_index]).store(sent.clone()).await;

    let assert_found = async |configs: &[&Config]| {
        for config in configs {
            // Any node forwards to the leader, which finds the message immediately.
            assert_eq!(bodies(&find(config, by_key("t", "order 7")).await), ["body"]);
            assert_eq!(bodies(&find(config, by_id("t", &id_of(&sent))).await), ["body"]);
            // Each member also finds it in its local index.
            for request in [by_key("t", "order 7"), by_id("t", &id_of(&sent))] {
                let local = FindMessagesRequest { local: true, ..request };
                let start_time = std::time::Instant::now();
                wait_until("the member finds it", async || {
                    let response = find(config, local.clone()).await;
                    code(&response) == OK && response.messages.len() == 1
                })
                .await;
                assert!(
                    start_time.elapsed() < speed_bound(std::time::Duration::from_secs(2)),
                    "{}",
                    config.node
                );
            }
        }
    };
    assert_found(&configs.iter().collect::<Vec<_>>()).await;
    brokers.remove(leader_index).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    let survivors: Vec<&Config> = (0..3).filter(|n| *n != leader_index).map(|n| &configs[n]).collect();
    assert_found(&survivors).await;
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stored_message_is_found_by_key_after_an_unclean_stop_and_without_index_files() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    (config.log.frame_limit, config.log.segment_size) = (128 << 10, 256 << 10);
    config.limits.body_bytes_max = 64 << 10;
    let broker = join(std::slice::from_ref(&config)).await.remove(0);
    let client = Client::for_node(&config);
    let mut sent = 0;
    for _ in 0..20 {
        let messages: Vec<_> = (0..50)
            .map(|n| keyed("t", format!("{}{:1000}", sent + n, ""), &[&format!("k{}", sent + n), "all"]))
            .collect();
        let response = client.send_all(messages).await.into_inner();
        assert_eq!(response.entries.len(), 50);
        sent += 50;
    }
    broker.kill().await;
    for case in ["killed", "stopped", "index gone"] {
        if case == "index gone" {
            std::fs::remove_dir_all(config.data.join("broker-a/index")).expect("exists");
        }
        let broker = start(std::slice::from_ref(&config)).await.remove(0);
        let mut connection = admin(&config);
        for number in 0..sent {
            let request = admin_request(by_key("t", &format!("k{number}")));
            let found = bodies(connection.find_messages(request).await.expect("a response").get_ref());
            assert_eq!(found.len(), 1, "{case}: k{number}");
            assert_eq!(found[0].trim_end(), number.to_string(), "{case}");
        }
        let all = find(&config, FindMessagesRequest { max: 64, ..by_key("t", "all") }).await;
        assert_eq!((bodies(&all).len(), all.more), (64, true), "{case}");
        broker.stop().await;
    }
    let sealed = std::fs::read_dir(config.data.join("broker-a/index")).expect("exists").count();
    assert!(sealed > 4, "{sealed} index files");
}
