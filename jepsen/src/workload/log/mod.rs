//! The log workload: send to chosen queues, pull by offset from the leader and replicas, and query offset
//! bounds. At the end, every queue is scanned through each node, both as leader and as replica.

mod read;
mod scan;
mod send;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use tokio::task::JoinSet;

use super::client::{Route, WorkloadClient};
use super::streak::Streak;
use crate::generator::ProcessNumber;
use crate::history::Recorder;
use crate::rpc::Target;
use crate::rpc::admin::QueueReader;
use read::Reader;
use send::Sender;

pub use scan::{TRANSFER_TIMEOUT, scan_as_leader, scan_replica};

/// A member of the broker groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Node name in the history.
    pub node: String,
    /// Client address.
    pub client: String,
    /// API address.
    pub api: String,
}

impl Member {
    /// Joins the client and API addresses by node name.
    pub fn from_addresses(clients: &[(String, String)], apis: &[(String, String)]) -> Vec<Self> {
        let apis: BTreeMap<&str, &str> =
            apis.iter().map(|(node, api)| (node.as_str(), api.as_str())).collect();
        let known = clients.iter().filter_map(|(node, client)| {
            let api = (*apis.get(node.as_str())?).to_owned();
            Some(Self { node: node.clone(), client: client.clone(), api })
        });
        known.collect()
    }
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Run id, embedded in every message.
    pub run: String,
    /// Seed of all streams.
    pub seed: u64,
    /// Members that clients connect to; may be a subset of the group.
    pub members: Vec<Member>,
    /// Topic and broker groups.
    pub target: Target,
    /// Number of queues per broker group.
    pub queues: u32,
    /// Total sends per second, or 0 for unthrottled.
    pub rate: u32,
    /// Number of senders.
    pub senders: u64,
    /// Number of readers. They take turns tailing the leader, tailing replicas and querying offsets.
    pub readers: u64,
    /// Whether some sends are retried after an unknown outcome.
    pub retries: bool,
}

impl Plan {
    fn workers(&self) -> u64 {
        self.senders + self.readers
    }

    pub(super) fn queue_numbers(&self) -> Vec<u32> {
        self.target.queues(self.queues)
    }

    pub(super) fn route(&self) -> Route {
        let nodes = self.members.iter().map(|member| (member.node.clone(), member.client.clone()));
        Route { nodes: nodes.collect(), target: self.target.clone() }
    }
}

/// State that all workers of a phase share.
#[derive(Debug)]
struct Shared {
    plan: Plan,
    recorder: Recorder,
    stop: AtomicBool,
    acknowledged: AtomicU64,
}

impl Shared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn client(&self, phase: &str, index: u64, first_process: u64) -> WorkloadClient {
        let process = ProcessNumber::new(first_process + index, self.plan.workers().max(1));
        WorkloadClient::new(
            &self.recorder,
            &self.plan.run,
            self.plan.seed,
            &format!("log-{phase}-{index}"),
            process,
        )
    }

    fn readers(&self) -> Vec<QueueReader> {
        self.plan.members.iter().map(|member| QueueReader::new(&member.api, &self.plan.target)).collect()
    }
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts the senders and readers. Process numbers grow from `first_process`, so a later load in the same
    /// history must start far higher.
    pub fn start(plan: &Plan, recorder: &Recorder, first_process: u64) -> Self {
        let shared = Arc::new(Shared {
            plan: plan.clone(),
            recorder: recorder.clone(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
        });
        let mut tasks = JoinSet::new();
        let phase = format!("main-{first_process}");
        for index in 0..plan.senders {
            tasks.spawn(Sender::new(&shared, shared.client(&phase, index, first_process)).run());
        }
        for index in 0..plan.readers {
            let client = shared.client(&phase, plan.senders + index, first_process);
            let reader = Reader::new(&shared, client, index);
            match index % 3 {
                0 => tasks.spawn(reader.follow(false)),
                1 => tasks.spawn(reader.follow(true)),
                _ => tasks.spawn(reader.query_offsets()),
            };
        }
        Self { shared, tasks }
    }

    /// Returns the number of acknowledged sends.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits for `count` acknowledged sends in total. Returns `false` on timeout.
    pub async fn await_acknowledged(&self, count: u64, end: Instant) -> bool {
        while self.acknowledged() < count {
            if Instant::now() > end {
                return false;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        true
    }

    /// Stops all workers after their current operation.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

/// Runs `count` sends, pulls and offset queries sequentially. Returns how many sends were acknowledged.
pub async fn probe(plan: &Plan, recorder: &Recorder, first_process: u64, count: u64) -> u64 {
    let mut quiet = plan.clone();
    (quiet.senders, quiet.readers, quiet.retries) = (1, 1, false);
    let shared = Arc::new(Shared {
        plan: quiet,
        recorder: recorder.clone(),
        stop: AtomicBool::new(false),
        acknowledged: AtomicU64::new(0),
    });
    let mut sender = Sender::new(&shared, shared.client("probe", 0, first_process));
    let mut reader = Reader::new(&shared, shared.client("probe", 1, first_process), 0);
    let mut streak = Streak::new(count);
    for queue in plan.queue_numbers().into_iter().cycle() {
        if !streak.needs_more() {
            break;
        }
        // A large message would exceed the entry limit of a script with small segments.
        let is_acknowledged = sender.send(false).await;
        streak.record(is_acknowledged, sender.last_failure());
        reader.pull(queue, false).await;
        reader.query_offsets_once().await;
    }
    streak.acknowledged()
}

/// Scans every queue through each member as leader, then from each replica. Uses two process numbers per
/// member. Returns a description of each failed scan.
pub async fn scan_all(plan: &Plan, recorder: &Recorder, first_process: u64) -> Vec<String> {
    let mut missing = Vec::new();
    let mut processes = first_process..;
    for member in &plan.members {
        let process = processes.next().unwrap_or_default();
        missing.extend(scan_as_leader(plan, recorder, member, process).await.err());
    }
    for member in &plan.members {
        let process = processes.next().unwrap_or_default();
        missing.extend(scan_replica(plan, recorder, member, process).await.err());
    }
    missing
}

#[doc(hidden)]
pub use self::TRANSFER_TIMEOUT as LEAD_LIMIT;
