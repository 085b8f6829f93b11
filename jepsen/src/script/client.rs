//! Individual requests that a script sends to one node. Background load comes from the log workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_protocol::headers::ProducerSequence;
use rand::Rng;

use crate::body;
use crate::history::Recorder;
use crate::history::record::{Ack, Kind, Payload, Phase, Process, QueuePosition, Receive, Role, Send};
use crate::rpc::{Outgoing, Receipt, ReceivedMessage, RequestError, Session, Target};
use crate::workload::client::Connection;

/// Number of queues in the topic.
pub const QUEUES: u32 = 4;
/// First process number of script clients; the workload uses lower ones.
const FIRST_PROCESS: u64 = 100_000_000;
/// Padding bytes per message, sized for several frames per page and several pages per sync.
const PADDING: usize = 700;
const INVISIBLE: Duration = Duration::from_secs(60);

/// State shared by all clients of a script.
#[derive(Debug)]
pub struct Shared {
    /// Run id, embedded in every message.
    pub run: String,
    /// Brokers and their client addresses.
    pub nodes: Vec<(String, String)>,
    /// Topic and broker group.
    pub target: Target,
    /// Consumer group for receives.
    pub group: String,
    /// History recorder.
    pub recorder: Recorder,
    processes: AtomicU64,
}

/// Outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Succeeded.
    Ok,
    /// Failed without taking effect.
    Rejected,
    /// The node returned a code that leaves the outcome unknown.
    Indeterminate,
    /// The request timed out or the connection broke.
    NoResponse,
}

impl Outcome {
    /// Classifies a failed request.
    pub fn from_error(error: &RequestError) -> Self {
        match error {
            RequestError::Fail(_) => Self::Rejected,
            RequestError::Unknown(cause) if cause.code.parse::<i32>().is_ok() => Self::Indeterminate,
            RequestError::Unknown(_) => Self::NoResponse,
        }
    }
}

impl Shared {
    /// Creates the shared state for a run.
    pub fn new(
        run: String,
        nodes: Vec<(String, String)>,
        target: Target,
        group: String,
        recorder: Recorder,
    ) -> Self {
        let processes = AtomicU64::new(FIRST_PROCESS);
        Self { run, nodes, target, group, recorder, processes }
    }

    /// Returns the producer id of a process, which differs between runs.
    fn producer(&self, process: u64) -> u64 {
        crate::generator::stream(process, &self.run).random::<u64>().max(1)
    }

    /// Allocates a process number.
    pub fn process(&self) -> u64 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }
}

/// A client with one process number and one connection.
#[derive(Debug)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
    process: u64,
    counter: u64,
    padding: usize,
    connection: Connection,
}

impl Client {
    /// Creates a client with the default padding.
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self::with_padding(shared, PADDING)
    }

    /// Creates a client that adds `padding` bytes to each message.
    pub fn with_padding(shared: &Arc<Shared>, padding: usize) -> Self {
        let connection = Connection::new(format!("script-{}", shared.run));
        Self { shared: Arc::clone(shared), process: shared.process(), counter: 0, padding, connection }
    }

    pub(super) async fn session(&mut self, node: &str) -> Result<&mut Session, RequestError> {
        let target = self.shared.target.clone();
        self.session_for(node, &target).await
    }

    /// Returns a session with `node` for `target`.
    pub(super) async fn session_for(
        &mut self,
        node: &str,
        target: &Target,
    ) -> Result<&mut Session, RequestError> {
        let at = self.shared.nodes.iter().position(|(name, _)| name == node);
        let at = at.ok_or_else(|| RequestError::connect(format!("unknown broker {node}")))?;
        self.connection.session(at, &self.shared.nodes[at].1, self.process, target).await
    }

    pub(super) fn begin(&self, op: Payload, node: &str) -> Process {
        let process = Process::Worker(self.process);
        self.shared.recorder.record(process, Kind::Invoke, op, vec![node.to_owned()], None);
        process
    }

    pub(super) fn record_failure(
        &mut self,
        process: Process,
        op: Payload,
        node: &str,
        error: RequestError,
    ) -> Outcome {
        let (outcome, busy) =
            (Outcome::from_error(&error), matches!(&error, RequestError::Fail(cause) if cause.is_busy()));
        let (kind, cause) = match error {
            RequestError::Fail(cause) => (Kind::Fail, cause),
            RequestError::Unknown(cause) => (Kind::Info, cause),
        };
        self.shared.recorder.record(process, kind, op, vec![node.to_owned()], Some(cause));
        if kind == Kind::Info {
            self.process = self.shared.process();
        }
        // Reconnecting to an overloaded node would only add load.
        if !busy {
            self.connection.close();
        }
        outcome
    }

    /// Allocates a message id.
    pub(super) fn next_mid(&mut self) -> String {
        let mid = format!("{}-{}-{}", self.shared.run, self.process, self.counter);
        self.counter += 1;
        mid
    }

    /// Sends a new message to `node`. A `forbidden` message must never become visible.
    pub async fn send(&mut self, node: &str, forbidden: bool) -> Outcome {
        let mid = self.next_mid();
        if forbidden {
            let never = Payload::Phase(Phase { name: format!("never {mid}") });
            self.shared.recorder.record_event(Role::Harness, never);
        }
        let queue = u32::try_from(self.counter % u64::from(QUEUES)).unwrap_or_default();
        // Each process is one producer with one request in flight.
        let (producer_id, sequence) = (self.shared.producer(self.process), self.counter);
        let numbers = ProducerSequence { producer_id, epoch: 1, floor: sequence, first_sequence: sequence };
        let op = |position| Payload::Send(Send { native: true, ..Send::new(&mid, position) });
        let process = self.begin(op(None), node);
        let message = Outgoing {
            native: Some((queue, numbers)),
            ..Outgoing::new(&mid, body::encode(&mid, self.padding))
        };
        let sent = match self.session(node).await {
            Ok(session) => session.send(&message).await,
            Err(error) => Err(error),
        };
        match sent {
            Ok(Receipt { offset, .. }) => {
                let position = Some(QueuePosition { queue: Some(queue), offset });
                self.shared.recorder.record(process, Kind::Ok, op(position), vec![node.to_owned()], None);
                Outcome::Ok
            }
            Err(error) => self.record_failure(process, op(None), node, error),
        }
    }

    /// Receives up to 16 messages.
    pub async fn receive(&mut self, node: &str) -> (Outcome, Vec<ReceivedMessage>) {
        let group = self.shared.group.clone();
        let invisible_ms = u64::try_from(INVISIBLE.as_millis()).unwrap_or(u64::MAX);
        let op = |messages, truncated| {
            Payload::Receive(Receive { group: group.clone(), invisible_ms, messages, truncated })
        };
        let process = self.begin(op(Vec::new(), false), node);
        let result = match self.session(node).await {
            Ok(session) => session.receive(&group, crate::setup::BROKER_GROUP, 16, INVISIBLE).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(response) => {
                let seen = response.messages.iter().map(|message| message.delivery.clone()).collect();
                let op = op(seen, response.truncated);
                self.shared.recorder.record(process, Kind::Ok, op, vec![node.to_owned()], None);
                (Outcome::Ok, response.messages)
            }
            Err(error) => (self.record_failure(process, op(Vec::new(), false), node, error), Vec::new()),
        }
    }

    /// Acknowledges a delivery.
    pub async fn ack(&mut self, node: &str, message: &ReceivedMessage) -> Outcome {
        let group = self.shared.group.clone();
        let (mid, attempt) = (message.delivery.mid.clone(), message.delivery.attempt);
        let op =
            Payload::Ack(Ack { group: group.clone(), mid, attempt, queue: Some(message.delivery.queue) });
        let process = self.begin(op.clone(), node);
        let acked = match self.session(node).await {
            Ok(session) => session.ack(&group, message).await,
            Err(error) => Err(error),
        };
        match acked {
            Ok(()) => {
                self.shared.recorder.record(process, Kind::Ok, op, vec![node.to_owned()], None);
                Outcome::Ok
            }
            Err(error) => self.record_failure(process, op, node, error),
        }
    }
}

#[doc(hidden)]
pub use self::Outcome as End;
