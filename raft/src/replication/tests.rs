//! Replication streams, driven with the requests that openraft can produce.

use futures::channel::mpsc;
use mq_timing::DEADLINE;
use tempfile::TempDir;

use super::*;
use crate::testkit::{Cluster, Options};
use crate::types::Vote;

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
        let mut options = Options::steady();
        // A stream waits four heartbeat intervals for a response.
        options.timers.heartbeat = Duration::from_millis(600);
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
