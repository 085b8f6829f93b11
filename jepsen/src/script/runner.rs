//! Executes the steps of a script in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::client::{QUEUES, Shared};
use super::step::{Role, Step};
use super::transactions::OpenTransaction;
use crate::cluster::{Cluster, Observer, Signal};
use crate::generator::stream;
use crate::history::record::{Fault, Payload, Phase, Role as Author};
use crate::rpc::ReceivedMessage;
use crate::setup;
use crate::sys::trace::Trace;
use crate::workload::log::{self, Load, Member};

/// Time allowed for electing a leader and catching up.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of sends that must succeed after recovery.
const FINAL_SENDS: u64 = 20;
/// Process numbers reserved per load, then the first numbers of the final phase.
const LOAD_PROCESSES: u64 = 1_000_000;
const PROBE_PROCESS: u64 = 90_000_000;
const SCAN_PROCESS: u64 = 95_000_000;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// An assertion failed, which is an anomaly. The checker parses this message.
    #[error("broken {0}: {1}")]
    Violation(&'static str, String),
    /// A precondition was not met, so the verdict is unknown.
    #[error("unmet: {0}")]
    Unmet(String),
    /// The harness failed.
    #[error(transparent)]
    Harness(#[from] anyhow::Error),
}

pub(super) type StepResult<T = ()> = Result<T, StepError>;

/// The state of a running script.
pub struct Runner {
    pub(super) cluster: Arc<Cluster>,
    pub(super) observer: Arc<Observer>,
    pub(super) shared: Arc<Shared>,
    pub(super) random: ChaCha8Rng,
    /// Names given by `let`.
    pub names: BTreeMap<String, String>,
    /// Nodes that the script stopped or expected to exit.
    pub down: BTreeSet<String>,
    /// Plan for the background load and the final scans.
    pub(super) plan: log::Plan,
    pub(super) load: Option<Load>,
    pub(super) loads: u64,
    /// Sync faults that stay active until the next power cut.
    pub(super) traces: Vec<Trace>,
    /// Log end offset of each killed broker.
    pub(super) ends: BTreeMap<String, u64>,
    /// Brokers that joined, with their API addresses.
    pub(super) joined: Vec<(String, String)>,
    /// Brokers excluded from the final phase.
    pub(super) gone: BTreeSet<String>,
    /// Deliveries that have not been acknowledged.
    pub(super) deliveries: Vec<ReceivedMessage>,
    /// Open transactions.
    pub(super) transactions: Vec<OpenTransaction>,
}

impl Runner {
    /// Creates a runner.
    pub fn new(cluster: Arc<Cluster>, observer: Arc<Observer>, shared: Arc<Shared>, seed: u64) -> Self {
        let plan = log::Plan {
            run: shared.run.clone(),
            seed,
            members: Member::from_addresses(&cluster.clients, &cluster.brokers),
            target: shared.target.clone(),
            queues: QUEUES,
            rate: 0,
            senders: 4,
            readers: 3,
            retries: false,
        };
        let random = stream(seed, "script");
        let (names, down) = (BTreeMap::new(), BTreeSet::new());
        Self {
            cluster,
            observer,
            shared,
            random,
            names,
            down,
            plan,
            load: None,
            loads: 0,
            traces: Vec::new(),
            ends: BTreeMap::new(),
            joined: Vec::new(),
            gone: BTreeSet::new(),
            deliveries: Vec::new(),
            transactions: Vec::new(),
        }
    }

    /// Records the start of a phase.
    pub fn phase(&self, name: &str) {
        self.shared.recorder.record_event(Author::Harness, Payload::Phase(Phase { name: name.into() }));
    }

    /// Records a fault event.
    pub fn record_fault(
        &self,
        class: &str,
        node: &str,
        step: &str,
        took_effect: Option<bool>,
        detail: String,
    ) {
        let (class, target, node, step) = (class.into(), "script".into(), node.into(), step.into());
        let fault = Fault { class, target, node, step, took_effect, detail };
        self.shared.recorder.record_event(Author::Nemesis, Payload::Fault(fault));
    }

    /// Runs the steps until one fails, then always runs the final phase, where losses become visible.
    pub async fn run(&mut self, steps: &[(String, Step)]) -> anyhow::Result<()> {
        self.phase("main");
        for (text, step) in steps {
            println!("step     {text}");
            self.record_fault("script", "-", "step", None, text.clone());
            let result = self.step(step).await;
            if !self.record_result(result)? {
                break;
            }
        }
        let (stopped, final_phase) = (self.stop_load().await, self.final_phase().await);
        self.record_result(stopped)?;
        self.record_result(final_phase)?;
        Ok(())
    }

    /// Records a failed step for the checkers. Returns whether the step succeeded.
    fn record_result(&self, result: StepResult) -> anyhow::Result<bool> {
        match result {
            Ok(()) => Ok(true),
            Err(StepError::Harness(error)) => Err(error),
            Err(stop) => {
                println!("         {stop}");
                self.phase(&stop.to_string());
                Ok(false)
            }
        }
    }

    pub(super) async fn step(&mut self, step: &Step) -> StepResult {
        match step {
            // Applied before the cluster starts.
            Step::Pair | Step::Set { .. } | Step::Disk { .. } => Ok(()),
            Step::Let { name, role } => self.bind_name(name, *role).await,
            Step::Send { count } => self.send(*count).await,
            Step::SendRejected { count, node } => {
                self.assert_sends_rejected(*count, &self.broker(node)?).await
            }
            Step::Load { rate } => {
                let plan = log::Plan { rate: *rate, ..self.plan.clone() };
                self.start_load(&plan)
            }
            Step::LoadAt { rate, node } => {
                let node = self.broker(node)?;
                let mut plan = log::Plan { rate: *rate, ..self.plan.clone() };
                plan.members.retain(|member| member.node == node);
                self.start_load(&plan)
            }
            Step::LoadStop => self.stop_load().await,
            Step::Receive { count } => self.receive(*count).await,
            Step::Ack { count } => self.ack(*count).await,
            Step::Hold { count } => self.hold(*count).await,
            Step::End { count } => self.end(*count).await,
            Step::Rejected { service, node } => self.assert_rejected(*service, &self.broker(node)?).await,
            Step::AwaitLeader { nodes } => self.await_leader(&self.brokers(nodes)?).await,
            Step::AwaitOther { node } => {
                let node = self.broker(node)?;
                let others = self.brokers(&["all".to_owned()])?.into_iter().filter(|other| *other != node);
                self.await_leader(&others.collect::<Vec<_>>()).await
            }
            Step::AwaitPurged { node } => self.await_purged(&self.broker(node)?).await,
            Step::AwaitSealed { node } => self.await_sealed(&self.broker(node)?).await,
            Step::AwaitCleaned => self.await_cleaned().await,
            Step::AwaitNone { time } => self.assert_no_leader(*time).await,
            Step::SplitVote { leader, candidate, voter } => {
                let (l, a, v) = (self.broker(leader)?, self.broker(candidate)?, self.broker(voter)?);
                if self.split_vote(&l, &a, &v).await? {
                    return Ok(());
                }
                Err(StepError::Unmet(format!("{a} was not elected with only the vote of {v}")))
            }
            Step::Gone { node } => {
                let node = self.broker(node)?;
                self.phase(&format!("gone {node}"));
                self.gone.insert(node);
                Ok(())
            }
            Step::AwaitHealthy => self.wait_until_healthy().await,
            Step::AwaitExit { node, code } => self.await_exit(&self.broker(node)?, *code).await,
            Step::Pressure { time, budget_mib, body_kib } => {
                self.pressure(*time, *budget_mib, *body_kib << 10).await
            }
            Step::Acknowledged { within } => self.assert_acknowledged(*within).await,
            Step::Lead { node } => self.lead(&self.broker(node)?).await,
            Step::Sleep { least, most } => {
                let time = self.random.random_range(*least..=*most);
                tokio::time::sleep(time).await;
                Ok(())
            }
            fault => self.fault(fault).await,
        }
    }

    /// Resolves the name of a broker or witness, or a name bound by `let`.
    pub(super) fn broker(&self, word: &str) -> anyhow::Result<String> {
        let node = self.names.get(word).map_or(word, String::as_str);
        ensure!(self.cluster.voters().contains(&node), "`{word}` is neither a member nor a bound name");
        Ok(node.to_owned())
    }

    pub(super) fn brokers(&self, words: &[String]) -> anyhow::Result<Vec<String>> {
        if words == ["all"] {
            return Ok(self.cluster.brokers.iter().map(|(node, _)| node.clone()).collect());
        }
        words.iter().map(|word| self.broker(word)).collect()
    }

    async fn bind_name(&mut self, name: &str, role: Role) -> StepResult {
        let leader = self.await_any_leader().await?;
        let node = match role {
            Role::Leader => leader,
            Role::Witness => self.cluster.witness.clone().context("only a `pair` has a witness")?.0,
            Role::Follower => {
                let taken: Vec<&String> = self.names.values().collect();
                let free = self.cluster.brokers.iter().map(|(node, _)| node);
                let mut free: Vec<_> =
                    free.filter(|node| **node != leader && !taken.contains(node)).collect();
                free.shuffle(&mut self.random);
                free.first().with_context(|| format!("no unnamed follower is left for {name}"))?.to_string()
            }
        };
        println!("         {name} is {node}");
        self.names.insert(name.to_owned(), node);
        Ok(())
    }

    /// Returns the members that the load targets.
    pub(super) fn members(&self) -> Vec<Member> {
        self.plan.members.clone()
    }

    fn start_load(&mut self, plan: &log::Plan) -> StepResult {
        self.loads += LOAD_PROCESSES;
        self.load = Some(Load::start(plan, &self.shared.recorder, self.loads));
        Ok(())
    }

    async fn stop_load(&mut self) -> StepResult {
        if let Some(load) = self.load.take() {
            println!("         {} sends acknowledged by the load", load.acknowledged());
            load.stop().await?;
        }
        Ok(())
    }

    /// Heals all faults, then scans the topic and compares digests.
    pub async fn final_phase(&mut self) -> StepResult {
        self.phase("heal");
        self.traces.clear();
        self.cluster.machines()?.heal_all()?;
        let nodes: Vec<String> = self.cluster.nodes().map(str::to_owned).collect();
        for node in nodes.into_iter().filter(|node| !self.gone.contains(node)) {
            self.cluster.signal(&node, Signal::CONT);
            if !self.cluster.process(&node).is_some_and(|process| process.alive()) {
                if !self.down.contains(&node) {
                    let code = self.cluster.exit_code(&node);
                    self.record_fault(
                        "none",
                        &node,
                        "crash",
                        None,
                        format!("not stopped by this script: {code:?}"),
                    );
                }
                self.cluster.start(&node).await?;
            }
        }
        self.phase("recovery");
        self.observer = Arc::new(Observer::with_members(&self.cluster, &self.joined, &self.gone));
        self.plan.members.retain(|member| !self.gone.contains(&member.node));
        if let Err(unhealthy) = self.wait_until_healthy().await {
            // A member stops when its log contradicts the leader's. That must not hide what the others have lost.
            let cluster = &self.cluster;
            self.plan
                .members
                .retain(|member| cluster.process(&member.node).is_some_and(|process| process.alive()));
            self.phase("final");
            log::scan_all(&self.plan, &self.shared.recorder, SCAN_PROCESS).await;
            return Err(unhealthy);
        }
        crate::rpc::admin::await_forwarding(&self.plan.members, &self.plan.target).await;
        self.phase("final");
        let (plan, recorder) = (&self.plan, &self.shared.recorder);
        let acknowledged = log::probe(plan, recorder, PROBE_PROCESS, FINAL_SENDS).await;
        let problems = log::scan_all(plan, recorder, SCAN_PROCESS).await;
        for problem in &problems {
            println!("scan     {problem}");
        }
        if acknowledged < FINAL_SENDS {
            let text = format!("{acknowledged} of {FINAL_SENDS} sends acknowledged after the recovery");
            return Err(StepError::Violation("unavailable", text));
        }
        // A node that failed its scan is unlikely to return a digest.
        let limit = if problems.is_empty() { RECOVERY_TIMEOUT } else { RECOVERY_TIMEOUT / 6 };
        let digest = self.observer.digest(setup::BROKER_GROUP, limit).await;
        let digest = digest.map_err(|problem| StepError::Unmet(format!("{problem:#}")))?;
        self.shared.recorder.record_event(Author::Harness, Payload::Digest(digest));
        self.phase("end");
        Ok(())
    }
}

#[doc(hidden)]
pub use self::{Runner as Play, StepError as Stop};
