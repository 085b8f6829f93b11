//! A follower catches up by snapshot after the other members purged the log that it needs.

use std::time::{Duration, Instant};

use crate::support::{
    Client, OK, admin, cluster, code, deps, digests, message, put_group, put_topic, receive_and_hold,
    wait_for_leader, wait_until,
};
use mq_broker::config::Config;
use mq_broker::{Broker, Deps};
use mq_protocol::cluster::{DeleteExpiredCommitLogRequest, QueueInfo, QueueOffsetsRequest};
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;
use mq_timing::{DEADLINE, speed_bound};

const SEGMENT: u64 = 64 << 10;

/// Returns configs with small segments that expire after a second, even if a member still needs them.
fn short_retention(dir: &std::path::Path) -> Vec<Config> {
    let mut configs = cluster(dir, 3);
    for config in &mut configs {
        config.log.segment_size = SEGMENT;
        config.log.frame_limit = 32 << 10;
        config.limits.body_bytes_max = 16 << 10;
        config.retention.file_reserved_s = 1;
        config.retention.delete_when = Vec::new();
        config.retention.clean_interval_ms = 600_000;
        config.retention.wait_for_member_s = 0;
        config.disk.refuse_percent = 99;
    }
    configs
}

async fn queues(config: &Config, local: bool) -> Vec<QueueInfo> {
    let request = QueueOffsetsRequest { topic: "t".into(), local, ..Default::default() };
    let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
    response.topic.map(|topic| topic.queue_info).unwrap_or_default()
}

async fn send(client: &Client, count: u32) {
    for _ in 0..count {
        client.store(message("t", vec![7; 8 << 10])).await;
    }
}

/// Receives and acks `count` messages, asserting that none of them is in `acked`.
async fn receive_all(client: &Client, count: u64, acked: &[v2::Message]) {
    let id = |message: &v2::Message| message.system_properties.clone().map(|system| system.message_id);
    let mut got = 0;
    while got < count {
        let (status, messages) = client.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK, "{got} of {count}");
        for message in &messages {
            assert!(acked.iter().all(|acked| id(acked) != id(message)), "redelivered after its ack");
            assert_eq!(code(&client.ack("g", message).await.status), OK);
        }
        got += messages.len() as u64;
    }
    assert_eq!(got, count);
}

/// Asserts that the segments common to both logs are identical. Each log purges according to its own
/// checkpoints, so only the newest segments are on both.
fn assert_same_frames(one: &mq_store::CommitLog, other: &mq_store::CommitLog, upto: mq_store::LogIndex) {
    let segments = |log: &mq_store::CommitLog| log.segment_summaries(upto).expect("every frame is readable");
    let (mine, theirs) = (segments(one), segments(other));
    let common = theirs.iter().filter(|one| mine.iter().any(|other| other.outline.base == one.outline.base));
    assert!(!mine.is_empty() && common.clone().count() == mine.len().min(theirs.len()));
    for segment in common {
        assert!(mine.contains(segment), "segment differs: {segment:?}");
    }
}

/// Starts brokers on RocksDB, as in production, because a snapshot transfers its files.
async fn start_on_disk(configs: &[Config]) -> Vec<Broker> {
    let mut brokers = Vec::new();
    for config in configs {
        let deps = Deps { backend: Backend::Rocks, ..deps() };
        brokers.push(Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts"));
    }
    for broker in &brokers {
        wait_until("a broker is ready", async || broker.readiness()().ready).await;
    }
    brokers
}

/// Triggers retention on the leader until all `brokers` have purged their old entries.
async fn purge_old_entries(leader: &Config, brokers: &[mq_broker::Broker]) {
    let running: Vec<_> =
        brokers.iter().map(|broker| broker.groups().only().expect("one group").clone()).collect();
    wait_until("both running members have purged the entries", async || {
        let request = DeleteExpiredCommitLogRequest::default();
        let response = admin(leader).delete_expired_commit_log(request).await.expect("a response");
        assert_eq!(response.into_inner().result.map(|result| result.code), Some(OK));
        // Each round appends an entry, which keeps checkpoints advancing.
        tokio::time::sleep(Duration::from_millis(500)).await;
        running.iter().all(|group| {
            group.raft.log().is_some_and(|log| {
                log.physical_start().0 >= 2 * SEGMENT
                    && log.purged().is_some_and(|purged| purged.index.0 > 20)
            })
        })
    })
    .await;
}

/// Afterwards the member serves exactly the same bytes as the others.
#[tokio::test(flavor = "multi_thread")]
async fn purged_follower_catches_up_without_new_writes() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = short_retention(dir.path());
    let mut brokers = start_on_disk(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let (lagging, third) = ((leader_index + 1) % 3, (leader_index + 2) % 3);
    let client = Client::for_node(&configs[leader_index]);
    send(&client, 8).await;
    brokers.remove(lagging).stop().await;
    send(&client, 40).await;
    let (_, held) = client.receive(receive_and_hold("g", "t", 1_000)).await;
    assert!(!held.is_empty());
    for message in &held {
        assert_eq!(code(&client.ack("g", message).await.status), OK);
    }
    purge_old_entries(&configs[leader_index], &brokers).await;
    let start_time = Instant::now();
    let expected = queues(&configs[leader_index], false).await;
    brokers.insert(lagging, start_on_disk(&configs[lagging..=lagging]).await.remove(0));
    let group = brokers[lagging].groups().only().expect("one group").clone();
    wait_until("the follower has caught up", async || {
        let stopped = group.raft.status().stopped_by;
        assert!(stopped.is_empty(), "{stopped}");
        queues(&configs[lagging], true).await == expected
    })
    .await;
    assert!(start_time.elapsed() < speed_bound(Duration::from_secs(15)), "{:?}", start_time.elapsed());
    wait_until("the follower has opened its log", async || group.raft.log().is_some()).await;
    let log = group.raft.log().expect("just seen");
    assert!(
        log.physical_start().0 >= 2 * SEGMENT,
        "expected a snapshot, but the log starts at {}",
        log.physical_start()
    );
    let covered = log.purged().expect("the snapshot's last index").index;
    let source = brokers[leader_index].groups().only().expect("one group").raft.log().expect("formed");
    assert_same_frames(&log, &source, covered);
    drop((log, source, group));
    let mut all = digests(&configs).await;
    for parts in &mut all {
        // Members retain different amounts of log, which was compared above.
        parts.retain(|name, _| !name.starts_with("log/"));
    }
    assert_eq!(all[lagging], all[leader_index]);
    assert_eq!(all[third], all[leader_index]);
    // As the leader, the restored member delivers every remaining message that was not acked.
    let remaining: u64 = expected.iter().map(|queue| queue.max_offset - queue.min_offset).sum();
    let successor = brokers[lagging].groups().only().expect("one group").clone();
    let current = brokers[leader_index].groups().only().expect("one group").clone();
    let target = successor.raft.node_id();
    let deadline = Instant::now() + DEADLINE;
    current.raft.transfer_leadership(Some(target), deadline).await.expect("the follower is caught up");
    wait_until("the node is the leader", async || successor.leads()).await;
    let client = Client::for_node(&configs[lagging]);
    receive_all(&client, remaining.saturating_sub(held.len() as u64), &held).await;
    drop((successor, current));
    crate::support::stop(brokers).await;
}
