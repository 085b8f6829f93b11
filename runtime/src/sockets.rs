//! A registry of the process's listening and accepted sockets, so that it can close them all at once.
//!
//! A process that exits while a thread is blocked on a disk keeps its descriptors until that system call
//! returns, and peers would keep connecting and waiting. `shutdown(2)` closes a socket regardless of who
//! holds the descriptor.
//!
//! Invariants: a socket is registered exactly while it is open, so connection limits also bound the registry.
//! A socket that is registered after the shutdown is shut down immediately.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::Shutdown;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Sleep;

/// Delay after a failed accept, usually caused by running out of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

type Descriptor = Weak<dyn AsFd + Send + Sync>;

static REGISTRY: Mutex<Registry> = Mutex::new(Registry { next_id: 0, sockets: BTreeMap::new() });
static ALL_CLOSED: AtomicBool = AtomicBool::new(false);

struct Registry {
    next_id: u64,
    sockets: BTreeMap<u64, (Descriptor, Sockets)>,
}

/// Permanently shuts down every socket of the process.
pub fn shutdown_all() {
    let registry = REGISTRY.lock();
    ALL_CLOSED.store(true, Ordering::Release);
    for (descriptor, _) in registry.sockets.values() {
        shutdown(descriptor);
    }
}

#[doc(hidden)]
#[deprecated(note = "use `shutdown_all`")]
pub fn end_all() {
    shutdown_all();
}
fn shutdown(descriptor: &Descriptor) {
    let Some(socket) = descriptor.upgrade() else { return };
    // Fails if the socket is already disconnected, which is fine.
    rustix::net::shutdown(socket.as_fd(), Shutdown::Both).ok();
}

/// A set of sockets that are shut down together. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct Sockets {
    closed: Arc<AtomicBool>,
}

impl Sockets {
    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Shuts down all current and future sockets of this set.
    pub fn end(&self) {
        let registry = REGISTRY.lock();
        self.closed.store(true, Ordering::Release);
        for (descriptor, owner) in registry.sockets.values() {
            if Arc::ptr_eq(&owner.closed, &self.closed) {
                shutdown(descriptor);
            }
        }
    }

    fn closed(&self) -> bool {
        self.closed.load(Ordering::Acquire) || ALL_CLOSED.load(Ordering::Acquire)
    }

    fn register(&self, descriptor: Descriptor) -> Registration {
        let mut registry = REGISTRY.lock();
        if self.closed() {
            shutdown(&descriptor);
        }
        let id = registry.next_id;
        registry.next_id += 1;
        registry.sockets.insert(id, (descriptor, self.clone()));
        Registration(id)
    }

    /// Registers a listener.
    #[must_use]
    pub fn listener(&self, listener: TcpListener) -> Listener {
        let listener = Arc::new(listener);
        let shared: Arc<dyn AsFd + Send + Sync> = listener.clone();
        let _registration = self.register(Arc::downgrade(&shared));
        Listener { listener, sockets: self.clone(), _registration }
    }

    /// Registers a connection.
    #[must_use]
    pub fn connection(&self, stream: TcpStream) -> Connection {
        let stream = Arc::new(stream);
        let shared: Arc<dyn AsFd + Send + Sync> = stream.clone();
        let _registration = self.register(Arc::downgrade(&shared));
        Connection { stream, handshake: None, _registration }
    }
}

/// Removes a socket from the registry when dropped.
#[derive(Debug)]
struct Registration(u64);

impl Drop for Registration {
    fn drop(&mut self) {
        REGISTRY.lock().sockets.remove(&self.0);
    }
}

/// A registered listener.
#[derive(Debug)]
pub struct Listener {
    listener: Arc<TcpListener>,
    sockets: Sockets,
    _registration: Registration,
}

impl Listener {
    /// Waits for the next connection. Never completes after a shutdown.
    pub async fn accept(&self) -> (Connection, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    // Small responses must not wait for the peer's delayed ACK.
                    if stream.set_nodelay(true).is_ok() {
                        return (self.sockets.connection(stream), peer);
                    }
                }
                Err(_) if self.sockets.closed() => std::future::pending().await,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A registered connection.
#[derive(Debug)]
pub struct Connection {
    stream: Arc<TcpStream>,
    handshake: Option<Handshake>,
    _registration: Registration,
}

/// The bytes that the peer must still send before the deadline.
#[derive(Debug)]
struct Handshake {
    remaining: usize,
    deadline: Pin<Box<Sleep>>,
}

impl Connection {
    /// Makes reads fail unless the peer sends `bytes` within `timeout`, so that a silent peer cannot hold a
    /// connection slot.
    #[must_use]
    pub fn with_handshake_timeout(mut self, bytes: usize, timeout: Duration) -> Self {
        self.handshake =
            Some(Handshake { remaining: bytes, deadline: Box::pin(tokio::time::sleep(timeout)) });
        self
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_handshake_timeout`")]
    pub fn with_opening(self, bytes: usize, timeout: Duration) -> Self {
        self.with_handshake_timeout(bytes, timeout)
    }

    /// Returns the underlying stream. Do not read or write through it.
    #[must_use]
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    fn record_read(&mut self, bytes: usize) {
        if let Some(handshake) = &mut self.handshake {
            handshake.remaining = handshake.remaining.saturating_sub(bytes);
            if handshake.remaining == 0 {
                self.handshake = None;
            }
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(handshake) = &mut self.handshake
            && handshake.deadline.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        let mut read = None;
        while read.is_none() {
            ready!(self.stream.poll_read_ready(context))?;
            let attempt = self.stream.try_io(Interest::READABLE, || {
                let len = *read.insert(self.stream.try_read_buf(buffer)?);
                // On Linux a short read has drained the socket. Clearing the readiness saves the read that would show it.
                let is_drained = cfg!(target_os = "linux") && len > 0 && buffer.remaining() > 0;
                if is_drained { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            attempt.or_else(
                |error| if error.kind() == io::ErrorKind::WouldBlock { Ok(()) } else { Err(error) },
            )?;
        }
        self.record_read(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl Connection {
    fn write(
        &self,
        context: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            match write(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(context, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(rustix::net::shutdown(&*self.stream, Shutdown::Write)?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn listening(sockets: &Sockets) -> (Listener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        (sockets.listener(listener), address)
    }

    async fn pair(listener: &Listener, address: SocketAddr) -> (Connection, TcpStream) {
        let client = TcpStream::connect(address).await.expect("listens");
        (listener.accept().await.0, client)
    }

    #[tokio::test]
    async fn shutdown_closes_sockets_whose_descriptors_are_still_held() {
        let (sockets, other) = (Sockets::new(), Sockets::new());
        let (listener, address) = listening(&sockets).await;
        let (_ours, mut client) = pair(&listener, address).await;
        let waiting = TcpStream::connect(address).await.expect("queued in the backlog");
        let (second, second_address) = listening(&other).await;
        sockets.end();
        let mut byte = [0];
        let end = tokio::time::timeout(mq_timing::DEADLINE, client.read(&mut byte)).await;
        assert_eq!(end.expect("closed in time").expect("clean EOF"), 0);
        let error = TcpStream::connect(address).await.expect_err("listener is closed");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        drop(waiting);
        assert!(tokio::time::timeout(Duration::from_millis(200), listener.accept()).await.is_err());
        let late = TcpStream::connect(second_address).await.expect("the other set is unaffected");
        let (stream, _) = second.listener.accept().await.expect("accepts");
        let mut late_accepted = sockets.connection(stream);
        assert_eq!(
            late_accepted.read(&mut byte).await.expect("clean EOF"),
            0,
            "later sockets are shut down too"
        );
        drop(late);
    }

    #[tokio::test]
    async fn data_is_transferred_and_only_open_sockets_are_registered() {
        let sockets = Sockets::new();
        let registered = || {
            let registry = REGISTRY.lock();
            registry.sockets.values().filter(|(_, owner)| Arc::ptr_eq(&owner.closed, &sockets.closed)).count()
        };
        let (listener, address) = listening(&sockets).await;
        let (mut server, mut client) = pair(&listener, address).await;
        assert_eq!(registered(), 2);
        let sent: Vec<u8> = (0..1 << 20).map(|at: u32| at as u8).collect();
        let (mut received, mut echoed) = (vec![0; sent.len()], vec![0; sent.len()]);
        let server_side = async {
            server.read_exact(&mut received).await.expect("reads");
            server.write_all(&received).await.expect("writes");
            server.shutdown().await.expect("ends");
        };
        let client_side = async {
            let (mut reader, mut writer) = client.split();
            tokio::join!(async { writer.write_all(&sent).await.expect("writes") }, async {
                reader.read_exact(&mut echoed).await.expect("reads")
            });
            assert_eq!(reader.read(&mut [0]).await.expect("clean EOF"), 0);
        };
        tokio::join!(server_side, client_side);
        assert!(echoed == sent);
        drop(server);
        assert_eq!(registered(), 1);
        drop(listener);
        assert_eq!(registered(), 0);
    }

    #[tokio::test]
    async fn handshake_times_out_when_too_few_bytes_arrive() {
        let (listener, address) = listening(&Sockets::new()).await;
        let timeout = Duration::from_millis(100);
        let (server, mut client) = pair(&listener, address).await;
        let (mut bytes, started) = ([0; 3], Instant::now());
        let mut server = server.with_handshake_timeout(3, timeout);
        client.write_all(b"ab").await.expect("writes");
        let late = server.read_exact(&mut bytes).await.expect_err("the third byte does not come");
        assert_eq!(late.kind(), io::ErrorKind::TimedOut);
        assert!(started.elapsed() >= timeout / 2);
        let (server, mut client) = pair(&listener, address).await;
        let mut server = server.with_handshake_timeout(3, mq_timing::NEVER);
        client.write_all(b"abc").await.expect("writes");
        assert_eq!(server.read(&mut bytes).await.expect("reads"), 3);
        assert!(server.handshake.is_none(), "the timeout no longer applies after the handshake");
    }
}
