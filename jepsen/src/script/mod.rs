//! Scripted fault scenarios from `jepsen/scripts`, run in a sandbox and checked like any other history.

mod assertion;
pub mod client;
mod fault;
pub mod power_cuts;
mod pressure;
pub mod runner;
pub mod step;
mod transactions;
mod vote;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::Rng;
use tokio::task::JoinSet;

use crate::checker::Verdict;
use crate::cluster::{Cluster, Observer, Options};
use crate::generator::stream;
use crate::history::Recorder;
use crate::history::record::{Header, SCHEMA};
use crate::rpc::Target;
use crate::run::watch;
use crate::setup;
use crate::verdict;
use client::Shared;
use runner::Runner;
use step::Step;

const TOPIC: &str = "jepsen-script";
const GROUP: &str = "jepsen-script-g";
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);

/// All scripts by name.
pub const SCRIPTS: &[(&str, &str)] = &[
    ("amnesia", include_str!("../../scripts/amnesia")),
    ("blackout", include_str!("../../scripts/blackout")),
    ("torn-blackout", include_str!("../../scripts/torn-blackout")),
    ("vote-amnesia", include_str!("../../scripts/vote-amnesia")),
    ("stale-tail", include_str!("../../scripts/stale-tail")),
    ("cut-off-leader", include_str!("../../scripts/cut-off-leader")),
    ("volumes", include_str!("../../scripts/volumes")),
    ("early-seal", include_str!("../../scripts/early-seal")),
    ("behind", include_str!("../../scripts/behind")),
    ("full-disk", include_str!("../../scripts/full-disk")),
    ("purged-follower", include_str!("../../scripts/purged-follower")),
    ("fork", include_str!("../../scripts/fork")),
    ("wiped-voter", include_str!("../../scripts/wiped-voter")),
    ("bad-disk-leader", include_str!("../../scripts/bad-disk-leader")),
    ("lost-sync", include_str!("../../scripts/lost-sync")),
    ("corrupt-tail", include_str!("../../scripts/corrupt-tail")),
    ("bit-rot", include_str!("../../scripts/bit-rot")),
    ("rotten-message", include_str!("../../scripts/rotten-message")),
    ("rotten-queue", include_str!("../../scripts/rotten-queue")),
    ("rotten-leader", include_str!("../../scripts/rotten-leader")),
    ("slow-amnesia", include_str!("../../scripts/slow-amnesia")),
    ("slow-snapshot", include_str!("../../scripts/slow-snapshot")),
    ("long-stale-tail", include_str!("../../scripts/long-stale-tail")),
    ("witness-backlog", include_str!("../../scripts/witness-backlog")),
    ("lonely-leader", include_str!("../../scripts/lonely-leader")),
    ("no-majority", include_str!("../../scripts/no-majority")),
    ("slow-disks", include_str!("../../scripts/slow-disks")),
    ("slow-disks-long", include_str!("../../scripts/slow-disks-long")),
    ("witness", include_str!("../../scripts/witness")),
    ("witness-vote", include_str!("../../scripts/witness-vote")),
    ("witness-amnesia", include_str!("../../scripts/witness-amnesia")),
];

/// Returns the text of a script; `power-cuts:COUNT` is generated from the seed.
pub fn text(name: &str, seed: u64) -> Result<String, String> {
    if let Some(count) = name.strip_prefix("power-cuts:") {
        let count = count.parse().map_err(|_| format!("invalid power cut count `{count}`"))?;
        return Ok(power_cuts::text(count, seed));
    }
    let found = SCRIPTS.iter().find(|(known, _)| *known == name);
    found.map(|(_, text)| (*text).to_owned()).ok_or_else(|| {
        let names: Vec<_> = SCRIPTS.iter().map(|(name, _)| *name).collect();
        format!("unknown script `{name}`; expected one of: {}, power-cuts:COUNT", names.join(", "))
    })
}

/// Settings of a script run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Script name.
    pub name: String,
    /// Script source.
    pub text: String,
    /// Cluster options.
    pub cluster: Options,
    /// Output directory for the history and results.
    pub out: PathBuf,
    /// Random seed.
    pub seed: u64,
    /// Command line that reproduces this run.
    pub command: String,
    /// Whether to keep the cluster directory after a valid run.
    pub keep_data: bool,
}

/// Runs a script and checks its history. An error is a harness failure; the history is kept.
pub async fn run(settings: Settings) -> anyhow::Result<ExitCode> {
    println!("seed     {}", settings.seed);
    let steps = step::parse(&settings.text).with_context(|| format!("script {}", settings.name))?;
    std::fs::create_dir_all(&settings.out)
        .with_context(|| format!("cannot create {}", settings.out.display()))?;
    let began = Instant::now();
    let cluster = Arc::new(Cluster::up(&with_settings(&settings.cluster, &steps)).await?);
    let observer = Arc::new(Observer::new(&cluster));
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    setup::topic_and_groups(&cluster, TOPIC, client::QUEUES, &[GROUP]).await?;
    if steps.iter().any(|(_, step)| matches!(step, Step::Hold { .. })) {
        transactions::set_up(&cluster).await?;
    }
    println!("start    {:.1} s", began.elapsed().as_secs_f64());

    let run = format!("{:08x}", stream(settings.seed, "run").random::<u32>());
    let recorder = Recorder::create(&settings.out.join("history.jsonl"), header(&settings, &cluster, &run))?;
    let target = Target::new(TOPIC, &cluster);
    let shared = Shared::new(run, cluster.clients.clone(), target, GROUP.into(), recorder.clone());
    let mut runner =
        Runner::new(Arc::clone(&cluster), Arc::clone(&observer), Arc::new(shared), settings.seed);

    let stop = Arc::new(AtomicBool::new(false));
    let mut monitor = JoinSet::new();
    monitor.spawn(watch(Arc::clone(&observer), recorder.clone(), Arc::clone(&stop)));
    let result = runner.run(&steps).await;
    stop.store(true, Ordering::Relaxed);
    let watched = monitor.join_next().await.transpose().map(drop).map_err(Into::into);
    let result = result.and(watched).and(cluster.record_denials(&recorder));
    let (verdict, written) = verdict::check_recorded(&recorder, result.is_ok(), &settings.out);
    let mut result = result.and(written);
    if settings.keep_data || result.is_err() || verdict != Verdict::Valid {
        result = result.and(cluster.preserve(&settings.out.join("cluster")).await);
    }
    println!("time     {:.1} s", began.elapsed().as_secs_f64());
    verdict::conclude(verdict, result)
}

/// Applies the script's `pair`, `set` and `disk` steps, which override `options`.
fn with_settings(options: &Options, steps: &[(String, Step)]) -> Options {
    let mut options = options.clone();
    for (_, step) in steps {
        match step {
            Step::Pair => options.pair = true,
            Step::Set { key, value } => {
                options.settings.retain(|setting| setting.split('=').next() != Some(key));
                options.settings.push(format!("{key}={value}"));
            }
            Step::Disk { node, mib } => drop(options.disks_mib.insert(node.clone(), *mib)),
            _ => {}
        }
    }
    options
}

fn header(settings: &Settings, cluster: &Cluster, run: &str) -> Header {
    Header {
        schema: SCHEMA,
        run: run.to_owned(),
        seed: settings.seed,
        workload: "script".into(),
        faults: vec![settings.name.clone()],
        topology: cluster.topology().into(),
        broker_groups: Vec::new(),
        groups: vec![GROUP.into()],
        scanners: cluster.brokers.iter().map(|(node, _)| node.clone()).collect(),
        planned_sends: 0,
        build: env!("CARGO_PKG_VERSION").into(),
        command: settings.command.clone(),
    }
}

#[doc(hidden)]
pub use self::runner as play;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_parses_and_starts_with_a_comment() {
        for (name, text) in SCRIPTS {
            let steps = step::parse(text).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(!steps.is_empty() && text.starts_with("# "), "{name}");
        }
        assert!(text("amnesya", 1).expect_err("unknown").contains("amnesia"));
    }
}
