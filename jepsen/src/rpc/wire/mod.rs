//! The forms that a request can take: protocol, client dialect, compression and message attributes.

pub(crate) mod grpc;
mod link;
mod message;
pub(crate) mod pop;
pub(crate) mod producer;
mod seen;

use std::fs::File;
use std::io::Write as _;
use std::time::Instant;

use super::pending::TransactionCheck;
pub(crate) use link::{Dialect, Link};
pub(crate) use message::{Draft, PRODUCER_GROUP, Timing, timestamp};
use parking_lot::Mutex;
use rand::Rng;
pub(crate) use seen::Seen;

/// The protocol of a run's producers, and of the consumers in the queue workloads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum Protocol {
    /// RocketMQ 5
    #[default]
    Grpc,
    /// RocketMQ's classic protocol
    Remoting,
    /// Either, chosen for each request
    Mixed,
}

/// What the clients of a run share.
#[derive(Debug)]
pub(crate) struct Wire {
    pub protocol: Protocol,
    /// The gRPC address of each broker.
    pub clients: Vec<String>,
    /// The remoting addresses, by the index of the broker group and then of the broker.
    pub ports: Vec<Vec<String>>,
    /// Receives one JSON line per request, for `jepsen/check-requests.py`.
    pub trace: Option<Mutex<File>>,
    /// Transaction checks that arrived on the connection of a send, with the start of that send.
    pub checks: Mutex<Vec<(Instant, TransactionCheck)>>,
}

// `Connector` holds it and is unwind safe in the released API. Its mutexes guard no invariant that a panic could break.
impl std::panic::RefUnwindSafe for Wire {}

impl Wire {
    /// Chooses the protocol of a send or a consumer.
    pub(crate) fn uses_remoting(&self, random: &mut impl Rng) -> bool {
        self.protocol == Protocol::Remoting || (self.protocol == Protocol::Mixed && random.random())
    }

    /// Adds a request to the trace. A line that cannot be written shows up as missing coverage.
    pub(crate) fn trace(&self, request: impl FnOnce() -> serde_json::Value) {
        if let Some(file) = &self.trace {
            let _ = file.lock().write_all(format!("{}\n", request()).as_bytes());
        }
    }
}
