//! The applications of a shared cluster: many consumer groups, which keep running while commands measure them.
//!
//! Group `n` subscribes to topic `n % topics`, and belongs to client `n % connections`.

mod grpc;
mod remoting;

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use futures::future::try_join_all;
use mq_bench::deliveries::{self, Deliveries};
use mq_bench::load::{self, Bodies, Sender, Window};
use mq_bench::meter::{Meter, Report, mark_begin, mark_end};
use parking_lot::RwLock;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until};

use crate::resources::QUEUES;
use crate::{Options, Protocol, time};

/// The clients start evenly over one long poll, so that their polls do not end together. No client waits longer than
/// [`START_INTERVAL_MAX`] for the one before it.
const START_TIME: Duration = Duration::from_secs(15);
const START_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Clients that start at the same time.
const STARTING_MAX: usize = 32;
/// The default of the official clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const FILL_IN_FLIGHT: u32 = 256;
const FILL_PAUSE: Duration = Duration::from_millis(200);
/// Shorter than any measured body. RocketMQ delivers these messages to a new group, which ignores them.
const FILL_BODY: &[u8] = b"fill";

/// A line of the standard input.
#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
struct Command {
    #[arg(value_parser = ["poll", "send"])]
    workload: String,
    #[arg(long, required_if_eq("workload", "send"), default_value_t = 0)]
    rate: u32,
    #[arg(long, value_parser = time)]
    warm_up: Duration,
    #[arg(long, value_parser = time)]
    duration: Duration,
}

/// What all clients share.
struct Fleet {
    name: String,
    topics: u32,
    groups: u32,
    clients: u32,
    /// The consumers' failed requests since the last result.
    failures: RwLock<Meter>,
    /// During a send command, for the first group of each topic, the second, and so on.
    deliveries: RwLock<Vec<Arc<Deliveries>>>,
}

impl Fleet {
    fn topic(&self, number: u64) -> String {
        format!("{}-{}", self.name, number % u64::from(self.topics))
    }

    fn group(&self, group: u32) -> String {
        format!("{}-{group}", self.name)
    }

    fn groups_of(&self, client: u32) -> impl Iterator<Item = u32> + use<> {
        (client..self.groups).step_by(self.clients as usize)
    }

    fn failed(&self, what: &str, error: impl Display) {
        self.failures.read().fail(1, format_args!("{what}: {error:#}"));
    }

    fn received(&self, group: u32, body: &[u8]) {
        if body != FILL_BODY
            && let Some(deliveries) = self.deliveries.read().get((group / self.topics) as usize)
        {
            deliveries.received(body);
            deliveries.acked();
        }
    }

    /// Starts each client at its time, and waits until all are polling.
    async fn start<F: Future<Output = Result<()>>>(&self, client: impl Fn(u32) -> F) -> Result<()> {
        let (interval, client) = ((START_TIME / self.clients).min(START_INTERVAL_MAX), &client);
        let starting = &Semaphore::new(STARTING_MAX);
        let start = |number| async move {
            sleep(interval * number).await;
            let _turn = starting.acquire().await?;
            client(number).await
        };
        try_join_all((0..self.clients).map(start)).await.map(drop)
    }

    /// Runs a client's periodic task. The clients' turns are spread over the period.
    fn every<F: Future<Output = Result<()>> + Send>(
        self: &Arc<Self>,
        (what, seconds): (&'static str, u64),
        client: u32,
        task: impl Fn() -> F + Send + 'static,
    ) {
        let (fleet, period) = (self.clone(), Duration::from_secs(seconds));
        let mut due = Instant::now() + period.mul_f64((f64::from(client) * 0.618_034).fract());
        tokio::spawn(async move {
            loop {
                sleep_until(due.into()).await;
                if let Err(error) = task().await {
                    fleet.failed(what, error);
                }
                due = Instant::now().max(due + period);
            }
        });
    }
}

/// Measures the sends apart from the deliveries.
struct Timed<S> {
    sender: Arc<S>,
    meter: Meter,
}

impl<S: Sender> Sender for Timed<S> {
    async fn send(&self, number: u64, body: Bytes) -> Result<()> {
        let start = Instant::now();
        let outcome = self.sender.send(number, body).await;
        self.meter.record(start.elapsed());
        outcome
    }
}

/// Prints `ready` once all consumers poll, and then executes commands until the input ends.
pub(crate) async fn serve(options: &Options) -> Result<()> {
    let &Options { topics, groups, connections, .. } = options;
    ensure!(groups.is_multiple_of(topics), "--groups {groups} is not a multiple of --topics {topics}");
    ensure!(connections <= groups, "--connections {connections} exceeds --groups {groups}");
    let allowed = mq_runtime::open_files::raise();
    ensure!(allowed > 4 * u64::from(connections), "{allowed} open files are too few for --connections");
    let fleet = Arc::new(Fleet {
        name: options.name.clone(),
        topics,
        groups,
        clients: connections,
        failures: RwLock::new(Meter::new()?),
        deliveries: RwLock::default(),
    });
    if options.protocol == Protocol::Grpc {
        let leader = Arc::new(crate::grpc::Leader::connect(options, groups).await?);
        fill(options, &leader, 1).await?;
        fleet.start(|client| grpc::start(&fleet, &leader, client)).await?;
        return execute(options, &fleet, leader).await;
    }
    let started = Instant::now();
    let site = remoting::Site::create(options, &fleet).await?;
    eprintln!("created the topics and groups after {:.1?}", started.elapsed());
    let producer = Arc::new(remoting::Producer::start(&site).await?);
    fill(options, &producer, site.broker_groups).await?;
    eprintln!("starting the consumers after {:.1?}", started.elapsed());
    fleet.start(|client| remoting::start(&site, client)).await?;
    execute(options, &fleet, producer).await
}

/// Repeats a send that is rejected, as by a busy RocketMQ.
struct Filler<S>(Arc<S>);

impl<S: Sender> Sender for Filler<S> {
    async fn send(&self, number: u64, _: Bytes) -> Result<()> {
        while let Err(error) = self.0.send(number, FILL_BODY.into()).await {
            eprintln!("repeating a send: {error:#}");
            sleep(FILL_PAUSE).await;
        }
        Ok(())
    }
}

async fn fill(options: &Options, sender: &Arc<impl Sender>, broker_groups: u64) -> Result<()> {
    let messages = u64::from(options.fill) * u64::from(options.topics * QUEUES) * broker_groups;
    load::fill(Arc::new(Filler(sender.clone())), &options.bodies(false), messages, FILL_IN_FLIGHT).await
}

async fn execute(options: &Options, fleet: &Fleet, sender: Arc<impl Sender>) -> Result<()> {
    println!("ready");
    let bodies = options.bodies(true);
    while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let command = Command::try_parse_from(line.context("cannot read a command")?.split_whitespace())?;
        let window = Window::starting_now(command.warm_up, command.duration);
        let timed = Arc::new(Timed { sender: sender.clone(), meter: Meter::new()? });
        let mut report = match &*command.workload {
            "send" => send(fleet, timed.clone(), &bodies, window, command.rate).await?,
            _ => poll(window).await?,
        };
        let failures = std::mem::replace(&mut *fleet.failures.write(), Meter::new()?).report(Duration::ZERO);
        (report.errors, report.error) = (report.errors + failures.errors, report.error.or(failures.error));
        let (mut result, sends) = (json!(report), timed.meter.report(Duration::ZERO));
        (result["send_p99_ms"], result["send_max_ms"]) = (json!(sends.p99_ms), json!(sends.max_ms));
        println!("{result}");
    }
    Ok(())
}

async fn poll(window: Window) -> Result<Report> {
    sleep_until(window.begin.into()).await;
    mark_begin();
    sleep_until(window.end.into()).await;
    mark_end();
    Ok(Meter::new()?.report(window.end - window.begin))
}

async fn send(
    fleet: &Fleet,
    sender: Arc<impl Sender>,
    bodies: &Bodies,
    window: Window,
    rate: u32,
) -> Result<Report> {
    let consume = |deliveries| {
        *fleet.deliveries.write() = deliveries;
        Ok(())
    };
    let report =
        deliveries::fan_out(sender, bodies, (window, rate), fleet.groups / fleet.topics, consume).await;
    fleet.deliveries.write().clear();
    report
}
