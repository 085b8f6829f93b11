//! The demo: sends a text file through a cluster, kills two leaders, and verifies the result.
//!
//! Each line is sent as `<line number><tab><line>` at a steady rate, with at most 64 in flight. The broker
//! group's leader is killed after one third, and the name server leader after two thirds. A consumer group
//! then receives and acknowledges every message, and the replicas are compared.

pub mod checker;
pub mod faults;
mod input;
pub mod receive;
pub mod report;
pub mod send;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use mq_client::Client;

use crate::cluster::observer::NAME_GROUP;
use crate::cluster::{Cluster, Observer, Options};
use crate::setup;
use checker::compare;
use faults::Killed;
use input::Input;
use report::Printer;
use send::Sender;

const TOPIC: &str = "demo";
const QUEUES: u32 = 8;
const CONSUMER_GROUP: &str = "demo-readers";
/// The directory that `create demo` uses.
const DEFAULT_DIR: &str = "demo-data";
/// A file that marks any other directory as a demo's, which the next demo may erase.
const MARKER: &str = "demo";
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);

/// Demo settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Cluster options. A cluster left in the directory by an earlier demo is deleted first.
    pub cluster: Options,
    /// Text file.
    pub file: PathBuf,
    /// Messages per second.
    pub rate: u32,
    /// Leave the cluster running.
    pub hold: bool,
    /// Print one JSON object per line.
    pub json: bool,
}

/// Runs the demo. `Err` means that the harness or the machine failed, not the check.
pub async fn run(settings: Settings) -> anyhow::Result<ExitCode> {
    let printer = Printer::new(settings.json);
    let input = Input::read(&settings.file)?;
    if input.copies > 1 {
        printer.repeated(&settings.file, input.copies);
    }
    let lines = Arc::new(input.messages);
    clear(&settings.cluster).await?;

    let began = Instant::now();
    let cluster = Arc::new(Cluster::up(&settings.cluster).await?);
    #[expect(clippy::disallowed_methods, reason = "the marker need not be durable")]
    std::fs::write(cluster.dir().join(MARKER), "")?;
    let observer = Arc::new(Observer::new(&cluster));
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    let name_leader = observer.wait_for_leader(NAME_GROUP, HEALTHY_TIMEOUT).await?;
    let leader = observer.wait_for_leader(setup::BROKER_GROUP, HEALTHY_TIMEOUT).await?;
    printer.started(&cluster, &name_leader.node, &leader.node, began.elapsed());
    setup::topic_and_groups(&cluster, TOPIC, QUEUES, &[CONSUMER_GROUP]).await?;
    printer.topic(TOPIC, QUEUES, setup::BROKER_GROUP);

    let passed = send_and_verify(&settings, &printer, lines, &cluster, &observer).await;
    let dir = cluster.dir().to_path_buf();
    if settings.hold && passed.is_ok() {
        if let Ok(cluster) = Arc::try_unwrap(cluster) {
            cluster.leave_running();
        }
    } else if let Ok(cluster) = Arc::try_unwrap(cluster) {
        cluster.down(false).await?;
    }
    let passed = passed?;
    printer.end(passed, &dir, settings.hold);
    Ok(ExitCode::from(u8::from(!passed)))
}

async fn send_and_verify(
    settings: &Settings,
    printer: &Printer,
    lines: Arc<Vec<Vec<u8>>>,
    cluster: &Arc<Cluster>,
    observer: &Arc<Observer>,
) -> anyhow::Result<bool> {
    let client = Client::builder()
        .name_servers(cluster.names.iter().map(|(_, address)| address.clone()))
        .brokers(cluster.clients.iter().map(|(_, address)| address.clone()))
        .build()?;

    let sender = Sender::new(&client, TOPIC, Arc::clone(&lines), settings.rate)?;
    sender.hold_at(faults::BROKER_KILL_BY_PERCENT);
    let sending = sender.start();
    let killed = faults::kill_both(cluster, observer, &sender).await;
    sender.release_to(100);
    let (sent, took) = sending.outcome().await?;
    printer.sent(&sent, took, &settings.file);
    let killed: [Killed; 2] = killed?;
    for kill in &killed {
        printer.killed(kill);
    }

    let began = Instant::now();
    for kill in &killed {
        cluster.start(&kill.node).await?;
    }
    observer.wait_until_healthy(HEALTHY_TIMEOUT).await?;
    printer.restarted(&killed, began.elapsed());

    let began = Instant::now();
    let received = receive::drain(&client, TOPIC, CONSUMER_GROUP, &lines, &sent).await?;
    let comparison = compare(&sent, &received.delivered);
    printer.received(&comparison, &received, lines.len(), began.elapsed());

    let digest = observer.digest(setup::BROKER_GROUP, HEALTHY_TIMEOUT).await?;
    printer.digest(&digest, cluster.brokers.len());
    for problem in &comparison.problems {
        printer.problem(problem);
    }
    for kill in &killed {
        if let Some(problem) = kill.invalid_reason() {
            printer.problem(&problem);
        }
    }
    if received.failed_acks > 0 {
        printer.problem(&format!("{} deliveries could not be acknowledged", received.failed_acks));
    }
    let equal = digest.difference.is_empty() && digest.members as usize == cluster.brokers.len();
    let kills_valid = killed.iter().all(|kill| kill.invalid_reason().is_none());
    Ok(comparison.is_valid() && equal && kills_valid && received.failed_acks == 0)
}

/// Erases the cluster of an earlier demo. `cluster.sh` rejects a non-empty directory that holds no cluster.
async fn clear(options: &Options) -> anyhow::Result<()> {
    let dir = &options.dir;
    if !dir.join("cluster.env").exists() {
        return Ok(());
    }
    ensure!(
        dir.ends_with(DEFAULT_DIR) || dir.join(MARKER).exists(),
        "the cluster in {0} was not created by a demo; use another --dir, or erase it with `deploy/cluster.sh down --purge --dir {0}`",
        dir.display()
    );
    Cluster::purge(options).await
}

#[doc(hidden)]
pub use self::checker as judge;
