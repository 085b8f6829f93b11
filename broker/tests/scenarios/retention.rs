//! Retention: all members purge the same messages, and consumers continue after them.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{
    Client, OK, admin, cluster, code, digests, join, leader, message, put_group, put_topic, receive_and_hold,
    start, wait_for_leader, wait_until,
};
use mq_broker::config::Config;
use mq_broker::{Broker, Config as Settings};
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse, QueueInfo, QueueOffsetsRequest,
    ReadQueueRequest, TimeCommand,
};
use mq_protocol::v2;

/// Returns configs with small segments that expire after a second, at any time of day.
fn short_retention(dir: &std::path::Path, count: usize) -> Vec<Settings> {
    let mut configs = cluster(dir, count);
    for config in &mut configs {
        config.log.segment_size = 64 << 10;
        config.log.frame_limit = 32 << 10;
        config.limits.body_bytes_max = 16 << 10;
        config.retention.file_reserved_s = 1;
        config.retention.delete_when = Vec::new();
        // The tests trigger retention explicitly.
        config.retention.clean_interval_ms = 600_000;
    }
    configs
}

async fn queues(config: &Config, local: bool) -> Vec<QueueInfo> {
    let request = QueueOffsetsRequest { topic: "t".into(), local, ..Default::default() };
    let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
    response.topic.expect("the topic exists").queue_info
}

async fn clean(config: &Config) -> DeleteExpiredCommitLogResponse {
    let request = DeleteExpiredCommitLogRequest::default();
    let response = admin(config).delete_expired_commit_log(request).await.expect("a response").into_inner();
    assert_eq!(response.result.as_ref().map(|result| result.code), Some(OK), "{:?}", response.result);
    response
}

/// Triggers retention until it purges at least one segment.
async fn clean_until_purged(config: &Config) -> DeleteExpiredCommitLogResponse {
    let mut result = DeleteExpiredCommitLogResponse::default();
    wait_until("segments are purged", async || {
        result = clean(config).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        result.segments > 0
    })
    .await;
    result
}

/// Fills more than two segments with 8 KiB messages, numbered starting at `from`.
async fn fill(client: &Client, from: u32) {
    for number in from..from + 24 {
        let mut message = message("t", vec![0; 8 << 10]);
        message.user_properties = [("number".to_owned(), number.to_string())].into();
        client.store(message).await;
    }
}

fn number(message: &v2::Message) -> u32 {
    message.user_properties["number"].parse().expect("a number")
}

async fn stop(brokers: Vec<Broker>) {
    crate::support::stop(brokers).await;
}

/// The group resumes at the oldest remaining message of each queue and the skipped messages are counted.
/// Acking an in-flight message whose segment was purged succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn slow_consumer_resumes_at_the_oldest_remaining_message() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = short_retention(dir.path(), 1);
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    fill(&client, 0).await;
    let mut one = receive_and_hold("g", "t", 1_000);
    one.batch_size = 1;
    let (_, held) = client.receive(one).await;
    assert_eq!(number(&held[0]), 0);
    let before = queues(&configs[0], false).await;

    let result = clean_until_purged(&configs[0]).await;
    assert_eq!(result.offset, result.segments * (64 << 10));
    let after = queues(&configs[0], false).await;
    let removed: u64 = after.iter().map(|queue| queue.min_offset).sum();
    assert!(removed >= 7, "a segment holds seven messages: {after:?}");
    let max_offsets = |queues: &[QueueInfo]| queues.iter().map(|queue| queue.max_offset).collect::<Vec<_>>();
    assert_eq!(max_offsets(&after), max_offsets(&before), "maximum offsets are unchanged");
    let group = brokers[0].groups().only().expect("one group").clone();
    let skipped = group.open().expect("open").view.skipped();
    let (consumer, topic, count) = &skipped[0];
    assert_eq!(
        (&*consumer.name, &*topic.name, *count),
        ("g", "t", removed),
        "every purged message is counted"
    );

    let response = client.ack("g", &held[0]).await;
    assert_eq!(code(&response.status), OK, "{:?}", response.status);
    let mut got = BTreeSet::new();
    while got.len() < 24 - removed as usize {
        let (status, messages) = client.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK, "{} of {} received", got.len(), 24 - removed);
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            assert!(got.insert(number(&message)), "no duplicates");
        }
    }
    let expected: BTreeSet<u32> = (removed as u32..24).collect();
    assert_eq!(got, expected, "exactly the remaining messages of every queue");
    // Up to three segments have expired, which empties the first queue. The last one holds the newest message.
    let last = after.last().expect("a queue");
    assert!(last.min_offset > 0, "{after:?}");
    let below = ReadQueueRequest { topic: "t".into(), queue: last.queue, from: 0, ..Default::default() };
    let read = admin(&configs[0]).read_queue(below).await.expect("a response").into_inner();
    assert_eq!(read.records.first().map(|record| record.offset), Some(last.min_offset));
    stop(brokers).await;
}

/// Retention is decided once for the group, so all members agree across leader changes, including one that
/// was down.
#[tokio::test(flavor = "multi_thread")]
async fn all_members_retain_the_same_messages_across_leader_changes() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = short_retention(dir.path(), 3);
    let mut brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut next = 0;
    let mut bound = 0;
    for round in 0..3 {
        let leader_index = wait_for_leader(&brokers).await;
        let client = Client::for_node(&configs[(leader_index + 1) % 3]);
        fill(&client, next).await;
        next += 24;
        // A follower forwards the request and the leader decides.
        let result = clean_until_purged(&configs[(leader_index + 1) % 3]).await;
        assert!(result.offset > bound, "round {round}: {} did not advance past {bound}", result.offset);
        bound = result.offset;
        let on_leader = queues(&configs[leader_index], false).await;
        for (broker, config) in brokers.iter().zip(&configs) {
            let view = broker.groups().only().expect("one group").open().expect("open").view.clone();
            wait_until("the member applies the retention bound", async || view.floor().offset.0 == bound)
                .await;
            wait_until("the member's queues match the leader's", async || {
                queues(config, true).await == on_leader
            })
            .await;
        }
        let (status, messages) = client.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK);
        let oldest = messages.iter().map(number).min().expect("some");
        assert!(oldest >= next.saturating_sub(48) && oldest < next, "received purged message {oldest}");
        // Kill and restart the leader, so that the next round has a different one.
        let killed = brokers.remove(leader_index);
        killed.kill().await;
        wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
        let restarted = join(&configs[leader_index..=leader_index]).await;
        brokers.splice(leader_index..leader_index, restarted);
    }
    wait_until("a leader is elected", async || leader(&brokers).is_some()).await;
    let all = digests(&configs).await;
    for (other, config) in all.iter().zip(&configs) {
        let differs = |name: &&String| all[0].get(*name) != other.get(*name);
        let different: Vec<&String> = all[0].keys().chain(other.keys()).filter(differs).collect();
        assert!(different.is_empty(), "{} differs from {} in {different:?}", config.node, configs[0].node);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unacked_messages_and_idle_groups_do_not_pin_the_log() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = short_retention(dir.path(), 1);
    configs[0].retention.clean_interval_ms = 200;
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    put_group(&configs[0], "idle").await;
    let client = Client::for_node(&configs[0]);
    fill(&client, 0).await;
    assert_eq!(client.receive(receive_and_hold("g", "t", 1_000)).await.0, OK, "received but never acked");
    let group = brokers[0].groups().only().expect("one group").clone();
    let log_bytes = || group.raft.status().log_end.0 - group.raft.status().log_start.0;
    for round in 1..8 {
        fill(&client, round * 24).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    wait_until("the log is within the retention limit", async || {
        client.store(message("t", "a reason for a checkpoint")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        log_bytes() <= 5 * (64 << 10)
    })
    .await;
    assert!(group.raft.status().log_start.0 > 0);
    // The disk-full policy purges more only after the segments below the previous bound are deleted.
    let bound = group.open().expect("open").view.floor().offset;
    wait_until("no file is left below the bound", async || {
        client.store(message("t", "a reason for a checkpoint")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        group.raft.status().log_start >= bound
    })
    .await;
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_limit_ignores_the_unused_part_of_segments_that_were_sealed_early() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = short_retention(dir.path(), 1);
    (configs[0].retention.file_reserved_s, configs[0].retention.log_bytes_max) = (3_600, 192 << 10);
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let (client, group) = (Client::for_node(&configs[0]), brokers[0].groups().only().expect("one group"));
    for _ in 0..3 {
        client.store(message("t", "not consumed")).await;
        let items =
            vec![mq_broker::group::encode_command(mq_protocol::command::TIME, &TimeCommand::default())];
        let deadline = std::time::Instant::now() + mq_timing::DEADLINE;
        group.raft.propose_in_new_segment(group.raft.status().term, items, deadline).await.expect("seals");
    }
    assert_eq!(clean(&configs[0]).await.offset, 0);
    assert!((1..16 << 10).contains(&group.raft.log().expect("a log").used_bytes()));
    fill(&client, 0).await;
    assert!(clean_until_purged(&configs[0]).await.segments > 3);
    stop(brokers).await;
}
