//! Runs a test in phases: start, main (load and faults), heal, recovery, final (drain, then operations that
//! must succeed, then reading the stored state back), check.

mod extras;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
pub use extras::Extras;
pub(crate) use extras::{WITH_DESTRUCTION, WITH_RETENTION};
use futures::future::join_all;
use rand::Rng;
use tokio::task::JoinSet;

use crate::checker::{self, Checker, Verdict, usage};
use crate::cluster::observer::{NAME_GROUP, status_of};
use crate::cluster::{Cluster, Observer, Options};
use crate::generator::stream;
use crate::history::Recorder;
use crate::history::record::{Header, Payload, Role, SCHEMA};
use crate::nemesis::Nemesis;
pub use crate::nemesis::actions::Action;
use crate::nemesis::schedule::Class;
pub use crate::rpc::wire::Protocol;
use crate::rpc::wire::Wire;
use crate::rpc::{admin, remoting};
pub use crate::workload::Workload;
use crate::workload::driver::{Context, Driver};
use crate::workload::stored;
use crate::{snapshots, speed, verdict};

/// Start of the note on a rare state.
pub(crate) const REACHED: &str = "reached ";
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings of a test run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The client workload.
    pub workload: Workload,
    /// Cluster options.
    pub cluster: Options,
    /// Output directory for the history and results.
    pub out: PathBuf,
    /// Fault classes; may be empty.
    pub faults: Vec<Class>,
    /// Length of the main phase.
    pub time_limit: Duration,
    /// Sends per second.
    pub rate: u32,
    /// Seed of content and schedule.
    pub seed: u64,
    /// Mean pause between faults.
    pub interval: Duration,
    /// Invisible duration of receives.
    pub invisible: Duration,
    /// Command line that reproduces this run.
    pub command: String,
    /// Whether to keep the cluster directory after a valid run.
    pub keep_data: bool,
    /// Whether to [purge the start of the log](snapshots) first.
    pub snapshots: bool,
}

/// Runs a test and checks its history. An error is a harness failure; the history is kept.
pub async fn test(settings: Settings) -> anyhow::Result<ExitCode> {
    test_with(settings, Extras::default()).await
}

/// Like [`test()`], with further workloads or operator actions. The verdict is the worst of all workloads.
pub async fn test_with(settings: Settings, extras: Extras) -> anyhow::Result<ExitCode> {
    println!("seed     {}", settings.seed);
    std::fs::create_dir_all(&settings.out)
        .with_context(|| format!("cannot create {}", settings.out.display()))?;
    Checker::named(settings.workload.name)?;

    let began = Instant::now();
    let cluster = Arc::new(start_cluster(&settings, &extras).await?);
    let observer = Arc::new(Observer::new(&cluster));
    observer.wait_until_healthy(RECOVERY_TIMEOUT).await?;
    if settings.snapshots {
        snapshots::purge_log_start(&cluster, &observer).await?;
    }
    let mut loads = Vec::new();
    for workload in [&settings.workload].into_iter().chain(&extras.workloads) {
        let out = if loads.is_empty() { settings.out.clone() } else { settings.out.join(workload.name) };
        std::fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
        let (path, rate) =
            (out.join("history.jsonl"), extras.stream_rate.filter(|_| workload.name == "stream"));
        // Workloads must not share producer, client or message ids.
        let seed =
            if loads.is_empty() { settings.seed } else { stream(settings.seed, workload.name).random() };
        let run = format!("{:08x}", stream(seed, "run").random::<u32>() ^ std::process::id());
        let settings = Settings {
            workload: *workload,
            out,
            seed,
            rate: rate.unwrap_or(settings.rate),
            ..settings.clone()
        };
        let recorder = Recorder::create(&path, header(&settings, &run, &cluster))?;
        println!("history  {}", path.display());
        let (cluster, observer) = (Arc::clone(&cluster), Arc::clone(&observer));
        loads.push(Context { settings, run, cluster, observer, recorder });
    }
    let recorder =
        loads[0].recorder.shared_with(loads[1..].iter().map(|load| load.recorder.clone()).collect());
    let shared = Context { recorder, ..loads[0].clone() };
    let result = Phases { context: &shared, loads: &loads, extras: &extras }.run(began).await;
    let result = result.and(cluster.record_denials(&shared.recorder));
    for (state, count) in cluster.rare_states() {
        loads[0].phase(&format!("note: {REACHED}{state}: {count}"));
    }
    drop(shared);
    check_and_report(&settings, loads, result, cluster).await
}

async fn start_cluster(settings: &Settings, extras: &Extras) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::up(&settings.cluster).await?;
    let trace = extras.trace_requests.then(|| std::fs::File::create_new(settings.out.join("requests.jsonl")));
    // The first release has no remoting ports.
    let mut workloads = [&settings.workload].into_iter().chain(&extras.workloads);
    let uses_ports = extras.protocol != Protocol::Grpc
        || workloads.any(|workload| matches!(workload.name, "contract" | "retain" | "stream"));
    cluster.wire = Some(Arc::new(Wire {
        protocol: extras.protocol,
        clients: cluster.clients.iter().map(|(_, address)| address.clone()).collect(),
        ports: if uses_ports { remoting::addresses(&cluster).await? } else { Vec::new() },
        checks: Default::default(),
        trace: trace.transpose().context("requests.jsonl")?.map(Into::into),
    }));
    cluster.is_shared = !extras.workloads.is_empty();
    cluster.retires = extras.actions.contains(&Action::Retire);
    Ok(cluster)
}

fn header(settings: &Settings, run: &str, cluster: &Cluster) -> Header {
    let workload = &settings.workload;
    let scanners = cluster.brokers.iter().filter(|_| workload.scans);
    Header {
        schema: SCHEMA,
        run: run.into(),
        seed: settings.seed,
        workload: workload.name.into(),
        faults: settings.faults.iter().map(|class| class.name().to_owned()).collect(),
        topology: cluster.topology().into(),
        broker_groups: settings.cluster.broker_groups(),
        groups: workload.groups.iter().map(ToString::to_string).collect(),
        scanners: scanners.map(|(node, _)| node.clone()).collect(),
        planned_sends: settings.time_limit.as_secs() * u64::from(settings.rate),
        build: env!("CARGO_PKG_VERSION").into(),
        command: settings.command.clone(),
    }
}

async fn check_and_report(
    settings: &Settings,
    loads: Vec<Context>,
    mut result: anyhow::Result<()>,
    cluster: Arc<Cluster>,
) -> anyhow::Result<ExitCode> {
    let (is_complete, count, mut verdicts) = (result.is_ok(), loads.len(), Vec::new());
    for load in loads {
        let (verdict, written) = verdict::check_recorded(&load.recorder, is_complete, &load.settings.out);
        result = result.and(written);
        verdicts.push(verdict);
    }
    let worst = [Verdict::Invalid, Verdict::Unknown].into_iter().find(|worst| verdicts.contains(worst));
    let verdict = worst.unwrap_or(Verdict::Valid);
    if count > 1 {
        println!("overall  {} ({count} workloads)", verdict::word(verdict));
    }
    let keep = settings.keep_data || verdict != Verdict::Valid || result.is_err();
    // A sandbox is removed when this process exits.
    if settings.cluster.sandbox {
        if keep {
            result = result.and(cluster.preserve(&settings.out.join("cluster")).await);
        }
    } else if let Ok(cluster) = Arc::try_unwrap(cluster) {
        result = result.and(cluster.down(!keep).await);
    }
    verdict::conclude(verdict, result)
}

struct Phases<'a> {
    /// Records events in the histories of all workloads.
    context: &'a Context,
    loads: &'a [Context],
    extras: &'a Extras,
}

impl Phases<'_> {
    async fn run(&self, began: Instant) -> anyhow::Result<()> {
        let Context { cluster, observer, recorder, .. } = self.context;
        let mut drivers =
            Vec::from_iter(self.loads.iter().map(|load| ((load.settings.workload.driver)(load), load)));
        for (driver, load) in &mut drivers {
            driver.set_up(load).await?;
        }
        self.wait_until_routed().await?;
        println!("start    {:.1} s   cluster in {}", began.elapsed().as_secs_f64(), cluster.dir().display());
        let stop_monitor = Arc::new(AtomicBool::new(false));
        let (mut monitor, mut sampler) = (JoinSet::new(), JoinSet::new());
        monitor.spawn(watch(Arc::clone(observer), recorder.clone(), Arc::clone(&stop_monitor)));
        if self.context.retention().is_some() {
            sampler.spawn(sample_usage(self.loads[0].clone()));
        }
        let outcome = self.phases(&mut drivers).await;
        stop_monitor.store(true, Ordering::Relaxed);
        sampler.shutdown().await;
        while let Some(ended) = monitor.join_next().await {
            ended?;
        }
        outcome
    }

    async fn phases(&self, drivers: &mut [(Box<dyn Driver>, &Context)]) -> anyhow::Result<()> {
        let context = self.context;
        let Context { settings, cluster, .. } = context;
        let nemesis = Nemesis::with_extras(context, self.extras);
        cluster.timeline.expect_faults(!nemesis.is_idle());
        context.phase("main");
        let until = Instant::now() + settings.time_limit;
        drivers.iter_mut().for_each(|(driver, load)| driver.start(load));
        let reader = stored::PurgeReader::start(context);
        let injected = nemesis.run(&AtomicBool::new(false), until).await;
        tokio::time::sleep_until(until.into()).await;
        let injected = match injected {
            Ok(()) => self.extend_main_phase(&nemesis).await,
            failed => failed,
        };
        context.phase("heal");
        cluster.timeline.expect_faults(false);
        let stopped: anyhow::Result<()> =
            join_all(drivers.iter_mut().map(|(driver, _)| driver.stop())).await.into_iter().collect();
        // A fault can fail because a node has crashed, but it may also have left nodes stopped.
        injected.inspect_err(|_| nemesis.record_exits(false))?;
        nemesis.heal().await.and(stopped)?;
        let finished = self.finish(drivers, reader).await;
        nemesis.record_exits(true);
        finished
    }

    /// Waits for the recovery and runs the final reads and probes.
    async fn finish(
        &self,
        drivers: &mut [(Box<dyn Driver>, &Context)],
        reader: stored::PurgeReader,
    ) -> anyhow::Result<()> {
        let (context, observer) = (self.context, &self.context.observer);
        context.phase("recovery");
        let began = Instant::now();
        let recovered = async {
            observer.wait_until_healthy(RECOVERY_TIMEOUT).await?;
            self.wait_until_routed().await
        };
        if let Err(problem) = recovered.await {
            context.phase(&format!("failed: {problem}"));
            return Ok(());
        }
        admin::await_forwarding(&context.members(), &context.target()).await;
        println!("recovery {:.1} s", began.elapsed().as_secs_f64());
        context.phase("final");
        // Scans move the leaders, so they come last and one at a time.
        let (scanning, others): (Vec<_>, Vec<_>) =
            drivers.iter_mut().partition(|(_, load)| load.settings.workload.scans);
        join_all(others.into_iter().map(|(driver, load)| driver.finish(load)))
            .await
            .into_iter()
            .collect::<anyhow::Result<()>>()?;
        for (driver, load) in scanning {
            driver.finish(load).await?;
        }
        reader.stop().await?;
        self.compare_members().await?;
        stored::read_back(context).await;
        context.phase("end");
        Ok(())
    }

    async fn wait_until_routed(&self) -> anyhow::Result<()> {
        for Context { settings, cluster, observer, .. } in self.loads {
            observer
                .wait_until_routed(&settings.workload.topic(), &cluster.clients, RECOVERY_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Extends the main phase, with faults, until the load has done enough for a verdict. How much it does in a
    /// given time depends on the host, the seed and the outages.
    async fn extend_main_phase(&self, nemesis: &Nemesis) -> anyhow::Result<()> {
        let shortfalls = self.shortfalls().await;
        if shortfalls.is_empty() {
            return Ok(());
        }
        println!("longer   {}", shortfalls.join("; "));
        let stop = AtomicBool::new(false);
        let end = Instant::now() + 2 * speed::bound(self.context.settings.time_limit);
        let covered = async {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                if Instant::now() >= end || self.shortfalls().await.is_empty() {
                    break;
                }
            }
            stop.store(true, Ordering::Relaxed);
        };

        let ((), injected) = tokio::join!(covered, nemesis.run(&stop, end));
        injected
    }

    /// Returns nothing for a history that cannot be checked; the final check reports that.
    async fn shortfalls(&self) -> Vec<String> {
        let histories = Vec::from_iter(self.loads.iter().map(|load| load.recorder.snapshot()));
        let check = move || histories.iter().flat_map(checker::shortfalls).flatten().collect();
        tokio::task::spawn_blocking(check).await.unwrap_or_default()
    }

    async fn compare_members(&self) -> anyhow::Result<()> {
        let Context { cluster, observer, recorder, .. } = self.context;
        for group in cluster.groups() {
            let digest = observer.digest(group, RECOVERY_TIMEOUT).await?;
            recorder.record_event(Role::Harness, Payload::Digest(digest));
        }
        Ok(())
    }
}

async fn sample_usage(context: Context) {
    loop {
        tokio::time::sleep(usage::SAMPLE_INTERVAL).await;
        for node in context.cluster.nodes() {
            if let Some([memory, files, disk]) = context.cluster.usage(node) {
                context.phase(&format!("usage: {node} {memory} {files} {disk}"));
            }
        }
    }
}

/// Polls all nodes about every 200 ms and records status changes.
pub async fn watch(observer: Arc<Observer>, recorder: Recorder, stop: Arc<AtomicBool>) {
    let mut known = std::collections::BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        let mut seen = Vec::new();
        for view in observer.voters().await {
            let group = view.group.group.clone();
            seen.push(status_of(&view, &group));
        }
        for view in observer.name_servers().await {
            seen.push(status_of(&view, NAME_GROUP));
        }
        // A node that has just started does not know its term yet.
        for status in seen.into_iter().filter(|status| status.term > 0) {
            let key = (status.group.clone(), status.node.clone());
            if known.get(&key) != Some(&status) {
                known.insert(key, status.clone());
                recorder.record_event(Role::Monitor, Payload::Status(status));
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
