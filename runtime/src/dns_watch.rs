//! Detects connections whose host name no longer resolves to their peer.
//!
//! IP addresses are reused and DNS records lag, so a new connection can reach another node, and then stays open. A pool
//! replaces a stale connection without closing it, so the requests in flight complete even if a name rotates its records.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;
use tokio_util::task::AbortOnDropHandle;

const INTERVAL: Duration = Duration::from_secs(3);

/// Watches the connections of one entry in a pool. Clones share the result.
#[derive(Debug, Clone)]
pub struct DnsWatch {
    address: Arc<str>,
    stale: Arc<AtomicBool>,
}

impl DnsWatch {
    /// Creates a watch for connections to `host:port`.
    #[must_use]
    pub fn new(address: &str) -> Self {
        Self { address: address.into(), stale: Arc::default() }
    }

    /// Returns whether the name has resolved without the peer of a connection. A failed lookup does not count.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.stale.load(Ordering::Relaxed)
    }

    /// Watches a connection to `peer` until the returned stream is dropped. An IP address needs no lookups.
    pub fn attach<S: AsyncRead + AsyncWrite + Unpin + Send>(
        &self,
        peer: Option<SocketAddr>,
        stream: S,
    ) -> impl AsyncRead + AsyncWrite + Unpin + Send + use<S> {
        let peer = peer.filter(|_| self.address.parse::<SocketAddr>().is_err());
        let spawn = |peer: SocketAddr| crate::tasks::spawn("watch a host name", self.clone().run(peer.ip()));
        let task = peer.map(spawn).map(AbortOnDropHandle::new);
        InspectReader::new(stream, move |_| {
            let _owned_by_stream = &task;
        })
    }

    async fn run(self, peer: IpAddr) {
        while !self.is_stale() {
            tokio::time::sleep(INTERVAL).await;
            let resolved = tokio::net::lookup_host(&*self.address).await;
            if resolved.is_ok_and(|mut all| all.all(|found| found.ip().to_canonical() != peer.to_canonical()))
            {
                tracing::debug!(address = &*self.address, %peer, "the name no longer resolves to the peer");
                self.stale.store(true, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_open_connection_to_another_address_is_stale() {
        let connect = |address, last| {
            let watch = DnsWatch::new(address);
            let stream = watch.attach(Some(([127, 0, 0, last], 1).into()), tokio::io::empty());
            (watch, stream)
        };
        // An address without a port fails to resolve.
        let kept = [connect("localhost:1", 1), connect("localhost", 9)];
        let closed = connect("localhost:1", 9).0;
        tokio::time::sleep(INTERVAL / 10).await;
        let (moved, _stream) = connect("localhost:1", 9);
        while !moved.is_stale() {
            tokio::time::sleep(INTERVAL / 10).await;
        }
        assert!(!closed.is_stale() && kept.iter().all(|(watch, _)| !watch.is_stale()));
    }
}
