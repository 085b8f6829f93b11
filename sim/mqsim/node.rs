//! A node: what outlives its processes, and the program that they run.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use mq_raft::{Deps, GroupConfig, GroupStatusView, MemberConfig, RaftGroup, Role, Transport};
use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::exit::Exit;
use mq_runtime::random::Random;
use mq_sim::{Host, Process};
use mq_store::fs::CrashingFs;
use mq_store::{EntryId, GroupFiles, LogIndex, Term, VoteRecord};
use parking_lot::Mutex;

use crate::settings::{FRAME_LIMIT, Settings};
use crate::{clients, disk, observer, operator, state};

pub const GROUP: &str = "g";
pub const DIR: &str = "/simulated/g";
/// Nearly the shortest timeout that ends a process.
const FATAL_DELAY: Duration = Duration::from_secs(4);

/// The locks of this program are never held across a wait, so no process ends while it holds one.
static NODES: Mutex<Vec<Arc<Node>>> = Mutex::new(Vec::new());

/// A data directory and its host. A wiped host gets a new node.
pub struct Node {
    pub number: u8,
    pub role: Role,
    pub settings: Arc<Settings>,
    is_founder: bool,
    supervisor: Thread,
    pub record: Mutex<Record>,
    pub process: Mutex<ProcessState>,
}

/// What the simulator knows about a node.
#[derive(Default)]
pub struct Record {
    pub fs: CrashingFs,
    pub wall_offset_ms: i64,
    /// The operator removes it once its replacement votes.
    pub retired: bool,
    pub wiped: bool,
    pub flips: Vec<disk::Flip>,
    pub log_corrupted: bool,
    /// The error with which it has exited since Raft last ran.
    pub exit: Option<(Exit, String)>,
    /// Its member id; 0 before it has one.
    pub id: u64,
    pub term: Term,
    pub vote: Option<VoteRecord>,
    pub purged: Option<EntryId>,
    pub synced: observer::Synced,
    /// The last committed entry that it has synced.
    pub durable: Option<EntryId>,
}

impl Record {
    pub fn is_corrupted(&self) -> bool {
        !self.flips.is_empty()
    }
}

/// The faults and the status of the current process.
#[derive(Default)]
pub struct ProcessState {
    pub handle: Option<Process>,
    pub status: GroupStatusView,
    pub files: Option<Arc<GroupFiles>>,
    pub applied: Option<LogIndex>,
    /// It waits for the supervisor to end it.
    pub ended: Option<End>,
    /// It ends before this many more changes of the disk.
    pub crash_after: Option<(u64, End)>,
    pub stalled_until: Option<Instant>,
    pub failed_sync: Option<(Instant, PathBuf)>,
    pub full_until: Option<Instant>,
    /// The total length of its disk stalls, and of its pauses.
    pub stalled: Duration,
    pub paused: Duration,
    pub requests_fault: bool,
    pub request: Option<operator::Request>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Kill,
    PowerCut,
}

pub fn all() -> Vec<Arc<Node>> {
    NODES.lock().clone()
}

pub fn forget_all() {
    NODES.lock().clear();
}

pub fn name(number: u8) -> String {
    format!("n{number}")
}

fn host(number: u8) -> Host {
    Host(Ipv4Addr::new(127, 0, 1, number))
}

pub fn number(of: Host) -> Option<u8> {
    Some(of.0.octets()[3]).filter(|number| host(*number) == of)
}

fn member(id: u8, number: u8, role: Role) -> MemberConfig {
    let [raft_address, api_address, client_address] =
        [1, 2, 3].map(|port| format!("{}:{port}", host(number).0));
    MemberConfig { id: id.into(), node: name(number), raft_address, api_address, client_address, role }
}

impl Node {
    /// Registers a node that the calling thread supervises.
    pub fn create(number: u8, role: Role, settings: &Arc<Settings>) -> Arc<Self> {
        let node = Arc::new(Self {
            number,
            role,
            settings: settings.clone(),
            is_founder: all().len() < settings.layout.roles().len(),
            supervisor: std::thread::current(),
            record: Mutex::default(),
            process: Mutex::default(),
        });
        NODES.lock().push(node.clone());
        node
    }

    pub fn host(&self) -> Host {
        host(self.number)
    }

    pub fn member(&self) -> MemberConfig {
        member(1, self.number, self.role)
    }

    pub fn handle(&self) -> Option<Process> {
        self.process.lock().handle
    }

    /// Returns the status after its last step.
    pub fn status(&self) -> GroupStatusView {
        self.process.lock().status.clone()
    }

    fn config(&self) -> GroupConfig {
        let settings = &self.settings;
        let founders = (1..).zip(settings.layout.roles()).map(|(number, role)| member(number, number, *role));
        GroupConfig {
            cluster: "simulated".into(),
            group: GROUP.into(),
            node_name: name(self.number),
            members: if self.is_founder { founders.collect() } else { vec![self.member()] },
            join: !self.is_founder,
            dir: DIR.into(),
            segment_size: settings.segment_size,
            frame_limit: FRAME_LIMIT,
            timers: settings.timers.clone(),
            limits: settings.limits.clone(),
        }
    }

    #[tokio::main(flavor = "current_thread")]
    pub async fn serve(self: Arc<Self>) {
        let (fs, node) = (self.record.lock().fs.clone(), self.clone());
        fs.intercept(self.clone());
        let on_fatal = Arc::new(move |fatal: mq_raft::Fatal| node.fail(fatal.exit(), &fatal));
        let deps = Deps { fs: Arc::new(fs), clock: self.clone(), random: Random::from_os(), on_fatal };
        let transport = Transport::bind(&self.member().raft_address).await.expect("the port is free");
        let observed = Arc::new(OnceLock::new());
        observer::spawn(self.clone(), transport.clone(), observed.clone());
        let started =
            RaftGroup::start(self.config(), transport.clone(), deps, state::factory(self.clone())).await;
        let group = started.unwrap_or_else(|error| self.fail(error.exit(), &error));
        group.set_capacity_check(self.clone());
        observed.get_or_init(|| group.clone());
        tokio::select! {
            () = clients::run(&self, &group) => {}
            () = operator::reconcile_members(&group) => {}
            () = operator::serve_until_shutdown(&self, &group) => {}
        }
        transport.stop().await;
        self.end(End::Kill);
    }

    /// Exits as a server does after a fatal error, which only an injected fault may cause.
    fn fail(&self, exit: Exit, error: &dyn std::error::Error) -> ! {
        let (text, process) = (error.to_string(), self.process.lock());
        let explained = text.contains("injected failure")
            || (text.contains("was not flushed for") && process.stalled > FATAL_DELAY)
            || (text.contains("did not stop within") && process.stalled + process.paused > FATAL_DELAY)
            || (exit == Exit::Damage && self.record.lock().is_corrupted() && !text.contains(" differ"));
        drop(process);
        assert!(explained, "stopped without a matching fault: {error}");
        tracing::info!(%error, "exiting");
        self.record.lock().exit = Some((exit, text));
        self.end(End::Kill)
    }

    pub fn request_fault(&self) {
        self.process.lock().requests_fault = true;
        self.supervisor.unpark();
    }

    /// Ends the calling process with this step.
    pub fn end(&self, end: End) -> ! {
        self.process.lock().ended = Some(end);
        Process::current().set_paused(true);
        self.supervisor.unpark();
        loop {
            std::thread::sleep(Duration::from_secs(3_600));
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&name(self.number))
    }
}

impl Clock for Node {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms().saturating_add_signed(self.record.lock().wall_offset_ms)
    }

    fn monotonic_ms(&self) -> u64 {
        // Hosts do not share an origin.
        SystemClock.monotonic_ms() + u64::from(self.number) * 1_000_000
    }
}
