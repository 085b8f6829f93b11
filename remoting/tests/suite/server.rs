//! A served connection over an in-memory stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq_remoting::server::{self, Budget, Link};
use mq_remoting::{Frame, Serialization, codec};
use mq_timing::{DEADLINE, NEVER};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const SHORT: Duration = Duration::from_millis(200);

struct Peer {
    stream: DuplexStream,
    link: Link,
    stop: CancellationToken,
    /// Lets the requests with the flag `held` proceed.
    release: CancellationToken,
    /// The number of requests that the handler has completed.
    completed: Arc<AtomicUsize>,
    server: JoinSet<()>,
}

/// Starts a server that responds after `ms` milliseconds with a body of `bytes` bytes.
fn connect(budget: &Arc<Budget>) -> Peer {
    let (stream, served) = tokio::io::duplex(64 << 10);
    let (link, stop, completed) = (Link::new(Arc::clone(budget)), CancellationToken::new(), Arc::default());
    let release = CancellationToken::new();
    let mut peer = Peer {
        stream,
        link: link.clone(),
        stop: stop.clone(),
        release: release.clone(),
        completed: Arc::clone(&completed),
        server: JoinSet::new(),
    };
    peer.server.spawn(async move {
        let completed: &AtomicUsize = &completed;
        let release = &release;
        let handler = |request: Frame| async move {
            if request.flag("held") {
                release.cancelled().await;
            }
            sleep(Duration::from_millis(request.number("ms").unwrap_or(0))).await;
            completed.fetch_add(1, Ordering::Relaxed);
            Some(Frame::ok().with_body(vec![0; request.number("bytes").unwrap_or(0)]))
        };
        server::serve(served, &link, &stop, handler).await;
    });
    peer
}

impl Peer {
    async fn send(&mut self, opaque: i32, frame: Frame) {
        self.stream
            .write_all(&codec::encode(&Frame { opaque, ..frame }).expect("valid"))
            .await
            .expect("open");
    }

    async fn receive(&mut self) -> Option<Frame> {
        let mut bytes = self.stream.read_u32().await.ok()?.to_be_bytes().to_vec();
        bytes.resize(codec::frame_len(*bytes.first_chunk()?).expect("valid length"), 0);
        self.stream.read_exact(&mut bytes[4..]).await.ok()?;
        Some(codec::decode(bytes.into()).expect("valid frame"))
    }

    async fn ended(&mut self) {
        let ended = timeout(DEADLINE, self.server.join_next()).await;
        ended.expect("the server ends the connection").expect("a task").expect("no panic");
    }
}

fn request() -> Frame {
    Frame::request(1)
}

#[tokio::test]
async fn responses_overtake_each_other_and_keep_their_serialization() {
    let mut peer = connect(&Budget::new(0));
    peer.send(1, request().with("held", true)).await;
    peer.send(2, request().into_one_way()).await;
    peer.send(3, Frame { serialization: Serialization::Binary, ..request() }).await;
    let header = |response: Frame| (response.opaque, response.serialization, response.code);
    assert_eq!(peer.receive().await.map(header), Some((3, Serialization::Binary, 0)));
    peer.release.cancel();
    assert_eq!(peer.receive().await.map(header), Some((1, Serialization::Json, 0)));
    peer.send(4, request().with("bytes", codec::FRAME_MAX)).await;
    assert_eq!(peer.receive().await.map(header), Some((4, Serialization::Json, 1)));
}

#[tokio::test]
async fn one_way_request_completes_after_the_client_has_gone() {
    let mut peer = connect(&Budget::new(0));
    peer.send(1, request().with("ms", 500).into_one_way()).await;
    peer.send(2, request()).await;
    peer.stream = tokio::io::duplex(1).0;
    peer.ended().await;
    assert_eq!(peer.completed.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn stop_lets_requests_in_progress_respond() {
    let mut peer = connect(&Budget::new(0));
    peer.send(1, request().with("held", true).with("ms", 200)).await;
    peer.send(2, request()).await;
    assert_eq!(peer.receive().await.map(|response| response.opaque), Some(2));
    peer.stop.cancel();
    peer.release.cancel();
    assert_eq!(peer.receive().await.map(|response| response.opaque), Some(1));
    assert_eq!(peer.receive().await, None);
}

#[tokio::test]
async fn silence_a_stalled_frame_and_a_malformed_frame_end_the_connection() {
    let cases: [(&[u8], _, _); 4] = [
        (&[], SHORT, NEVER),
        (&[0, 0, 1], NEVER, SHORT),
        (&[0, 0, 0, 4, 9, 0, 0, 0], NEVER, NEVER),
        (&[1, 0, 0, 0], NEVER, NEVER),
    ];
    for (bytes, idle, stall) in cases {
        let mut peer = connect(&Budget::with_timeouts(0, idle, stall));
        peer.stream.write_all(bytes).await.expect("open");
        peer.ended().await;
    }
}

#[tokio::test]
async fn large_frames_share_a_budget_that_small_ones_bypass() {
    let budget = Budget::with_timeouts(0, NEVER, NEVER);
    let (mut stalled, mut other) = (connect(&budget), connect(&budget));
    // The write returns once all but the stream's buffer has been read.
    let start = [&(codec::FRAME_MAX as u32 - 4).to_be_bytes()[..], &vec![0; 400_000]].concat();
    stalled.stream.write_all(&start).await.expect("open");
    other.send(1, request().with_body(vec![0; 200_000])).await;
    assert!(other.receive().await.is_some());
    other.send(2, request().with_body(vec![0; 300_000])).await;
    assert!(timeout(SHORT, other.receive()).await.is_err());
    drop(stalled);
    assert_eq!(other.receive().await.map(|response| response.opaque), Some(2));
}

#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    // 20 MiB exceed the budget; 12 MiB stall the write.
    for (responses, stall) in [(20, NEVER), (12, SHORT)] {
        let mut peer = connect(&Budget::with_timeouts(0, NEVER, stall));
        let request = codec::encode(&request().with("ms", 100).with("bytes", 1 << 20)).expect("valid");
        peer.stream.write_all(&request.repeat(responses)).await.expect("open");
        peer.ended().await;
    }
}

#[tokio::test]
async fn reading_pauses_behind_unread_responses() {
    let mut peer = connect(&Budget::new(0));
    peer.send(1, request().with("bytes", 12 << 20)).await;
    peer.stream.read_u8().await.expect("the response has begun");
    peer.send(2, request()).await;
    sleep(SHORT).await;
    assert_eq!(peer.completed.load(Ordering::Relaxed), 1);
    peer.stream.read_exact(&mut vec![0; 12 << 20]).await.expect("open");
    peer.stream.shutdown().await.expect("open");
    peer.ended().await;
    assert_eq!(peer.completed.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn server_request_gets_the_client_response_or_times_out() {
    let mut peer = connect(&Budget::new(0));
    let (link, limit) = (peer.link.clone(), DEADLINE);
    let respond = async {
        let opaque = peer.receive().await.expect("a request").opaque;
        peer.send(opaque, Frame::ok().with("from", "client")).await;
    };
    let (response, ()) = tokio::join!(link.request(request(), limit), respond);
    assert_eq!(response.expect("a response").text("from"), Ok("client"));
    assert_eq!(link.request(request(), SHORT).await, None);
    assert!(link.notify(request()));
    peer.stream.shutdown().await.expect("open");
    timeout(limit, link.closed()).await.expect("closed");
    assert!(!link.notify(request()));
}
