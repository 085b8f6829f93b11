//! Reads and writes the packets of a link, and detects a silent peer.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use mq_node::listener::Io;
use mq_runtime::ticks;
use tokio::io::AsyncWrite as _;
use tokio::time::Sleep;

use super::{HEADER_LEN, Kind, Packet};
use crate::network::MAX_MESSAGE;

const TICK: Duration = Duration::from_secs(1);
/// The peer writes at every tick. Counting ticks keeps a pause of this process from looking like silence.
const SILENT_TICKS_MAX: u32 = 2;
const READ_BYTES: usize = 64 << 10;
/// With less space than this, the next read gets a new buffer.
const READ_BYTES_MIN: usize = 4 << 10;
/// Packets per system call.
const WRITE_PARTS: usize = 16;

pub(super) struct Socket {
    io: Box<dyn Io>,
    input: BytesMut,
    output: VecDeque<Bytes>,
    /// Bytes in `output`.
    backlog: usize,
    needs_flush: bool,
    tick: Pin<Box<Sleep>>,
    /// Ticks since the last input.
    silent_ticks: u32,
}

impl Socket {
    pub(super) fn new(io: Box<dyn Io>) -> Self {
        Self {
            io,
            input: BytesMut::new(),
            output: VecDeque::new(),
            backlog: 0,
            needs_flush: false,
            tick: Box::pin(ticks::next(TICK)),
            silent_ticks: 0,
        }
    }

    pub(super) fn backlog(&self) -> usize {
        self.backlog
    }

    /// Queues bytes for [`Self::poll_write`].
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.backlog += bytes.len();
        self.output.push_back(bytes);
    }

    /// Returns the next packet. The end of the input is an error.
    pub(super) fn poll_packet(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Packet>> {
        let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
        loop {
            let mut missing = 0;
            if let Some(mut header) = self.input.get(..HEADER_LEN) {
                let (len, stream, kind) = (header.get_u32() as usize, header.get_u32(), header.get_u8());
                let kind =
                    Kind::parse(kind).ok_or_else(|| invalid(format!("packet kind {kind} is unknown")))?;
                if len > MAX_MESSAGE {
                    return Poll::Ready(Err(invalid(format!(
                        "a packet has {len} bytes; the limit is {MAX_MESSAGE}"
                    ))));
                }
                missing = (HEADER_LEN + len).saturating_sub(self.input.len());
                if missing == 0 {
                    self.input.advance(HEADER_LEN);
                    return Poll::Ready(Ok(Packet {
                        stream,
                        kind,
                        payload: self.input.split_to(len).freeze(),
                    }));
                }
            }
            let space = self.input.capacity() - self.input.len();
            if space < if missing > 0 { missing } else { READ_BYTES_MIN } {
                self.input.reserve(missing.max(READ_BYTES));
            }
            if ready!(tokio_util::io::poll_read_buf(Pin::new(&mut self.io), context, &mut self.input))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.silent_ticks = 0;
        }
    }

    /// Shows the peer that this side is alive, and fails if the peer has not.
    pub(super) fn keep_alive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.tick.as_mut().poll(context).is_ready() {
            self.tick.set(ticks::next(TICK));
            self.silent_ticks += 1;
            if self.silent_ticks > SILENT_TICKS_MAX {
                let text = format!("the peer was silent for {:?}", TICK * SILENT_TICKS_MAX);
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            if self.backlog == 0 {
                self.push(Kind::Alive.empty(0));
            }
        }
        Ok(())
    }

    /// Writes everything that is queued.
    pub(super) fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.backlog > 0 {
            let mut parts = [IoSlice::new(&[]); WRITE_PARTS];
            parts.iter_mut().zip(&self.output).for_each(|(part, bytes)| *part = IoSlice::new(bytes));
            let parts = &parts[..self.output.len().min(WRITE_PARTS)];
            let mut written = ready!(Pin::new(&mut self.io).poll_write_vectored(context, parts))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.backlog -= written;
            self.needs_flush = true;
            while let Some(whole) = self.output.pop_front_if(|first| first.len() <= written) {
                written -= whole.len();
            }
            if let Some(first) = self.output.front_mut() {
                first.advance(written);
            }
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.io).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
