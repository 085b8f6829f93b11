//! A logical client, with its process number, random stream and connection. Records the invocation and
//! completion of each operation.

use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::generator::{ProcessNumber, stream};
use crate::history::Recorder;
use crate::history::record::{Cause, Kind, Payload, Process};
use crate::rpc::{RequestError, Session, Target};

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
    /// This client's random stream.
    pub(super) random: ChaCha8Rng,
}

impl WorkloadClient {
    /// Creates a client; `name` selects its random stream.
    pub(super) fn new(recorder: &Recorder, run: &str, seed: u64, name: &str, process: ProcessNumber) -> Self {
        let connection = Connection::new(format!("jepsen-{run}"));
        Self { recorder: recorder.clone(), process, connection, random: stream(seed, name) }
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

    /// Disconnects and switches to a new client id.
    pub(super) fn renew(&mut self) {
        self.connection.close();
        self.connection.generation += 1;
    }

    /// Returns the process number, which changes after an indeterminate operation.
    pub(super) fn process(&self) -> u64 {
        self.process.get()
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
        self.recorder.record(process, kind, op, vec![node.to_owned()], cause);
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
