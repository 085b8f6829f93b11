//! When the proposer starts a frame.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Limits, Timers};
use mq_store::EncodedItem;
use mq_timing::NEVER;

use crate::hooked_fs::{Hook, HookedFs};
use crate::support::soon;

#[derive(Debug, Default)]
struct PausedDisk(AtomicBool);

impl Hook for PausedDisk {
    fn before_sync(&self, _: u64) {
        while self.0.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_commit_delays_neither_a_second_frame_nor_a_full_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = Arc::new(PausedDisk::default());
    // A batch waits for a heartbeat interval at most, which must not be the reason for a frame here.
    let [heartbeat, election_min, election_max, quorum_loss_probe] =
        [1, 3, 6, 12].map(|factor| NEVER * factor);
    let options = Options {
        file_systems: vec![HookedFs::layer(disk.clone())],
        timers: Timers { heartbeat, election_min, election_max, quorum_loss_probe, ..Timers::test() },
        limits: Limits { batch_items: 4, ..Limits::default() },
        ..Options::default()
    };
    let mut cluster = Cluster::started(1, dir.path().to_path_buf(), options).await.expect("one member");
    let (leader, term) = cluster.leader().await;
    let (group, log) = (cluster.group(leader).clone(), cluster.logs().remove(0));
    let deadline = soon();

    disk.0.store(true, Ordering::Relaxed);
    let (mut proposals, mut frames) = (Vec::new(), 0);
    for requests in [1, 1, 4] {
        let last = log.last();
        for _ in 0..requests {
            let mut proposal =
                Box::pin(group.propose(term, vec![EncodedItem::new(1, 0, 1, &[b"x"])], deadline));
            assert!(futures::poll!(&mut proposal).is_pending());
            proposals.push(proposal);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        while log.last() == last && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        frames += usize::from(log.last() != last);
    }
    disk.0.store(false, Ordering::Relaxed);
    assert_eq!(frames, 3);
    futures::future::try_join_all(proposals).await.expect("committed");
    cluster.stop().await;
}
