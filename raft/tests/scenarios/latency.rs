//! Each timer profile keeps its leader, and replaces a dead one, at the round trips it is documented for.

use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::Timers;
use mq_raft::testkit::{Cluster, Options};
use mq_store::Term;

use crate::support::simulated;

/// Returns whether the leader of `term` stays for five idle seconds and then serves a read and a write.
async fn stays_leader(cluster: &Cluster, leader: u64, term: Term) -> bool {
    tokio::time::sleep(Duration::from_secs(5)).await;
    let deadline = Instant::now() + Duration::from_secs(3);
    cluster.views().iter().all(|(_, view)| view.term == term)
        && cluster.group(leader).read_barrier(deadline).await.is_ok()
        && cluster.propose_anywhere(b"second").await.id.term == term
}

async fn assert_stable_and_fails_over(timers: Timers, round_trip: Duration) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options { timers, ..Options::default() };
    let mut cluster = Cluster::new(3, dir.path().to_path_buf(), options).await.expect("ports");
    for id in 1..=3 {
        let transport = cluster.member(id).transport.as_ref().expect("bound");
        (1..=3).for_each(|to| transport.faults().delay(to, round_trip / 2));
        cluster.start(id).await.expect("starts");
    }
    cluster.propose_anywhere(b"first").await;
    let (leader, term) = cluster.leader().await;
    assert!(stays_leader(&cluster, leader, term).await, "unstable in term {term}: {:?}", cluster.views());

    cluster.kill(leader).await;
    cluster.leader_after(term).await;
    assert!(cluster.propose_anywhere(b"third").await.id.term > term);
    cluster.stop().await;
}

#[apply(simulated!)]
async fn default_timers_work_at_40_ms() {
    assert_stable_and_fails_over(Timers::lan(), Duration::from_millis(40)).await;
}

#[apply(simulated!)]
async fn default_timers_work_at_100_ms() {
    assert_stable_and_fails_over(Timers::lan(), Duration::from_millis(100)).await;
}

#[apply(simulated!)]
async fn wan_timers_work_at_250_ms() {
    assert_stable_and_fails_over(Timers::wan(), Duration::from_millis(250)).await;
}
