//! Membership changes in running groups: each step is either safe or rejected with a specific error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{GroupState, Leadership, MemberError, TransferError};
use mq_store::Term;
use mq_store::fs::{CrashingFs, FileSystem};
use mq_timing::NEVER;

use crate::support::{restart_with_short_timers, shorten_timers, simulated, soon, until, voters};

async fn started(n: u64, dir: &tempfile::TempDir, options: Options) -> Cluster {
    let cluster = Cluster::started(n, dir.path().to_path_buf(), options).await.expect("all members start");
    let first = cluster.propose_anywhere(b"first").await.id.index.0;
    cluster.applied(first).await;
    cluster
}

fn others(n: u64, leader: u64) -> Vec<u64> {
    (1..=n).filter(|id| *id != leader).collect()
}

#[apply(simulated!)]
async fn removed_member_counts_for_neither_commits_nor_elections() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::steady()).await;
    let (leader, term) = cluster.leader().await;
    let [removed, kept] = others(3, leader)[..] else { panic!("three members") };
    cluster.group(leader).remove(removed, soon()).await.expect("a quorum remains");
    assert_eq!(voters(&cluster, leader), BTreeSet::from([leader, kept]));
    cluster.propose(leader, term, b"by the two that are left").await.expect("acknowledged");
    // The removed member and the leader would be a quorum of the old membership.
    cluster.kill(kept).await;
    let result =
        cluster.propose_within(leader, term, b"not by the removed one", Duration::from_secs(1)).await;
    assert!(result.is_err(), "acknowledged with a removed member: {result:?}");
    // After a restart it still has the old membership and tries to campaign.
    cluster.kill(removed).await;
    shorten_timers(&mut cluster);
    cluster.start(removed).await.expect("its directory is intact");
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_millis(2500) {
        assert!(
            cluster.views().iter().all(|(id, view)| *id != removed || !view.me),
            "the removed member became leader"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.start(kept).await.expect("restart");
    let (leader, _) = cluster.leader().await;
    assert_ne!(leader, removed);
    cluster.propose_anywhere(b"again by the two").await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn change_that_would_lose_quorum_is_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::steady()).await;
    let (leader, term) = cluster.leader().await;
    let [up, down] = others(3, leader)[..] else { panic!("three members") };
    let rejected = cluster.group(up).remove(down, soon()).await.expect_err("not the leader");
    assert!(
        matches!(rejected, MemberError::NotLeader { leader: Some(ref l) } if l.id == leader),
        "{rejected}"
    );
    let rejected =
        cluster.group(leader).remove(leader, soon()).await.expect_err("the leader cannot be removed");
    assert_eq!(rejected, MemberError::Leads { id: leader });
    cluster.kill(down).await;
    tokio::time::sleep(Options::steady().timers.election_max * 2 + Duration::from_millis(100)).await;
    for rejected in
        [cluster.group(leader).remove(up, soon()).await, cluster.group(leader).demote(up, soon()).await]
    {
        assert_eq!(rejected, Err(MemberError::MajorityAtRisk { current: 1, voters: 2, needed: 2 }));
    }
    assert_eq!(voters(&cluster, leader), BTreeSet::from([1, 2, 3]));
    cluster.group(leader).remove(down, soon()).await.expect("the failed member can be removed");
    cluster.propose(leader, term, b"of two").await.expect("acknowledged");
    cluster.group(leader).remove(up, soon()).await.expect("down to one");
    cluster.propose(leader, term, b"of one").await.expect("acknowledged");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_is_promoted_only_when_caught_up() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut options = Options::steady();
    options.limits.apply_lag = 8;
    let mut cluster = started(3, &dir, options).await;
    let (leader, term) = cluster.leader().await;
    let learner = others(3, leader)[1];
    cluster.group(leader).demote(learner, soon()).await.expect("a quorum remains");
    until("the member is a learner", || cluster.group(learner).status().state == GroupState::Learner).await;
    cluster.cut(leader, learner);
    for number in 0..20u8 {
        cluster.propose(leader, term, &[number]).await.expect("acknowledged by the other members");
    }
    let rejected = cluster.group(leader).promote(learner, soon()).await.expect_err("the learner lags");
    let MemberError::TargetBehind { id, behind, limit } = rejected else { panic!("{rejected}") };
    assert!(id == learner && behind > limit && limit == 8, "{behind} of {limit}");
    cluster.heal();
    let last = cluster.propose(leader, term, b"after").await.expect("acknowledged").id.index.0;
    cluster.applied(last).await;
    let group = cluster.group(leader);
    let deadline = soon();
    while let Err(rejected) = group.promote(learner, soon()).await {
        let retryable =
            matches!(rejected, MemberError::TargetBehind { .. } | MemberError::TargetSilent { .. });
        assert!(retryable && Instant::now() < deadline, "{rejected}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(voters(&cluster, leader), BTreeSet::from([1, 2, 3]));
    // Its vote counts: with the third member down, the quorum needs it.
    cluster.kill(others(3, leader)[0]).await;
    cluster.propose_anywhere(b"with its vote").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_are_each_applied_or_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(5, &dir, Options::steady()).await;
    let (leader, _) = cluster.leader().await;
    let targets = others(5, leader);
    let steps = targets.iter().map(|id| cluster.group(leader).demote(*id, soon()));
    let outcomes = futures::future::join_all(steps).await;
    let demoted: BTreeSet<_> =
        targets.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok()).map(|(id, _)| *id).collect();
    assert!(!demoted.is_empty(), "{outcomes:?}");
    for rejected in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
        assert!(rejected.certainly_not_changed(), "{rejected}");
    }
    let remaining: BTreeSet<_> = (1..=5).filter(|id| !demoted.contains(id)).collect();
    assert_eq!(voters(&cluster, leader), remaining);
    let last = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn leadership_transfer_requires_a_caught_up_target() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::steady()).await;
    let (leader, term) = cluster.leader().await;
    let [lagging, caught_up] = others(3, leader)[..] else { panic!("three members") };
    cluster.cut(leader, lagging);
    cluster.propose(leader, term, b"not on all").await.expect("acknowledged by two");
    for (target, wait) in [(lagging, 300), (9, 100)] {
        let deadline = Instant::now() + Duration::from_millis(wait);
        let rejected = cluster.group(leader).transfer_leadership(Some(target), deadline).await;
        let Err(TransferError::NoTarget(reason)) = rejected else { panic!("{rejected:?}") };
        assert!(reason.contains(&format!("node {target}")), "{reason}");
    }
    let started_at = Instant::now();
    cluster.propose(leader, term, b"it still leads").await.expect("acknowledged");
    cluster.heal();
    cluster
        .group(leader)
        .transfer_leadership(Some(caught_up), soon())
        .await
        .expect("the target is caught up");
    cluster.propose_anywhere(b"the next one").await;
    assert!(started_at.elapsed() < Duration::from_secs(2), "interrupted for {:?}", started_at.elapsed());
    assert_eq!(cluster.leader_after(term).await.0, caught_up);
    cluster.stop().await;
}

/// The third voter never campaigns, so the former leader must.
#[apply(simulated!)]
async fn proposals_resume_when_the_target_fails_during_a_transfer() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let [passive, target] = others(3, leader)[..] else { panic!("three members") };
    let timers = &mut cluster.members[usize::try_from(passive - 1).expect("fits in usize")].config.timers;
    (timers.election_min, timers.election_max, timers.quorum_loss_probe) = (NEVER, NEVER * 2, NEVER * 4);
    cluster.kill(passive).await;
    cluster.start(passive).await.expect("restarts");
    cluster.applied(cluster.propose_anywhere(b"before").await.id.index.0).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    cluster.isolate(target);
    let started_at = Instant::now();
    let outcome = cluster.group(leader).transfer_leadership(Some(target), soon()).await;
    assert!(matches!(outcome, Err(TransferError::NoTarget(_))), "{outcome:?}");
    cluster.propose_anywhere(b"resumed").await;
    assert!(started_at.elapsed() < Duration::from_secs(2), "interrupted for {:?}", started_at.elapsed());
    assert_eq!(cluster.leader_after(term).await.0, leader);
    cluster.stop().await;
}

/// An unresponsive target must not block proposals until the deadline, whether it failed recently or long
/// ago.
#[apply(simulated!)]
async fn proposals_continue_while_a_transfer_waits_for_its_target() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let lagging = others(3, leader)[0];
    cluster.cut(leader, lagging);
    cluster.propose(leader, term, b"not on all").await.expect("acknowledged by two");
    let (deadline, mut still_waiting) = (soon(), false);
    // A transfer gives up on a target that responded within the lease, and afterwards waits for it.
    while !still_waiting {
        let started_at = Instant::now();
        assert!(started_at < deadline, "every transfer blocked proposals");
        let transfer = cluster.group(leader).transfer_leadership(Some(lagging), started_at + NEVER);
        let mut proposal = Box::pin(cluster.propose_anywhere(b"meanwhile"));
        tokio::select! {
            biased;
            rejected = transfer => {
                assert!(matches!(rejected, Err(TransferError::NoTarget(_))), "{rejected:?}");
                proposal.await;
            }
            _ = &mut proposal => still_waiting = true,
        }
        let gap = started_at.elapsed();
        assert!(gap < Duration::from_secs(2), "interrupted for {gap:?}");
    }
    let rejected = cluster.group(leader).transfer_leadership(Some(lagging), Instant::now()).await;
    assert!(matches!(rejected, Err(TransferError::NoTarget(_))), "{rejected:?}");
    cluster.stop().await;
}

/// In an idle group a dead member has the whole log, too.
#[apply(simulated!)]
async fn leadership_is_not_transferred_to_a_dead_member() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::steady()).await;
    let (leader, term) = cluster.leader().await;
    let [dead, alive] = others(3, leader)[..] else { panic!("three members") };
    cluster.kill(dead).await;
    tokio::time::sleep(Options::steady().timers.election_max + Duration::from_millis(100)).await;
    let rejected = cluster.group(leader).transfer_leadership(Some(dead), Instant::now()).await;
    assert!(matches!(rejected, Err(TransferError::NoTarget(_))), "{rejected:?}");
    cluster.group(leader).transfer_leadership(None, soon()).await.expect("the other follower is caught up");
    assert_eq!(cluster.leader_after(term).await.0, alive);
    cluster.stop().await;
}

/// Uses in-memory disks, because other tests keep the real one busy. `mqjepsen gaps` measures the gap on real
/// disks.
#[apply(simulated!)]
async fn a_planned_stop_interrupts_for_less_than_300_ms() {
    let file_systems = (0..3).map(|_| Arc::new(CrashingFs::new()) as Arc<dyn FileSystem>).collect();
    let options = Options { file_systems, ..Options::default() };
    let mut cluster = Cluster::started(3, "/data".into(), options).await.expect("all members start");
    let first = cluster.propose_anywhere(b"first").await.id.index.0;
    cluster.applied(first).await;
    let mut gaps = Vec::new();
    for round in 0..5u8 {
        let (leader, term) = cluster.leader().await;
        cluster.propose(leader, term, &[round]).await.expect("acknowledged");
        let before = Instant::now();
        let group = cluster.group(leader).clone();
        let stopping = tokio::runtime::Handle::current().spawn(async move { group.shutdown().await });
        let (next, newer) = cluster.leader_after(term).await;
        cluster.propose(next, newer, b"by the next").await.expect("acknowledged");
        gaps.push(before.elapsed());
        stopping.await.expect("stopped");
        cluster.shutdown(leader).await;
        cluster.start(leader).await.expect("restart");
        let last = cluster.propose_anywhere(b"all are back").await.id.index.0;
        cluster.applied(last).await;
    }
    gaps.sort();
    println!("gaps of planned stops: {gaps:?}");
    assert!(gaps[4] < Duration::from_millis(300), "{gaps:?}");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn isolated_member_rejoins_without_a_leader_change() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(3, &dir, Options::steady()).await;
    let (leader, term) = cluster.leader().await;
    let isolated = others(3, leader)[0];
    restart_with_short_timers(&mut cluster, isolated).await;
    cluster.isolate(isolated);
    for number in 0..20u8 {
        cluster.propose(leader, term, &[number]).await.expect("acknowledged by the other members");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.heal();
    let last = cluster.propose(leader, term, b"healed").await.expect("acknowledged").id.index.0;
    cluster.applied(last).await;
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert_eq!(cluster.leader().await, (leader, term), "the leader changed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_work_with_two_of_them_down() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(5, &dir, Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let follower = others(5, leader)[0];
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    cluster.leader_after(term).await;
    let last = cluster.propose_anywhere(b"by three of five").await.id.index.0;
    cluster.applied(last).await;
    cluster.start(leader).await.expect("restart");
    cluster.start(follower).await.expect("restart");
    let last = cluster.propose_anywhere(b"by all").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

/// Records every term in which a member claims to be the leader.
fn record_leader_claims(
    cluster: &Cluster,
    id: u64,
    claims: &std::sync::Arc<parking_lot::Mutex<BTreeSet<(Term, u64)>>>,
) {
    let (mut leadership, claims) = (cluster.group(id).leadership(), claims.clone());
    tokio::runtime::Handle::current().spawn(async move {
        loop {
            let Leadership { term, me, .. } = leadership.borrow_and_update().clone();
            if me {
                claims.lock().insert((term, id));
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Asserts that at least `min_terms` terms had exactly one leader, and that all members have every
/// acknowledged entry.
async fn assert_one_leader_per_term(
    mut cluster: Cluster,
    claims: &BTreeSet<(Term, u64)>,
    min_terms: usize,
    acknowledged: usize,
) {
    let terms: BTreeSet<_> = claims.iter().map(|(term, _)| *term).collect();
    assert!(terms.len() >= min_terms, "a leader per round: {claims:?}");
    assert_eq!(terms.len(), claims.len(), "two leaders in a term: {claims:?}");
    assert!(cluster.members.iter().all(|member| member.applied.items().len() >= acknowledged));
    cluster.stop().await;
}

/// Lost or delayed `LeaderGone` responses may cause extra elections.
#[apply(simulated!)]
async fn fast_elections_under_partitions_and_delays_keep_one_leader_per_term() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(5, &dir, Options::default()).await;
    let claims = std::sync::Arc::new(parking_lot::Mutex::new(BTreeSet::new()));
    (1..=5).for_each(|id| record_leader_claims(&cluster, id, &claims));
    let mut acknowledged = 1;
    for round in 0..4u64 {
        let (leader, term) = cluster.leader().await;
        let rest = others(5, leader);
        for (position, from) in rest.iter().enumerate() {
            let to = rest[(position + 1) % rest.len()];
            match (position as u64 + round) % 4 {
                0 => cluster.cut(*from, to),
                number => {
                    let faults = cluster.member(*from).transport.as_ref().expect("running").faults();
                    // Delays below, at and above the lifetime of a confirmation.
                    faults.delay(to, Duration::from_millis([0, 40, 99, 140][number as usize]));
                }
            }
        }
        cluster.kill(leader).await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        cluster.heal();
        cluster.leader_after(term).await;
        cluster.start(leader).await.expect("restart");
        record_leader_claims(&cluster, leader, &claims);
        let last = cluster.propose_anywhere(&round.to_le_bytes()).await.id.index.0;
        acknowledged += 1;
        cluster.applied(last).await;
        common_log(&cluster.logs(), last).expect("equal logs");
    }
    let claims = claims.lock().clone();
    assert_one_leader_per_term(cluster, &claims, 5, acknowledged).await;
}

/// Replayed `LeaderGone` confirmations make several members campaign at once. That causes extra elections,
/// but loses no acknowledged entry.
#[apply(simulated!)]
async fn replayed_leader_gone_responses_keep_one_leader_per_term() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = started(5, &dir, Options::default()).await;
    let claims = std::sync::Arc::new(parking_lot::Mutex::new(BTreeSet::new()));
    (1..=5).for_each(|id| record_leader_claims(&cluster, id, &claims));
    let mut acknowledged = 1;
    for round in 0..6u64 {
        let (leader, term) = cluster.leader().await;
        for id in others(5, leader) {
            let faults = cluster.member(id).transport.as_ref().expect("running").faults();
            // The first rounds record responses for replay.
            faults.repeat_gone(round >= 2);
        }
        if round % 3 == 2 {
            // The replayed responses predate these entries.
            for number in 0..20u8 {
                cluster.propose_anywhere(&[number]).await;
                acknowledged += 1;
            }
        }
        cluster.kill(leader).await;
        cluster.leader_after(term).await;
        cluster.start(leader).await.expect("restart");
        record_leader_claims(&cluster, leader, &claims);
        let last = cluster.propose_anywhere(&round.to_le_bytes()).await.id.index.0;
        acknowledged += 1;
        cluster.applied(last).await;
        common_log(&cluster.logs(), last).expect("equal logs");
    }
    let claims = claims.lock().clone();
    assert_one_leader_per_term(cluster, &claims, 7, acknowledged).await;
}
