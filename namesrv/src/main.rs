//! `mqnamesrv`: settings, log lines, start, wait, stop.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use mq_namesrv::dump::Names;
use mq_namesrv::{Config, Deps, NameServer, StartError};
use mq_runtime::admin_http;
use mq_runtime::clock::SystemClock;
use mq_runtime::config_file::Sources;
use mq_runtime::exit::Exit;
use mq_runtime::metrics::Metrics;
use mq_runtime::process;
use mq_runtime::random::Random;
use mq_runtime::shutdown::{Shutdown, Signals};
use mq_runtime::tasks::Tasks;
use mq_runtime::telemetry::{self, LogFormat};
use mq_store::dump::command;
use mq_store::{Backend, OsFileSystem, rollback, seeded};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// An orderly stop may take this long; then the process ends as it is, which loses nothing.
const STOP_MAX: Duration = Duration::from_secs(20);

/// A name server of RaftMQ: topic routes and broker groups, replicated.
#[derive(Debug, Parser)]
#[command(name = "mqnamesrv", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Shows a stopped node's data folder: identity, frames and commands of the log, state. Changes nothing in it.
    Dump(command::Arguments),
    /// Discards a stopped node's log from a corrupt entry on, when no member can repair it. Loses acknowledged data.
    AcceptDataLoss(rollback::command::Arguments),
}

#[derive(Debug, Args)]
struct Run {
    /// TOML file with the settings.
    #[arg(short = 'c', long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overrides one setting; may be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// With a fresh data folder: wait to be added to a group that exists (`mqadmin addMember`); the setting `join`.
    #[arg(long)]
    join: bool,
}

type NotStarted = process::NotStarted<StartError>;

fn main() -> ExitCode {
    let cli = Cli::parse();
    match cli.command {
        Some(Command::Dump(folder)) => folder.run("mqnamesrv", &Names),
        Some(Command::AcceptDataLoss(arguments)) => arguments.run("mqnamesrv"),
        None => process::run(|| run(cli.run)),
    }
}

fn run(Run { config, mut set, join }: Run) -> Result<Exit, NotStarted> {
    let refused =
        |refused| NotStarted::System { what: "the environment", source: std::io::Error::other(refused) };
    seeded::admit_none().map_err(refused)?;
    set.extend(join.then(|| "join=true".to_owned()));
    let loaded = Sources::new(config, set).load::<Config>()?;
    if let Err(unusable) = loaded.settings.validate() {
        return Err(loaded.reject(&unusable.key, unusable.problem).into());
    }
    telemetry::init(&mq_raft::log_filter("info"), LogFormat::default())?;
    for warning in loaded.environment_warnings() {
        tracing::warn!("{warning}");
    }
    if loaded.settings.name.members.len() == 2 && !loaded.settings.join {
        tracing::warn!("name.members lists two members and loses its quorum if either fails; use three");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("api")
        .enable_all()
        .build()
        .map_err(|source| NotStarted::System { what: "the runtime does not start", source })?;
    let exit = runtime.block_on(serve(&loaded.settings))?;
    // Blocking reads that hang with a disk must not keep the process.
    runtime.shutdown_background();
    Ok(exit)
}

/// Starts, waits for a reason to stop, stops.
async fn serve(config: &Config) -> Result<Exit, NotStarted> {
    let mut signals =
        Signals::new().map_err(|source| NotStarted::System { what: "signals cannot be handled", source })?;
    let shutdown = Shutdown::new();
    let tasks = Tasks::new(Shutdown::new());
    let port = admin_http::bind("metrics_listen", &config.metrics_listen).await?;
    let deps = Deps {
        fs: Arc::new(OsFileSystem),
        clock: Arc::new(SystemClock::new()),
        random: Random::from_os(),
        backend: Backend::Rocks,
    };
    let server = NameServer::start(config, deps, shutdown.clone()).await.map_err(NotStarted::Start)?;
    let metrics = Metrics::new("mqnamesrv", env!("CARGO_PKG_VERSION"));
    metrics.register(|registry| server.register_metrics(registry));
    let routes = admin_http::metrics_routes(metrics).merge(admin_http::probe_routes(server.readiness()));
    admin_http::serve(&tasks, "metrics", port, routes);
    tracing::info!(cluster = config.cluster, node = config.node, api = %server.api_address(), "name server runs");
    shutdown.wait(&mut signals).await;
    let exit = shutdown.exit();
    if exit == Exit::Disk {
        process::leave_hanging_disk(exit);
    }
    process::stop_within(STOP_MAX, &mut signals, server.stop()).await;
    tasks.shutdown().stop();
    tasks.wait(Duration::from_secs(1)).await;
    Ok(exit)
}
