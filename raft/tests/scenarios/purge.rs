//! The log is purged up to the retention floor, but no further than checkpoints and the group clock allow.

use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_store::CommitLog;

use crate::support::{shorten_timers, soon};

const SEGMENT: u64 = 64 << 10;

pub fn options() -> Options {
    Options { segment_size: SEGMENT, checkpoint_every: Some(10), ..Options::steady() }
}

/// Commits `count` items of 4 KiB and returns the index of the last one.
pub async fn fill(cluster: &Cluster, name: &str, count: u32) -> u64 {
    let mut last = 0;
    for number in 0..count {
        last = cluster.propose_anywhere(format!("{name}-{number:0>4000}").as_bytes()).await.id.index.0;
    }
    cluster.applied(last).await;
    last
}

/// Waits until the log of member `id` starts at or above offset `from`.
pub async fn wait_for_log_start(cluster: &Cluster, id: u64, from: u64) -> CommitLog {
    let deadline = soon();
    let log = cluster.group(id).log().expect("formed");
    while log.physical_start().0 < from {
        assert!(Instant::now() < deadline, "the log starts at {}, expected {from}", log.physical_start());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    log
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_follows_the_floor_up_to_the_older_checkpoint_and_survives_restarts() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let last = fill(&cluster, "a", 80).await;
    let floor = 3 * SEGMENT;
    for id in 1..=3 {
        // Raise the floor past the end of the log, so that the checkpoints limit the purge.
        cluster.raise_floor(id, u64::MAX, floor);
        let log = wait_for_log_start(&cluster, id, floor).await;
        assert_eq!(log.physical_start().0, floor);
        let purged = log.purged().expect("purged").index.0;
        assert!(purged <= last, "{purged}");
        assert!(log.last().is_some() || purged == last, "the last entry id is kept");
    }
    let newest = cluster.group(1).log().expect("formed").last_items(None).expect("readable");
    let lease = newest.expect("the newest items frame").lease_time;
    assert!(lease > 0);
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    shorten_timers(&mut cluster);
    for id in 1..=3 {
        cluster.start(id).await.expect("starts on a purged log");
    }
    let last = fill(&cluster, "b", 20).await;
    for member in &cluster.members {
        assert_eq!(member.applied.items().len(), 100);
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
    }
    assert!(cluster.group(1).lease_now() >= lease, "lease time continues");
    for id in 1..=3 {
        cluster.raise_floor(id, u64::MAX, u64::MAX);
    }
    let log = wait_for_log_start(&cluster, 1, floor + SEGMENT).await;
    assert!(
        log.last_items(None).expect("readable").is_some(),
        "the newest items frame is kept regardless of the floor"
    );
    assert!(log.end().0 - log.physical_start().0 <= 3 * SEGMENT, "{last}");
    cluster.stop().await;
}
