//! Members on disks that lose unsynced writes.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{Fatal, RaftGroup};
use mq_store::EncodedItem;
use mq_store::fs::{CrashingFs, Failure, FileSystem};

use crate::support::{soon, until};

fn options(disks: &[CrashingFs]) -> Options {
    let file_systems = disks.iter().map(|disk| Arc::new(disk.clone()) as Arc<dyn FileSystem>).collect();
    Options { file_systems, ..Options::default() }
}

/// Proposes at the leader until `stop` is set, and returns the acknowledged bodies. Updates `count` as it goes.
async fn load(
    groups: [RaftGroup; 3],
    name: String,
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let group = groups.iter().find(|group| group.leadership().borrow().ready).unwrap_or(&groups[0]);
        let term = group.leadership().borrow().term;
        let body = format!("{name}-{number}");
        let item = EncodedItem::new(1, 0, 1, &[body.as_bytes()]);
        let deadline = Instant::now() + Duration::from_secs(1);
        if group.propose(term, vec![item], deadline).await.is_ok() {
            acknowledged.push(body);
            count.fetch_add(1, Ordering::Relaxed);
        } else {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost_when_all_members_lose_power() {
    let mut disks: Vec<_> = (0..3).map(|_| CrashingFs::new()).collect();
    let mut cluster =
        Cluster::started(3, PathBuf::from("/data"), options(&disks)).await.expect("three members");
    let mut acknowledged = Vec::new();
    for round in 0..3u64 {
        cluster.leader().await;
        let groups = [1, 2, 3].map(|id| cluster.group(id).clone());
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicU64::new(0));
        let loads: Vec<_> = (0..8)
            .map(|worker| {
                load(groups.clone(), format!("{round}-{worker}"), Arc::clone(&count), Arc::clone(&stop))
            })
            .map(|load| tokio::runtime::Handle::current().spawn(load))
            .collect();
        let end = soon();
        while count.load(Ordering::Relaxed) < 60 + 40 * round {
            assert!(Instant::now() < end, "round {round}: only {count:?} acknowledgements");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Kill first, then cut the power, which discards the page cache.
        for (position, disk) in disks.iter_mut().enumerate() {
            let seed = 100 * round + position as u64;
            *disk = if round == 1 { disk.kill().power_cut(seed) } else { disk.power_cut(seed) };
        }
        stop.store(true, Ordering::Relaxed);
        drop(groups);
        let before = acknowledged.len();
        for load in loads {
            acknowledged.extend(load.await.expect("load"));
        }
        assert!(acknowledged.len() > before, "the power was cut under load");
        cluster.stop().await;
        for (position, disk) in disks.iter().enumerate() {
            let id = position as u64 + 1;
            cluster.set_file_system(id, Arc::new(disk.clone()));
            cluster.start(id).await.unwrap_or_else(|e| panic!("round {round}, member {id}: {e}"));
        }
    }
    let last = cluster.propose_anywhere(b"last").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    for member in &cluster.members {
        let items: std::collections::BTreeSet<_> = member.applied.items().into_iter().collect();
        for body in &acknowledged {
            assert!(items.contains(body.as_bytes()), "{body} is lost");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_leader_with_code_70_and_the_others_elect() {
    let disks: Vec<_> = (0..3).map(|_| CrashingFs::new()).collect();
    let mut cluster =
        Cluster::started(3, PathBuf::from("/data"), options(&disks)).await.expect("three members");
    cluster.propose_anywhere(b"before").await;
    let (leader, term) = cluster.leader().await;
    disks[usize::try_from(leader - 1).expect("fits in usize")].fail(Failure::ForEver(0));
    let failed = cluster.propose_within(leader, term, b"during", Duration::from_secs(5)).await;
    failed.expect_err("the local sync failed");
    let (next, _) = cluster.leader_after(term).await;
    assert_ne!(next, leader);
    until("the old leader stops", || cluster.member(leader).fatal.lock().is_some()).await;
    let fatal = cluster.member(leader).fatal.lock().clone().expect("reported");
    assert!(matches!(fatal, Fatal::Disk { .. }) && fatal.exit().code() == 70, "{fatal}");
    cluster.propose_anywhere(b"after").await;
    cluster.stop().await;
}

/// The process must not keep running without its Raft core.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_the_core_ends_the_group_and_the_others_elect() {
    let disks: Vec<_> = (0..3).map(|_| CrashingFs::new()).collect();
    let mut cluster =
        Cluster::started(3, PathBuf::from("/data"), options(&disks)).await.expect("three members");
    cluster.propose_anywhere(b"before").await;
    let (leader, term) = cluster.leader().await;
    cluster.group(leader).panic_core().await;
    let (next, _) = cluster.leader_after(term).await;
    assert_ne!(next, leader);
    cluster.propose_anywhere(b"after").await;
    until("the old leader stops", || cluster.member(leader).fatal.lock().is_some()).await;
    let fatal = cluster.member(leader).fatal.lock().clone().expect("reported");
    assert!(matches!(fatal, Fatal::Internal { .. }), "{fatal}");
    cluster.stop().await;
}
