//! Runs a test in phases: start, main (load and faults), heal, recovery, final (drain, then operations that
//! must succeed), check.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::Rng;
use tokio::task::JoinSet;

use crate::checker::{self, Checker};
use crate::cluster::observer::{NAME_GROUP, status_of};
use crate::cluster::{Cluster, Observer, Options};
use crate::generator::stream;
use crate::history::record::{Header, Payload, Role, SCHEMA};
use crate::history::{History, Recorder};
use crate::nemesis::Nemesis;
use crate::nemesis::schedule::Class;
use crate::rpc::admin;
pub use crate::workload::Workload;
use crate::workload::driver::{Context, Driver};
use crate::{snapshots, speed, verdict};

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
    println!("seed     {}", settings.seed);
    std::fs::create_dir_all(&settings.out)
        .with_context(|| format!("cannot create {}", settings.out.display()))?;
    Checker::named(settings.workload.name)?;
    let run = format!("{:08x}", stream(settings.seed, "run").random::<u32>() ^ std::process::id());
    let began = Instant::now();
    let cluster = Arc::new(Cluster::up(&settings.cluster).await?);
    let path = settings.out.join("history.jsonl");
    let recorder = Recorder::create(&path, header(&settings, &run, &cluster))?;
    println!("history  {}", path.display());
    let observer = Arc::new(Observer::new(&cluster));
    observer.wait_until_healthy(RECOVERY_TIMEOUT).await?;
    if settings.snapshots {
        snapshots::purge_log_start(&cluster, &observer).await?;
    }
    let context = Context { settings, run, cluster, observer, recorder };
    let mut driver = (context.settings.workload.driver)(&context);
    driver.set_up(&context).await?;
    let phases = Phases { context: &context };
    phases.wait_until_routed().await?;
    let dir = context.cluster.dir().display();
    println!("start    {:.1} s   cluster in {dir}", began.elapsed().as_secs_f64());

    let result = phases.run(driver).await;
    let Context { settings, cluster, recorder, .. } = context;
    let result = cluster.record_denials(&recorder).and(result);
    let history = recorder.finish(match &result {
        Ok(()) => "complete",
        Err(_) => "failed",
    })?;
    check_and_report(&settings, history, result, cluster).await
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
    history: History,
    result: anyhow::Result<()>,
    cluster: Arc<Cluster>,
) -> anyhow::Result<ExitCode> {
    let report = checker::check(&history)?;
    verdict::write_report(&settings.out, &history, &report)?;
    let keep = settings.keep_data || report.verdict != checker::Verdict::Valid || result.is_err();
    let sandbox = settings.cluster.sandbox;
    if keep && sandbox {
        cluster.copy_to(&settings.out.join("cluster"))?;
    }
    if let Ok(cluster) = Arc::try_unwrap(cluster) {
        // A sandbox is removed when this process exits.
        cluster.down(!keep && !sandbox).await?;
    }
    if report.verdict != checker::Verdict::Invalid {
        result?;
    }
    Ok(verdict::exit_code(report.verdict))
}

struct Phases<'a> {
    context: &'a Context,
}

impl Phases<'_> {
    async fn run(&self, mut driver: Box<dyn Driver>) -> anyhow::Result<()> {
        let Context { observer, recorder, .. } = self.context;
        let stop_monitor = Arc::new(AtomicBool::new(false));
        let mut monitor = JoinSet::new();
        monitor.spawn(watch(Arc::clone(observer), recorder.clone(), Arc::clone(&stop_monitor)));
        let outcome = self.phases(driver.as_mut()).await;
        stop_monitor.store(true, Ordering::Relaxed);
        while let Some(ended) = monitor.join_next().await {
            ended?;
        }
        outcome
    }

    async fn phases(&self, driver: &mut dyn Driver) -> anyhow::Result<()> {
        let context = self.context;
        let Context { settings, observer, .. } = context;
        let nemesis = Nemesis::new(context);
        context.phase("main");
        let until = Instant::now() + settings.time_limit;
        driver.start(context);
        let injected = if nemesis.classes.is_empty() {
            Ok(())
        } else {
            nemesis.run(&AtomicBool::new(false), until).await
        };
        tokio::time::sleep_until(until.into()).await;
        let injected = match injected {
            Ok(()) => self.extend_main_phase(&nemesis).await,
            failed => failed,
        };
        context.phase("heal");
        driver.stop().await?;
        injected?;
        nemesis.heal().await?;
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
        driver.finish(context).await?;
        self.compare_members().await?;
        context.phase("end");
        Ok(())
    }

    async fn wait_until_routed(&self) -> anyhow::Result<()> {
        let Context { settings, cluster, observer, .. } = self.context;
        observer.wait_until_routed(&settings.workload.topic(), &cluster.clients, RECOVERY_TIMEOUT).await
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
        let faults =
            async { if nemesis.classes.is_empty() { Ok(()) } else { nemesis.run(&stop, end).await } };
        let ((), injected) = tokio::join!(covered, faults);
        injected
    }

    /// Returns nothing for a history that cannot be checked; the final check reports that.
    async fn shortfalls(&self) -> Vec<String> {
        let history = self.context.recorder.snapshot();
        let checked = tokio::task::spawn_blocking(move || checker::shortfalls(&history)).await;
        checked.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn compare_members(&self) -> anyhow::Result<()> {
        let Context { cluster, observer, recorder, .. } = self.context;
        for group in &cluster.broker_groups {
            let digest = observer.digest(group, RECOVERY_TIMEOUT).await?;
            ensure!(digest.members as usize == cluster.brokers.len(), "a member's digest is missing");
            recorder.record_event(Role::Harness, Payload::Digest(digest));
        }
        Ok(())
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
