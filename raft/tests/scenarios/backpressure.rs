//! Backpressure when senders are ten times faster than the disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Limits, ProposeError, RaftGroup};
use mq_store::{EncodedItem, Term};
use parking_lot::Mutex;

use crate::hooked_fs::{Hook, HookedFs};

/// Throughput of each disk in bytes per second.
const DISK: u64 = 4 << 20;
const BODY: usize = 32 << 10;
const SENDERS: u64 = 256;
const LENGTH: Duration = Duration::from_secs(10);
/// Time for the admission window to adapt to the disks.
const WARM_UP: Duration = Duration::from_secs(3);
/// A broker's longest wait for a commit.
const WAIT: Duration = Duration::from_millis(1_900);

#[derive(Debug, Default)]
struct Slow {
    on: std::sync::atomic::AtomicBool,
}

impl Hook for Slow {
    fn before_sync(&self, bytes: u64) {
        if self.on.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_micros(bytes * 1_000_000 / DISK));
        }
    }
}

#[derive(Default)]
struct Seen {
    offered: AtomicU64,
    busy: AtomicU64,
    late: Mutex<Vec<ProposeError>>,
    acknowledged: Mutex<BTreeSet<u64>>,
    started_at: Mutex<BTreeSet<u64>>,
}

async fn send(group: RaftGroup, term: Term, seen: Arc<Seen>, sender: u64, began: Instant) {
    let mut body = vec![7; BODY];
    for number in (sender..).step_by(usize::try_from(SENDERS).expect("small")) {
        if began.elapsed() > LENGTH {
            return;
        }
        body[..8].copy_from_slice(&number.to_le_bytes());
        let items = vec![EncodedItem::new(1, 0, 1, &[&body])];
        seen.offered.fetch_add(1, Ordering::Relaxed);
        match group.propose(term, items, Instant::now() + WAIT).await {
            Ok(_) => drop(seen.acknowledged.lock().insert(number)),
            Err(error @ ProposeError::Busy { .. }) if error.certainly_not_stored() => {
                seen.busy.fetch_add(1, Ordering::Relaxed);
                // Offer ten times the disk throughput, not as much as this machine can reject.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(error) => {
                if !error.certainly_not_stored() {
                    seen.started_at.lock().insert(number);
                }
                if began.elapsed() > WARM_UP + WAIT {
                    seen.late.lock().push(error);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Every rejection is `Busy` and precedes the proposal, memory stays within the limits, the leader does not
/// change, and every acknowledged item reaches every member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overload_is_rejected_as_busy_and_loses_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let slow = Arc::new(Slow::default());
    let layers = (0..3).map(|_| HookedFs::layer(slow.clone())).collect();
    let options = Options { file_systems: layers, segment_size: 64 << 20, ..Options::default() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    slow.on.store(true, Ordering::Relaxed);
    let (seen, began) = (Arc::new(Seen::default()), Instant::now());
    let senders =
        (0..SENDERS).map(|sender| send(cluster.group(leader).clone(), term, seen.clone(), sender, began));
    let senders = futures::future::join_all(senders);
    tokio::pin!(senders);
    let limits = Limits::default();
    let mut least_window = u64::MAX;
    while tokio::time::timeout(Duration::from_millis(100), &mut senders).await.is_err() {
        for id in 1..=3 {
            let status = cluster.group(id).status();
            assert_eq!(status.term, term, "the leader stays");
            assert!(status.uncommitted_bytes <= limits.uncommitted_bytes as u64, "{status:?}");
            assert!(status.unflushed_bytes <= limits.unflushed_bytes + limits.follower_bytes, "{status:?}");
            if id == leader {
                least_window = least_window.min(status.uncommitted_bytes_max);
            }
        }
    }
    slow.on.store(false, Ordering::Relaxed);
    let (offered, busy) = (seen.offered.load(Ordering::Relaxed), seen.busy.load(Ordering::Relaxed));
    let (acknowledged, started_at) = (seen.acknowledged.lock().clone(), seen.started_at.lock().clone());
    let sent = acknowledged.len() as u64;
    println!(
        "{offered} offered, {sent} acknowledged, {busy} busy, {} unknown, window {least_window}",
        started_at.len()
    );
    assert!(offered >= 5 * sent && busy > 0, "{offered} offered, {sent} acknowledged: no pressure");
    assert!(sent * BODY as u64 >= DISK, "{sent} acknowledged in {LENGTH:?}: hardly any");
    let late = seen.late.lock().clone();
    assert!(late.is_empty(), "{} neither acknowledged nor busy, such as {:?}", late.len(), late.first());
    assert!(least_window < 8 << 20, "the window adapted: {least_window}");

    let last = cluster.propose_anywhere(b"afterwards").await;
    assert_eq!(last.id.term, term, "the leader stayed");
    cluster.applied(last.id.index.0).await;
    for member in &cluster.members {
        let items = member.applied.items();
        let number = |item: &bytes::Bytes| item.first_chunk().map(|first| u64::from_le_bytes(*first));
        let kept: Vec<_> = items.iter().filter(|item| item.len() == BODY).filter_map(number).collect();
        let once: BTreeSet<_> = kept.iter().copied().collect();
        assert_eq!(once.len(), kept.len(), "stored once");
        assert!(
            acknowledged.is_subset(&once),
            "{} of {} are missing",
            acknowledged.difference(&once).count(),
            sent
        );
        assert!(
            once.iter().all(|number| acknowledged.contains(number) || started_at.contains(number)),
            "rejected, stored"
        );
    }
    cluster.stop().await;
}
