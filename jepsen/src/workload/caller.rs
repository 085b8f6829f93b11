//! A logical client, with its process number, random stream and connection. Records the invocation and
//! completion of each operation.

use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::generator::{ProcessNumber, stream};
use crate::history::Recorder;
use crate::history::record::{Cause, Kind, Operation, Process};
use crate::wire::{Miss, Session, Target};

/// The connection of one client: to one node at a time.
#[derive(Debug)]
pub(crate) struct Line {
    /// What the client's id begins with.
    name: String,
    /// Clients so far: a new one takes the place of one that was thrown away.
    generation: u64,
    open: Option<(usize, Session)>,
}

impl Line {
    /// Not connected. The client's id is the name, the process number and how often it was renewed.
    pub(crate) fn new(name: String) -> Self {
        Self { name, generation: 0, open: None }
    }

    /// The connection to the node `at` of a list, made if there is none or it leads to another one. Nothing is sent
    /// before it stands.
    pub(crate) async fn session(
        &mut self,
        at: usize,
        address: &str,
        process: u64,
        target: &Target,
    ) -> Result<&mut Session, Miss> {
        if self.open.as_ref().is_none_or(|(of, _)| *of != at) {
            self.open = None;
            let client_id = format!("{}-{process}-{}", self.name, self.generation);
            self.open = Some((at, Session::connect(address, &client_id, target).await?));
        }
        match &mut self.open {
            Some((_, session)) => Ok(session),
            None => unreachable!("made above"),
        }
    }

    /// Gives the connection up.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }
}

/// Writes down what one client does.
#[derive(Debug)]
pub(super) struct Caller {
    recorder: Recorder,
    process: ProcessNumber,
    line: Line,
    /// The client's own stream.
    pub(super) random: ChaCha8Rng,
}

impl Caller {
    /// A client of a run; `name` is that of its stream of random numbers.
    pub(super) fn new(recorder: &Recorder, run: &str, seed: u64, name: &str, process: ProcessNumber) -> Self {
        let line = Line::new(format!("jepsen-{run}"));
        Self { recorder: recorder.clone(), process, line, random: stream(seed, name) }
    }

    /// The node of the next call: mostly the one that it is connected to.
    pub(super) fn choose(&mut self, nodes: usize) -> usize {
        let stay = self.random.random_bool(0.9);
        let fresh = self.random.random_range(0..nodes);
        match &self.line.open {
            Some((at, _)) if stay => *at,
            _ => {
                self.line.close();
                fresh
            }
        }
    }

    /// Its connection to the node `at` of a list.
    pub(super) async fn session(
        &mut self,
        at: usize,
        address: &str,
        target: &Target,
    ) -> Result<&mut Session, Miss> {
        self.line.session(at, address, self.process.get(), target).await
    }

    /// Throws the client away: the next call is that of a new one.
    pub(super) fn renew(&mut self) {
        self.line.close();
        self.line.generation += 1;
    }

    /// The present process number; another one after a call of unknown outcome.
    pub(super) fn process(&self) -> u64 {
        self.process.get()
    }

    /// A call begins.
    pub(super) fn begin(&self, call: Operation, node: &str) -> Process {
        let process = Process::Worker(self.process.get());
        self.recorder.record(process, Kind::Invoke, call, vec![node.to_owned()], None);
        process
    }

    /// It ends; `call` holds what came of it.
    pub(super) fn end(
        &mut self,
        process: Process,
        kind: Kind,
        call: Operation,
        node: &str,
        cause: Option<Cause>,
    ) {
        self.recorder.record(process, kind, call, vec![node.to_owned()], cause);
        if kind == Kind::Info {
            self.process.retire();
        }
    }

    /// It ends, but not with OK, and its connection is given up. Waits a moment: the next call goes to another node.
    pub(super) async fn missed(&mut self, process: Process, call: Operation, node: &str, miss: Miss) {
        self.line.close();
        let (kind, cause) = match miss {
            Miss::Fail(cause) => (Kind::Fail, cause),
            Miss::Unknown(cause) => (Kind::Info, cause),
        };
        self.end(process, kind, call, node, Some(cause));
        let wait = self.random.random_range(20..120);
        tokio::time::sleep(Duration::from_millis(wait)).await;
    }
}
