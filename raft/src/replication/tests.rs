//! Replication streams, driven with the requests that openraft can produce.

use futures::channel::mpsc;
use tempfile::TempDir;

use super::*;
use crate::testkit::{Cluster, Options};
use crate::types::{LogId, Vote};

/// A group, and its leader's client for one follower.
struct Fixture {
    cluster: Cluster,
    client: MemberClient,
    vote: Vote,
    _dir: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = Options { segment_size: 64 << 10, checkpoint_every: Some(10), ..Options::default() };
        let cluster = Cluster::started(3, dir.path().into(), options).await.expect("a group");
        let (leader, term) = cluster.leader().await;
        let follower = leader % 3 + 1;
        let client = MemberClient {
            to_witness: false,
            endpoint: cluster.group(leader).inner.cx.endpoint.clone(),
            target: follower,
            address: cluster.address(follower),
            purpose: Purpose::Replication,
        };
        Self { cluster, client, vote: Vote::new_committed(term.0, leader), _dir: dir }
    }

    /// Returns a request without entries at the start of the log.
    fn request(&self) -> AppendRequest {
        AppendRequest { vote: self.vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_stream_takes_no_more_requests() {
    let mut fixture = Fixture::new().await;
    let (requests, input) = mpsc::unbounded();
    requests.unbounded_send(fixture.request()).expect("queued");
    let mut responses = fixture.client.open_stream(input).await.expect("opened");
    assert!(matches!(responses.next().await, Some(Ok(Ok(_)))));
    assert!(!requests.is_closed());

    drop(responses);
    assert!(requests.is_closed(), "the connection can still take requests");
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_where_the_log_is_purged() {
    let mut fixture = Fixture::new().await;
    let log = fixture.client.endpoint.log().expect("a log");
    fixture.cluster.raise_floor(fixture.vote.leader_id.voted_for, u64::MAX, u64::MAX);
    let deadline = Instant::now() + Duration::from_secs(30);
    while log.purged().is_none() {
        assert!(Instant::now() < deadline, "the log is not purged");
        fixture.cluster.propose_anywhere(&[7; 4_000]).await;
    }

    let responses = fixture.client.open_stream(futures::stream::repeat(fixture.request())).await;
    assert_eq!(responses.expect("opened").take(10).count().await, 1);
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_of_a_later_term_is_not_sent() {
    let mut fixture = Fixture::new().await;
    let term = fixture.vote.leader_id.term;
    for (commit_term, sent) in [(term - 1, true), (term, true), (term + 1, false)] {
        let leader_commit = Some(LogId::new_term_index(commit_term, 0));
        let request = AppendRequest { leader_commit, ..fixture.request() };
        let encoded = encode_append(&fixture.client.endpoint, fixture.client.target, request).expect("valid");
        assert_eq!(encoded.committed.is_some(), sent, "a commit of term {commit_term} in term {term}");
    }
    fixture.cluster.stop().await;
}
