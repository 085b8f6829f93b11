//! What costs nothing, and what comes and goes without leaving anything.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{
    Client, OK, admin, code, dev, digests, message, put_group, put_topic, receive, start, until,
};
use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest, GetConfigRequest};
use mq_protocol::v2;

/// RB-39: fifty consumers that wait on an empty topic put nothing into the log.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_consumers_write_nothing() {
    let (_kept, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::of(&configs[0]);
    let ends = || brokers.iter().map(|broker| broker.groups().only().expect("one").raft.status().log_end.0);
    until("all three have the group", async || ends().min() == ends().max()).await;
    let before: Vec<u64> = ends().collect();
    for _ in 0..2 {
        let polls = (0..50).map(|_| client.receive(receive("g", "t", 1_500)));
        let answers = futures::future::join_all(polls).await;
        assert!(answers.iter().all(|(code, messages)| (*code, messages.len()) == (40_401, 0)));
    }
    assert_eq!(ends().collect::<Vec<_>>(), before, "no byte more on any member");
    crate::support::stop(brokers).await;
}

/// RB-136: what belongs to deleted topics and groups is freed: queues on disk, progress and repeats in the state.
#[tokio::test(flavor = "multi_thread")]
async fn topics_and_groups_that_come_and_go_leave_nothing() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let config = dev(folder.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::of(&config);
    client.store(message("stays", "x")).await;
    let count = async || {
        let parts = digests(std::slice::from_ref(&config)).await.remove(0);
        let of = |family: &str| {
            parts.iter().filter(|(name, _)| name.contains(family)).map(|(_, part)| part.count).sum::<u64>()
        };
        ["queues", "cursors", "in_flight", "repeats", "skipped", "rolls"].map(of)
    };
    let at_first = count().await;
    for round in 0..12 {
        let (topic, group) = (format!("t{round}"), format!("g{round}"));
        for number in 0..10 {
            client.store(message(&topic, format!("{number}"))).await;
        }
        let (code_, messages) = client.receive(receive(&group, &topic, 1_000)).await;
        assert_eq!(code_, OK);
        for message in messages.iter().skip(3) {
            assert_eq!(code(&client.ack(&group, message).await.status), OK, "three stay in flight");
        }
        let request = DeleteTopicRequest { name: topic, ..Default::default() };
        let done = admin(&config).delete_topic(request).await.expect("answered").into_inner();
        assert_eq!(done.code, OK, "{}", done.message);
        let request = DeleteSubscriptionGroupRequest { name: group, ..Default::default() };
        let done = admin(&config).delete_subscription_group(request).await.expect("answered").into_inner();
        assert_eq!(done.code, OK, "{}", done.message);
    }
    assert_eq!(count().await, at_first, "the state holds what it held");
    let queues = config.data.join("broker-a").join("consumequeue");
    let topics = || -> BTreeSet<String> {
        let entries = std::fs::read_dir(&queues).expect("readable").map(|entry| entry.expect("an entry"));
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };
    until("two checkpoints are above the deletions", async || {
        client.store(message("stays", "x")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        topics().len() == 1
    })
    .await;
    assert_eq!(topics(), BTreeSet::from(["1-1".to_owned()]), "only the topic that is left");
    crate::support::stop(brokers).await;
}

/// RB-35: values are used as given, and that is what a broker shows.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_shows_the_settings_that_it_uses() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = dev(folder.path());
    config.disk.refuse_percent = 250;
    let text = config.validate().expect_err("out of range").to_string();
    assert!(text.contains("250") && text.contains("1 to 99"), "{text}");
    config.disk.refuse_percent = 99;
    config.retention.file_reserved_s = 315_360_000;
    let brokers = start(std::slice::from_ref(&config)).await;
    let answer = admin(&config).get_config(GetConfigRequest {}).await.expect("answered").into_inner();
    assert_eq!(answer.node, "b1");
    for line in
        ["refuse_percent = 99", "file_reserved_s = 315360000", "apply_lag_max = 256", "profile = \"test\""]
    {
        assert!(answer.toml.lines().any(|shown| shown == line), "{line} in\n{}", answer.toml);
    }
    crate::support::stop(brokers).await;
}
