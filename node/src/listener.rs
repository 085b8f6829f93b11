//! A listener for HTTP/2 and remoting, with optional TLS. It runs one task per connection and limits their number.
//!
//! Every HTTP request carries a [`Peer`] and a [`Connection`] in its extensions, and a [`NodeIdentity`] if a node sent it.

mod handshake;
#[cfg(target_os = "linux")]
mod retransmission;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mq_runtime::admin_http::{self, BindError};
use mq_runtime::shutdown::Shutdown;
use mq_runtime::sockets::{self, Sockets};
use mq_runtime::tasks::{OnError, Tasks};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;
use tonic::service::Routes;

pub use self::handshake::accept_node;
pub(crate) use self::handshake::starts_with_tls;
#[doc(hidden)]
pub use self::handshake::{NodeProtocol, accept_node_or};
use self::handshake::{Protocol, handshake};
use crate::rejections::REJECTIONS;
use crate::tls::Security;

/// Time for a new connection to the Raft or monitoring port to complete its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a port that serves clients, where it equals the idle timeout of remoting. A JVM with little CPU time takes
/// seconds for its first TLS handshake, and the Java 5 client stays silent on all name servers but one.
const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// Streams that a peer may reset before they are accepted. Every request that times out while this process is
/// paused leaves one, and exceeding the limit closes the connection.
const PENDING_RESETS_MAX: usize = 4_096;
/// Largest HTTP/2 frame. The default of 16 KiB splits a batch of messages into many writes.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// The kind of port that a connection arrived on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// The port for clients.
    Client,
    /// The port for other nodes and administrators. Only here can a request be a forwarded one.
    Api,
}

/// The origin of a request.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    /// The peer's socket address.
    pub address: SocketAddr,
    /// The local port that it connected to.
    pub port: Port,
}

/// In the extensions of a request whose connection has authenticated with a node's certificate.
#[derive(Debug, Clone, Copy)]
pub struct NodeIdentity;

/// A handle to the connection that carried a request. The default value is a closed connection.
#[derive(Debug, Clone, Default)]
pub struct Connection(Weak<Notify>);

impl Connection {
    /// Creates a handle that is open while `close_requested` is alive, and notifies it on [`Self::close`].
    pub fn new(close_requested: &Arc<Notify>) -> Self {
        Self(Arc::downgrade(close_requested))
    }

    /// Closes the connection and aborts its requests. Has no effect on [`Port::Api`], where one connection
    /// carries the requests of many clients.
    pub fn close(&self) {
        if let Some(close_requested) = self.0.upgrade() {
            close_requested.notify_one();
        }
    }

    /// Returns whether the connection is still open.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// Limits and timeouts of a listener.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections: u32,
    /// Whether excess connections wait in the kernel's backlog instead of being closed.
    pub queue_excess: bool,
    /// Maximum number of concurrent requests per connection.
    pub streams: u32,
    /// HTTP/2 flow-control window of a connection, in bytes.
    pub window_bytes: u32,
    /// Maximum size of a request's headers, in bytes.
    pub header_bytes: u32,
    /// Interval between pings on an idle connection.
    pub ping_interval: Duration,
    /// A connection is closed if a ping is not acknowledged within this time.
    pub ping_timeout: Duration,
    /// Time for in-flight requests to complete when the listener stops.
    pub drain_timeout: Duration,
}

impl Limits {
    /// Returns the default limits for a port. They detect a dead peer within 60 s.
    pub fn new(port: Port, connections: u32) -> Self {
        Self {
            connections,
            queue_excess: false,
            // Another node's long polls must not use up the streams and block its other requests.
            streams: if port == Port::Api { 1 << 20 } else { 4_096 },
            window_bytes: 8 << 20,
            header_bytes: 64 << 10,
            ping_interval: Duration::from_secs(30),
            ping_timeout: Duration::from_secs(20),
            drain_timeout: Duration::from_secs(3),
        }
    }
}

/// A function that serves one HTTP request.
pub trait Handler: Fn(http::Request<Incoming>) -> Self::Future + Send + Sync + 'static {
    /// The pending response.
    type Future: Future<Output = Result<http::Response<tonic::body::Body>, Infallible>> + Send + 'static;
}

impl<H, F> Handler for H
where
    H: Fn(http::Request<Incoming>) -> F + Send + Sync + 'static,
    F: Future<Output = Result<http::Response<tonic::body::Body>, Infallible>> + Send + 'static,
{
    type Future = F;
}

/// A plaintext or TLS byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection whose first byte identified it as remoting. Dropping the stream resets the connection.
pub struct RemotingConnection {
    /// The bytes after any TLS handshake.
    pub stream: Box<dyn Io>,
    /// The peer's socket address.
    pub address: SocketAddr,
    /// Cancelled when the listener stops.
    pub stop: CancellationToken,
}

/// A function that serves one remoting connection.
pub type RemotingHandler =
    Arc<dyn Fn(RemotingConnection) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// How a listener serves the remoting protocol.
#[derive(Clone)]
pub struct Remoting {
    /// Applies to remoting connections only.
    pub security: Security,
    /// One permit per remoting connection. They do not count against the listener's own limit.
    pub permits: Arc<Semaphore>,
    /// How long a new connection may stay silent.
    pub handshake_timeout: Duration,
    /// Serves a connection.
    pub handler: RemotingHandler,
}

impl Remoting {
    /// Creates the settings with the default handshake timeout.
    pub fn new(security: Security, permits: Arc<Semaphore>, handler: RemotingHandler) -> Self {
        Self { security, permits, handshake_timeout: CLIENT_HANDSHAKE_TIMEOUT, handler }
    }
}

impl std::fmt::Debug for Remoting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remoting").field("security", &self.security).finish_non_exhaustive()
    }
}

/// A bound socket that does not accept connections yet.
#[derive(Debug)]
pub struct Bound {
    socket: sockets::Listener,
    address: SocketAddr,
    port: Port,
    remoting: Option<Remoting>,
    permits: Option<Arc<Semaphore>>,
}

impl Bound {
    /// Binds `address`. `setting` is the key that configured it, for the error message.
    pub async fn bind(setting: &'static str, address: &str, port: Port) -> Result<Self, BindError> {
        let socket = admin_http::bind(setting, address).await?;
        let failed = |source| BindError { setting, address: address.to_owned(), source };
        let address = socket.local_addr().map_err(failed)?;
        Ok(Self { socket: Sockets::new().listener(socket), address, port, remoting: None, permits: None })
    }

    /// Also serves remoting connections on this port.
    #[must_use]
    pub fn with_remoting(self, remoting: Remoting) -> Self {
        Self { remoting: Some(remoting), ..self }
    }

    /// Takes the connection limit from `permits`, which other listeners may share, instead of from [`Limits`].
    #[must_use]
    pub fn with_permits(self, permits: Arc<Semaphore>) -> Self {
        Self { permits: Some(permits), ..self }
    }

    /// Serves only remoting connections until [`Listener::stop`].
    pub fn serve_remoting(self, remoting: Remoting) -> Listener {
        let (limits, permits) = (Limits::new(self.port, 0), Arc::clone(&remoting.permits));
        let handler = |_| {
            let status = tonic::Status::unimplemented("this port serves only the remoting protocol");
            std::future::ready(Ok(status.into_http()))
        };
        self.with_permits(permits).with_remoting(remoting).serve_with(limits, Security::off(), handler)
    }

    /// Returns the bound address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the kind of port.
    pub fn port(&self) -> Port {
        self.port
    }

    /// Serves `routes` with the default limits until [`Listener::stop`].
    pub fn serve(self, routes: Routes, connections_max: u32, security: Security) -> Listener {
        let (limits, routes) = (Limits::new(self.port, connections_max), routes.prepare());
        self.serve_with(limits, security, move |request| routes.clone().call(request))
    }

    /// Passes requests to `handler` until [`Listener::stop`].
    pub fn serve_with(mut self, limits: Limits, security: Security, handler: impl Handler) -> Listener {
        let (abort, tasks) = (CancellationToken::new(), Tasks::new(Shutdown::new()));
        let server = Arc::new(Server {
            handler,
            security,
            remoting: self.remoting.take(),
            limits,
            port_number: self.address.port(),
            stop: tasks.token(),
        });
        tasks.spawn("accept connections", OnError::Log, server.accept(self, tasks.clone(), abort.clone()));
        Listener { abort, tasks, drain_timeout: limits.drain_timeout }
    }
}

/// A running listener.
#[derive(Debug)]
pub struct Listener {
    abort: CancellationToken,
    tasks: Tasks,
    drain_timeout: Duration,
}

impl Listener {
    /// Closes all connections without draining them, as a crash would.
    pub fn abort(&self) {
        self.abort.cancel();
        self.tasks.shutdown().stop();
    }

    /// Stops accepting, waits for in-flight requests up to the drain timeout, then closes all connections.
    pub async fn stop(&self) {
        self.tasks.shutdown().stop();
        if !self.tasks.wait(self.drain_timeout + Duration::from_secs(1)).await {
            tracing::warn!("timed out waiting for connections to close");
        }
    }
}

/// State shared by the tasks of one listener.
struct Server<H> {
    handler: H,
    security: Security,
    remoting: Option<Remoting>,
    limits: Limits,
    port_number: u16,
    stop: CancellationToken,
}

impl<H: Handler> Server<H> {
    async fn accept(self: Arc<Self>, bound: Bound, tasks: Tasks, abort: CancellationToken) {
        let own_permits = || Arc::new(Semaphore::new(self.limits.connections as usize));
        let permits = bound.permits.clone().unwrap_or_else(own_permits);
        let next = || async {
            if self.limits.queue_excess && permits.available_permits() == 0 {
                REJECTIONS.limit_reached(None, self.port_number);
                // Only this task takes permits, so the one waited for is still free below.
                drop(permits.acquire().await);
            }
            bound.socket.accept().await
        };
        while let Some((stream, address)) = self.stop.run_until_cancelled(next()).await {
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                REJECTIONS.limit_reached(Some(address), self.port_number);
                continue;
            };
            let (server, abort, peer) =
                (Arc::clone(&self), abort.clone(), Peer { address, port: bound.port });
            tasks.spawn("connection", OnError::Log, async move {
                abort.run_until_cancelled(server.serve_connection(stream, peer, permit)).await;
            });
        }
    }

    async fn serve_connection(&self, stream: sockets::Connection, peer: Peer, permit: OwnedSemaphorePermit) {
        let (address, remoting) = (peer.address, self.remoting.as_ref());
        #[cfg(target_os = "linux")]
        if let Err(error) = retransmission::limit_backoff(stream.stream()) {
            tracing::debug!(%address, %error, "failed to limit the TCP retransmission interval");
        }
        let timeout = remoting.map_or(CLIENT_HANDSHAKE_TIMEOUT, |remoting| remoting.handshake_timeout);
        let handshake =
            handshake(stream, address, &self.security, remoting.map(|remoting| &remoting.security));
        match (self.stop.run_until_cancelled(tokio::time::timeout(timeout, handshake)).await, remoting) {
            (Some(Ok(Some((Protocol::Http2(node), stream)))), _) => {
                self.serve_http2(stream, peer, node).await
            }
            (Some(Ok(Some((Protocol::Remoting, stream)))), Some(remoting)) => {
                drop(permit);
                match remoting.permits.try_acquire() {
                    Ok(_permit) => {
                        (remoting.handler)(RemotingConnection { stream, address, stop: self.stop.clone() })
                            .await;
                    }
                    Err(_) => REJECTIONS.limit_reached(Some(address), self.port_number),
                }
            }
            (Some(Err(_)), _) => tracing::debug!(%address, "connection handshake timed out"),
            _ => {}
        }
    }

    async fn serve_http2(&self, stream: Box<dyn Io>, peer: Peer, node: Option<NodeIdentity>) {
        // Dropped on return, which marks every `Connection` handle as closed.
        let close_requested = Arc::default();
        let connection = Connection::new(&close_requested);
        let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
            request.extensions_mut().insert(peer);
            request.extensions_mut().insert(connection.clone());
            if let Some(node) = node {
                request.extensions_mut().insert(node);
            }
            (self.handler)(request)
        });
        let serving = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(self.limits.ping_interval)
            .keep_alive_timeout(self.limits.ping_timeout)
            .initial_stream_window_size(1 << 20)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_connection_window_size(self.limits.window_bytes)
            .max_concurrent_streams(self.limits.streams)
            .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
            .max_header_list_size(self.limits.header_bytes)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(serving);
        let result = tokio::select! {
            result = serving.as_mut() => result,
            () = close_requested.notified(), if peer.port == Port::Client => {
                return tracing::warn!(address = %peer.address, "disconnected a client that does not read its responses");
            }
            () = self.stop.cancelled() => {
                serving.as_mut().graceful_shutdown();
                tokio::time::timeout(self.limits.drain_timeout, serving).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = result {
            tracing::debug!(address = %peer.address, %error, "connection failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::handshake::{HTTP2_PREFACE, read_preface};
    use super::*;
    use crate::{ChannelPool, request_not_sent};

    const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// Starts a listener whose responses report the peer address in the `peer` header.
    async fn start(limits: Limits) -> (Listener, SocketAddr) {
        let bound = Bound::bind("listen", "127.0.0.1:0", Port::Client).await.expect("bind");
        let address = bound.address();
        let handler = |request: http::Request<Incoming>| {
            let peer = request.extensions().get::<Peer>().expect("peer extension");
            assert!(request.extensions().get::<Connection>().expect("connection extension").is_open());
            let response = http::Response::builder().header("peer", peer.address.to_string());
            std::future::ready(Ok(response.body(tonic::body::Body::empty()).expect("response")))
        };
        (bound.serve_with(limits, Security::off(), handler), address)
    }

    async fn connect(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.expect("connect");
        stream.write_all(&[&HTTP2_PREFACE[..], &EMPTY_SETTINGS].concat()).await.expect("write preface");
        stream
    }

    #[tokio::test]
    async fn handlers_see_the_peer_address_until_the_listener_stops() {
        let (listener, address) = start(Limits::new(Port::Client, 1)).await;
        let send = async || {
            let mut channel = ChannelPool::default().get(&address.to_string()).expect("valid address");
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(http::Request::new(tonic::body::Body::empty())).await
        };
        let response = send().await.expect("response");
        let peer: SocketAddr = response.headers()["peer"].to_str().expect("ASCII").parse().expect("address");
        assert!(peer.ip().is_loopback() && peer != address, "{peer}");
        listener.stop().await;
        let error = send().await.expect_err("port is closed");
        assert!(request_not_sent(&tonic::Status::from_error(error.into())));
        assert!(!request_not_sent(&tonic::Status::unavailable("connection reset")));
    }

    #[tokio::test]
    async fn excess_connections_are_closed_or_queued() {
        for queue_excess in [false, true] {
            let (listener, address) = start(Limits { queue_excess, ..Limits::new(Port::Client, 1) }).await;
            let mut first = connect(address).await;
            first.read_u8().await.expect("first connection is served");
            let mut second = connect(address).await;
            if queue_excess {
                assert!(tokio::time::timeout(Duration::from_millis(100), second.read_u8()).await.is_err());
                drop(first);
            }
            assert_eq!(second.read_u8().await.is_ok(), queue_excess);
            listener.abort();
        }
    }

    #[tokio::test]
    async fn only_the_complete_preface_is_accepted() {
        let mut valid: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nrest";
        assert!(read_preface(&mut valid).await);
        assert_eq!(valid, b"rest", "bytes after the preface are not consumed");
        for mut invalid in [&b""[..], b"P", b"GET / HTTP/1.1\r\n\r\n", &HTTP2_PREFACE[..23]] {
            assert!(!read_preface(&mut invalid).await);
        }
    }

    #[tokio::test]
    async fn connection_is_closed_when_pings_are_not_acknowledged() {
        let mut limits = Limits::new(Port::Client, 1);
        assert!(limits.ping_interval + limits.ping_timeout < Duration::from_secs(60));
        limits.ping_interval /= 100;
        limits.ping_timeout /= 100;
        let (_listener, address) = start(limits).await;
        let started = std::time::Instant::now();
        let mut received = Vec::new();
        let _ = connect(address).await.read_to_end(&mut received).await;
        let elapsed = started.elapsed();
        assert!(received.windows(2).any(|type_and_flags| type_and_flags == [6, 0]), "expected a PING frame");
        assert!(
            (Duration::from_millis(400)..mq_timing::speed_bound(Duration::from_secs(5))).contains(&elapsed),
            "{elapsed:?}"
        );
    }

    #[tokio::test]
    async fn partial_preface_stays_pending() {
        let (mut server, mut client) = tokio::io::duplex(64);
        client.write_all(b"P").await.expect("write");
        let result = tokio::time::timeout(Duration::from_millis(50), read_preface(&mut server)).await;
        assert!(result.is_err(), "read_preface must wait for the remaining bytes");
    }
}
