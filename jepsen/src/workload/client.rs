//! A logical client, with its process number, random stream and connection. Records the invocation and
//! completion of each operation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::headers::ProducerSequence;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::generator::{ProcessNumber, stream};
use crate::history::record::{Cause, Kind, Payload, Process, QueuePosition, Send};
use crate::history::{Recorder, queues};
use crate::rpc::{Outgoing, Receipt, RequestError, Session, Target};

/// Time for retries of a send: longer than a restart of all nodes, and far within the deduplication window.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of a native producer.
#[derive(Debug)]
struct Producer {
    /// A new process number gets a new producer.
    process: u64,
    id: u64,
    /// The last sequence number, by the index of the broker group.
    sequences: BTreeMap<usize, u64>,
}

/// The nodes through which a client sends to a topic.
#[derive(Debug)]
pub(super) struct Route {
    /// Nodes and their client addresses.
    pub(super) nodes: Vec<(String, String)>,
    pub(super) target: Target,
}

/// A client's connection, to one node at a time.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Prefix of the client id.
    name: String,
    /// Number of times the client has been replaced.
    generation: u64,
    open: Option<(usize, Session)>,
}

impl Connection {
    /// Creates an unconnected client. Its id consists of `name`, the process number and the generation.
    pub(crate) fn new(name: String) -> Self {
        Self { name, generation: 0, open: None }
    }

    /// Returns a session with the node at index `at`, connecting first if necessary.
    pub(crate) async fn session(
        &mut self,
        at: usize,
        address: &str,
        process: u64,
        target: &Target,
    ) -> Result<&mut Session, RequestError> {
        if self.open.as_ref().is_none_or(|(connected, _)| *connected != at) {
            self.open = None;
            let client_id = format!("{}-{process}-{}", self.name, self.generation);
            self.open = Some((at, Session::connect(address, &client_id, target).await?));
        }
        match &mut self.open {
            Some((_, session)) => Ok(session),
            None => unreachable!("connected above"),
        }
    }

    /// Closes the connection.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }
}

/// A logical client that records its operations.
#[derive(Debug)]
pub(super) struct WorkloadClient {
    recorder: Recorder,
    process: ProcessNumber,
    connection: Connection,
    producer: Option<Producer>,
    /// Nodes that got retries of the pending operation.
    retried_at: Vec<String>,
    last_failure: Option<Cause>,
    /// This client's random stream.
    pub(super) random: ChaCha8Rng,
}

impl WorkloadClient {
    /// Creates a client; `name` selects its random stream.
    pub(super) fn new(recorder: &Recorder, run: &str, seed: u64, name: &str, process: ProcessNumber) -> Self {
        let connection = Connection::new(format!("jepsen-{run}"));
        Self {
            recorder: recorder.clone(),
            process,
            connection,
            producer: None,
            retried_at: Vec::new(),
            last_failure: None,
            random: stream(seed, name),
        }
    }

    /// Chooses the node for the next request, usually the connected one.
    pub(super) fn choose(&mut self, nodes: usize) -> usize {
        let stay = self.random.random_bool(0.9);
        let fresh = self.random.random_range(0..nodes);
        match &self.connection.open {
            Some((at, _)) if stay => *at,
            _ => {
                self.connection.close();
                fresh
            }
        }
    }

    /// Returns a session with the node at index `at`.
    pub(super) async fn session(
        &mut self,
        at: usize,
        address: &str,
        target: &Target,
    ) -> Result<&mut Session, RequestError> {
        self.connection.session(at, address, self.process.get(), target).await
    }

    /// Allocates a native producer's next sequence number for `queue`. With one request in flight, it is also
    /// the floor.
    pub(super) fn native(&mut self, queue: u32) -> (u32, ProducerSequence) {
        let process = self.process.get();
        self.producer.take_if(|producer| producer.process != process);
        let producer = self.producer.get_or_insert_with(|| Producer {
            process,
            id: self.random.random_range(1..=u64::MAX),
            sequences: BTreeMap::new(),
        });
        let sequence = producer.sequences.entry(queues::broker_group(queue)).or_default();
        *sequence += 1;
        let (floor, first_sequence) = (*sequence, *sequence);
        (queue, ProducerSequence { producer_id: producer.id, epoch: 1, floor, first_sequence })
    }

    /// Sends a message as one operation, whose values `op` builds. With `retry`, it is sent again through
    /// random nodes after an unknown outcome. Returns the receipt if it was acknowledged.
    pub(super) async fn send(
        &mut self,
        route: &Route,
        message: &Outgoing,
        retry: bool,
        op: impl Fn(Send) -> Payload,
    ) -> Option<Receipt> {
        let at = self.choose(route.nodes.len());
        let node = &route.nodes[at].0;
        let mut send = Send {
            message_group: message.message_group.clone(),
            native: message.native.is_some(),
            ..Send::new(&message.mid, None)
        };
        let process = self.begin(op(send.clone()), node);
        // A remoting retry on another connection is a new message.
        let retry = retry && route.target.remoting_queue(message).is_none();
        let mut result = self.attempt(route, at, message).await;
        let end = Instant::now() + RETRY_TIMEOUT;
        while retry && matches!(result, Err(RequestError::Unknown(_))) && Instant::now() < end {
            self.connection.close();
            tokio::time::sleep(RETRY_PAUSE).await;
            let at = self.random.random_range(0..route.nodes.len());
            let next = self.attempt(route, at, message).await;
            // A rejection says nothing about the earlier attempts.
            if !matches!(next, Err(RequestError::Fail(_))) {
                self.retried_at.push(route.nodes[at].0.clone());
                send.retries += 1;
                result = next;
            }
        }
        match result {
            Ok(receipt) => {
                let queue = message.native.map(|(queue, _)| queue);
                send.position = Some(QueuePosition { queue, offset: receipt.offset });
                self.end(process, Kind::Ok, op(send), node, None);
                Some(receipt)
            }
            Err(error) => {
                self.record_failure(process, op(send), node, error).await;
                None
            }
        }
    }

    async fn attempt(
        &mut self,
        route: &Route,
        at: usize,
        message: &Outgoing,
    ) -> Result<Receipt, RequestError> {
        self.session(at, &route.nodes[at].1, &route.target).await?.send(message).await
    }

    /// Returns one of `queues` at random.
    pub(super) fn choose_queue(&mut self, queues: &[u32]) -> u32 {
        queues[self.random.random_range(0..queues.len())]
    }

    /// Disconnects and switches to a new client id.
    pub(super) fn renew(&mut self) {
        self.connection.close();
        self.connection.generation += 1;
    }

    /// Returns the process number, which changes after an indeterminate operation.
    pub(super) fn process(&self) -> u64 {
        self.process.get()
    }

    /// Returns the error of the last operation, if it failed.
    pub(super) fn last_failure(&self) -> Option<&Cause> {
        self.last_failure.as_ref()
    }

    /// Records an invocation.
    pub(super) fn begin(&self, op: Payload, node: &str) -> Process {
        let process = Process::Worker(self.process.get());
        self.recorder.record(process, Kind::Invoke, op, vec![node.to_owned()], None);
        process
    }

    /// Records a completion; `op` carries the results.
    pub(super) fn end(
        &mut self,
        process: Process,
        kind: Kind,
        op: Payload,
        node: &str,
        cause: Option<Cause>,
    ) {
        let nodes = std::iter::once(node.to_owned()).chain(self.retried_at.drain(..)).collect();
        self.last_failure.clone_from(&cause);
        self.recorder.record(process, kind, op, nodes, cause);
        if kind == Kind::Info {
            self.process.retire();
        }
    }

    /// Records a failed or indeterminate completion, disconnects and backs off.
    pub(super) async fn record_failure(
        &mut self,
        process: Process,
        op: Payload,
        node: &str,
        error: RequestError,
    ) {
        self.connection.close();
        let (kind, cause) = match error {
            RequestError::Fail(cause) => (Kind::Fail, cause),
            RequestError::Unknown(cause) => (Kind::Info, cause),
        };
        self.end(process, kind, op, node, Some(cause));
        let wait = self.random.random_range(20..120);
        tokio::time::sleep(Duration::from_millis(wait)).await;
    }
}
