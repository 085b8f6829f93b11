//! The side of a link that handles requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::{AbortHandle, Abortable, BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
use mq_node::listener::Io;
use mq_protocol::cluster as wire;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use super::socket::Socket;
use super::{Kind, Packet, STREAMS_MAX, decode, encode_end};
use crate::network::CONNECTION_WINDOW;

/// A client that leaves more bytes of responses unread is disconnected.
const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// Each unread request counts as this many extra bytes.
const REQUEST_OVERHEAD: u32 = 256;

pub(crate) type Requests = BoxStream<'static, Result<wire::AppendRequest, Status>>;
pub(crate) type Responses = BoxStream<'static, Result<wire::AppendResponse, Status>>;

/// The handlers of a link's requests.
pub(crate) trait Service: Clone + Send + Sync + 'static {
    fn heartbeat(
        &self,
        request: wire::AppendRequest,
    ) -> impl Future<Output = Result<wire::AppendResponse, Status>> + Send;

    fn append(&self, requests: Requests) -> Responses;
}

/// Yields packets, each with the stream that it ends, if any.
type Output = BoxStream<'static, (Bytes, Option<u32>)>;

struct Server<S> {
    service: S,
    socket: Socket,
    streams: BTreeMap<u32, OpenStream>,
    output: SelectAll<Abortable<Output>>,
    /// One permit per byte of the requests that no handler has read yet.
    unread: Arc<Semaphore>,
}

struct OpenStream {
    /// `None` after the last request.
    requests: Option<mpsc::Sender<(Bytes, OwnedSemaphorePermit)>>,
    output: AbortHandle,
}

/// Serves a connection whose preface has been read, until it ends.
pub(crate) async fn serve(io: Box<dyn Io>, service: impl Service) {
    let (socket, unread) = (Socket::new(io), Arc::new(Semaphore::new(CONNECTION_WINDOW as usize)));
    let mut server = Server { service, socket, streams: BTreeMap::new(), output: SelectAll::new(), unread };
    server.socket.push(Kind::Hello.empty(0));
    if let Err(error) = std::future::poll_fn(|context| server.poll(context)).await {
        tracing::debug!(%error, "the link from a peer has ended");
    }
}

impl<S: Service> Server<S> {
    /// Exchanges packets until the link fails.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Poll::Ready(packet) = self.socket.poll_packet(context)? {
            self.receive(packet)?;
        }
        self.socket.keep_alive(context)?;
        while let Poll::Ready(Some((packet, ended))) = self.output.poll_next_unpin(context) {
            self.socket.push(packet);
            if let Some(stream) = ended {
                self.close(stream);
            }
        }
        if self.socket.backlog() > BACKLOG_BYTES_MAX {
            return Poll::Ready(Err(io::Error::other("the client does not read its responses")));
        }
        ready!(self.socket.poll_write(context))?;
        Poll::Pending
    }

    fn receive(&mut self, Packet { stream, kind, payload }: Packet) -> io::Result<()> {
        match kind {
            Kind::Alive => {}
            Kind::Heartbeat => {
                let (service, request) = (self.service.clone(), decode(payload));
                let response = async move { service.heartbeat(request?).await };
                let packet = response.map(move |response| match response {
                    Ok(response) => (Kind::Response.with(stream, &response), Some(stream)),
                    Err(status) => (encode_end(stream, &status), Some(stream)),
                });
                return self.open(stream, None, packet.into_stream().boxed());
            }
            Kind::Open => {
                let (sender, mut receiver) = mpsc::channel((CONNECTION_WINDOW / REQUEST_OVERHEAD) as usize);
                let requests = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
                let responses =
                    self.service.append(requests.map(|(payload, _permit)| decode(payload)).boxed());
                let end = futures::stream::iter([Err(Status::ok(""))]);
                let packets = responses.chain(end).map(move |response| match response {
                    Ok(response) => (Kind::Response.with(stream, &response), None),
                    Err(status) => (encode_end(stream, &status), Some(stream)),
                });
                return self.open(stream, Some(sender), packets.boxed());
            }
            Kind::Request => self.pass(stream, payload),
            Kind::Finish => drop(self.streams.get_mut(&stream).and_then(|open| open.requests.take())),
            Kind::Cancel => self.close(stream),
            kind => return Err(io::Error::other(format!("the client sent a packet of kind {kind:?}"))),
        }
        Ok(())
    }

    fn open(
        &mut self,
        stream: u32,
        requests: Option<mpsc::Sender<(Bytes, OwnedSemaphorePermit)>>,
        packets: Output,
    ) -> io::Result<()> {
        if self.streams.len() >= STREAMS_MAX || self.streams.contains_key(&stream) {
            return Err(io::Error::other(format!(
                "stream {stream} is open already, or {STREAMS_MAX} others are"
            )));
        }
        let (packets, output) = futures::stream::abortable(packets);
        self.output.push(packets);
        self.streams.insert(stream, OpenStream { requests, output });
        Ok(())
    }

    /// Passes a request to its handler. The stream may have ended without the client knowing yet.
    fn pass(&mut self, stream: u32, payload: Bytes) {
        let Some(OpenStream { requests: Some(requests), .. }) = self.streams.get(&stream) else { return };
        match self.unread.clone().try_acquire_many_owned(payload.len() as u32 + REQUEST_OVERHEAD) {
            Ok(permit) => drop(requests.try_send((payload, permit))),
            Err(_) => {
                let text = format!("the unread requests of this link exceed {CONNECTION_WINDOW} bytes");
                self.socket.push(encode_end(stream, &Status::resource_exhausted(text)));
                self.close(stream);
            }
        }
    }

    fn close(&mut self, stream: u32) {
        if let Some(open) = self.streams.remove(&stream) {
            open.output.abort();
        }
    }
}
