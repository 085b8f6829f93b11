//! Retention on real brokers: what is removed is removed everywhere, and consumers go on behind it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{
    Client, OK, admin, cluster, code, digests, join, leader, message, put_group, put_topic, receive, start,
    until,
};
use mq_broker::config::Config;
use mq_broker::{Broker, Config as Settings};
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, DeleteExpiredCommitLogResponse, QueueInfo, QueueOffsetsRequest,
    ReadQueueRequest,
};
use mq_protocol::v2;

/// Small files of which the oldest go a second after their last message, at any hour.
fn short(folder: &std::path::Path, count: usize) -> Vec<Settings> {
    let mut configs = cluster(folder, count);
    for config in &mut configs {
        config.log.segment_size = 64 << 10;
        config.log.frame_limit = 32 << 10;
        config.limits.body_bytes_max = 16 << 10;
        config.retention.file_reserved_s = 1;
        config.retention.delete_when = Vec::new();
        // The tests ask for a pass themselves.
        config.retention.clean_interval_ms = 600_000;
    }
    configs
}

async fn queues(config: &Config, local: bool) -> Vec<QueueInfo> {
    let request = QueueOffsetsRequest { topic: "t".into(), local, ..Default::default() };
    let answer = admin(config).queue_offsets(request).await.expect("answered").into_inner();
    answer.topic.expect("known").queue_info
}

async fn clean(config: &Config) -> DeleteExpiredCommitLogResponse {
    let request = DeleteExpiredCommitLogRequest::default();
    let answer = admin(config).delete_expired_commit_log(request).await.expect("answered").into_inner();
    assert_eq!(answer.result.as_ref().map(|result| result.code), Some(OK), "{:?}", answer.result);
    answer
}

/// Cleans until something went.
async fn cleaned(config: &Config) -> DeleteExpiredCommitLogResponse {
    let mut done = DeleteExpiredCommitLogResponse::default();
    until("segments are given up", async || {
        done = clean(config).await;
        done.segments > 0
    })
    .await;
    done
}

/// Fills more than two files with messages of 8 KiB, numbered from `from` on.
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

/// RB-36: a group that had not read what was removed goes on at the oldest message that is left in each queue; how many it
/// lost is known, and a message that is in flight when its file goes is none the worse for an ack.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_consumer_goes_on_at_the_oldest_message_that_is_left() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = short(folder.path(), 1);
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::of(&configs[0]);
    fill(&client, 0).await;
    let mut one = receive("g", "t", 1_000);
    one.batch_size = 1;
    let (_, held) = client.receive(one).await;
    assert_eq!(number(&held[0]), 0);
    let before = queues(&configs[0], false).await;

    let done = cleaned(&configs[0]).await;
    assert_eq!(done.offset, done.segments * (64 << 10));
    let after = queues(&configs[0], false).await;
    let removed: u64 = after.iter().map(|queue| queue.min_offset).sum();
    assert!(removed >= 7, "a file holds seven: {after:?}");
    let ends = |queues: &[QueueInfo]| queues.iter().map(|queue| queue.max_offset).collect::<Vec<_>>();
    assert_eq!(ends(&after), ends(&before), "nothing moves at the end");
    let group = brokers[0].groups().only().expect("one").clone();
    let skipped = group.open().expect("open").view.skipped();
    let (consumer, topic, count) = &skipped[0];
    assert_eq!((&*consumer.name, &*topic.name, *count), ("g", "t", removed), "all that was removed");

    let answer = client.ack("g", &held[0]).await;
    assert_eq!(code(&answer.status), OK, "{:?}", answer.status);
    let mut got = BTreeSet::new();
    while got.len() < 24 - removed as usize {
        let (code_, messages) = client.receive(receive("g", "t", 1_000)).await;
        assert_eq!(code_, OK, "{} of {} received", got.len(), 24 - removed);
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            assert!(got.insert(number(&message)), "nothing twice");
        }
    }
    let expected: BTreeSet<u32> = (removed as u32..24).collect();
    assert_eq!(got, expected, "the oldest that are left, in every queue, and all of them");
    let below = ReadQueueRequest { topic: "t".into(), from: 0, ..Default::default() };
    let read = admin(&configs[0]).read_queue(below).await.expect("answered").into_inner();
    assert_eq!(read.records.first().map(|record| record.offset), Some(after[0].min_offset));
    stop(brokers).await;
}

/// RB-37: one decision for the group. All members give up the same, whoever leads then, also one that was away.
#[tokio::test(flavor = "multi_thread")]
async fn members_keep_the_same_whoever_leads() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = short(folder.path(), 3);
    let mut brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let mut next = 0;
    let mut bound = 0;
    for round in 0..3 {
        let led = leader(&brokers).expect("there is one");
        let client = Client::of(&configs[(led + 1) % 3]);
        fill(&client, next).await;
        next += 24;
        // Asked at a follower, decided by the leader.
        let done = cleaned(&configs[(led + 1) % 3]).await;
        assert!(done.offset > bound, "round {round}: {} behind {bound}", done.offset);
        bound = done.offset;
        let leaders = queues(&configs[led], false).await;
        for (broker, config) in brokers.iter().zip(&configs) {
            let view = broker.groups().only().expect("one").open().expect("open").view.clone();
            until("the member follows", async || view.floor().offset.0 == bound).await;
            until("its queues as well", async || queues(config, true).await == leaders).await;
        }
        let (code_, messages) = client.receive(receive("g", "t", 1_000)).await;
        assert_eq!(code_, OK);
        let oldest = messages.iter().map(number).min().expect("some");
        assert!(oldest >= next.saturating_sub(48) && oldest < next, "nothing that was removed: {oldest}");
        // The next round has another leader, and a member that was away while this bound was raised comes back.
        let killed = brokers.remove(led);
        killed.kill().await;
        until("another one leads", async || leader(&brokers).is_some()).await;
        let back = join(&configs[led..=led]).await;
        brokers.splice(led..led, back);
    }
    until("a leader is there", async || leader(&brokers).is_some()).await;
    let all = digests(&configs).await;
    for (other, config) in all.iter().zip(&configs) {
        let differs = |name: &&String| all[0].get(*name) != other.get(*name);
        let different: Vec<&String> = all[0].keys().chain(other.keys()).filter(differs).collect();
        assert!(different.is_empty(), "{} differs from {} in {different:?}", config.node, configs[0].node);
    }
    stop(brokers).await;
}

/// RB-38: files of the log go, although a message of the first one was never acknowledged and a group is idle.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_pins_the_log_for_ever() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = short(folder.path(), 1);
    configs[0].retention.clean_interval_ms = 200;
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    put_group(&configs[0], "idle").await;
    let client = Client::of(&configs[0]);
    fill(&client, 0).await;
    assert_eq!(client.receive(receive("g", "t", 1_000)).await.0, OK, "and never acknowledged");
    let group = brokers[0].groups().only().expect("one").clone();
    let kept = || group.raft.status().log_end.0 - group.raft.status().log_start.0;
    for round in 1..8 {
        fill(&client, round * 24).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    until("what is on disk is within the settings", async || kept() <= 5 * (64 << 10)).await;
    assert!(group.raft.status().log_start.0 > 0);
    // The rule for full disks asks for more only when the files have followed.
    let bound = group.open().expect("open").view.floor().offset;
    until("no file is left below the bound", async || {
        client.store(message("t", "a reason for a checkpoint")).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        group.raft.status().log_start >= bound
    })
    .await;
    stop(brokers).await;
}
