//! The outgoing side of a connection: responses, and the server's own requests to the client.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Budget;
use crate::Frame;
use crate::codec::{self, CodecError};

/// An exhausted budget spares a client with fewer unwritten bytes, so that slow clients cannot starve the others.
const FREE_BYTES: usize = 64 << 10;
/// The server sends no request of its own to a client with more unwritten bytes.
const REQUEST_BACKLOG_MAX: usize = 8 << 20;
/// Maximum number of the server's requests that await a response.
const PENDING_MAX: usize = 1_024;
/// Every part of a write gets the stall timeout anew.
const WRITE_BYTES: usize = 256 << 10;
/// Parts of frames per system call.
const WRITE_PARTS: usize = 256;

/// The unwritten parts of frames. The last part of each holds the frame's share of the budget.
type Queue = VecDeque<(Bytes, Option<OwnedSemaphorePermit>)>;

/// A handle to a connection. Clones refer to the same one.
#[derive(Debug, Clone)]
pub struct Link(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    budget: Arc<Budget>,
    state: Mutex<State>,
    enqueued: Notify,
    /// The bytes that are queued or being written.
    backlog: watch::Sender<usize>,
    /// No further request will be read.
    closed: CancellationToken,
    /// Nothing further will be written.
    aborted: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    queue: Queue,
    last_opaque: i32,
    pending: HashMap<i32, oneshot::Sender<Frame>>,
}

impl Link {
    /// Creates the handle for a new connection.
    pub fn new(budget: Arc<Budget>) -> Self {
        let aborted = CancellationToken::new();
        let (closed, backlog) = (aborted.child_token(), watch::Sender::new(0));
        Self(Arc::new(Shared {
            budget,
            state: Mutex::default(),
            enqueued: Notify::new(),
            backlog,
            closed,
            aborted,
        }))
    }

    /// Queues a one-way request. Returns false if the client is gone or is not reading.
    pub fn notify(&self, request: Frame) -> bool {
        self.send(request.into_one_way(), None)
    }

    /// Sends a request and returns the client's response, or `None` if none arrives within `limit`.
    pub async fn request(&self, request: Frame, limit: Duration) -> Option<Frame> {
        let (sender, receiver) = oneshot::channel();
        self.send(request, Some(sender)).then_some(())?;
        timeout(limit, receiver).await.ok()?.ok()
    }

    /// Completes when the server has stopped reading from the connection.
    pub async fn closed(&self) {
        self.0.closed.cancelled().await;
    }

    fn send(&self, mut request: Frame, response: Option<oneshot::Sender<Frame>>) -> bool {
        let mut state = self.0.state.lock();
        state.pending.retain(|_, sender| !sender.is_closed());
        let is_behind = *self.0.backlog.borrow() > REQUEST_BACKLOG_MAX || state.pending.len() >= PENDING_MAX;
        if is_behind || self.0.closed.is_cancelled() {
            return false;
        }
        state.last_opaque = state.last_opaque.wrapping_add(1);
        request.opaque = state.last_opaque;
        state.pending.extend(response.map(|sender| (request.opaque, sender)));
        drop(state);
        self.enqueue(request) == Ok(true)
    }

    pub(super) fn budget(&self) -> &Arc<Budget> {
        &self.0.budget
    }

    /// Passes the client's response to the request that awaits it.
    pub(super) fn complete(&self, response: Frame) {
        if let Some(sender) = self.0.state.lock().pending.remove(&response.opaque) {
            let _ = sender.send(response);
        }
    }

    /// Queues a frame without copying its body, and returns whether the connection is still open. Aborts it if it has a
    /// backlog and the budget is exhausted. Spare capacity of the body is not counted.
    pub(super) fn enqueue(&self, frame: Frame) -> Result<bool, CodecError> {
        let head = Bytes::from(codec::encode_head(&frame)?.into_boxed_slice());
        let len = head.len() + frame.body.len();
        let permit = Arc::clone(&self.0.budget.responses).try_acquire_many_owned(len as u32).ok();
        if permit.is_none() && *self.0.backlog.borrow() > FREE_BYTES && !self.0.aborted.is_cancelled() {
            tracing::warn!("disconnected a remoting client that does not read its responses");
            self.0.budget.report(super::Exhausted::Responses);
            self.abort();
        }
        let mut state = self.0.state.lock();
        if self.0.aborted.is_cancelled() {
            return Ok(false);
        }
        self.0.backlog.send_modify(|backlog| *backlog += len);
        if frame.body.is_empty() {
            state.queue.push_back((head, permit));
        } else {
            state.queue.extend([(head, None), (frame.body, permit)]);
        }
        self.0.enqueued.notify_one();
        Ok(true)
    }

    pub(super) async fn backlog_below(&self, limit: usize) {
        if *self.0.backlog.borrow() >= limit {
            let _ = self.0.backlog.subscribe().wait_for(|backlog| *backlog < limit).await;
        }
    }

    pub(super) fn close(&self) {
        self.0.closed.cancel();
        self.0.state.lock().pending.clear();
    }

    pub(super) fn abort(&self) {
        self.0.aborted.cancel();
        *self.0.state.lock() = State::default();
    }

    /// Writes the queued frames until `finished` is cancelled and none is left.
    pub(super) async fn write_to(
        &self,
        mut output: impl AsyncWrite + Unpin,
        finished: &CancellationToken,
    ) -> io::Result<()> {
        let limit = self.0.budget.stall_timeout;
        let writing = async {
            loop {
                let is_last = finished.is_cancelled();
                let mut queue = std::mem::take(&mut self.0.state.lock().queue);
                while !queue.is_empty() {
                    timeout(limit, self.write_part(&mut output, &mut queue)).await??;
                }
                if is_last {
                    return Ok(());
                }
                finished.run_until_cancelled(self.0.enqueued.notified()).await;
            }
        };
        self.0.aborted.run_until_cancelled(writing).await.unwrap_or(Ok(()))
    }

    /// Writes [`WRITE_BYTES`] or more from the front of `queue`, or all of it.
    async fn write_part(&self, output: &mut (impl AsyncWrite + Unpin), queue: &mut Queue) -> io::Result<()> {
        let mut total = 0;
        while total < WRITE_BYTES && !queue.is_empty() {
            let parts: Vec<_> =
                queue.iter().take(WRITE_PARTS).map(|(bytes, _)| IoSlice::new(bytes)).collect();
            let mut written = output.write_vectored(&parts).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            total += written;
            self.0.backlog.send_modify(|backlog| *backlog -= written);
            while let Some((whole, _permit)) = queue.pop_front_if(|(first, _)| first.len() <= written) {
                written -= whole.len();
            }
            if let Some((first, _)) = queue.front_mut() {
                first.advance(written);
            }
        }
        output.flush().await
    }
}
