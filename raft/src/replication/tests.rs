//! Replication streams, driven with the requests that openraft can produce.

use futures::channel::mpsc;
use mq_timing::DEADLINE;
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
        let mut options = Options { segment_size: 64 << 10, checkpoint_every: Some(10), ..Options::steady() };
        // A stream waits four heartbeat intervals for a response.
        options.timers.heartbeat = Duration::from_millis(600);
        let cluster = Cluster::started(3, dir.path().into(), options).await.expect("a group");
        let (leader, term) = cluster.leader().await;
        let follower = leader % 3 + 1;
        let client = MemberClient {
            snapshot_epoch: None,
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
    let deadline = Instant::now() + DEADLINE;
    while log.purged().is_none() {
        assert!(Instant::now() < deadline, "the log is not purged");
        fixture.cluster.propose_anywhere(&[7; 4_000]).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let responses = fixture.client.open_stream(futures::stream::repeat(fixture.request())).await;
    assert_eq!(responses.expect("opened").take(10).count().await, 1);
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_takes_no_request_after_its_term() {
    let mut fixture = Fixture::new().await;
    let term = fixture.vote.leader_id.term;
    for (stream_term, taken) in [(term, 2), (term - 1, 1)] {
        let vote = Vote::new_committed(stream_term, fixture.vote.leader_id.voted_for);
        let (report, reports) = std::sync::mpsc::channel();
        let requests = futures::stream::repeat(AppendRequest { vote, ..fixture.request() })
            .take(2)
            .inspect(move |_| report.send(()).expect("the test is running"));
        fixture.client.open_stream(requests).await.expect("opened").take(2).count().await;
        assert_eq!(reports.try_iter().count(), taken, "a stream of term {stream_term} in term {term}");
    }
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

#[tokio::test(flavor = "multi_thread")]
async fn a_success_from_before_a_reversion_is_not_reported_after_it() {
    let mut fixture = Fixture::new().await;
    let (endpoint, address) = (fixture.client.endpoint.clone(), fixture.client.address.clone());
    let mut heartbeats = MemberClient {
        endpoint,
        address,
        purpose: Purpose::Heartbeat,
        snapshot_epoch: None,
        ..fixture.client
    };
    let open = || fixture.client.open_stream(futures::stream::iter([fixture.request()]));
    let mut late = open().await.expect("opened");

    // The follower lacks the entry that the leader takes for matched.
    let prev_log_id = Some(LogId::new_term_index(fixture.vote.leader_id.term, 1_000));
    let heartbeat = AppendRequest { prev_log_id, ..fixture.request() };
    let response = heartbeats.append_entries(heartbeat, RPCOption::new(DEADLINE)).await;
    assert!(response.expect("a response").is_conflict());
    let result = late.next().await;
    assert!(matches!(result, Some(Err(_))), "{result:?}");

    let mut fresh = open().await.expect("opened");
    assert!(matches!(fresh.next().await, Some(Ok(Ok(_)))));
    let mut conflict = Box::pin(heartbeats.endpoint.reversions.record(heartbeats.target));
    assert!(futures::poll!(&mut conflict).is_pending(), "it would overtake the success");
    tokio::join!(fresh.next(), conflict);
    drop((late, fresh));
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_to_another_node_are_replaced() {
    let mut fixture = Fixture::new().await;
    fixture.client.target = 99;
    let (wrong, deadline) = (fixture.client.peer().expect("valid"), Instant::now() + DEADLINE);
    while Arc::ptr_eq(&wrong, &fixture.client.peer().expect("valid")) {
        assert!(Instant::now() < deadline, "the connections are kept");
        let (request, option) = (fixture.request(), RPCOption::new(DEADLINE));
        assert!(fixture.client.append_entries(request, option).await.is_err());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_through_grpc_ends_once_the_peer_has_a_link() {
    let mut fixture = Fixture::new().await;
    let (peer, deadline) = (fixture.client.peer().expect("an address"), Instant::now() + DEADLINE);
    while peer.append_link().is_none() {
        assert!(Instant::now() < deadline, "there is no link");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let (window, in_flight) =
        (Arc::new(Semaphore::new(10)), Arc::new(InFlight::new(Arc::default(), Arc::default())));
    let outgoing = fixture.client.outgoing(
        futures::stream::repeat(fixture.request()),
        window,
        in_flight,
        Some(peer.clone()),
    );
    let responses = peer.append().append(outgoing).await.expect("opened").into_inner();
    assert!(matches!(responses.collect::<Vec<_>>().await[..], [Ok(_)]));
    let responses = fixture.client.open_stream(futures::stream::repeat(fixture.request())).await;
    assert_eq!(responses.expect("opened").take(10).count().await, 10);
    fixture.cluster.stop().await;
}
