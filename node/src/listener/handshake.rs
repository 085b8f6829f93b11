//! Detects TLS and the protocol of a new connection from its first bytes.

use std::time::Duration;

use mq_runtime::sockets;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;

use super::{HANDSHAKE_TIMEOUT, Io};
use crate::tls::Security;

pub(super) const HTTP2_PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// First byte of a TLS connection (a handshake record). It cannot start an HTTP/2 preface.
const TLS_HANDSHAKE: u8 = 22;
/// First byte of a remoting frame, whose length is below 16 MiB.
const REMOTING: u8 = 0;

pub(super) enum Protocol {
    Http2,
    Remoting,
}

/// Returns the protocol and its stream, or `None` if the connection must be closed.
///
/// `remoting` is `None` if the port does not serve that protocol.
pub(super) async fn handshake(
    mut stream: sockets::Connection,
    http2: &Security,
    remoting: Option<&Security>,
) -> Option<(Protocol, Box<dyn Io>)> {
    let mut first = [0];
    stream.stream().peek(&mut first).await.ok().filter(|&len| len == 1)?;
    if first != [TLS_HANDSHAKE] {
        let first = stream.read_u8().await.ok()?;
        let security = if first == REMOTING { remoting? } else { http2 };
        if !security.allows_plaintext() {
            tracing::debug!("rejected a plaintext connection: tls.mode is `required`");
            return None;
        }
        if first == REMOTING {
            reset_on_close(stream.stream());
        }
        return replay(first, stream).await;
    }
    let acceptor = http2.acceptor().or(remoting.and_then(Security::acceptor))?;
    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.ok()?;
    let mut stream = accepted.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()?;
    let first = stream.read_u8().await.ok()?;
    if first == REMOTING { remoting? } else { http2 }.acceptor()?;
    if first == REMOTING {
        reset_on_close(stream.get_ref().0.stream());
    }
    replay(first, stream).await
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
    let (mut reader, writer) = tokio::io::split(stream);
    let (protocol, consumed) = if first == REMOTING {
        (Protocol::Remoting, [REMOTING].as_slice())
    } else {
        let first = [first];
        let mut input = first.as_slice().chain(&mut reader);
        tokio::time::timeout(HANDSHAKE_TIMEOUT, read_preface(&mut input)).await.ok()?.then_some(())?;
        (Protocol::Http2, HTTP2_PREFACE.as_slice())
    };
    Some((protocol, Box::new(tokio::io::join(consumed.chain(reader), writer))))
}

/// Consumes the HTTP/2 preface. Returns false as soon as the input differs from it.
pub(super) async fn read_preface(stream: &mut (impl AsyncRead + Unpin)) -> bool {
    let mut buffer = [0; HTTP2_PREFACE.len()];
    let mut len = 0;
    while len < buffer.len() {
        match stream.read(&mut buffer[len..]).await {
            Ok(read @ 1..) if HTTP2_PREFACE.starts_with(&buffer[..len + read]) => len += read,
            _ => return false,
        }
    }
    true
}
