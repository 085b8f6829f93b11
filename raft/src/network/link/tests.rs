//! Links over an in-memory connection, with handlers that echo.

use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use mq_protocol::cluster as wire;
use mq_timing::DEADLINE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::runtime::Handle;

use super::*;
use crate::network::{CONNECTION_WINDOW, MAX_MESSAGE};

/// A request with this number makes its handler stop reading and responding.
const HANG: u64 = u64::MAX;
const REJECT: u64 = u64::MAX - 1;

#[derive(Clone)]
struct Echo;

async fn echo(request: wire::AppendRequest) -> Result<wire::AppendResponse, Status> {
    match request.lease_time {
        HANG => std::future::pending().await,
        REJECT => Err(Status::failed_precondition("rejected")),
        number => Ok(wire::AppendResponse { wall_time: number, ..Default::default() }),
    }
}

impl Service for Echo {
    async fn heartbeat(&self, request: wire::AppendRequest) -> Result<wire::AppendResponse, Status> {
        echo(request).await
    }

    fn append(&self, requests: Requests) -> Responses {
        requests.then(|request| async { echo(request?).await }).boxed()
    }
}

fn request(number: u64, bytes: usize) -> wire::AppendRequest {
    let entry = wire::Entry { body: vec![7; bytes].into(), ..Default::default() };
    wire::AppendRequest { lease_time: number, entries: vec![entry], ..Default::default() }
}

/// Returns a link, and the other end of its connection after the preface.
async fn unserved() -> (Link, DuplexStream) {
    let (near, mut far) = tokio::io::duplex(10_000);
    let link = Link::connect(&Handle::current(), async { Ok(Box::new(near) as _) });
    far.read_exact(&mut [0; PREFACE.len()]).await.expect("a preface");
    (link, far)
}

async fn served() -> Link {
    let (link, far) = unserved().await;
    mq_runtime::tasks::spawn("serve", serve(Box::new(far), Echo));
    link
}

#[tokio::test]
async fn responses_keep_their_order_and_a_status_ends_only_its_stream() {
    let link = served().await;
    let sizes = [0, 1, 70_000, 3, 8 << 20, 4_000];
    let requests = futures::stream::iter(sizes.map(|bytes| request(bytes as u64, bytes)));
    let whole = link.append(requests).expect("opens").map(|response| response.expect("echoed").wall_time);
    let rejected =
        link.append(futures::stream::iter([1, REJECT, 2].map(|number| request(number, 9)))).expect("opens");
    let rejected =
        rejected.map(|response| response.map(|echo| echo.wall_time).map_err(|status| status.code()));
    assert_eq!(rejected.collect::<Vec<_>>().await, [Ok(1), Err(Code::FailedPrecondition)]);
    assert_eq!(whole.collect::<Vec<_>>().await, sizes.map(|bytes| bytes as u64));
    assert_eq!(link.heartbeat(&request(REJECT, 0)).await.expect_err("rejected").message(), "rejected");
    assert!(link.is_confirmed());
}

#[tokio::test]
async fn a_hung_group_delays_no_other_and_its_backlog_is_bounded() {
    let link = served().await;
    let (requests, input) = mpsc::unbounded();
    let mut hung = Box::pin(link.append(input).expect("opens"));
    for number in 0..=u64::from(CONNECTION_WINDOW >> 20) {
        requests.unbounded_send(request(HANG, 1 << 20)).expect("queued");
        assert_eq!(link.heartbeat(&request(number, 0)).await.expect("echoed").wall_time, number);
    }
    assert_eq!(hung.next().await.expect("a status").expect_err("too much").code(), Code::ResourceExhausted);
    let mut other = Box::pin(link.append(futures::stream::iter([request(5, 8 << 20)])).expect("opens"));
    assert_eq!(other.next().await.expect("a response").expect("the memory is free again").wall_time, 5);
}

#[tokio::test]
async fn abandoned_heartbeats_do_not_accumulate() {
    let link = served().await;
    let hanging = request(HANG, 0);
    for number in 0..5_000 {
        let mut abandoned = Box::pin(link.heartbeat(&hanging));
        assert!(futures::poll!(&mut abandoned).is_pending());
        assert_eq!(link.heartbeat(&request(number, 0)).await.expect("still open").wall_time, number);
    }
}

#[tokio::test]
async fn a_silent_peer_fails_the_requests_and_an_idle_one_does_not() {
    let idle = served().await;
    let (link, _silent) = unserved().await;
    let failed = tokio::time::timeout(DEADLINE, link.heartbeat(&request(1, 0))).await.expect("detected");
    assert_eq!(failed.expect_err("no response").code(), Code::Unavailable);
    assert!(link.is_closed() && !link.is_confirmed());
    tokio::time::sleep(Duration::from_millis(100)).await;
    idle.heartbeat(&request(1, 0)).await.expect("still open");
}

#[tokio::test]
async fn a_malformed_packet_closes_the_link() {
    let twice = [Kind::Open.empty(1), Kind::Open.empty(1)].concat();
    let too_long = Kind::Request.header(1, MAX_MESSAGE + 1);
    for input in [twice, too_long, Kind::Response.header(1, 0), b"\0\0\0\0\0\0\0\0\xff".to_vec()] {
        let (mut near, far) = tokio::io::duplex(100);
        near.write_all(&input).await.expect("writes");
        assert!(futures::poll!(Box::pin(serve(Box::new(far), Echo))).is_ready(), "{input:?}");
    }
}
