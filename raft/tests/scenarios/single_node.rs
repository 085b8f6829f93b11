//! Single-member groups, which use the same code paths as larger ones.

use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{GroupState, Lost, ProposeError};
use mq_store::{EncodedItem, Term};

use crate::support::soon;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_bootstraps_serves_and_survives_a_restart() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(1, dir.path().to_path_buf(), Options::default()).await.expect("one member");
    let uuid = cluster.group(1).uuid();
    let (_, term) = cluster.leader().await;
    for number in 0..50u32 {
        cluster.propose(1, term, &number.to_le_bytes()).await.expect("acknowledged");
    }
    let barrier = cluster.group(1).read_barrier(soon()).await;
    assert!(barrier.expect("a quorum of one").0 >= 50);
    let deadline = soon();
    loop {
        // The status fields are not published atomically.
        let view = cluster.group(1).status();
        assert_eq!(view.state, GroupState::Leader);
        if view.leader_ready && view.applied == view.last && view.flushed == view.last {
            break;
        }
        assert!(Instant::now() < deadline, "{view:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.shutdown(1).await;
    assert!(cluster.member(1).applied.stopped(), "the state wrote a final checkpoint");

    cluster.start(1).await.expect("restart");
    let (_, next) = cluster.leader_after(Term(0)).await;
    assert!(next > term, "a restart never resumes an old term");
    assert_eq!(cluster.group(1).uuid(), uuid);
    assert_eq!(cluster.member(1).applied.items().len(), 50);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_errors_are_typed_and_definite() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(1, dir.path().to_path_buf(), Options::default()).await.expect("one member");
    let (_, term) = cluster.leader().await;
    let old = cluster.propose(1, Term(term.0 - 1), b"x").await.expect_err("an old term");
    assert!(matches!(old, ProposeError::NotLeader { .. }) && old.certainly_not_stored());
    let large = cluster.propose(1, term, &vec![0; 64 << 10]).await.expect_err("larger than a frame");
    assert!(matches!(large, ProposeError::TooLarge { .. }), "{large}");
    let past = Instant::now();
    let items = vec![EncodedItem::new(1, 0, 1, &[b"late"])];
    let late = cluster.group(1).propose(term, items, past).await;
    if matches!(late, Err(ProposeError::Busy { .. })) {
        // It was withdrawn before it entered a frame, so it must never be applied.
        cluster.propose(1, term, b"next").await.expect("a later proposal");
        assert_eq!(cluster.member(1).applied.items().len(), 1);
    } else {
        assert!(matches!(late, Err(ProposeError::Unknown(Lost::Deadline)) | Ok(_)), "{late:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_to_the_leader_itself_succeeds_without_an_election() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::started(1, dir.path().into(), Options::default()).await.expect("starts");
    let before = cluster.leader().await;
    let deadline = soon();
    cluster.group(1).transfer_leadership(Some(1), deadline).await.expect("the target is already the leader");
    assert_eq!(cluster.leader().await, before);
    cluster.stop().await;
}
