//! Detects TLS and the protocol of a new connection from its first bytes.

use std::net::SocketAddr;
use std::time::Duration;

use mq_runtime::sockets;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use super::{Io, NodeIdentity};
use crate::rejections::REJECTIONS;
use crate::tls::{self, NodeTls, NodeTlsMode, Security};

pub(super) const HTTP2_PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// First byte of a remoting frame, whose length is below 16 MiB.
const REMOTING: u8 = 0;
/// Size of the buffer below each TLS connection. rustls itself reads 4 KiB at a time.
const READ_BUFFER_BYTES: usize = 32 << 10;

pub(super) enum Protocol {
    Http2(Option<NodeIdentity>),
    Remoting,
}

type Started = StartHandshake<BufReader<sockets::Connection>>;

/// Returns the protocol and its stream, or `None` if the connection must be closed. The caller sets the deadline.
///
/// `remoting` is `None` if the port does not serve that protocol.
pub(super) async fn handshake(
    mut stream: sockets::Connection,
    peer: SocketAddr,
    http2: &Security,
    remoting: Option<&Security>,
) -> Option<(Protocol, Box<dyn Io>)> {
    let nodes = http2.nodes();
    if !starts_with_tls(&stream).await? {
        let first = stream.read_u8().await.ok()?;
        let security = if first == REMOTING { remoting? } else { http2 };
        if !security.allows_plaintext() {
            reject_plaintext(&stream, peer, "tls.mode");
            return None;
        }
        if first == REMOTING {
            reset_on_close(stream.stream());
        }
        return replay(first, stream).await;
    }
    let started = read_client_hello(stream, READ_BUFFER_BYTES).await?;
    if nodes.is_node_name(started.client_hello().server_name()) {
        let stream = nodes.accept(started, peer).await?;
        return Some((Protocol::Http2(Some(NodeIdentity)), expect_preface(&[], stream).await?));
    }
    let config = http2.config().or_else(|| remoting?.config())?;
    let accepted = started.into_stream(config).await;
    let mut stream = accepted.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()?;
    let first = stream.read_u8().await.ok()?;
    if first == REMOTING { remoting? } else { http2 }.config()?;
    if first == REMOTING {
        reset_on_close(stream.get_ref().0.get_ref().stream());
    }
    replay(first, stream).await
}

/// Returns the HTTP/2 stream of a connection to a port that only nodes may use, or `None` if it must be closed. The
/// caller sets the deadline.
pub async fn accept_node(
    stream: sockets::Connection,
    peer: SocketAddr,
    tls: &NodeTls,
) -> Option<Box<dyn Io>> {
    expect_preface(&[], secure_node(stream, peer, tls).await?).await
}

/// The protocol of a connection from another node.
#[doc(hidden)]
pub enum NodeProtocol {
    /// The stream starts with the preface.
    Http2(Box<dyn Io>),
    /// The stream starts after the caller's own preface.
    Other(Box<dyn Io>),
}

/// Like [`accept_node`], but also accepts `preface`, whose first byte must differ from that of HTTP/2 and of TLS.
#[doc(hidden)]
pub async fn accept_node_or(
    stream: sockets::Connection,
    peer: SocketAddr,
    tls: &NodeTls,
    preface: &[u8],
) -> Option<NodeProtocol> {
    let mut stream = secure_node(stream, peer, tls).await?;
    let first = [stream.read_u8().await.ok()?];
    match preface.strip_prefix(&first) {
        Some(rest) => read_expected(&mut stream, rest).await.then_some(NodeProtocol::Other(stream)),
        None => expect_preface(&first, stream).await.map(NodeProtocol::Http2),
    }
}

/// Returns the stream after the TLS handshake, if the peer starts one.
async fn secure_node(stream: sockets::Connection, peer: SocketAddr, tls: &NodeTls) -> Option<Box<dyn Io>> {
    if starts_with_tls(&stream).await? {
        let started = read_client_hello(stream, NodeTls::READ_BUFFER_BYTES).await?;
        Some(Box::new(tls.accept(started, peer).await?))
    } else if tls.mode() == NodeTlsMode::Required {
        reject_plaintext(&stream, peer, "node_tls.mode");
        None
    } else {
        Some(Box::new(stream))
    }
}

fn reject_plaintext(stream: &sockets::Connection, peer: SocketAddr, setting: &str) {
    REJECTIONS.plaintext(peer, stream.stream().local_addr().ok().map(|address| address.port()), setting);
}

/// Waits for the first byte without consuming it. Returns `None` if the connection ends first.
pub(crate) async fn starts_with_tls(stream: &sockets::Connection) -> Option<bool> {
    let mut first = [0];
    stream.stream().peek(&mut first).await.ok().filter(|&len| len == 1)?;
    Some(first == [tls::FIRST_BYTE])
}

async fn read_client_hello(stream: sockets::Connection, buffer_bytes: usize) -> Option<Started> {
    let started =
        LazyConfigAcceptor::new(Acceptor::default(), BufReader::with_capacity(buffer_bytes, stream));
    started.await.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()
}

/// Makes the kernel reset the connection when the process dies. Java 4 clients fail their pending requests at once
/// only on a reset; after an orderly close they wait for each one's timeout.
fn reset_on_close(stream: &TcpStream) {
    if let Err(error) = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO)) {
        tracing::debug!(%error, "failed to set SO_LINGER");
    }
}

/// Returns a stream that starts again with `first`. For HTTP/2, it checks and replays the whole preface.
async fn replay(first: u8, stream: impl Io + 'static) -> Option<(Protocol, Box<dyn Io>)> {
    if first != REMOTING {
        return Some((Protocol::Http2(None), expect_preface(&[first], stream).await?));
    }
    Some((Protocol::Remoting, prepend(&[REMOTING], stream)))
}

/// Checks the HTTP/2 preface, of which `consumed` has been read, and returns a stream that starts again with it.
async fn expect_preface(consumed: &[u8], mut stream: impl Io + 'static) -> Option<Box<dyn Io>> {
    let mut input = consumed.chain(&mut stream);
    let valid = read_preface(&mut input).await;
    valid.then(|| prepend(HTTP2_PREFACE, stream))
}

fn prepend(consumed: &'static [u8], stream: impl Io + 'static) -> Box<dyn Io> {
    let (reader, writer) = tokio::io::split(stream);
    Box::new(tokio::io::join(consumed.chain(reader), writer))
}

/// Consumes the HTTP/2 preface. Returns false as soon as the input differs from it.
pub(super) async fn read_preface(stream: &mut (impl AsyncRead + Unpin)) -> bool {
    read_expected(stream, HTTP2_PREFACE).await
}

async fn read_expected(stream: &mut (impl AsyncRead + Unpin), expected: &[u8]) -> bool {
    let mut buffer = vec![0; expected.len()];
    let mut len = 0;
    while len < buffer.len() {
        match stream.read(&mut buffer[len..]).await {
            Ok(read @ 1..) if expected.starts_with(&buffer[..len + read]) => len += read,
            _ => return false,
        }
    }
    true
}
