//! A node whose disk hangs gives up leadership before any election timer fires.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::ProposeError;
use mq_raft::testkit::{Cluster, Options};
use parking_lot::{Condvar, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::hooked_fs::{Hook, HookedFs};
use crate::support::{simulated, soon};

/// Blocks file syncs while the disk is set to hang.
#[derive(Debug, Default)]
struct Gate {
    hung: Mutex<bool>,
    changed: Condvar,
}

impl Gate {
    fn set(&self, hung: bool) {
        *self.hung.lock() = hung;
        self.changed.notify_all();
    }
}

impl Hook for Gate {
    fn before_sync(&self, _bytes: u64) {
        let mut hung = self.hung.lock();
        while *hung {
            self.changed.wait(&mut hung);
        }
    }
}

/// Starts three members whose disks can be made to hang.
async fn gated_cluster(options: Options) -> (tempfile::TempDir, Vec<Arc<Gate>>, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let gates: Vec<_> = (0..3).map(|_| Arc::new(Gate::default())).collect();
    let hooked = gates.iter().map(|gate| HookedFs::layer(gate.clone()));
    let options = Options { file_systems: hooked.collect(), ..options };
    let cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    (dir, gates, cluster)
}

#[apply(simulated!)]
async fn leader_with_hung_disk_transfers_leadership() {
    let (_dir, gates, mut cluster) = gated_cluster(Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let gate = &gates[usize::try_from(leader - 1).expect("fits in usize")];
    gate.set(true);
    let hung_at = Instant::now();
    // The followers store and commit the entry, but the leader must not apply it before its own flush.
    let result = cluster.propose(leader, term, b"in flight");
    let result = tokio::time::timeout(Duration::from_millis(500), result).await;
    assert!(result.is_err(), "acknowledged before the local disk had it: {result:?}");
    let (next, newer) = cluster.leader_after(term).await;
    assert_ne!(next, leader);
    assert!(hung_at.elapsed() < Duration::from_secs(5), "transferred after {:?}", hung_at.elapsed());
    cluster.propose(next, newer, b"next").await.expect("acknowledged by the other two");
    let items = cluster.member(next).applied.items();
    assert_eq!(items, ["in flight", "next"], "an entry on two members is committed");
    gate.set(false);
    cluster.stop().await;
}

/// A follower acknowledges heartbeats unless its disk hangs.
#[apply(simulated!)]
async fn quorum_with_slow_disks_keeps_its_leader_but_with_hung_disks_does_not() {
    let (_dir, gates, mut cluster) = gated_cluster(Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let others = (1..=3).filter(|id| *id != leader);
    let others: Vec<_> = others.map(|id| &gates[usize::try_from(id - 1).expect("fits in usize")]).collect();
    others.iter().for_each(|gate| gate.set(true));
    let hung_at = Instant::now();
    let mut in_flight = Box::pin(cluster.propose_within(leader, term, b"in flight", Duration::from_secs(5)));
    // Wait twice the lease without any flush.
    let slow = tokio::time::timeout(Duration::from_millis(1_200), &mut in_flight).await;
    assert!(slow.is_err(), "acknowledged without a quorum: {slow:?}");
    let deadline = Instant::now() + Duration::from_millis(400);
    cluster.group(leader).read_barrier(deadline).await.expect("slow follower disks do not block reads");
    tokio::time::sleep((hung_at + Duration::from_millis(3_400)).saturating_duration_since(Instant::now()))
        .await;
    let rejected = cluster.propose_within(leader, term, b"rejected", Duration::from_millis(400)).await;
    assert!(
        matches!(rejected, Err(ProposeError::NoQuorum)),
        "hung disks do not count towards the quorum: {rejected:?}"
    );
    assert!(hung_at.elapsed() < Duration::from_secs(5), "rejected before the followers leave the network");
    others.iter().for_each(|gate| gate.set(false));
    let outcome = in_flight.await;
    assert!(outcome.as_ref().map_or_else(|error| !error.certainly_not_stored(), |_| true), "{outcome:?}");
    cluster.stop().await;
}

/// Even without a transfer target, the Raft port closes after 5 s and the process exits after 10 s.
#[apply(simulated!)]
async fn single_member_with_hung_disk_leaves_the_network_and_stops_in_time() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let gate = Arc::new(Gate::default());
    let options = Options { file_systems: vec![HookedFs::layer(gate.clone())], ..Options::default() };
    let mut cluster = Cluster::started(1, dir.path().to_path_buf(), options).await.expect("one member");
    let (_, term) = cluster.leader().await;
    let address = cluster.address(1);
    let mut connection = TcpStream::connect(&address).await.expect("listens");
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
    gate.set(true);
    let hung_at = Instant::now();
    let result = cluster.propose(1, term, b"in flight");
    let result = tokio::time::timeout(Duration::from_millis(100), result).await;
    assert!(result.is_err(), "acknowledged with a hung disk: {result:?}");
    let limit = Duration::from_secs(15);
    let (mut closed_after, mut stopped_after, mut bytes) = (None, None, [0; 256]);
    while stopped_after.is_none() && hung_at.elapsed() < limit {
        if closed_after.is_none() && TcpStream::connect(&address).await.is_err() {
            closed_after = Some(hung_at.elapsed());
        }
        stopped_after = cluster.member(1).fatal.lock().as_ref().map(|_| hung_at.elapsed());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let closed_after = closed_after.expect("the Raft port closes before the group stops");
    let stopped_after = stopped_after.expect("the group stops");
    assert!(
        closed_after > Duration::from_secs(4) && closed_after < Duration::from_secs(7),
        "port closed after {closed_after:?}"
    );
    assert!(
        stopped_after > Duration::from_secs(9) && stopped_after < Duration::from_secs(13),
        "stopped after {stopped_after:?}"
    );
    // Read the HTTP/2 SETTINGS frame, then the end of the stream.
    while tokio::time::timeout(limit, connection.read(&mut bytes))
        .await
        .expect("the connection closes")
        .is_ok_and(|len| len > 0)
    {}
    gate.set(false);
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_shutdown_that_times_out_panics_no_request() {
    let (_dir, gates, mut cluster) = gated_cluster(Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let follower = leader % 3 + 1;
    let gate = &gates[usize::try_from(follower - 1).expect("fits in usize")];
    // The follower's core waits for the sync of its vote, and the new leader's requests wait for the core.
    gate.set(true);
    cluster.group(leader).transfer_leadership(Some(follower % 3 + 1), soon()).await.expect("transferred");
    cluster.leader_after(term).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    tokio::join!(cluster.group(follower).shutdown(), async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        gate.set(false);
    });
    tokio::time::sleep(Duration::from_secs(2)).await;
    // `simulated!` fails the test if a task has panicked.
    cluster.stop().await;
}
