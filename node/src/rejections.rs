//! Logs and counts the connections that the listeners of this process turn away.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use mq_protocol::health::{Check, Finding};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::Throttle;

/// The check fails for this long after a limit was reached.
const REPORTED_FOR: Duration = Duration::from_secs(300);
const REMEDY: &str = "raise limits.connections_max, or the open-file limit if that has reduced it";

pub(crate) static REJECTIONS: LazyLock<Rejections> = LazyLock::new(Rejections::default);

#[derive(Default)]
pub(crate) struct Rejections {
    plaintext: Counter,
    plaintext_lines: Throttle,
    at_limit: Counter,
    limit_lines: Throttle,
    last_at_limit: Mutex<Option<(Instant, u16)>>,
}

impl Rejections {
    /// Records a plaintext connection to a port on which `setting` requires TLS.
    pub(crate) fn plaintext(&self, peer: SocketAddr, port: Option<u16>, setting: &str) {
        self.plaintext.inc();
        if let Some(suppressed) = self.plaintext_lines.admit_counting(&format!("{} {setting}", peer.ip())) {
            tracing::warn!(%peer, port, suppressed, "rejected a plaintext connection: {setting} is `required`");
        }
    }

    /// Records that a port has closed the connection of `peer`, or without one, makes new connections wait.
    pub(crate) fn limit_reached(&self, peer: Option<SocketAddr>, port: u16) {
        self.at_limit.inc();
        *self.last_at_limit.lock() = Some((Instant::now(), port));
        if let Some(suppressed) = self.limit_lines.admit_counting(&port.to_string()) {
            let peer = peer.map(tracing::field::display);
            tracing::warn!(peer, port, suppressed, "reached the connection limit: {REMEDY}");
        }
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        let (_, port) = self.last_at_limit.lock().filter(|(at, _)| at.elapsed() < REPORTED_FOR)?;
        Some(
            Check::Connections
                .because(format!("port {port} has recently reached its connection limit: {REMEDY}")),
        )
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Plaintext connections that were closed because the port requires TLS";
        registry.register("raftmq_plaintext_rejections", help, self.plaintext.clone());
        let help =
            "Times that a port closed a connection, or stopped accepting, because of its connection limit";
        registry.register("raftmq_connection_limit_reached", help, self.at_limit.clone());
    }
}
