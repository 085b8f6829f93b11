//! Groups whose members support different feature levels.

use std::path::Path;
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Fatal, MemberError, ProposeError, StartError};
use mq_store::item::EncodedItem;

use crate::support::{soon, until};

/// Starts or restarts a member as a release that supports levels up to `max`.
async fn run_as(cluster: &mut Cluster, number: u64, max: u32) -> Result<(), StartError> {
    if cluster.member(number).group.is_some() {
        cluster.shutdown(number).await;
    }
    cluster.members[number as usize - 1].config.limits.max_feature_level = max;
    cluster.start(number).await
}

async fn formed_cluster(dir: &Path, supported: &[u32], options: Options) -> Cluster {
    let mut cluster = Cluster::new(supported.len() as u64, dir.into(), options).await.expect("ports");
    for (number, max) in (1..).zip(supported) {
        run_as(&mut cluster, number, *max).await.expect("starts");
    }
    cluster.formed().await;
    cluster.applied(cluster.propose_anywhere(b"first").await.id.index.0).await;
    cluster
}

async fn raise(cluster: &Cluster, level: u32) -> Result<(), String> {
    let deadline = soon();
    loop {
        match cluster.group(cluster.leader().await.0).raise_feature_level(level, deadline).await {
            Ok(_) => return Ok(()),
            Err(MemberError::Refused(reason)) => return Err(reason),
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The test state machine requires level N for an item of version N.
async fn propose_version(cluster: &Cluster, version: u16) -> Result<u64, ProposeError> {
    cluster.propose_anywhere(b"a quorum responds").await;
    let (leader, term) = cluster.leader().await;
    let items = vec![EncodedItem::new(1, 0, version, &[b"versioned"])];
    Ok(cluster.group(leader).propose(term, items, soon()).await?.id.index.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_stays_at_its_initial_level_until_it_is_raised() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = formed_cluster(dir.path(), &[2, 2, 1], Options::steady()).await;
    assert!(raise(&cluster, 2).await.expect_err("too old").ends_with(": b3 supports only level 1"));
    cluster.kill(3).await;
    assert!(raise(&cluster, 2).await.expect_err("down").contains("b3 is unreachable"));
    run_as(&mut cluster, 3, 2).await.expect("upgraded");
    cluster.applied(cluster.propose_anywhere(b"upgraded").await.id.index.0).await;
    assert_eq!(propose_version(&cluster, 2).await, Err(ProposeError::FeatureLevel { required: 2, level: 1 }));
    assert_eq!(propose_version(&cluster, 0).await, Err(ProposeError::UnknownCommand { kind: 1, version: 0 }));

    raise(&cluster, 2).await.expect("all support it");
    raise(&cluster, 2).await.expect("idempotent");
    assert!(raise(&cluster, 1).await.expect_err("irreversible").contains("cannot be lowered"));
    let last = propose_version(&cluster, 2).await.expect("allowed");
    run_as(&mut cluster, 2, 2).await.expect("restarts");
    cluster.applied(last).await;
    let levels = cluster.member(1).applied.levels();
    assert_eq!((levels.first(), levels.last()), (Some(&1), Some(&2)));
    assert_eq!(cluster.member(2).applied.levels(), levels, "a replay sees each frame at its original level");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_learner_blocks_a_raise_and_cannot_return_after_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = formed_cluster(dir.path(), &[1], Options::default()).await;
    let old = cluster.joining().await.expect("starts");
    run_as(&mut cluster, 1, 2).await.expect("upgraded");
    cluster.leader().await;
    let (leader, address) = (cluster.group(1), cluster.address(old));
    let added = leader.add_learner("b2", &address, soon()).await.expect("added at level 1");
    assert!(raise(&cluster, 2).await.expect_err("too old").contains("b2 supports only level 1"));
    leader.remove(added.id, soon()).await.expect("removed");
    raise(&cluster, 2).await.expect("raised");
    let error = leader.add_learner("b2", &address, soon()).await.expect_err("too old").to_string();
    assert!(error.contains("supports only feature level 1, the group is at 2"), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_at_a_higher_level_in_its_log_or_checkpoint() {
    for checkpoint_every in [None, Some(1)] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut cluster =
            formed_cluster(dir.path(), &[3], Options { checkpoint_every, ..Options::default() }).await;
        assert_eq!(cluster.group(1).status().feature_level, 3);
        let reason = match run_as(&mut cluster, 1, 2).await {
            Err(error) => error.to_string(),
            Ok(()) => {
                until("the member stops", || cluster.member(1).fatal.lock().is_some()).await;
                cluster.group(1).status().stopped_by
            }
        };
        assert!(reason.contains("feature level 3, but this build supports only 2"), "{reason}");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_the_level_stops_when_its_leader_reaches_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = formed_cluster(dir.path(), &[2], Options::default()).await;
    let joiner = cluster.joining().await.expect("starts");
    // The invitation passes this fault; log entries do not.
    let next_id = mq_raft::LATER_IDS + cluster.group(1).status().last.expect("entries").0 + 1;
    cluster.member(1).transport.as_ref().expect("running").faults().cut(next_id);
    let added = cluster.group(1).add_learner("b2", &cluster.address(joiner), soon()).await.expect("added");
    assert_eq!(added.id, next_id);
    until("the log is open", || cluster.group(joiner).log().is_some()).await;
    run_as(&mut cluster, joiner, 1).await.expect("its directory records no level");
    cluster.heal();
    until("the member stops", || {
        matches!(*cluster.member(joiner).fatal.lock(), Some(Fatal::Unsupported { .. }))
    })
    .await;
    assert_eq!(cluster.member(joiner).applied.applied(), None);
    cluster.stop().await;
}
