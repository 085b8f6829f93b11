//! A node with a full disk accepts no entries but remains a member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options};
use mq_raft::{CapacityCheck, CapacityExceeded, ProposeError};

use crate::support::{simulated, soon};

#[derive(Default)]
struct FakeCapacity {
    propose: AtomicBool,
    append: AtomicBool,
}

fn check(full: &AtomicBool) -> Result<(), CapacityExceeded> {
    match full.load(Ordering::Relaxed) {
        false => Ok(()),
        true => Err(CapacityExceeded { what: "bytes missing", value: 7, limit: 0 }),
    }
}

impl CapacityCheck for FakeCapacity {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        check(&self.propose)
    }
    fn append(&self) -> Result<(), CapacityExceeded> {
        check(&self.append)
    }
}

#[apply(simulated!)]
async fn full_member_accepts_no_entries_keeps_its_vote_and_catches_up() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    let capacities: Vec<Arc<FakeCapacity>> = (1..=3).map(|_| Arc::default()).collect();
    for (id, capacity) in (1..=3).zip(&capacities) {
        cluster.group(id).set_capacity_check(capacity.clone());
    }
    cluster.propose_anywhere(b"before").await;
    let follower = if leader == 1 { 2 } else { 1 };
    capacities[follower as usize - 1].append.store(true, Ordering::Relaxed);
    let mut last = 0;
    for number in 0..20 {
        last = cluster.propose_anywhere(format!("meanwhile {number}").as_bytes()).await.id.index.0;
    }
    // Wait longer than an election timeout: it still receives heartbeats.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let lagging = cluster.group(follower).status();
    assert!(lagging.last.is_some_and(|index| index.0 < last), "{:?} of {last}", lagging.last);
    assert_eq!(lagging.term, term, "no election");
    assert!(cluster.members[follower as usize - 1].fatal.lock().is_none());

    capacities[follower as usize - 1].append.store(false, Ordering::Relaxed);
    cluster.applied(last).await;

    // A full leader rejects proposals with a typed error, except for commands that free space.
    capacities[leader as usize - 1].propose.store(true, Ordering::Relaxed);
    let group = cluster.group(leader);
    let item = || vec![mq_store::item::EncodedItem::new(1, 0, 1, &[b"x"])];
    let deadline = soon();
    let rejected = group.propose(term, item(), deadline).await.expect_err("disk full");
    assert!(rejected.certainly_not_stored(), "{rejected}");
    assert!(
        matches!(rejected, ProposeError::Busy { what: "bytes missing", value: 7, limit: 0 }),
        "{rejected}"
    );
    group.propose_ignoring_capacity(term, item(), deadline).await.expect("frees space");
    cluster.stop().await;
}
