//! Records that outlive log retention are relocated, and their handles and ids keep working.

use std::time::Duration;

use mq_broker::{Broker, Config};
use mq_protocol::cluster::ThinCommand;
use mq_protocol::v2::TransactionResolution::Commit;
use mq_protocol::{command, v2};
use mq_runtime::clock::{Clock as _, ManualClock};
use mq_store::LogIndex;
use mq_store::item::items;
use prost::Message as _;

use crate::delay::{delayed, id, recall, store, visible_entries};
use crate::disk_pressure::{HOUR_MS, Log};
use crate::manual_clock;
use crate::support::{
    Client, OK, cluster, code, digests, leader, message, put_group, put_topic, receive, stored,
    wait_for_leader, wait_until,
};
use crate::transactions::{end_in, half};

const SEGMENT: u64 = 64 << 10;

/// Returns configs with 64 KiB segments that expire after a second, even if a member is down.
fn short_retention(dir: &std::path::Path) -> Vec<Config> {
    let mut configs = cluster(dir, 3);
    for config in &mut configs {
        config.log.segment_size = SEGMENT;
        config.log.frame_limit = 32 << 10;
        config.limits.body_bytes_max = 16 << 10;
        config.limits.transaction_check_after_ms = 600_000;
        config.retention.file_reserved_s = 1;
        config.retention.delete_when = Vec::new();
        config.retention.clean_interval_ms = 200;
        config.retention.wait_for_member_s = 0;
    }
    configs
}

/// Sends messages until every member has purged its log up to offset `to`.
async fn fill(clock: &ManualClock, client: &Client, brokers: &[Broker], to: u64) {
    let floor = |broker: &Broker| {
        let group = broker.groups().only().expect("one group").clone();
        let status = group.raft.status();
        group.open().map_or(0, |open| open.view.floor().offset.0).min(status.log_start.0)
    };
    wait_until("the log is purged", async || {
        client.store(message("n", vec![7; 8 << 10])).await;
        tokio::time::sleep(Duration::from_millis(30)).await;
        clock.advance(30);
        brokers.iter().all(|broker| floor(broker) >= to)
    })
    .await;
}

/// Scaled down to a delay of 100 s and a retention of 1 s. Covers a snapshot, a leader change and a full
/// restart.
#[tokio::test(flavor = "multi_thread")]
async fn kept_records_keep_their_handles_and_ids() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = short_retention(dir.path());
    let (clock, mut brokers) = manual_clock::start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Delay).await;
    put_topic(&configs[0], "tx", v2::MessageType::Transaction).await;
    put_topic(&configs[0], "n", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let client = Client::for_node(&configs[leader_index]);
    let due = clock.wall_ms().cast_signed() + 100_000;
    let (kept, to_recall) = (delayed("t", due), delayed("t", due));
    let handles = [store(&client, kept.clone()).await, store(&client, to_recall.clone()).await];
    let prepared = client.send(half("tx")).await;
    assert_eq!(code(&prepared.status), OK, "{:?}", prepared.status);
    let transaction = prepared.entries[0].transaction_id.clone();

    // One member is down while the others purge, so it has to catch up by snapshot.
    let lagging = (leader_index + 1) % 3;
    brokers.remove(lagging).kill().await;
    fill(&clock, &client, &brokers, SEGMENT).await;
    assert_eq!(store(&client, kept.clone()).await, handles[0], "a duplicate returns the original handle");
    let restarted = manual_clock::join(&configs[lagging..=lagging], &clock).await;
    brokers.splice(lagging..lagging, restarted);
    fill(&clock, &client, &brokers, 2 * SEGMENT).await;

    let follower = Client { id: client.id.clone(), ..Client::for_node(&configs[lagging]) };
    for _ in 0..2 {
        let recalled = recall(&follower, "t", &handles[1]).await;
        assert_eq!(
            (code(&recalled.status), recalled.message_id),
            (OK, id(&to_recall)),
            "{:?}",
            recalled.status
        );
    }
    brokers.remove(leader_index).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    wait_until("the old id commits", async || end_in("tx", &follower, &transaction, Commit).await == OK)
        .await;
    assert_eq!(end_in("tx", &follower, &transaction, Commit).await, OK, "a retry succeeds");
    for broker in brokers {
        broker.kill().await;
    }
    let brokers = manual_clock::join(&configs, &clock).await;
    let leader_index = wait_for_leader(&brokers).await;
    let client = Client { id: client.id.clone(), ..Client::for_node(&configs[leader_index]) };
    assert!(visible_entries(&configs[leader_index], "t").await.is_empty(), "not visible before its due time");
    assert_eq!(store(&client, kept.clone()).await, handles[0], "a duplicate after the restart");
    clock.set_wall(due.cast_unsigned() + 500);
    wait_until("the message is visible", async || {
        !visible_entries(&configs[leader_index], "t").await.is_empty()
    })
    .await;
    let all = visible_entries(&configs[leader_index], "t").await;
    assert_eq!(all.keys().collect::<Vec<_>>(), [&id(&kept)], "only the message that was not recalled");
    let [(_, stored)] = all[&id(&kept)][..] else { panic!("expected exactly one entry: {all:?}") };
    assert!((0..=1_000).contains(&(stored - due)), "due at {due}, visible at {stored}");
    for (topic, body) in [("t", b"delayed".as_slice()), ("tx", b"half")] {
        let (status, messages) = client.receive(receive("g", topic, 2_000)).await;
        assert_eq!((status, messages[0].body.as_ref()), (OK, body), "the body is unchanged");
    }
    let all = digests(&configs).await;
    for (other, config) in all.iter().zip(&configs) {
        let differs = |name: &&String| all[0].get(*name) != other.get(*name);
        let different: Vec<&String> = all[0].keys().chain(other.keys()).filter(differs).collect();
        assert!(different.is_empty(), "{} differs in {different:?}", config.node);
    }
    crate::support::stop(brokers).await;
}

/// Each segment has a delayed message whose queue entry is in the next one, so a pin crosses every boundary.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_expired_log_is_purged_in_steps() {
    let (_permit, dir) = (crate::support::test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut configs = cluster(dir.path(), 1);
    let config = &mut configs[0];
    (config.log.segment_size, config.log.frame_limit, config.limits.body_bytes_max) =
        (SEGMENT, 32 << 10, 16 << 10);
    (config.retention.delete_when, config.retention.clean_interval_ms) = (Vec::new(), 200);
    let (clock, brokers) = manual_clock::start(&configs).await;
    let log = Log::new(&configs[0]).await;
    for count in 1..=45 {
        log.send(delayed("delays", clock.wall_ms().cast_signed() + 10_000)).await;
        log.fill_bulk(1).await;
        clock.set_wall(clock.wall_ms() + 11_000);
        wait_until("the delay ends", async || stored(&log.config, "delays").await == count).await;
    }
    clock.set_wall(clock.wall_ms() + 100 * HOUR_MS);
    let group = brokers[0].groups().only().expect("one group").clone();
    let (first, view) =
        (group.raft.log().and_then(|log| log.last()).expect("an entry"), &group.open().expect("open").view);
    wait_until("the log is purged", async || view.floor().offset.0 >= 45 * SEGMENT).await;

    let commit_log = group.raft.log().expect("a log");
    let end = LogIndex(commit_log.last().expect("an entry").index.0 + 1);
    let mut floors = vec![0];
    for placed in commit_log.read(first.index, end, usize::MAX).expect("the open segment") {
        let purges = items(&placed.entry.body).flatten().filter(|item| item.kind == command::THIN);
        floors.extend(purges.filter_map(|item| {
            Some(ThinCommand::decode(item.body).expect("a command").floor?.offset / SEGMENT)
        }));
    }
    assert_eq!(floors, [0, 10, 20, 30, 40, 45]);
    crate::support::stop(brokers).await;
}
