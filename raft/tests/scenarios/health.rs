//! Quorum and peer health reporting.

use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::Quorum;
use mq_raft::testkit::{Cluster, Options};

use crate::support::{simulated, soon, until};

const TIMEOUT: Duration = Duration::from_secs(5);

fn all_report(cluster: &Cluster, ids: &[u64], quorum: Quorum) -> bool {
    ids.iter().all(|id| cluster.group(*id).status().quorum == quorum)
}

/// Starts a healthy group and returns it with its member ids, the leader first.
async fn healthy(size: u64, options: Options) -> (tempfile::TempDir, Cluster, Vec<u64>) {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::started(size, dir.path().into(), options).await.expect("starts");
    let mut ids: Vec<_> = (1..=size).collect();
    until("all are healthy", || all_report(&cluster, &ids, Quorum::Reached)).await;
    let (leader, _) = cluster.leader().await;
    ids.sort_by_key(|id| *id != leader);
    (dir, cluster, ids)
}

#[apply(simulated!)]
async fn a_minority_with_the_leader_loses_quorum_and_the_majority_stays_ready_through_its_election() {
    let (_dir, mut cluster, ids) = healthy(5, Options::default()).await;
    let (minority, majority) = ids.split_at(2);
    for one in minority {
        for other in majority {
            cluster.cut(*one, *other);
            cluster.cut(*other, *one);
        }
    }
    let started_at = Instant::now();
    // The majority stays ready only if its election takes less than three seconds.
    while started_at.elapsed() < TIMEOUT {
        let is_ready = all_report(&cluster, majority, Quorum::Reached);
        assert!(is_ready, "flapped after {:?}", started_at.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let unreachable = |id: u64| cluster.group(id).status().unreachable.into_keys().collect::<Vec<_>>();
    let is_reported = || {
        all_report(&cluster, minority, Quorum::Lost)
            && all_report(&cluster, majority, Quorum::Reached)
            && unreachable(minority[1]) == majority
    };
    assert!(is_reported(), "not reported within {TIMEOUT:?}");
    cluster.heal();
    until("all recover", || {
        all_report(&cluster, &ids, Quorum::Reached) && ids.iter().all(|id| unreachable(*id).is_empty())
    })
    .await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn removed_member_reports_removal_even_after_a_restart() {
    let (_dir, mut cluster, ids) = healthy(3, Options::default()).await;
    let started_at = Instant::now();
    cluster.group(ids[0]).remove(ids[2], soon()).await.expect("removed");
    until("the member reports its removal", || all_report(&cluster, &ids[2..], Quorum::Removed)).await;
    assert!(started_at.elapsed() < TIMEOUT);
    cluster.kill(ids[2]).await;
    cluster.start(ids[2]).await.expect("restarts");
    until("the member reports its removal after the restart", || {
        assert!(cluster.group(ids[2]).status().not_ready().is_some());
        all_report(&cluster, &ids[2..], Quorum::Removed)
    })
    .await;
    assert!(all_report(&cluster, &ids[..2], Quorum::Reached));
    cluster.stop().await;
}
