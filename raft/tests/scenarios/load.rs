//! Concurrent proposals are batched, ordered and bounded, and reads see acknowledged writes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{Limits, ProposeError};
use mq_store::EncodedItem;

use crate::support::soon;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_share_frames_and_get_their_own_results() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::steady()).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    let deadline = soon();
    let proposals = (0..600u32).map(|number| {
        let group = cluster.group(leader).clone();
        let items = [number, number].map(|n| EncodedItem::new(1, 0, 1, &[&n.to_le_bytes()])).to_vec();
        async move { (number, group.propose(term, items, deadline).await.expect("acknowledged")) }
    });
    let responses = futures::future::join_all(proposals).await;
    let mut sequences = BTreeSet::new();
    let mut frames = BTreeSet::new();
    let last =
        responses.iter().map(|(_, response)| response.id.index.0).max().expect("at least one response");
    cluster.applied(last).await;
    let items = cluster.member(leader).applied.items();
    for (number, response) in responses {
        frames.insert(response.id);
        let [first, second] = &response.results[..] else { panic!("{response:?}") };
        let sequence = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        assert_eq!(sequence(first) + 1, sequence(second), "items of one proposal are adjacent");
        for at in [sequence(first), sequence(second)] {
            assert!(sequences.insert(at), "two items at {at}");
            assert_eq!(items[usize::try_from(at).expect("fits in usize")], &number.to_le_bytes()[..]);
        }
    }
    assert!(frames.len() < 300, "{} frames for 600 concurrent proposals", frames.len());
    common_log(&cluster.logs(), last).expect("equal logs");

    let follower = if leader == 1 { 2 } else { 1 };
    let latest = cluster.propose(leader, term, b"latest").await.expect("acknowledged");
    let barrier = cluster.group(follower).read_barrier(soon()).await;
    assert!(barrier.expect("the leader confirms") >= latest.id.index);
    assert!(cluster.member(follower).applied.items().iter().any(|item| *item == "latest"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_above_the_byte_limit_are_rejected_immediately() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let limits = Limits { uncommitted_bytes: 64 << 10, ..Limits::default() };
    let options = Options { limits, ..Options::steady() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    cluster.isolate(leader);
    let deadline = Instant::now() + Duration::from_millis(400);
    let proposals = (0..40).map(|_| {
        let group = cluster.group(leader).clone();
        let items = vec![EncodedItem::new(1, 0, 1, &[&[7; 4096]])];
        async move { group.propose(term, items, deadline).await }
    });
    let responses = futures::future::join_all(proposals).await;
    let busy =
        |e: &ProposeError| matches!(e, ProposeError::Busy { what: "uncommitted bytes", limit: 65536, .. });
    assert!(responses.iter().all(Result::is_err), "nothing is acknowledged without a quorum");
    let rejected = responses.iter().filter(|response| response.as_ref().is_err_and(busy)).count();
    assert!((20..=26).contains(&rejected), "{rejected} of 40 rejected: {responses:?}");
    cluster.heal();
    cluster.propose_anywhere(b"admitted again").await;
    cluster.stop().await;
}
