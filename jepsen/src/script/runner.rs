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
use super::transactions::Held;
use crate::cluster::{Cluster, Observer, Signal};
use crate::generator::stream;
use crate::history::record::{Fault, Operation, Phase, Role as Author};
use crate::setup;
use crate::sys::trace::Trace;
use crate::wire::Handed;
use crate::workload::log::{self, Load, Member};

/// A cluster finds a leader, and whoever is behind catches up, within this time.
pub(super) const RECOVERY: Duration = Duration::from_secs(60);
/// Sends that must all be confirmed at the end.
const FINAL_SENDS: u64 = 20;
/// Process numbers of loads, one after the other, and of the end.
const LOAD_PROCESSES: u64 = 1_000_000;
const PROBE_PROCESS: u64 = 90_000_000;
const SCAN_PROCESS: u64 = 95_000_000;
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// Why a script does not go on. The first is a finding, the second makes the run unknown.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    /// A promise was broken.
    #[error("broken {0}: {1}")]
    Broken(&'static str, String),
    /// A step could not be carried out; nothing can be concluded.
    #[error("unmet: {0}")]
    Unmet(String),
    /// An error of the suite.
    #[error(transparent)]
    Harness(#[from] anyhow::Error),
}

pub(super) type Done<T = ()> = Result<T, Stop>;

/// A script on its stage.
pub struct Play {
    /// The cluster.
    pub(super) cluster: Arc<Cluster>,
    /// Asks it.
    pub(super) observer: Arc<Observer>,
    /// Its clients.
    pub(super) shared: Arc<Shared>,
    /// Chances of this seed.
    pub(super) random: ChaCha8Rng,
    /// Names given by `let`.
    pub names: BTreeMap<String, String>,
    /// Nodes that this script ended, or that ended as it demands.
    pub down: BTreeSet<String>,
    /// What the load and the final scans work on.
    pub(super) plan: log::Plan,
    /// The load in the background.
    pub(super) load: Option<Load>,
    pub(super) loads: u64,
    /// Processes whose syncs are slow until their power is cut.
    pub(super) traces: Vec<Trace>,
    /// Where the logs of killed brokers ended.
    pub(super) ends: BTreeMap<String, u64>,
    /// Brokers that joined, with their API addresses.
    pub(super) joined: Vec<(String, String)>,
    /// Brokers that have no part in the end.
    pub(super) gone: BTreeSet<String>,
    /// Deliveries whose handles are kept.
    pub(super) handed: Vec<Handed>,
    /// Transactions that were begun and not ended.
    pub(super) held: Vec<Held>,
}

impl Play {
    /// A new one; nothing has happened yet.
    pub fn new(cluster: Arc<Cluster>, observer: Arc<Observer>, shared: Arc<Shared>, seed: u64) -> Self {
        let plan = log::Plan {
            run: shared.run.clone(),
            seed,
            members: Member::of(&cluster.clients, &cluster.brokers),
            target: shared.target.clone(),
            queues: QUEUES,
            rate: 0,
            senders: 4,
            readers: 3,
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
            handed: Vec::new(),
            held: Vec::new(),
        }
    }

    /// A phase of the run.
    pub fn phase(&self, name: &str) {
        self.shared.recorder.remark(Author::Harness, Operation::Phase(Phase { name: name.into() }));
    }

    /// Takes down what a fault did.
    pub fn note(&self, class: &str, node: &str, step: &str, bit: Option<bool>, detail: String) {
        let (class, target, node, step) = (class.into(), "script".into(), node.into(), step.into());
        let fault = Fault { class, target, node, step, bit, detail };
        self.shared.recorder.remark(Author::Nemesis, Operation::Fault(fault));
    }

    /// All steps, then the end that every script has. A step that fails ends the steps, never the end: what is
    /// lost shows only there.
    pub async fn run(&mut self, steps: &[(String, Step)]) -> anyhow::Result<()> {
        self.phase("main");
        for (text, step) in steps {
            println!("step     {text}");
            self.note("script", "-", "step", None, text.clone());
            let done = self.step(step).await;
            if !self.told(done)? {
                break;
            }
        }
        let (stopped, last) = (self.stop_load().await, self.last().await);
        self.told(stopped)?;
        self.told(last)?;
        Ok(())
    }

    /// Takes down why something did not go as it must; the checkers read it. False when it did not.
    fn told(&self, done: Done) -> anyhow::Result<bool> {
        match done {
            Ok(()) => Ok(true),
            Err(Stop::Harness(error)) => Err(error),
            Err(stop) => {
                println!("         {stop}");
                self.phase(&stop.to_string());
                Ok(false)
            }
        }
    }

    pub(super) async fn step(&mut self, step: &Step) -> Done {
        match step {
            // Done before the start.
            Step::Set { .. } | Step::Disk { .. } => Ok(()),
            Step::Let { name, role } => self.give_name(name, *role).await,
            Step::Send { count } => self.send(*count).await,
            Step::SendRefused { count, node } => self.send_refused(*count, &self.broker(node)?).await,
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
            Step::Refused { service, node } => self.refused(*service, &self.broker(node)?).await,
            Step::AwaitLeader { nodes } => self.await_leader(&self.brokers(nodes)?).await,
            Step::AwaitOther { node } => {
                let node = self.broker(node)?;
                let others = self.brokers(&["all".to_owned()])?.into_iter().filter(|other| *other != node);
                self.await_leader(&others.collect::<Vec<_>>()).await
            }
            Step::AwaitPurged { node } => self.await_purged(&self.broker(node)?).await,
            Step::AwaitSealed { node } => self.await_sealed(&self.broker(node)?).await,
            Step::AwaitCleaned => self.await_cleaned().await,
            Step::AwaitNone { time } => self.await_none(*time).await,
            Step::SplitVote { leader, candidate, voter } => {
                let (l, a, v) = (self.broker(leader)?, self.broker(candidate)?, self.broker(voter)?);
                if self.split_vote(&l, &a, &v).await? {
                    return Ok(());
                }
                Err(Stop::Unmet(format!("{a} did not become leader by the vote of {v} alone")))
            }
            Step::Gone { node } => {
                let node = self.broker(node)?;
                self.phase(&format!("gone {node}"));
                self.gone.insert(node);
                Ok(())
            }
            Step::AwaitWhole => self.wait_until_healthy().await,
            Step::AwaitExit { node, code } => self.await_exit(&self.broker(node)?, *code).await,
            Step::Pressure { time, budget_mib, body_kib } => {
                self.pressure(*time, *budget_mib, *body_kib << 10).await
            }
            Step::Confirmed { within } => self.confirmed(*within).await,
            Step::Lead { node } => self.lead(&self.broker(node)?).await,
            Step::Sleep { least, most } => {
                let time = self.random.random_range(*least..=*most);
                tokio::time::sleep(time).await;
                Ok(())
            }
            fault => self.fault(fault).await,
        }
    }

    /// The broker that a word means.
    pub(super) fn broker(&self, word: &str) -> anyhow::Result<String> {
        let node = self.names.get(word).map_or(word, String::as_str);
        ensure!(
            self.cluster.brokers.iter().any(|(name, _)| name == node),
            "`{word}` is no broker and no name"
        );
        Ok(node.to_owned())
    }

    pub(super) fn brokers(&self, words: &[String]) -> anyhow::Result<Vec<String>> {
        if words == ["all"] {
            return Ok(self.cluster.brokers.iter().map(|(node, _)| node.clone()).collect());
        }
        words.iter().map(|word| self.broker(word)).collect()
    }

    async fn give_name(&mut self, name: &str, role: Role) -> Done {
        let leader = self.await_some_leader().await?;
        let node = match role {
            Role::Leader => leader,
            Role::Follower => {
                let taken: Vec<&String> = self.names.values().collect();
                let free = self.cluster.brokers.iter().map(|(node, _)| node);
                let mut free: Vec<_> =
                    free.filter(|node| **node != leader && !taken.contains(node)).collect();
                free.shuffle(&mut self.random);
                free.first().with_context(|| format!("no broker is left for {name}"))?.to_string()
            }
        };
        println!("         {name} is {node}");
        self.names.insert(name.to_owned(), node);
        Ok(())
    }

    /// The members that the load works on.
    pub(super) fn members(&self) -> Vec<Member> {
        self.plan.members.clone()
    }

    fn start_load(&mut self, plan: &log::Plan) -> Done {
        self.loads += LOAD_PROCESSES;
        self.load = Some(Load::start(plan, &self.shared.recorder, self.loads));
        Ok(())
    }

    async fn stop_load(&mut self) -> Done {
        if let Some(load) = self.load.take() {
            println!("         {} sends confirmed by the load", load.confirmed());
            load.stop().await?;
        }
        Ok(())
    }

    /// Heals everything, then reads everything.
    pub async fn last(&mut self) -> Done {
        self.phase("heal");
        self.traces.clear();
        let cluster = Arc::clone(&self.cluster);
        let machines = cluster.machines()?;
        machines.switch().heal_all()?;
        for disk in machines.disks() {
            disk.thaw()?;
            disk.empty()?;
        }
        let nodes: Vec<String> = self.cluster.nodes().map(str::to_owned).collect();
        for node in nodes.into_iter().filter(|node| !self.gone.contains(node)) {
            self.cluster.signal(&node, Signal::CONT);
            if !self.cluster.process(&node).is_some_and(|process| process.alive()) {
                if !self.down.contains(&node) {
                    let code = self.cluster.exit_code(&node);
                    self.note("none", &node, "crash", None, format!("not ended by this script: {code:?}"));
                }
                self.cluster.start(&node).await?;
            }
        }
        self.phase("recovery");
        self.observer = Arc::new(Observer::of(&self.cluster, &self.joined, &self.gone));
        self.plan.members.retain(|member| !self.gone.contains(&member.node));
        self.wait_until_healthy().await?;
        crate::wire_queue::await_forwarding(&self.plan.members, &self.plan.target).await;
        self.phase("final");
        let (plan, recorder) = (&self.plan, &self.shared.recorder);
        let confirmed = log::probe(plan, recorder, PROBE_PROCESS, FINAL_SENDS).await;
        let problems = log::scan_all(plan, recorder, SCAN_PROCESS).await;
        for problem in &problems {
            println!("scan     {problem}");
        }
        if confirmed < FINAL_SENDS {
            let text = format!("{confirmed} of {FINAL_SENDS} sends confirmed after the recovery");
            return Err(Stop::Broken("unavailable", text));
        }
        // Who could not be read will not answer this, either.
        let limit = if problems.is_empty() { RECOVERY } else { RECOVERY / 6 };
        let digest = self.observer.digest(setup::BROKER_GROUP, limit).await;
        let digest = digest.map_err(|problem| Stop::Unmet(format!("{problem:#}")))?;
        self.shared.recorder.remark(Author::Harness, Operation::Digest(digest));
        self.phase("end");
        Ok(())
    }
}
