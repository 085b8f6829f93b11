//! Backpressure and fairness when senders are faster than the disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Limits, Lost, ProposeError, RaftGroup};
use mq_store::{EncodedItem, Term};
use parking_lot::Mutex;

use crate::hooked_fs::{Hook, HookedFs};
use crate::support::simulated;

/// Throughput of each disk.
const DISK_BYTES_PER_SECOND: u64 = 4 << 20;
const BODY_LEN: usize = 32 << 10;
const SENDERS: u64 = 1_024;
/// Time for the window to adapt to the disks.
const WARM_UP: Duration = Duration::from_secs(3);
const RUN_TIME: Duration = Duration::from_secs(10);
/// A broker's longest wait for a commit.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(1_900);

#[derive(Debug, Default)]
struct SlowDisk {
    enabled: std::sync::atomic::AtomicBool,
}

impl Hook for SlowDisk {
    fn before_sync(&self, bytes: u64) {
        if self.enabled.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_micros(bytes * 1_000_000 / DISK_BYTES_PER_SECOND));
        }
    }
}

#[derive(Default)]
struct Outcomes {
    latencies: Mutex<Vec<Duration>>,
    busy: AtomicU64,
    late_errors: Mutex<Vec<ProposeError>>,
    acknowledged: Mutex<BTreeSet<u64>>,
    unknown: Mutex<BTreeSet<u64>>,
}

async fn send(group: RaftGroup, term: Term, outcomes: Arc<Outcomes>, sender: u64, started_at: Instant) {
    let mut body = vec![7; BODY_LEN];
    for number in (sender..).step_by(usize::try_from(SENDERS).expect("fits in usize")) {
        if started_at.elapsed() > RUN_TIME {
            return;
        }
        body[..8].copy_from_slice(&number.to_le_bytes());
        let items = vec![EncodedItem::new(1, 0, 1, &[&body])];
        let sent_at = Instant::now();
        match group.propose_from(1, term, items, sent_at + COMMIT_TIMEOUT).await {
            Ok(_) => {
                outcomes.acknowledged.lock().insert(number);
                outcomes.latencies.lock().push(sent_at.elapsed());
            }
            Err(error @ ProposeError::Busy { .. }) if error.certainly_not_stored() => {
                outcomes.busy.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(error) => {
                // The short lease can lapse until the window has adapted.
                assert!(
                    matches!(error, ProposeError::NoQuorum | ProposeError::Unknown(Lost::Deadline)),
                    "{error:?}"
                );
                if !error.certainly_not_stored() {
                    outcomes.unknown.lock().insert(number);
                }
                if started_at.elapsed() > WARM_UP + COMMIT_TIMEOUT {
                    outcomes.late_errors.lock().push(error);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Makes small proposals beside the flood, as another source and as commands in turn, and returns the sorted latencies.
async fn propose_quietly(group: RaftGroup, term: Term, started_at: Instant) -> Vec<Duration> {
    tokio::time::sleep(WARM_UP).await;
    let mut latencies = Vec::new();
    for is_command in [true, false].into_iter().cycle().take_while(|_| started_at.elapsed() < RUN_TIME) {
        let (items, sent_at) = (vec![EncodedItem::new(1, 0, 1, &[b"quiet"])], Instant::now());
        let result = match is_command {
            true => group.propose(term, items, sent_at + COMMIT_TIMEOUT).await,
            false => group.propose_from(2, term, items, sent_at + COMMIT_TIMEOUT).await,
        };
        result.expect("only the flood is rejected");
        latencies.push(sent_at.elapsed());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    latencies.sort();
    latencies
}

/// Every rejection is `Busy` and precedes the proposal, memory stays within the limits, the leader does not
/// change, every acknowledged item reaches every member, and other proposals overtake the flood.
#[apply(simulated!)]
async fn overload_is_rejected_as_busy_and_loses_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let slow = Arc::new(SlowDisk::default());
    let file_systems = (0..3).map(|_| HookedFs::layer(slow.clone())).collect();
    let options = Options { file_systems, segment_size: 64 << 20, ..Options::default() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    slow.enabled.store(true, Ordering::Relaxed);
    let (outcomes, started_at) = (Arc::new(Outcomes::default()), Instant::now());
    let senders = (0..SENDERS)
        .map(|sender| send(cluster.group(leader).clone(), term, outcomes.clone(), sender, started_at));
    let quiet = propose_quietly(cluster.group(leader).clone(), term, started_at);
    let senders = futures::future::join(futures::future::join_all(senders), quiet);
    tokio::pin!(senders);
    let limits = Limits::default();
    let quiet = loop {
        if let Ok((_, quiet)) = tokio::time::timeout(Duration::from_millis(100), &mut senders).await {
            break quiet;
        }
        for id in 1..=3 {
            let status = cluster.group(id).status();
            assert_eq!(status.term, term, "the leader does not change");
            assert!(status.uncommitted_bytes <= limits.uncommitted_bytes as u64, "{status:?}");
            assert!(status.unflushed_bytes <= limits.unflushed_bytes + limits.follower_bytes, "{status:?}");
        }
    };
    slow.enabled.store(false, Ordering::Relaxed);
    let (busy, mut latencies) = (outcomes.busy.load(Ordering::Relaxed), outcomes.latencies.lock().clone());
    latencies.sort();
    let median = latencies[latencies.len() / 2];
    let (acknowledged, unknown) = (outcomes.acknowledged.lock().clone(), outcomes.unknown.lock().clone());
    let sent = acknowledged.len() as u64;
    println!("{sent} acknowledged in {median:?}, {busy} busy, {} unknown; quiet {quiet:?}", unknown.len());
    assert!(busy >= 4 * sent, "{busy} busy, {sent} acknowledged: no overload");
    assert!(10 * quiet[quiet.len() / 2] <= median && 4 * quiet[quiet.len() * 9 / 10] <= median);
    assert!(sent * BODY_LEN as u64 >= DISK_BYTES_PER_SECOND, "only {sent} acknowledged");
    let late_errors = outcomes.late_errors.lock().clone();
    assert!(
        late_errors.is_empty(),
        "{} neither acknowledged nor busy, such as {:?}",
        late_errors.len(),
        late_errors.first()
    );

    let last = cluster.propose_anywhere(b"afterwards").await;
    assert_eq!(last.id.term, term, "the leader did not change");
    cluster.applied(last.id.index.0).await;
    for member in &cluster.members {
        let items = member.applied.items();
        let number = |item: &bytes::Bytes| item.first_chunk().map(|first| u64::from_le_bytes(*first));
        let stored: Vec<_> = items.iter().filter(|item| item.len() == BODY_LEN).filter_map(number).collect();
        let unique: BTreeSet<_> = stored.iter().copied().collect();
        assert_eq!(unique.len(), stored.len(), "no item is stored twice");
        assert!(
            acknowledged.is_subset(&unique),
            "{} of {} are missing",
            acknowledged.difference(&unique).count(),
            sent
        );
        assert!(
            unique.iter().all(|number| acknowledged.contains(number) || unknown.contains(number)),
            "a rejected proposal was stored"
        );
    }
    cluster.stop().await;
}
