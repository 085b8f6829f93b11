//! Individual requests that a script sends to one node. Background load comes from the log workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_protocol::headers::ProducerNumbers;
use rand::Rng;

use crate::body;
use crate::history::Recorder;
use crate::history::record::{Ack, Kind, Operation, Phase, Place, Process, Receive, Role, Send};
use crate::wire::{Handed, Miss, Session, Target};
use crate::workload::caller::Line;

/// Number of queues in the topic.
pub const QUEUES: u32 = 4;
/// First process number of script clients; the workload uses lower ones.
const FIRST_PROCESS: u64 = 100_000_000;
/// Padding bytes per message, sized for several frames per page and several pages per sync.
const FILLING: usize = 700;
/// Status code of an overloaded node.
const BUSY: &str = "42900";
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
pub enum End {
    /// Succeeded.
    Done,
    /// Failed without taking effect.
    Refused,
    /// The node returned a code that leaves the outcome unknown.
    Open,
    /// The request timed out or the connection broke.
    Silent,
}

impl End {
    /// Classifies a failed request.
    pub fn from_error(miss: &Miss) -> Self {
        match miss {
            Miss::Fail(_) => Self::Refused,
            Miss::Unknown(cause) if cause.code.parse::<i32>().is_ok() => Self::Open,
            Miss::Unknown(_) => Self::Silent,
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
    filling: usize,
    line: Line,
}

impl Client {
    /// Creates a client with the default padding.
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self::with_padding(shared, FILLING)
    }

    /// Creates a client that adds `padding` bytes to each message.
    pub fn with_padding(shared: &Arc<Shared>, filling: usize) -> Self {
        let line = Line::new(format!("script-{}", shared.run));
        Self { shared: Arc::clone(shared), process: shared.process(), counter: 0, filling, line }
    }

    pub(super) async fn session(&mut self, node: &str) -> Result<&mut Session, Miss> {
        let target = self.shared.target.clone();
        self.session_for(node, &target).await
    }

    /// Returns a session with `node` for `target`.
    pub(super) async fn session_for(&mut self, node: &str, target: &Target) -> Result<&mut Session, Miss> {
        let at = self.shared.nodes.iter().position(|(name, _)| name == node);
        let at = at.ok_or_else(|| Miss::connect(format!("there is no broker {node}")))?;
        self.line.session(at, &self.shared.nodes[at].1, self.process, target).await
    }

    pub(super) fn begin(&self, call: Operation, node: &str) -> Process {
        let process = Process::Worker(self.process);
        self.shared.recorder.record(process, Kind::Invoke, call, vec![node.to_owned()], None);
        process
    }

    pub(super) fn missed(&mut self, process: Process, call: Operation, node: &str, miss: Miss) -> End {
        let (outcome, busy) = (End::from_error(&miss), matches!(&miss, Miss::Fail(cause) if cause.code == BUSY));
        let (kind, cause) = match miss {
            Miss::Fail(cause) => (Kind::Fail, cause),
            Miss::Unknown(cause) => (Kind::Info, cause),
        };
        self.shared.recorder.record(process, kind, call, vec![node.to_owned()], Some(cause));
        if kind == Kind::Info {
            self.process = self.shared.process();
        }
        // Reconnecting to an overloaded node would only add load.
        if !busy {
            self.line.close();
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
    pub async fn send(&mut self, node: &str, forbidden: bool) -> End {
        let mid = self.next_mid();
        if forbidden {
            let never = Operation::Phase(Phase { name: format!("never {mid}") });
            self.shared.recorder.remark(Role::Harness, never);
        }
        let queue = u32::try_from(self.counter % u64::from(QUEUES)).unwrap_or_default();
        // Each process is one producer with one request in flight.
        let (producer_id, sequence) = (self.shared.producer(self.process), self.counter);
        let numbers = ProducerNumbers { producer_id, epoch: 1, floor: sequence, first_sequence: sequence };
        let call = |place| Operation::Send(Send { mid: mid.clone(), place });
        let process = self.begin(call(None), node);
        let filling = self.filling;
        let sent = match self.session(node).await {
            Ok(session) => session.send_to(queue, numbers, &mid, body::encode(&mid, filling)).await,
            Err(miss) => Err(miss),
        };
        match sent {
            Ok(offset) => {
                let place = Some(Place { queue: Some(queue), offset });
                self.shared.recorder.record(process, Kind::Ok, call(place), vec![node.to_owned()], None);
                End::Done
            }
            Err(miss) => self.missed(process, call(None), node, miss),
        }
    }

    /// Receives up to 16 messages.
    pub async fn receive(&mut self, node: &str) -> (End, Vec<Handed>) {
        let group = self.shared.group.clone();
        let invisible_ms = u64::try_from(INVISIBLE.as_millis()).unwrap_or(u64::MAX);
        let call =
            |messages, cut| Operation::Receive(Receive { group: group.clone(), invisible_ms, messages, cut });
        let process = self.begin(call(Vec::new(), false), node);
        let came = match self.session(node).await {
            Ok(session) => session.receive(&group, 16, INVISIBLE).await,
            Err(miss) => Err(miss),
        };
        match came {
            Ok(answer) => {
                let seen = answer.messages.iter().map(|message| message.delivery.clone()).collect();
                let call = call(seen, answer.cut);
                self.shared.recorder.record(process, Kind::Ok, call, vec![node.to_owned()], None);
                (End::Done, answer.messages)
            }
            Err(miss) => (self.missed(process, call(Vec::new(), false), node, miss), Vec::new()),
        }
    }

    /// Acknowledges a delivery.
    pub async fn ack(&mut self, node: &str, message: &Handed) -> End {
        let group = self.shared.group.clone();
        let (mid, attempt) = (message.delivery.mid.clone(), message.delivery.attempt);
        let call = Operation::Ack(Ack { group: group.clone(), mid, attempt });
        let process = self.begin(call.clone(), node);
        let acked = match self.session(node).await {
            Ok(session) => session.ack(&group, message).await,
            Err(miss) => Err(miss),
        };
        match acked {
            Ok(()) => {
                self.shared.recorder.record(process, Kind::Ok, call, vec![node.to_owned()], None);
                End::Done
            }
            Err(miss) => self.missed(process, call, node, miss),
        }
    }
}
