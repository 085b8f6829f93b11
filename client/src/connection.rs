//! Connection pool. Connections are opened on demand and discarded after any transport error, or once their host
//! name no longer resolves to their peer.
//!
//! An HTTP/2 connection processes its streams serially, so a busy address gets several connections. Connect
//! failures are reported separately from later errors, because only they guarantee that nothing was sent.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mq_runtime::dns_watch::DnsWatch;
use parking_lot::Mutex;

use crate::error::{Cause, ConfigError};
use crate::leader_request::status_text;
use crate::raw::{Channel, Connector};
use crate::tls::is_handshake_failure;

/// Number of addresses at which idle ones are evicted. Servers supply addresses, so a bound is needed.
const NODES_MAX: usize = 256;
/// Another connection is opened once each existing one carries this many requests.
const REQUESTS_PER_CONNECTION: usize = 2;

#[derive(Debug)]
pub(crate) struct Pool {
    connector: Connector,
    connect_timeout: Duration,
    connections_per_node: usize,
    nodes: Mutex<HashMap<String, Arc<Node>>>,
}

#[derive(Debug)]
struct Node {
    address: String,
    slots: Vec<Slot>,
    /// Why the latest connection failed, if the TLS settings of the two sides may not match.
    tls_problem: Mutex<Option<Cause>>,
}

#[derive(Debug, Default)]
struct Slot {
    in_flight: AtomicUsize,
    /// Whether the server has responded on the current connection.
    responded: AtomicBool,
    /// Locked while connecting, so that all waiters share one attempt.
    state: tokio::sync::Mutex<SlotState>,
}

#[derive(Debug, Default)]
struct SlotState {
    channel: Option<(Channel, DnsWatch)>,
    /// Incremented per connection, so that a late failure report cannot discard a newer connection.
    generation: u64,
    failure: Option<(Instant, Cause)>,
}

/// A connection borrowed for one request.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) channel: Channel,
    guard: InFlightGuard,
    generation: u64,
    advice: Option<&'static str>,
}

impl Pool {
    pub(crate) fn new(connector: Connector, connect_timeout: Duration, connections_per_node: usize) -> Self {
        Self { connector, connect_timeout, connections_per_node, nodes: Mutex::default() }
    }

    /// Borrows the least busy connection to `address`, connecting if necessary. On error, nothing was sent.
    pub(crate) async fn lease(&self, address: &str) -> Result<Lease, Cause> {
        let node = self.node(address);
        let slot = node.least_busy();
        node.slots[slot].in_flight.fetch_add(1, Ordering::Relaxed);
        let guard = InFlightGuard { node, slot };
        let (channel, generation) = self.channel(&guard.node, slot).await?;
        Ok(Lease { channel, guard, generation, advice: self.connector.advice() })
    }

    /// Returns the failure of the latest connection to `address`, if it points to the TLS settings.
    pub(crate) fn tls_problem(&self, address: &str) -> Option<Cause> {
        self.nodes.lock().get(address)?.tls_problem.lock().clone()
    }

    fn node(&self, address: &str) -> Arc<Node> {
        let mut nodes = self.nodes.lock();
        if let Some(node) = nodes.get(address) {
            return Arc::clone(node);
        }
        if nodes.len() >= NODES_MAX {
            nodes.retain(|_, node| node.slots.iter().any(|slot| slot.in_flight.load(Ordering::Relaxed) > 0));
        }
        let slots = (0..self.connections_per_node).map(|_| Slot::default()).collect();
        let node = Arc::new(Node { address: address.to_owned(), slots, tls_problem: Mutex::default() });
        nodes.insert(address.to_owned(), Arc::clone(&node));
        node
    }

    async fn channel(&self, node: &Node, slot: usize) -> Result<(Channel, u64), Cause> {
        let requested_at = Instant::now();
        let mut state = node.slots[slot].state.lock().await;
        state.channel.take_if(|(_, watch)| watch.is_stale());
        if let Some((channel, _)) = &state.channel {
            return Ok((channel.clone(), state.generation));
        }
        if let Some((when, cause)) = &state.failure
            && *when >= requested_at
        {
            return Err(cause.clone());
        }
        let watch = DnsWatch::new(&node.address);
        let connected =
            Box::pin(self.connector.connect_watched(&node.address, self.connect_timeout, watch.clone()))
                .await;
        *node.tls_problem.lock() =
            connected.as_ref().err().filter(|cause| is_handshake_failure(cause)).cloned();
        match connected {
            Ok(channel) => {
                node.slots[slot].responded.store(false, Ordering::Relaxed);
                state.generation += 1;
                state.channel = Some((channel.clone(), watch));
                state.failure = None;
                Ok((channel, state.generation))
            }
            Err(cause) => {
                state.failure = Some((Instant::now(), cause.clone()));
                Err(cause)
            }
        }
    }
}

impl Node {
    fn least_busy(&self) -> usize {
        let in_flight = |slot: &Slot| slot.in_flight.load(Ordering::Relaxed) / REQUESTS_PER_CONNECTION;
        (0..self.slots.len()).min_by_key(|slot| in_flight(&self.slots[*slot])).unwrap_or(0)
    }
}

/// Counts a request against a slot until it is dropped.
#[derive(Debug)]
struct InFlightGuard {
    node: Arc<Node>,
    slot: usize,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.node.slots[self.slot].in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Lease {
    /// Records that the server has responded, which rules out mismatched TLS settings.
    pub(crate) fn responded(&self) {
        self.guard.node.slots[self.guard.slot].responded.store(true, Ordering::Relaxed);
    }

    /// Describes a failed request. A server that requires TLS, or rejects a node certificate, only closes the connection.
    pub(crate) fn failure(&self, status: &tonic::Status) -> Cause {
        let InFlightGuard { node, slot } = &self.guard;
        let (address, reason) = (node.address.clone(), status_text(status));
        let closed = status.source().is_some() && !reason.contains(&tonic::TimeoutExpired(()).to_string());
        match self.advice {
            Some(advice) if closed && !node.slots[*slot].responded.load(Ordering::Relaxed) => {
                let cause = Cause::Transport { address, reason: format!("{reason}; {advice}") };
                node.tls_problem.lock().insert(cause).clone()
            }
            _ => Cause::Transport { address, reason },
        }
    }

    /// Discards the connection, so that the next request reconnects.
    pub(crate) fn discard(&self) {
        // A locked slot is reconnecting, so there is nothing to discard.
        if let Ok(mut state) = self.guard.node.slots[self.guard.slot].state.try_lock()
            && state.generation == self.generation
        {
            state.channel = None;
        }
    }
}

/// Accepts `host:port`, with `[...]` around an IPv6 address.
pub(crate) fn check_address(address: &str) -> Result<(), ConfigError> {
    let invalid = || ConfigError::Address(address.to_owned());
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let plain = !host.is_empty() && !host.contains([':', '/', ' ', '[', ']', '@']);
    if !(bracketed || plain) || port.parse::<u16>().is_err() {
        return Err(invalid());
    }
    Ok(())
}

/// Formats an error with its sources, since tonic's outermost message is rarely informative.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.ends_with(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for good in ["127.0.0.1:8081", "node-1.example:9876", "[::1]:8081"] {
            assert_eq!(check_address(good), Ok(()), "{good}");
        }
        for bad in ["", "host", "host:", ":80", "::1:8081", "http://host:80", "host:99999"] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn connect_failure_is_reported_and_releases_the_slot() {
        let not_listening = tokio::net::TcpSocket::new_v4().expect("a socket");
        not_listening.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = not_listening.local_addr().expect("bound").to_string();
        let pool = Pool::new(Connector::default(), Duration::from_millis(200), 2);
        let cause = pool.lease(&address).await.expect_err("the port is closed");
        assert!(matches!(cause, Cause::Connect { .. }), "{cause}");
        assert_eq!(pool.node(&address).slots[0].in_flight.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn the_number_of_addresses_is_bounded() {
        let pool = Pool::new(Connector::default(), Duration::from_millis(200), 1);
        for port in 0..2 * NODES_MAX {
            pool.node(&format!("127.0.0.1:{port}"));
        }
        assert!(pool.nodes.lock().len() <= NODES_MAX);
    }
}
