//! Serves one connection: reads requests, runs their handlers concurrently and writes the responses.
//!
//! Invariants:
//! - The handler is called in the order in which the requests arrive.
//! - A request that was read is completed even if the client has gone, because it may be a one-way request.
//! - A malformed frame, a stalled frame or a client that does not read closes only this connection.

mod link;
mod reader;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use self::link::Link;
use self::reader::{Reader, Received};
use crate::{Frame, Rejection, codec, response};

/// Reading pauses while a connection has this many requests in progress. A consumer has a waiting pull for each queue.
const REQUESTS_MAX: usize = 65_536;
/// Reading also pauses at this many bytes of requests in progress or of unwritten responses.
const PAUSE_BYTES: usize = 8 << 20;
/// A request without a body counts only with the bytes beyond this, so that waiting pulls do not pause reading.
const SMALL_REQUEST_BYTES: usize = 1 << 10;
/// How long a started frame may take to arrive, and a write to make progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Clients send a heartbeat or a route query every 30 s.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the requests in progress may take once reading has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Bounds the memory that the connections of a process hold together, and for how long.
#[derive(Debug)]
pub struct Budget {
    /// One permit per byte of large requests.
    requests: Arc<Semaphore>,
    /// One permit per byte of unwritten frames.
    responses: Arc<Semaphore>,
    idle_timeout: Duration,
    stall_timeout: Duration,
    on_limit: OnceLock<fn(Exhausted)>,
}

/// A limit that a connection has reached.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Exhausted {
    /// Reading pauses because this many requests are in progress.
    Requests(usize),
    /// The connection is closed because it has unwritten responses and the budget is used up.
    Responses,
}

impl Budget {
    /// Sets the function that learns of reached limits.
    #[doc(hidden)]
    pub fn on_limit(&self, report: fn(Exhausted)) {
        self.on_limit.get_or_init(|| report);
    }

    fn report(&self, limit: Exhausted) {
        self.on_limit.get().inspect(|report| report(limit));
    }

    /// Allows `bytes` of requests and as many of responses, but at least one frame of each.
    pub fn new(bytes: u64) -> Arc<Self> {
        Self::with_timeouts(bytes, IDLE_TIMEOUT, STALL_TIMEOUT)
    }

    /// Like [`Self::new`], with the time that a connection may be silent, and that a frame may take to pass.
    pub fn with_timeouts(bytes: u64, idle_timeout: Duration, stall_timeout: Duration) -> Arc<Self> {
        let permits =
            usize::try_from(bytes).unwrap_or(usize::MAX).clamp(codec::FRAME_MAX, Semaphore::MAX_PERMITS);
        Arc::new(Self {
            requests: Arc::new(Semaphore::new(permits)),
            responses: Arc::new(Semaphore::new(permits)),
            idle_timeout,
            stall_timeout,
            on_limit: OnceLock::new(),
        })
    }
}

/// Serves requests until the client closes the connection, it fails, or `stop` is cancelled.
///
/// The future that `handler` returns yields the response, or `None` to send none.
pub async fn serve<F: Future<Output = Option<Frame>>>(
    stream: impl AsyncRead + AsyncWrite,
    link: &Link,
    stop: &CancellationToken,
    handler: impl FnMut(Frame) -> F,
) {
    let (input, mut output) = tokio::io::split(stream);
    let mut reader = Reader::new(input, Arc::clone(link.budget()));
    let finished = CancellationToken::new();
    let requests = async {
        if let Err(error) = run_requests(&mut reader, link, stop, handler).await {
            tracing::debug!(%error, "closed a remoting connection");
        }
        finished.cancel();
    };
    let responses = async {
        let written = tokio::select! {
            written = link.write_to(&mut output, &finished) => written,
            () = async { finished.cancelled().await; tokio::time::sleep(DRAIN_TIMEOUT).await } => Ok(()),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "failed to write to a remoting connection");
        }
        link.abort();
    };
    tokio::join!(requests, responses);
    if stop.is_cancelled() {
        // Dropping the socket resets it, which discards the responses that the client has not received yet.
        let _ = timeout(Duration::from_millis(500), async {
            output.shutdown().await.and(reader.discard().await)
        })
        .await;
    }
}

async fn run_requests<F: Future<Output = Option<Frame>>>(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    link: &Link,
    stop: &CancellationToken,
    mut handler: impl FnMut(Frame) -> F,
) -> io::Result<()> {
    let (mut running, mut bytes) = (FuturesUnordered::new(), 0);
    let mut ended = std::pin::pin!(stop.run_until_cancelled(link.closed()));
    let result = loop {
        let has_room = running.len() < REQUESTS_MAX && bytes < PAUSE_BYTES;
        let next = async {
            link.backlog_below(PAUSE_BYTES).await;
            reader.next().await
        };
        tokio::select! {
            _ = &mut ended => break Ok(()),
            Some(len) = running.next() => bytes -= len,
            received = next, if has_room => match received {
                Ok(Some(Received { frame, .. })) if frame.is_response => link.complete(frame),
                Ok(Some(mut received)) => {
                    if received.frame.body.is_empty() {
                        received.len = received.len.saturating_sub(SMALL_REQUEST_BYTES);
                    }
                    bytes += received.len;
                    running.push(respond(link, received, &mut handler));
                    if running.len() == REQUESTS_MAX {
                        link.budget().report(Exhausted::Requests(REQUESTS_MAX));
                    }
                }
                ended => break ended.map(drop),
            },
        }
    };
    link.close();
    let _ = timeout(DRAIN_TIMEOUT, running.count()).await;
    result
}

/// Starts a request. The returned future queues the response and yields the request's length.
fn respond<'a, F: Future<Output = Option<Frame>>, H: FnMut(Frame) -> F>(
    link: &'a Link,
    Received { frame, len, permit }: Received,
    handler: &mut H,
) -> impl Future<Output = usize> + use<'a, F, H> {
    let Frame { opaque, one_way, serialization, .. } = frame;
    let response = handler(frame);
    async move {
        if let Some(response) = response.await.filter(|_| !one_way) {
            let enqueue = |frame| link.enqueue(Frame { opaque, is_response: true, serialization, ..frame });
            if let Err(error) = enqueue(response) {
                let remark = format!("cannot send the response: {error}");
                let _ = enqueue(Rejection::new(response::SYSTEM_ERROR, remark).into());
            }
        }
        drop(permit);
        len
    }
}
