//! Connections of a listening port, bounded in number.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use mq_node::listener::{HANDSHAKE_TIMEOUT, Io, NodeProtocol, accept_node_or};
use mq_node::tls::NodeTls;
use mq_runtime::sockets::{self, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::network::link;

/// Connections in their handshake. One more closes the oldest, so that silent peers cannot keep nodes out.
const HANDSHAKES_MAX: usize = 128;

/// HTTP/2 streams that a peer may reset before the server accepts them. Every request that times out while a process is
/// paused leaves one, and above the limit (20 by default) the server closes the connection, which all groups share.
pub const PENDING_RESETS_MAX: usize = 4_096;

/// Yields the HTTP/2 connections that complete their handshake, and passes links to `on_link`. Beyond `limit` open
/// ones, they wait until the handshake's deadline.
pub(crate) fn accept(
    listener: Listener,
    limit: usize,
    tls: NodeTls,
    mut on_link: impl FnMut(Connection) + Send,
) -> impl Stream<Item = io::Result<Connection>> + Send {
    let acceptor = Acceptor::new(listener, limit, tls, HANDSHAKE_TIMEOUT);
    let all =
        futures::stream::unfold(
            acceptor,
            |mut acceptor| async move { Some((acceptor.next().await, acceptor)) },
        );
    all.filter_map(move |connection| {
        std::future::ready(match connection.is_link {
            true => {
                on_link(connection);
                None
            }
            false => Some(Ok(connection)),
        })
    })
}

/// Yields up to `limit` concurrent plaintext connections.
pub fn connections(listener: Listener, limit: usize) -> impl Stream<Item = io::Result<Connection>> + Send {
    accept(listener, limit, NodeTls::default(), drop)
}

struct Acceptor {
    listener: Listener,
    tls: NodeTls,
    handshake_timeout: Duration,
    permits: Arc<Semaphore>,
    handshakes: JoinSet<Option<Connection>>,
    by_age: VecDeque<AbortHandle>,
}

impl Acceptor {
    fn new(listener: Listener, limit: usize, tls: NodeTls, handshake_timeout: Duration) -> Self {
        let permits = Arc::new(Semaphore::new(limit));
        Self {
            listener,
            tls,
            handshake_timeout,
            permits,
            handshakes: JoinSet::new(),
            by_age: VecDeque::new(),
        }
    }

    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some(connection)) = ended {
                        return connection;
                    }
                }
                // An aborted handshake keeps its socket until its task has ended.
                (stream, peer) = self.listener.accept(), if self.handshakes.len() <= HANDSHAKES_MAX => {
                    self.start_handshake(stream, peer);
                }
            }
        }
    }

    fn start_handshake(&mut self, stream: sockets::Connection, peer: SocketAddr) {
        self.by_age.retain(|handshake| !handshake.is_finished());
        if self.by_age.len() >= HANDSHAKES_MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            oldest.abort();
        }
        let (tls, permits) = (self.tls.clone(), Arc::clone(&self.permits));
        let handshake = async move {
            let info = stream.stream().connect_info();
            let (stream, is_link) = match accept_node_or(stream, peer, &tls, link::PREFACE).await? {
                NodeProtocol::Http2(stream) => (stream, false),
                NodeProtocol::Other(stream) => (stream, true),
            };
            Some(Connection { stream, is_link, info, _permit: permits.acquire_owned().await.ok()? })
        };
        let handshake = tokio::time::timeout(self.handshake_timeout, handshake);
        self.by_age.push_back(self.handshakes.spawn(async move { handshake.await.ok()? }));
    }
}

/// A connection that releases its permit when dropped.
pub struct Connection {
    stream: Box<dyn Io>,
    is_link: bool,
    info: TcpConnectInfo,
    _permit: OwnedSemaphorePermit,
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use mq_timing::{DEADLINE, NEVER};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn oldest_silent_connection_makes_room_without_timing_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let sockets = sockets::Sockets::new();
        let mut acceptor = Acceptor::new(sockets.listener(listener), 1, NodeTls::default(), NEVER);
        let peers = async {
            let mut streams = Vec::new();
            for _ in 0..=HANDSHAKES_MAX {
                streams.push(TcpStream::connect(address).await.expect("listens"));
            }
            streams[0].read_u8().await.expect_err("closed");
            streams[HANDSHAKES_MAX].write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
            streams
        };
        let served = tokio::time::timeout(DEADLINE, futures::future::join(acceptor.next(), peers)).await;
        assert!(served.is_ok(), "the newest connection replaces the oldest");
    }
}
