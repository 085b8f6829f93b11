//! Reads frames from a connection, with bounded memory and time.

use std::io;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{AcquireError, OwnedSemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::Budget;
use crate::{Frame, codec};

/// The smallest read.
const CHUNK: usize = 16 << 10;
/// A frame counts against the budget once more than this has arrived, so a prefix alone reserves nothing.
const FREE_BYTES: usize = 256 << 10;

pub(super) struct Received {
    pub frame: Frame,
    pub len: usize,
    pub permit: Option<OwnedSemaphorePermit>,
}

pub(super) struct Reader<R> {
    input: R,
    buffer: BytesMut,
    budget: Arc<Budget>,
    /// Kept across calls, so that a cancelled call does not lose its place in the queue.
    acquiring: Option<BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>>,
    permit: Option<OwnedSemaphorePermit>,
    /// When the current frame must have started or, once it has, be complete.
    deadline: Option<Instant>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(input: R, budget: Arc<Budget>) -> Self {
        Self { input, buffer: BytesMut::new(), budget, acquiring: None, permit: None, deadline: None }
    }

    /// Returns the next frame, or `None` at the end of the input. Cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<Option<Received>> {
        loop {
            let allowed =
                if self.buffer.is_empty() { self.budget.idle_timeout } else { self.budget.stall_timeout };
            let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + allowed);
            let len = self.buffer.first_chunk().map(|prefix| codec::frame_len(*prefix));
            let len = len.transpose().map_err(io::Error::other)?.unwrap_or(codec::PREFIX_LEN);
            if len <= self.buffer.len() {
                return self.take_frame(len).map(Some);
            }
            if self.buffer.len() >= FREE_BYTES && self.permit.is_none() {
                let acquire = || Arc::clone(&self.budget.requests).acquire_many_owned(len as u32).boxed();
                let acquired = timeout_at(deadline, self.acquiring.get_or_insert_with(acquire)).await?;
                (self.permit, self.acquiring) = (Some(acquired.map_err(io::Error::other)?), None);
            }
            let was_empty = self.buffer.is_empty();
            let wanted =
                if self.permit.is_some() { len } else { len.clamp(CHUNK, FREE_BYTES) } - self.buffer.len();
            self.buffer.reserve(wanted);
            if timeout_at(deadline, self.input.read_buf(&mut (&mut self.buffer).limit(wanted))).await?? == 0 {
                return if was_empty { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
            }
            if was_empty {
                self.deadline = None;
            }
        }
    }

    fn take_frame(&mut self, len: usize) -> io::Result<Received> {
        let frame = codec::decode(self.buffer.split_to(len).freeze()).map_err(io::Error::other)?;
        if len > CHUNK {
            // The rest of the buffer must not keep a large allocation alive.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        self.deadline = None;
        Ok(Received { frame, len, permit: self.permit.take() })
    }

    /// Reads and drops the rest of the input.
    pub(super) async fn discard(&mut self) -> io::Result<()> {
        tokio::io::copy(&mut self.input, &mut tokio::io::sink()).await.map(drop)
    }
}
