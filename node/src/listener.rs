//! A listening port: one task per connection, bounded in number, owned by the listener until it is stopped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mq_runtime::admin_http::{self, BindError};
use mq_runtime::shutdown::Shutdown;
use mq_runtime::sockets::{self, Sockets};
use mq_runtime::tasks::{OnError, Tasks};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;
use tonic::service::Routes;

use super::fields::Counted;
use super::grpc::context::{Link, Peer, Port};
use crate::tls::Security;

/// What each HTTP/2 connection begins with.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first byte of a TLS connection: a handshake record. No HTTP/2 connection begins with it.
const TLS_HANDSHAKE: u8 = 22;
/// A new connection has this long to say the preface, the TLS handshake included.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A silent connection is asked for a sign of life this often, and closed when none comes: dead peers are noticed
/// within 60 s (RB-52).
#[derive(Debug, Clone, Copy)]
struct KeepAlive {
    interval: Duration,
    timeout: Duration,
}

impl KeepAlive {
    const SHIPPED: Self = Self { interval: Duration::from_secs(30), timeout: Duration::from_secs(20) };
}

/// Calls at the same time on one connection.
const STREAMS_MAX: u32 = 4_096;
/// The same from another node: more than the receives that it may let wait, which must not hold its other calls up.
const NODE_STREAMS_MAX: u32 = 1 << 20;
/// Calls that a client may give up before they were looked at, as all of them do when a node was frozen for a while.
const RESETS_MAX: usize = 4_096;
/// Bytes of request headers.
const HEADERS_MAX: u32 = 64 << 10;
/// Open calls have this long to end when the listener stops.
const DRAIN_MAX: Duration = Duration::from_secs(3);

/// A connection, whatever carries it.
trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// A port that is bound; serves once [`Bound::serve`] is called.
#[derive(Debug)]
pub struct Bound {
    socket: sockets::Listener,
    address: SocketAddr,
    port: Port,
}

/// A port that serves.
#[derive(Debug)]
pub struct Listener {
    abort: CancellationToken,
    tasks: Tasks,
}

impl Bound {
    /// Binds an address; the error names it.
    pub async fn bind(setting: &'static str, address: &str, port: Port) -> Result<Self, BindError> {
        let socket = admin_http::bind(setting, address).await?;
        let failed = |source| BindError { setting, address: address.to_owned(), source };
        let address = socket.local_addr().map_err(failed)?;
        Ok(Self { socket: Sockets::new().listener(socket), address, port })
    }

    /// The address with the port that was really taken.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts connections until [`Listener::stop`]; `security` says which.
    pub fn serve(self, routes: Routes, connections_max: u32, security: Security) -> Listener {
        let listener = Listener { abort: CancellationToken::new(), tasks: Tasks::new(Shutdown::new()) };
        let accept = Accept {
            routes: routes.prepare(),
            security: Arc::new(security),
            permits: Arc::new(Semaphore::new(connections_max as usize)),
            stop: listener.tasks.token(),
            abort: listener.abort.clone(),
            tasks: listener.tasks.clone(),
        };
        listener.tasks.spawn("accept connections", OnError::Log, accept.run(self));
        listener
    }
}

impl Listener {
    /// Closes everything at once, as the death of the process would.
    #[cfg(feature = "testkit")]
    pub fn abort(&self) {
        self.abort.cancel();
        self.tasks.shutdown().stop();
    }

    /// Accepts nothing more, lets open calls end, then closes what is left.
    pub async fn stop(&self) {
        self.tasks.shutdown().stop();
        if !self.tasks.wait(DRAIN_MAX + Duration::from_secs(1)).await {
            tracing::warn!("connections did not end in time");
        }
    }
}

struct Accept {
    routes: Routes,
    security: Arc<Security>,
    permits: Arc<Semaphore>,
    stop: CancellationToken,
    abort: CancellationToken,
    tasks: Tasks,
}

impl Accept {
    async fn run(self, bound: Bound) {
        loop {
            let (stream, address) = tokio::select! {
                () = self.stop.cancelled() => return,
                accepted = bound.socket.accept() => accepted,
            };
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
                tracing::debug!(%address, "refused a connection: limits.connections_max is reached");
                continue;
            };
            let peer = Peer { address, port: bound.port };
            let (security, routes, stop) =
                (Arc::clone(&self.security), self.routes.clone(), self.stop.clone());
            let connection = async move {
                match tokio::time::timeout(SILENCE_MAX, opened(stream, &security)).await {
                    Ok(Some(stream)) => connection(stream, (peer, KeepAlive::SHIPPED), routes, stop).await,
                    Ok(None) => {}
                    Err(_) => tracing::debug!(%address, "closed a connection that did not speak in time"),
                }
            };
            let abort = self.abort.clone();
            self.tasks.spawn("connection", OnError::Log, async move {
                abort.run_until_cancelled(connection).await;
                drop(permit);
            });
        }
    }
}

/// Reads the preface; false as soon as what comes is something else.
async fn says_preface(stream: &mut (impl AsyncRead + Unpin)) -> bool {
    let mut first = [0; PREFACE.len()];
    let mut len = 0;
    while len < first.len() {
        match stream.read(&mut first[len..]).await {
            Ok(more @ 1..) => len += more,
            _ => return false,
        }
        if first[..len] != PREFACE[..len] {
            return false;
        }
    }
    true
}

/// Waits for the preface, in plaintext or inside of TLS; none when something else comes, or what is not served here.
async fn opened(stream: sockets::Connection, security: &Security) -> Option<Box<dyn Wire>> {
    let mut first = [0];
    let said = stream.stream().peek(&mut first).await.is_ok_and(|len| len == 1);
    match security.acceptor() {
        _ if !said => None,
        Some(acceptor) if first == [TLS_HANDSHAKE] => match acceptor.accept(stream).await {
            Ok(stream) => {
                let (reading, writing) = tokio::io::split(stream);
                after_preface(reading, writing).await
            }
            Err(error) => {
                tracing::debug!(%error, "a TLS handshake failed");
                None
            }
        },
        _ if security.takes_plaintext() => {
            let (reading, writing) = tokio::io::split(stream);
            after_preface(reading, writing).await
        }
        _ => {
            tracing::debug!("closed a plaintext connection: tls.mode is `required`");
            None
        }
    }
}

async fn after_preface<R, W>(mut reading: R, writing: W) -> Option<Box<dyn Wire>>
where
    R: AsyncRead + Send + Unpin + 'static,
    W: AsyncWrite + Send + Unpin + 'static,
{
    let said = says_preface(&mut reading).await;
    said.then(|| Box::new(tokio::io::join(PREFACE.as_slice().chain(reading), writing)) as Box<dyn Wire>)
}

async fn connection(
    stream: Box<dyn Wire>,
    (peer, keep_alive): (Peer, KeepAlive),
    routes: Routes,
    stop: CancellationToken,
) {
    // Ends with this function, and so with the connection.
    let connected = Arc::default();
    let link = Link::of(&connected);
    let service = hyper::service::service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer);
        request.extensions_mut().insert(link.clone());
        let (head, body) = request.into_parts();
        let counted = Counted::new(head.uri.path(), body);
        routes.clone().call(http::Request::from_parts(head, counted))
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(keep_alive.timeout)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(8 << 20)
        .max_concurrent_streams(if peer.port == Port::Api { NODE_STREAMS_MAX } else { STREAMS_MAX })
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_header_list_size(HEADERS_MAX);
    let serving = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(serving);
    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        // Another node's connection carries the calls of many clients.
        () = connected.notified(), if peer.port == Port::Client => {
            return tracing::warn!(address = %peer.address, "closed: it does not read its answers");
        }
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            match tokio::time::timeout(DRAIN_MAX, serving).await {
                Ok(ended) => ended,
                Err(_) => return,
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(address = %peer.address, %error, "connection ended");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_whole_preface_is_taken() {
        let mut whole: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nrest";
        assert!(says_preface(&mut whole).await);
        assert_eq!(whole, b"rest", "what follows is left");
        for mut bad in [&b""[..], b"P", b"GET / HTTP/1.1\r\n\r\n", &PREFACE[..23]] {
            assert!(!says_preface(&mut bad).await);
        }
    }

    /// RB-52 (a hundredth of the times): a peer that is gone without a word.
    #[tokio::test]
    async fn a_connection_without_a_sign_of_life_is_closed() {
        assert!(KeepAlive::SHIPPED.interval + KeepAlive::SHIPPED.timeout < Duration::from_secs(60));
        let hundredth = KeepAlive {
            interval: KeepAlive::SHIPPED.interval / 100,
            timeout: KeepAlive::SHIPPED.timeout / 100,
        };
        use tokio::io::AsyncWriteExt as _;
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        theirs.write_all(PREFACE).await.expect("room");
        theirs.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.expect("room for empty settings");
        let began = std::time::Instant::now();
        let peer = Peer { address: ([127, 0, 0, 1], 1).into(), port: Port::Client };
        // It reads, so that nothing fails on its way, and never answers a ping.
        let silent = async {
            let mut read = Vec::new();
            let _ = theirs.read_to_end(&mut read).await;
            read
        };
        let stop = CancellationToken::new();
        let serving = connection(Box::new(ours), (peer, hundredth), Routes::default(), stop);
        let (read, ()) = tokio::join!(silent, serving);
        let took = began.elapsed();
        assert!(
            read.windows(2).any(|kind_and_flags| kind_and_flags == [6, 0]),
            "it was asked for a sign of life"
        );
        assert!((Duration::from_millis(400)..Duration::from_secs(5)).contains(&took), "{took:?}");
    }

    #[tokio::test]
    async fn one_byte_and_silence_is_no_preface() {
        let (mut ours, mut theirs) = tokio::io::duplex(64);
        tokio::io::AsyncWriteExt::write_all(&mut theirs, b"P").await.expect("room");
        let said = tokio::time::timeout(Duration::from_millis(50), says_preface(&mut ours)).await;
        assert!(said.is_err(), "still waited for, until the time is over");
    }
}
