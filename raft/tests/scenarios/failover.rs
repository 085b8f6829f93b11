//! Failover time, and store time and lease time across a failover.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options};
use mq_runtime::clock::{Clock, ManualClock, SystemClock};

use crate::support::{shorten_timers, simulated};

#[apply(simulated!)]
async fn dead_leader_is_replaced_before_the_election_timeout() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options::default();
    let timer_failover = options.timers.election_max + options.timers.election_min;
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let last = cluster.propose_anywhere(b"before").await;
    cluster.applied(last.id.index.0).await;
    for _ in 0..3 {
        let (leader, term) = cluster.leader().await;
        let killed = Instant::now();
        cluster.kill(leader).await;
        cluster.leader_after(term).await;
        assert!(killed.elapsed() < timer_failover, "replaced after {:?}", killed.elapsed());
        cluster.start(leader).await.expect("restart");
        let again = cluster.propose_anywhere(b"again").await;
        cluster.applied(again.id.index.0).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    cluster.stop().await;
}

#[apply(simulated!)]
async fn graceful_shutdown_transfers_leadership_first() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options::default();
    let timer_failover = options.timers.election_max + options.timers.election_min;
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    cluster.propose(leader, term, b"before").await.expect("acknowledged");
    let group = cluster.group(leader).clone();
    let started_at = Instant::now();
    let stopping = tokio::runtime::Handle::current().spawn(async move { group.shutdown().await });
    let (next, newer) = cluster.leader_after(term).await;
    let gap = started_at.elapsed();
    stopping.await.expect("stopped");
    assert!(next != leader && gap < timer_failover, "transferred after {gap:?}");
    assert!(cluster.member(leader).applied.stopped(), "the state wrote a final checkpoint");
    cluster.propose(next, newer, b"after").await.expect("acknowledged");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn times_are_monotonic_and_lease_time_continues_across_failover() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clock = Arc::new(ManualClock::new(SystemClock.wall_ms()));
    let options = Options { clocks: vec![clock.clone() as Arc<dyn Clock>; 3], ..Options::steady() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let first = cluster.propose_anywhere(b"first").await;
    // A frame in transit while the clock advances would leave its receiver behind.
    cluster.applied(first.id.index.0).await;
    clock.advance(300);
    let (leader, term) = cluster.leader().await;
    cluster.kill(leader).await;
    clock.advance(200);
    cluster.leader_after(term).await;
    let second = cluster.propose_anywhere(b"second").await;
    assert_eq!(second.lease_time, first.lease_time + 500);
    // Restart all members at once: lease time may pause only while none is running.
    cluster.stop().await;
    shorten_timers(&mut cluster);
    for id in 1..=3 {
        cluster.start(id).await.expect("restart");
    }
    let third = cluster.propose_anywhere(b"third").await;
    assert!(third.lease_time >= second.lease_time && third.store_time >= second.store_time);
    cluster.applied(third.id.index.0).await;
    for member in &cluster.members {
        let times = member.applied.times();
        assert_eq!(times.len(), 3);
        assert!(times.is_sorted_by(|a, b| a.0 <= b.0 && a.1 <= b.1), "{times:?}");
    }
    cluster.stop().await;
}

/// The old leader rejects writes from the start of a transfer until the next election.
#[apply(simulated!)]
async fn writes_resume_when_the_target_of_a_transfer_is_cut_off() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let before = cluster.propose_anywhere(b"before").await;
    cluster.applied(before.id.index.0).await;
    let (leader, _) = cluster.leader().await;
    let target = leader % 3 + 1;
    cluster.isolate(target);
    let deadline = Instant::now() + Duration::from_millis(300);
    // The third member may or may not win an election before the deadline.
    cluster.group(leader).transfer_leadership(Some(target), deadline).await.ok();
    let after = cluster.propose_anywhere(b"after").await;
    cluster.heal();
    cluster.applied(after.id.index.0).await;
    assert_eq!(cluster.member(target).applied.items(), ["before", "after"]);
    cluster.stop().await;
}
