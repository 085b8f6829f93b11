//! A restarted member applies its log in batches, so that memory does not grow with the log.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use macro_rules_attribute::apply;
use mq_raft::testkit::{AppliedLog, Cluster, Options};

use crate::hooked_fs::{Hook, HookedFs};
use crate::support::simulated;

const FRAME_BYTES: usize = 60 << 10;
/// Far more than the log keeps in memory.
const FRAMES: usize = 600;

/// Counts the bytes that are read after the first item has been applied.
#[derive(Debug, Default)]
struct ReadsDuringApply {
    applied: OnceLock<AppliedLog>,
    bytes: AtomicUsize,
}

impl Hook for ReadsDuringApply {
    fn before_read(&self, bytes: usize) {
        if self.applied.get().is_some_and(|applied| applied.count() > 0) {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

#[apply(simulated!)]
async fn a_replay_does_not_load_the_whole_log() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().into(), Options::steady()).await.expect("three members");
    let (leader, _) = cluster.leader().await;
    let (follower, mut last) = (leader % 3 + 1, 0);
    for _ in 0..FRAMES {
        last = cluster.propose_anywhere(&vec![7; FRAME_BYTES]).await.id.index.0;
    }
    cluster.applied(last).await;
    cluster.kill(follower).await;

    // The replay begins when the leader announces the commit index.
    cluster.cut(leader, follower);
    let reads = Arc::new(ReadsDuringApply::default());
    cluster.set_file_system(follower, HookedFs::layer(reads.clone()));
    cluster.start(follower).await.expect("restarts");
    reads.applied.get_or_init(|| cluster.member(follower).applied.clone());
    cluster.heal();
    cluster.applied(last).await;
    let bytes = reads.bytes.load(Ordering::Relaxed);
    assert!(bytes > FRAMES * FRAME_BYTES / 2, "only {bytes} bytes were read after the replay had begun");
    cluster.stop().await;
}
