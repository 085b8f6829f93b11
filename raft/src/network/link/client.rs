//! The side of a link that sends requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use mq_node::listener::Io;
use mq_protocol::cluster as wire;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::{Code, Status};

use super::socket::Socket;
use super::{Kind, PREFACE, Packet, STREAMS_MAX, decode, decode_end};

/// Queued packets are passed to the socket up to this many bytes, and written together.
const BACKLOG_BYTES: usize = 256 << 10;
/// A stream has at most four packets in the queue.
const QUEUED_MAX: usize = 4 * STREAMS_MAX;
/// Unread responses of a stream. A stream has far fewer requests in flight.
const RESPONSES_MAX: usize = 4_096;

/// A connection to a peer. It is closed when the last clone and the last stream are dropped.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Whether the server has confirmed the protocol.
    confirmed: AtomicBool,
    last_stream: AtomicU32,
    streams: Mutex<BTreeMap<u32, mpsc::Sender<Packet>>>,
}

#[derive(Debug)]
struct Queued {
    /// The packet is skipped once this stream has ended. A cancellation has none.
    stream: Option<u32>,
    packet: Bytes,
    _turn: Option<OwnedSemaphorePermit>,
}

/// The receiving end of a stream. Dropping it cancels the stream.
struct Receiver {
    link: Link,
    stream: u32,
    packets: mpsc::Receiver<Packet>,
    /// Whether the server has forgotten the stream.
    ended: bool,
}

impl Link {
    /// Connects in the background. Requests are queued meanwhile.
    pub(crate) fn connect(
        runtime: &Handle,
        connecting: impl Future<Output = io::Result<Box<dyn Io>>> + Send + 'static,
    ) -> Self {
        let (queue, mut queued) = mpsc::channel(QUEUED_MAX);
        let link = Self { shared: Arc::default(), queue };
        let shared = link.shared.clone();
        runtime.spawn(async move {
            let exchange = async {
                let mut socket = Socket::new(connecting.await?);
                socket.push(Bytes::from_static(PREFACE));
                std::future::poll_fn(|context| shared.poll(&mut socket, &mut queued, context)).await
            };
            if let Err(error) = exchange.await {
                tracing::debug!(%error, "the link to a peer has ended");
            }
            // In this order, a stream that is opened meanwhile fails too.
            queued.close();
            shared.streams.lock().clear();
        });
        link
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Returns whether the peer is known to serve links.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.shared.confirmed.load(Ordering::Acquire) && !self.is_closed()
    }

    pub(crate) async fn heartbeat(
        &self,
        request: &wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let mut receiver = self.open(|stream| Kind::Heartbeat.with(stream, request))?;
        let response = std::future::poll_fn(|context| receiver.poll_next(context)).await;
        receiver.ended = true;
        response.unwrap_or_else(|| Err(Status::internal("the heartbeat got no response")))
    }

    /// Opens an append stream. A task sends the requests until they end.
    pub(crate) fn append(
        &self,
        requests: impl Stream<Item = wire::AppendRequest> + Send + 'static,
    ) -> Result<impl Stream<Item = Result<wire::AppendResponse, Status>> + Send + 'static, Status> {
        let mut receiver = self.open(|stream| Kind::Open.empty(stream))?;
        let (link, stream, turns) = (self.clone(), receiver.stream, Arc::new(Semaphore::new(1)));
        mq_runtime::tasks::spawn("send appends", async move {
            let mut requests = std::pin::pin!(requests);
            while let Some(request) = requests.next().await {
                let turn = turns.clone().acquire_owned().await.ok();
                if link.send(Some(stream), Kind::Request.with(stream, &request), turn).is_err() {
                    return;
                }
            }
            link.send(Some(stream), Kind::Finish.empty(stream), None).ok();
        });
        Ok(futures::stream::poll_fn(move |context| receiver.poll_next(context)))
    }

    fn open(&self, first: impl FnOnce(u32) -> Bytes) -> Result<Receiver, Status> {
        let (sender, packets) = mpsc::channel(RESPONSES_MAX);
        let stream = {
            let mut streams = self.shared.streams.lock();
            // The numbers wrap around.
            let mut numbers =
                std::iter::repeat_with(|| self.shared.last_stream.fetch_add(1, Ordering::Relaxed));
            let stream = numbers.find(|number| !streams.contains_key(number)).unwrap_or_default();
            streams.insert(stream, sender);
            stream
        };
        let receiver = Receiver { link: self.clone(), stream, packets, ended: false };
        self.send(Some(stream), first(stream), None).map(|()| receiver)
    }

    fn send(
        &self,
        stream: Option<u32>,
        packet: Bytes,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Result<(), Status> {
        self.queue.try_send(Queued { stream, packet, _turn: turn }).map_err(|_| closed())
    }
}

fn closed() -> Status {
    Status::unavailable("the connection to the peer has ended")
}

impl Shared {
    /// Exchanges packets until the link is dropped or fails.
    fn poll(
        &self,
        socket: &mut Socket,
        queued: &mut mpsc::Receiver<Queued>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while let Poll::Ready(packet) = socket.poll_packet(context)? {
            self.receive(packet)?;
        }
        socket.keep_alive(context)?;
        loop {
            ready!(socket.poll_write(context))?;
            while socket.backlog() < BACKLOG_BYTES {
                match queued.poll_recv(context) {
                    Poll::Ready(Some(Queued { stream, packet, .. })) => {
                        if stream.is_none_or(|stream| self.streams.lock().contains_key(&stream)) {
                            socket.push(packet);
                        }
                    }
                    Poll::Ready(None) => return Poll::Ready(Ok(())),
                    Poll::Pending => {
                        ready!(socket.poll_write(context))?;
                        return Poll::Pending;
                    }
                }
            }
        }
    }

    fn receive(&self, packet: Packet) -> io::Result<()> {
        match packet.kind {
            Kind::Hello => self.confirmed.store(true, Ordering::Release),
            Kind::Alive => {}
            Kind::Response | Kind::End => {
                let (mut streams, stream) = (self.streams.lock(), packet.stream);
                // A stream must not continue after a gap.
                if streams.get(&stream).is_some_and(|sender| sender.try_send(packet).is_err()) {
                    streams.remove(&stream);
                }
            }
            kind => return Err(io::Error::other(format!("the server sent a packet of kind {kind:?}"))),
        }
        Ok(())
    }
}

impl Receiver {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<wire::AppendResponse, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(self.packets.poll_recv(context)) {
            Some(Packet { kind: Kind::Response, payload, .. }) => Some(decode(payload)),
            Some(end) => {
                self.ended = true;
                Some(decode_end(end.payload)).filter(|status| status.code() != Code::Ok).map(Err)
            }
            None => Some(Err(closed())),
        })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.link.shared.streams.lock().remove(&self.stream);
        if !self.ended {
            self.link.send(None, Kind::Cancel.empty(self.stream), None).ok();
        }
    }
}
