//! A node whose disk hangs gives up leadership before any election timer fires.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_raft::ProposeError;
use mq_raft::testkit::{Cluster, Options};
use mq_store::EncodedItem;
use parking_lot::{Condvar, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::hooked_fs::{Hook, HookedFs};

/// Blocks file syncs while the disk is set to hang.
#[derive(Debug, Default)]
struct Gate {
    hangs: Mutex<bool>,
    changed: Condvar,
}

impl Gate {
    fn set(&self, hangs: bool) {
        *self.hangs.lock() = hangs;
        self.changed.notify_all();
    }
}

impl Hook for Gate {
    fn before_sync(&self, _bytes: u64) {
        let mut hangs = self.hangs.lock();
        while *hangs {
            self.changed.wait(&mut hangs);
        }
    }
}

/// Three members, each behind a gate in front of its disk.
async fn gated() -> (tempfile::TempDir, Vec<Arc<Gate>>, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let gates: Vec<_> = (0..3).map(|_| Arc::new(Gate::default())).collect();
    let layers = gates.iter().map(|gate| HookedFs::layer(gate.clone()));
    let options = Options { file_systems: layers.collect(), ..Options::default() };
    let cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    (dir, gates, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_hung_disk_transfers_leadership() {
    let (_kept, gates, mut cluster) = gated().await;
    let (leader, term) = cluster.leader().await;
    let gate = &gates[usize::try_from(leader - 1).expect("small")];
    gate.set(true);
    let hung = Instant::now();
    // The others store and commit it, but the leader may not apply what its own disk does not have.
    let result = cluster.propose(leader, term, b"in flight");
    let result = tokio::time::timeout(Duration::from_millis(500), result).await;
    assert!(result.is_err(), "acknowledged before the local disk had it: {result:?}");
    let (next, newer) = cluster.leader_after(term).await;
    assert_ne!(next, leader);
    assert!(hung.elapsed() < Duration::from_secs(5), "transferred after {:?}", hung.elapsed());
    cluster.propose(next, newer, b"next").await.expect("acknowledged by the other two");
    let items = cluster.member(next).applied.items();
    assert_eq!(items, ["in flight", "next"], "an entry on two members is committed");
    gate.set(false);
    cluster.stop().await;
}

/// Heartbeat responses wait for the disk only if it hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_with_slow_disks_keeps_its_leader_but_with_hung_disks_does_not() {
    let (_kept, gates, mut cluster) = gated().await;
    let (leader, term) = cluster.leader().await;
    let others = (1..=3).filter(|id| *id != leader);
    let others: Vec<_> = others.map(|id| &gates[usize::try_from(id - 1).expect("small")]).collect();
    others.iter().for_each(|gate| gate.set(true));
    let hung = Instant::now();
    let mut in_flight = Box::pin(cluster.propose(leader, term, b"in flight"));
    // Wait twice the lease without any flush.
    let slow = tokio::time::timeout(Duration::from_millis(1_200), &mut in_flight).await;
    assert!(slow.is_err(), "no majority has it: {slow:?}");
    let result = Instant::now();
    let read = cluster.group(leader).read_barrier(result + Duration::from_millis(400)).await;
    assert!(
        read.is_ok(),
        "the others follow, only their disks are late: {read:?} after {:?}",
        result.elapsed()
    );
    tokio::time::sleep((hung + Duration::from_millis(3_400)).saturating_duration_since(Instant::now())).await;
    let (late, items) = (Instant::now(), vec![EncodedItem::new(1, 0, 1, &[b"rejected"])]);
    let rejected = cluster.group(leader).propose(term, items, late + Duration::from_millis(400)).await;
    assert!(matches!(rejected, Err(ProposeError::NoQuorum)), "disks that hang are no majority: {rejected:?}");
    assert!(hung.elapsed() < Duration::from_secs(5), "before they leave the network");
    others.iter().for_each(|gate| gate.set(false));
    let outcome = in_flight.await;
    assert!(outcome.as_ref().map_or_else(|error| !error.certainly_not_stored(), |_| true), "{outcome:?}");
    cluster.stop().await;
}

/// Even without a transfer target, the Raft port closes after 5 s and the process exits after 10 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_with_hung_disk_leaves_the_network_and_stops_in_time() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let gate = Arc::new(Gate::default());
    let options = Options { file_systems: vec![HookedFs::layer(gate.clone())], ..Options::default() };
    let mut cluster = Cluster::started(1, dir.path().to_path_buf(), options).await.expect("one member");
    let (_, term) = cluster.leader().await;
    let address = cluster.address(1);
    let mut open = TcpStream::connect(&address).await.expect("listens");
    open.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
    gate.set(true);
    let hung = Instant::now();
    let result = cluster.propose(1, term, b"in flight");
    let result = tokio::time::timeout(Duration::from_millis(100), result).await;
    assert!(result.is_err(), "its disk hangs: {result:?}");
    let limit = Duration::from_secs(15);
    let (mut silent, mut ended, mut bytes) = (None, None, [0; 256]);
    while ended.is_none() && hung.elapsed() < limit {
        if silent.is_none() && TcpStream::connect(&address).await.is_err() {
            silent = Some(hung.elapsed());
        }
        ended = cluster.member(1).fatal.lock().as_ref().map(|_| hung.elapsed());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let silent = silent.expect("the Raft port is gone before the process");
    let ended = ended.expect("the group stops");
    assert!(silent > Duration::from_secs(4) && silent < Duration::from_secs(7), "silent after {silent:?}");
    assert!(ended > Duration::from_secs(9) && ended < Duration::from_secs(13), "ended after {ended:?}");
    // The settings frame of HTTP/2, then the end.
    while tokio::time::timeout(limit, open.read(&mut bytes)).await.expect("it ends").is_ok_and(|len| len > 0)
    {
    }
    gate.set(false);
    cluster.stop().await;
}
