//! Term fencing: proposals for an old term are rejected, and no term has two leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{Lost, ProposeError, RaftGroup};
use mq_store::{EncodedItem, Term};

use crate::support::{simulated, soon};

/// Records every (term, leader) pair that a member reports.
async fn record_leaders(group: RaftGroup, stop: Arc<AtomicBool>) -> Vec<(Term, u64)> {
    let mut seen = Vec::new();
    let mut leadership = group.leadership();
    while !stop.load(Ordering::Relaxed) {
        let now = leadership.borrow_and_update().clone();
        if let Some(leader) = now.leader {
            seen.push((now.term, leader.id));
        }
        tokio::time::timeout(Duration::from_millis(20), leadership.changed()).await.ok();
    }
    seen
}

#[apply(simulated!)]
async fn no_term_has_two_leaders_across_partitions() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let stop = Arc::new(AtomicBool::new(false));
    let recorders: Vec<_> = (1..=3)
        .map(|id| {
            tokio::runtime::Handle::current().spawn(record_leaders(cluster.group(id).clone(), stop.clone()))
        })
        .collect();
    let mut term = Term(0);
    for round in 0..3u32 {
        let (leader, at) = cluster.leader_after(term).await;
        term = at;
        cluster.propose_within(leader, term, &round.to_le_bytes(), Duration::from_secs(5)).await.ok();
        cluster.isolate(leader);
        cluster.leader_after(term).await;
        cluster.heal();
    }
    let last = cluster.propose_anywhere(b"last").await.id.index.0;
    cluster.applied(last).await;
    stop.store(true, Ordering::Relaxed);
    let mut leaders = BTreeMap::new();
    for recorder in recorders {
        for (term, leader) in recorder.await.expect("recorder") {
            assert_eq!(*leaders.entry(term).or_insert(leader), leader, "two leaders in term {term}");
        }
    }
    assert!(leaders.len() >= 4, "the leader was changed in each round: {leaders:?}");
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn proposal_for_an_old_term_is_rejected_by_a_reelected_leader() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::steady()).await.expect("three members");
    let (first, old) = cluster.leader().await;
    cluster.group(first).transfer_leadership(None, soon()).await.expect("transferred");
    let (second, middle) = cluster.leader_after(old).await;
    assert_ne!(first, second);
    cluster.group(second).transfer_leadership(Some(first), soon()).await.expect("transferred back");
    let (third, new) = cluster.leader_after(middle).await;
    assert_eq!(third, first);
    for stale in [old, middle] {
        let rejected = cluster.propose(first, stale, b"stale").await.expect_err("an old term");
        assert!(matches!(rejected, ProposeError::NotLeader { .. }), "{rejected}");
        assert!(rejected.certainly_not_stored());
    }
    cluster.propose(first, new, b"new").await.expect("the current term");
    let follower = second;
    let rejected = cluster.propose(follower, new, b"elsewhere").await.expect_err("a follower");
    let ProposeError::NotLeader { leader: Some(leader) } = rejected else { panic!("{rejected}") };
    assert_eq!((leader.id, leader.api_address), (first, format!("api-{first}")));
    let items: Vec<_> = cluster.member(first).applied.items();
    assert_eq!(items, ["new"]);
    cluster.stop().await;
}

#[apply(simulated!)]
async fn without_quorum_proposals_fail_with_typed_errors() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    cluster.isolate(leader);
    let end = Instant::now() + Duration::from_secs(3);
    let mut rejected = false;
    while Instant::now() < end && !rejected {
        let item = EncodedItem::new(1, 0, 1, &[b"lost"]);
        let deadline = Instant::now() + Duration::from_millis(200);
        match cluster.group(leader).propose(term, vec![item], deadline).await {
            Ok(proposed) => panic!("acknowledged without a majority: {proposed:?}"),
            Err(ProposeError::NoQuorum) => rejected = true,
            Err(error) => {
                assert_eq!(error, ProposeError::Unknown(Lost::Deadline), "proposed before the lease expired")
            }
        }
    }
    assert!(rejected, "the leader detects the loss of quorum");
    let barrier = cluster.group(leader).read_barrier(Instant::now() + Duration::from_millis(500)).await;
    barrier.expect_err("no read without a majority");
    cluster.heal();
    let last = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

/// A leader that was paused and deposed finds such responses in its sockets when it resumes.
#[apply(simulated!)]
async fn responses_to_requests_sent_before_a_read_do_not_confirm_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let first = cluster.propose_anywhere(b"first").await;
    cluster.applied(first.id.index.0).await;
    let (leader, term) = cluster.leader().await;
    let faults = |id| cluster.member(id).transport.as_ref().expect("running").faults();
    let followers = || (1..=3).filter(|id| *id != leader);
    let pause = || tokio::time::sleep(Duration::from_millis(60));

    followers().for_each(|id| faults(id).cut(leader));
    let read = async {
        pause().await;
        followers().for_each(|id| faults(leader).cut(id));
        cluster.group(leader).read_barrier(Instant::now() + Duration::from_secs(2)).await
    };
    // The first response commits the entry, so the leader queues a newer request for the second follower that ends at the same entry.
    let release_responses = async {
        pause().await;
        for id in followers() {
            pause().await;
            faults(id).heal();
        }
    };
    let write = tokio::time::timeout(Duration::from_secs(1), cluster.propose(leader, term, b"second"));
    let (_, read, ()) = tokio::join!(write, read, release_responses);
    read.expect_err("no request reached a follower after the read began");
    cluster.heal();
    cluster.stop().await;
}
