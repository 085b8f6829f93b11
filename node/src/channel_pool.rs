//! Outgoing gRPC connections to other nodes.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use mq_runtime::dns_watch::DnsWatch;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

use crate::tls::NodeTls;

/// Limits the TCP handshake. The TLS handshake has a limit of its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval and timeout of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The pool is emptied at this size. Addresses come from Raft memberships, so it is not reached in practice.
const CHANNELS_MAX: usize = 256;

/// Caches one channel per address, while the address resolves to its peer. The default value connects in plaintext.
#[derive(Debug, Default)]
pub struct ChannelPool {
    channels: Mutex<HashMap<String, (Channel, DnsWatch)>>,
    tls: NodeTls,
}

impl ChannelPool {
    /// Creates a pool that connects as `tls` prescribes.
    pub fn new(tls: NodeTls) -> Self {
        Self { channels: Mutex::default(), tls }
    }

    /// Returns the channel to `host:port`, which connects on first use, or `None` if the address is malformed.
    pub fn get(&self, address: &str) -> Option<Channel> {
        let mut channels = self.channels.lock();
        if let Some((channel, _)) = channels.get(address).filter(|(_, watch)| !watch.is_stale()) {
            return Some(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(8 << 20);
        let watch = DnsWatch::new(address);
        let channel = self.tls.watched_channel(endpoint, CONNECT_TIMEOUT, watch.clone());
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), (channel.clone(), watch));
        Some(channel)
    }
}

/// Returns whether a request failed while connecting, so that no byte of it reached the peer and a retry is safe.
/// After any other transport error the outcome is unknown.
pub fn request_not_sent(status: &tonic::Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source())
        .any(<dyn Error>::is::<tonic::ConnectError>)
}

/// Describes a failed request to another node.
#[doc(hidden)]
pub fn failure_text(status: &tonic::Status) -> String {
    match mq_protocol::transport::failure_text(status) {
        Some(text) if !request_not_sent(status) => text,
        _ => status.message().to_owned(),
    }
}
