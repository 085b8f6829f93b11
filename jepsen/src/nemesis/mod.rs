//! The nemesis: injects process, network, clock, disk and membership faults one at a time, in a seeded order.
//! Each fault is started, probed to confirm that it took effect, and stopped.

pub(crate) mod actions;
mod clock;
mod combined;
mod coverage;
mod delay;
mod machine_faults;
mod member;
pub mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use crate::cluster::observer::NAME_GROUP;
use crate::cluster::{Cluster, Observer, Signal};
use crate::generator::{pause, stream};
use crate::history::Recorder;
use crate::history::record::{Fault, Payload, Phase, Role};
use crate::run::Extras;
use crate::workload::driver::Context;
use coverage::Coverage;
use schedule::{Class, ScheduledFault, Target};

/// Start of the detail of every probe of a power cut.
pub const POWER_CUT: &str = "power cut";

/// Time for the cluster to recover from one fault, or to carry out one membership change.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Time that a fault waits for the leader that it targets.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for a process to stop after SIGSTOP.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Faults between two operator actions.
const FAULTS_PER_ACTION: u32 = 2;
/// Extra time for a slow host to reach the required fault coverage.
const MAX_EXTENSION: Duration = Duration::from_secs(300);

/// Injects faults one at a time, healing each before the next.
#[derive(Debug)]
pub struct Nemesis {
    cluster: Arc<Cluster>,
    observer: Arc<Observer>,
    recorder: Recorder,
    /// Enabled fault classes.
    pub classes: Vec<Class>,
    seed: u64,
    /// Mean pause between two faults.
    interval: Duration,
    /// Whether the workload tests the name servers, so that their leader matters most.
    name_servers: bool,
    /// Start of the last third of the main phase.
    late: Instant,
    coverage: Mutex<Coverage>,
    /// Number of faults so far of the classes whose variants take turns.
    turns: Mutex<BTreeMap<Class, usize>>,
    member_ids: Mutex<member::Ids>,
    /// Set when the cluster did not recover. Further faults could then damage a majority.
    given_up: AtomicBool,
    extras: Extras,
    /// The topics of the workloads.
    topics: Vec<String>,
    /// The number of operator actions so far, which take turns.
    acted: AtomicUsize,
}

/// A resolved target.
struct Aim {
    /// The Raft group that the fault is meant for.
    group: String,
    /// A member of it, or `all`.
    node: String,
}

impl Nemesis {
    /// Creates the nemesis of a run whose main phase is about to begin.
    pub fn new(context: &Context) -> Self {
        Self::with_extras(context, &Extras::default())
    }

    pub(crate) fn with_extras(context: &Context, extras: &Extras) -> Self {
        let Context { settings, cluster, observer, recorder, .. } = context;
        let workloads = || [&settings.workload].into_iter().chain(&extras.workloads);
        let name_servers = workloads().any(|workload| workload.targets_name_servers);
        let deposes = settings.faults.iter().any(|class| class.targets().contains(&Target::NameLeader));
        Self {
            cluster: Arc::clone(cluster),
            observer: Arc::clone(observer),
            recorder: recorder.clone(),
            classes: settings.faults.clone(),
            seed: settings.seed,
            interval: settings.interval,
            name_servers,
            late: Instant::now() + settings.time_limit * 2 / 3,
            coverage: Mutex::new(Coverage::new(&cluster.broker_groups, name_servers && deposes)),
            turns: Mutex::default(),
            member_ids: Mutex::default(),
            given_up: AtomicBool::new(false),
            extras: extras.clone(),
            topics: workloads().map(|workload| workload.topic()).collect(),
            acted: AtomicUsize::new(0),
        }
    }

    /// Injects faults until `stop` is set or `until` passes, running longer if coverage is still
    /// insufficient. An error is a harness failure, such as a node that does not restart.
    pub async fn run(&self, stop: &AtomicBool, until: Instant) -> anyhow::Result<()> {
        let mut random = stream(self.seed, "nemesis");
        let (mut plan, mut since_action) = (Vec::new(), 1);
        while !stop.load(Ordering::Relaxed) && !self.is_idle() {
            self.observe_leaders().await;
            let wait = self.interval / 4 + pause(&mut random, self.interval * 3 / 4).min(2 * self.interval);
            let duration = Duration::from_millis(random.random_range(1_500..3_500));
            let (actions, acted) = (&self.extras.actions, self.acted.load(Ordering::Relaxed));
            let owes_action =
                (0..).zip(actions).any(|(at, action)| acted <= (action.required() - 1) * actions.len() + at);
            let is_covered = self.coverage.lock().is_sufficient(&self.classes);
            let end = if is_covered && !owes_action { until } else { until + MAX_EXTENSION };
            if Instant::now() + wait + duration > end {
                if owes_action {
                    let name = "unmet: not all operator actions were carried out".to_owned();
                    self.recorder.record_event(Role::Harness, Payload::Phase(Phase { name }));
                }
                return Ok(());
            }
            tokio::time::sleep(wait).await;
            if self.is_broken() {
                return Ok(());
            }
            self.observe_leaders().await;
            let is_actions_turn = self.classes.is_empty() || since_action >= FAULTS_PER_ACTION;
            if !actions.is_empty() && if Instant::now() < until { is_actions_turn } else { owes_action } {
                let action = actions[acted % actions.len()];
                let steps = self.act(action, acted / actions.len(), &mut random);
                self.cluster.timeline.during(action.is_silent(), steps).await;
                self.acted.fetch_add(1, Ordering::Relaxed);
                since_action = 0;
                continue;
            }
            since_action += 1;
            if plan.is_empty() {
                let groups = self.cluster.broker_groups.len();
                plan = schedule::round(&self.classes, groups, self.name_servers, &mut random);
            }
            let next = if Instant::now() < until {
                plan.pop()
            } else {
                let coverage = self.coverage.lock();
                plan.iter().rposition(|planned| coverage.needs(*planned)).map(|at| plan.remove(at))
            };
            match next {
                Some(planned) => {
                    let fault = self.inject(planned, duration, &mut random);
                    self.cluster.timeline.during(planned.class.is_silent(), fault).await?
                }
                // No remaining fault of this round adds coverage, so start a new round.
                None => plan.clear(),
            }
        }
        Ok(())
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.classes.is_empty() && self.extras.actions.is_empty()
    }

    /// Records the nodes that have crashed. Until the faults are healed, only an exit code shows that.
    pub(crate) fn record_exits(&self, is_healed: bool) {
        for node in self.cluster.nodes() {
            let detail = match self.cluster.exit_code(node) {
                Some(Some(code @ 1..)) => format!("exit code {code}"),
                Some(_) if is_healed => "not running".to_owned(),
                _ => continue,
            };
            self.record_crash(node, &detail);
        }
    }

    fn record_crash(&self, node: &str, detail: &str) {
        let planned = ScheduledFault { class: Class::Kill, target: Target::Random };
        self.record_fault(planned, node, "crash", None, detail);
    }

    /// Returns whether a node has crashed, which [`Self::heal`] records, or the cluster did not recover.
    fn is_broken(&self) -> bool {
        let alive = |node| self.cluster.process(node).is_some_and(|process| process.alive());
        self.given_up.load(Ordering::Relaxed) || !self.cluster.nodes().all(alive)
    }

    /// Records an anomaly and ends the faults.
    fn give_up(&self, anomaly: &str, problem: &str) {
        self.given_up.store(true, Ordering::Relaxed);
        let name = format!("broken {anomaly}: {problem}");
        self.recorder.record_event(Role::Harness, Payload::Phase(Phase { name }));
    }

    async fn observe_leaders(&self) {
        let (brokers, names) = tokio::join!(self.observer.broker_leaders(), self.observer.name_leader());
        for leader in brokers.into_iter().chain(names) {
            self.coverage.lock().record_term(&leader.group.group, leader.group.term);
        }
    }

    async fn inject(
        &self,
        planned: ScheduledFault,
        duration: Duration,
        random: &mut ChaCha8Rng,
    ) -> anyhow::Result<()> {
        let Some(aim) = self.resolve(planned.target, random).await else {
            // No leader to target; the next round retries.
            self.record_fault(planned, "-", "missed", None, "no leader at that moment");
            return Ok(());
        };
        let node = aim.node.as_str();
        match planned.class {
            Class::Kill => self.kill(planned, node, duration).await,
            Class::Pause if planned.target == Target::Random => {
                self.with_transfer(&aim, self.pause(planned, node, duration)).await
            }
            Class::Stall if planned.target == Target::Random => {
                self.with_transfer(&aim, self.stall(planned, node, duration)).await
            }
            Class::Pause => self.pause(planned, node, duration).await,
            Class::KillAll => self.kill_all(planned, duration).await,
            Class::Partition => self.partition(planned, node, duration, random).await,
            Class::Power | Class::Torn => self.power(planned, node, duration, random).await,
            Class::Full => self.fill_disk(planned, node, duration).await,
            Class::Stall => self.stall(planned, node, duration).await,
            Class::SyncError => self.sync_error(planned, node, duration).await,
            Class::File => self.corrupt_file(planned, &aim.group, random).await,
            Class::Member => self.change_members(planned, &aim, duration, random).await,
            Class::Clock => self.shift_clocks(planned, &aim, duration, random).await,
            Class::Delay => self.delay_links(planned, node, duration, random).await,
            Class::Combined => self.combine(planned, &aim, duration, random).await,
        }?;
        // Whatever the fault left behind on a node shows only while that node leads.
        if node != "all" && stream(self.seed, &format!("lead-{}", self.cluster.timeline.changes())).random() {
            self.offer_leadership(
                &aim.group,
                if planned.class == Class::File { self.expendable(&aim.group) } else { node },
            )
            .await;
        }
        Ok(())
    }

    /// Offers the leadership to the target of `fault`. A transfer to a member that cannot catch up must fail without harm.
    async fn with_transfer(
        &self,
        aim: &Aim,
        fault: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        tokio::join!(fault, self.offer_leadership(&aim.group, &aim.node)).0?;
        // The next fault or action could restart a leader that is stuck.
        let group = format!("jepsen-probe-{}", self.cluster.timeline.changes());
        let write =
            async { crate::setup::topic_and_groups(&self.cluster, "jepsen-probe", 1, &[&group]).await };
        let written = tokio::time::timeout(RECOVERY_TIMEOUT, write).await;
        if let Err(problem) =
            written.unwrap_or_else(|_| Err(anyhow::anyhow!("no write within {RECOVERY_TIMEOUT:?}")))
        {
            self.give_up("unavailable", &format!("after a transfer to {}: {problem:#}", aim.node));
        }
        Ok(())
    }

    /// Resolves a target at the time the fault starts.
    async fn resolve(&self, target: Target, random: &mut ChaCha8Rng) -> Option<Aim> {
        let group = match target {
            Target::Leader => self.coverage.lock().next_broker_group()?,
            Target::NameLeader | Target::NameRandom => NAME_GROUP.to_owned(),
            Target::AtLeader if self.name_servers => NAME_GROUP.to_owned(),
            _ => self.cluster.broker_groups.choose(random)?.clone(),
        };
        let node = match target {
            Target::Leader | Target::NameLeader | Target::AtLeader => {
                self.observer.wait_for_leader(&group, ELECTION_TIMEOUT).await.ok()?.node
            }
            Target::Random | Target::NameRandom => (*self.cluster.members(&group).choose(random)?).to_owned(),
            Target::Subset | Target::All => "all".to_owned(),
        };
        Some(Aim { group, node })
    }

    /// Returns the only member of `group` that may be corrupted, and then also the only one that may be wiped.
    /// Corruption can stay unnoticed, so only one machine per run keeps the damage to a minority.
    fn expendable(&self, group: &str) -> &str {
        let members = self.cluster.members(group);
        members[stream(self.seed, "damaged").random_range(0..members.len())]
    }

    /// Counts a fault of `class`, and returns the number of earlier ones.
    fn next_turn(&self, class: Class) -> usize {
        let mut turns = self.turns.lock();
        let turn = turns.entry(class).or_default();
        std::mem::replace(turn, *turn + 1)
    }

    async fn kill(&self, planned: ScheduledFault, node: &str, duration: Duration) -> anyhow::Result<()> {
        self.record_fault(planned, node, "start", None, "SIGKILL");
        let process = self.cluster.kill(node).await?;
        tokio::time::sleep(duration).await;
        self.cluster.start(node).await?;
        let responsive = self.wait_until_responsive(node, Duration::from_secs(20)).await;
        let detail = format!("pid {} gone, responsive: {responsive}", process.pid);
        self.record_fault(planned, node, "probe", Some(responsive), &detail);
        self.record_fault(planned, node, "stop", None, "");
        Ok(())
    }

    async fn kill_all(&self, planned: ScheduledFault, duration: Duration) -> anyhow::Result<()> {
        self.record_fault(planned, "all", "start", None, "SIGKILL");
        let nodes: Vec<&str> = self.cluster.nodes().collect();
        // Signal all nodes first, so that none outlives the others for long.
        let hit: Vec<&str> =
            nodes.iter().copied().filter(|node| self.cluster.signal(node, Signal::KILL)).collect();
        for node in &nodes {
            self.cluster.wait_for_exit(node).await?;
        }
        tokio::time::sleep(duration / 2).await;
        for node in &nodes {
            self.cluster.start(node).await?;
        }
        let mut responsive = hit.len() == nodes.len();
        for node in &nodes {
            responsive &= self.wait_until_responsive(node, Duration::from_secs(20)).await;
        }
        let detail = format!("{} of {} killed, all responsive: {responsive}", hit.len(), nodes.len());
        self.record_fault(planned, "all", "probe", Some(responsive), &detail);
        self.record_fault(planned, "all", "stop", None, "");
        Ok(())
    }

    async fn pause(&self, planned: ScheduledFault, node: &str, duration: Duration) -> anyhow::Result<()> {
        self.record_fault(planned, node, "start", None, "SIGSTOP");
        if !self.cluster.signal(node, Signal::STOP) {
            self.record_fault(planned, node, "skip", None, "the process is not running");
            return Ok(());
        }
        let began = Instant::now();
        // Signal delivery is asynchronous, so wait for the stop before probing.
        while began.elapsed() < STOP_TIMEOUT && !self.cluster.process(node).is_some_and(|p| p.paused()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let unresponsive = !self.observer.is_responsive(node).await;
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        let stopped = self.cluster.process(node).is_some_and(|process| process.paused());
        self.cluster.signal(node, Signal::CONT);
        let detail = format!("silent: {unresponsive}, stopped until the end: {stopped}");
        self.record_fault(planned, node, "probe", Some(unresponsive && stopped), &detail);
        self.record_fault(planned, node, "stop", None, "SIGCONT");
        Ok(())
    }

    async fn wait_until_responsive(&self, node: &str, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        while Instant::now() < end {
            if self.observer.is_responsive(node).await {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        false
    }

    fn record_fault(
        &self,
        planned: ScheduledFault,
        node: &str,
        step: &str,
        took_effect: Option<bool>,
        detail: &str,
    ) {
        if took_effect == Some(true) {
            self.coverage.lock().record_effect(planned);
        }
        let fault = Fault {
            class: planned.class.name().into(),
            target: planned.target.name().into(),
            node: node.into(),
            step: step.into(),
            took_effect,
            detail: detail.into(),
        };
        self.recorder.record_event(Role::Nemesis, Payload::Fault(fault));
    }

    /// Resumes paused nodes and restarts dead ones. An unexpected exit is recorded as a crash. Then checks
    /// the membership.
    pub async fn heal(&self) -> anyhow::Result<()> {
        if let Ok(machines) = self.cluster.machines() {
            machines.heal_all()?;
        }
        for node in self.cluster.nodes() {
            match self.cluster.process(node) {
                Some(process) if process.paused() => {
                    process.signal(Signal::CONT);
                }
                Some(process) if process.alive() => {}
                _ => {
                    self.record_crash(node, "not running, and not killed by this suite");
                    self.cluster.start(node).await?;
                }
            }
        }
        if self.classes.contains(&Class::Member) && !self.given_up.load(Ordering::Relaxed) {
            self.check_members().await?;
        }
        Ok(())
    }
}
