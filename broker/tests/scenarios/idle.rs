//! Idle consumers write nothing, deleted topics and groups leave nothing behind, and settings are reported as
//! configured.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{
    Client, OK, admin, code, dev_config, digests, message, put_group, put_topic, receive, start, wait_until,
};
use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest, GetConfigRequest};
use mq_protocol::v2;

/// Fifty consumers long-poll an empty topic.
#[tokio::test(flavor = "multi_thread")]
async fn idle_consumers_write_nothing_to_the_log() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    let log_ends =
        || brokers.iter().map(|broker| broker.groups().only().expect("one group").raft.status().log_end.0);
    wait_until("all members have the consumer group", async || log_ends().min() == log_ends().max()).await;
    let before: Vec<u64> = log_ends().collect();
    for _ in 0..2 {
        let polls = (0..50).map(|_| client.receive(receive("g", "t", 1_500)));
        let responses = futures::future::join_all(polls).await;
        assert!(responses.iter().all(|(code, messages)| (*code, messages.len()) == (40_401, 0)));
    }
    assert_eq!(log_ends().collect::<Vec<_>>(), before, "no member's log grew");
    crate::support::stop(brokers).await;
}

/// Deletion frees the queue files, and the consumer progress and deduplication entries in the state.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_topics_and_groups_leave_nothing_behind() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    client.store(message("stays", "x")).await;
    let count = async || {
        let parts = digests(std::slice::from_ref(&config)).await.remove(0);
        let count_family = |family: &str| {
            parts.iter().filter(|(name, _)| name.contains(family)).map(|(_, part)| part.count).sum::<u64>()
        };
        ["queues", "cursors", "in_flight", "repeats", "skipped", "rolls"].map(count_family)
    };
    let initial = count().await;
    for round in 0..12 {
        let (topic, group) = (format!("t{round}"), format!("g{round}"));
        for number in 0..10 {
            client.store(message(&topic, format!("{number}"))).await;
        }
        let (status, messages) = client.receive(receive(&group, &topic, 1_000)).await;
        assert_eq!(status, OK);
        for message in messages.iter().skip(3) {
            assert_eq!(code(&client.ack(&group, message).await.status), OK, "three stay in flight");
        }
        let request = DeleteTopicRequest { name: topic, ..Default::default() };
        let result = admin(&config).delete_topic(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
        let request = DeleteSubscriptionGroupRequest { name: group, ..Default::default() };
        let result =
            admin(&config).delete_subscription_group(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
    }
    assert_eq!(count().await, initial, "the state is back to its initial size");
    let queues = config.data.join("broker-a").join("consumequeue");
    let topics = || -> BTreeSet<String> {
        let entries = std::fs::read_dir(&queues).expect("readable").map(|entry| entry.expect("an entry"));
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };
    wait_until("two checkpoints follow the deletions", async || {
        client.store(message("stays", "x")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        topics().len() == 1
    })
    .await;
    assert_eq!(topics(), BTreeSet::from(["1-1".to_owned()]), "only the remaining topic has files");
    crate::support::stop(brokers).await;
}

/// Settings are used exactly as configured, without clamping.
#[tokio::test(flavor = "multi_thread")]
async fn broker_reports_its_effective_settings() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    config.disk.refuse_percent = 250;
    let text = config.validate().expect_err("out of range").to_string();
    assert!(text.contains("250") && text.contains("1 to 99"), "{text}");
    config.disk.refuse_percent = 99;
    config.retention.file_reserved_s = 315_360_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    let response = admin(&config).get_config(GetConfigRequest {}).await.expect("a response").into_inner();
    assert_eq!(response.node, "b1");
    for line in
        ["refuse_percent = 99", "file_reserved_s = 315360000", "apply_lag_max = 256", "profile = \"test\""]
    {
        assert!(response.toml.lines().any(|actual| actual == line), "{line} in\n{}", response.toml);
    }
    crate::support::stop(brokers).await;
}
