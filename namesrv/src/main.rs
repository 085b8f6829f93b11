//! Entry point of `mqnamesrv`.

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use mq_namesrv::dump::Names;
use mq_namesrv::internal::FullConfig;
use mq_namesrv::{Config, Deps, NameServer, StartError, offline, recovery};
use mq_node::health::Probes;
use mq_node::startup::{self, ConfigArgs, Lifecycle};
use mq_node::{monitoring, settings};
use mq_runtime::completions::Completions;
use mq_runtime::exit::Exit;
use mq_runtime::metrics::Metrics;
use mq_runtime::{admin_http, process, telemetry};
use mq_store::dump::command;
use mq_store::{rollback, seeded};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time limit for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// RaftMQ name server: a replicated registry of broker groups and topic routes.
#[derive(Debug, Parser)]
#[command(name = "mqnamesrv", version = mq_runtime::version!(), args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    config: ConfigArgs,
    /// Print the effective settings as TOML, with the origin of each, and exit.
    #[arg(short = 'p', long = "print-config", visible_alias = "printConfigItem")]
    print: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check a settings file, without starting the name server.
    #[command(subcommand)]
    Config(offline::Command),
    /// Print the identity, log frames, commands and state in a stopped node's data directory, without modifying it.
    Dump(command::Arguments),
    /// Truncate a stopped node's log at a corrupt entry that no member can repair. Loses acknowledged data.
    AcceptDataLoss(rollback::command::Arguments),
    /// Print a shell completion script.
    Completions(Completions),
    /// Make this stopped node the only name server, after a majority is lost for good. Fences the other members and may
    /// lose acknowledged changes.
    ForceRecover {
        #[command(flatten)]
        config: ConfigArgs,
        /// Recover; without it, only print what may be lost.
        #[arg(long)]
        yes: bool,
    },
    /// Restore users, rules and key-value settings from a backup into an empty data directory, with this node as the
    /// only name server.
    Restore {
        #[command(flatten)]
        config: ConfigArgs,
        /// The directory that `mqadmin backup` wrote.
        #[arg(long, value_name = "DIR")]
        from: std::path::PathBuf,
    },
}

type NotStarted = process::NotStarted<StartError>;

fn main() -> ExitCode {
    let cli = Cli::parse();
    match cli.command {
        Some(Command::Dump(arguments)) => arguments.run("mqnamesrv", &Names),
        Some(Command::AcceptDataLoss(arguments)) => arguments.run("mqnamesrv"),
        Some(Command::Completions(completions)) => completions.run(Cli::command()),
        Some(Command::ForceRecover { config, yes }) => {
            startup::run_offline("mqnamesrv force-recover", || recovery::force_recover(&load(config)?, yes))
        }
        Some(Command::Restore { config, from }) => {
            startup::run_offline("mqnamesrv restore", || mq_namesrv::restore::restore(&load(config)?, &from))
        }
        Some(Command::Config(command)) => process::run_and_exit(|| command.run()),
        None => process::run_and_exit(|| run(cli.config, cli.print)),
    }
}

fn load(args: ConfigArgs) -> Result<Config, NotStarted> {
    let loaded = args.into_sources().load::<FullConfig>()?;
    let config = loaded.settings.base();
    config.validate().map_err(|error| loaded.reject(&error.key, error.problem))?;
    Ok(config)
}

fn run(args: ConfigArgs, print: bool) -> Result<Exit, NotStarted> {
    seeded::admit().map_err(startup::invalid_environment)?;
    let loaded = args.into_sources().load::<FullConfig>()?;
    let warnings = offline::validate_full(&loaded);
    if print {
        return settings::print_effective(&loaded, warnings);
    }
    telemetry::start(loaded.settings.base().logging, mq_raft::log_filter, &warnings?)?;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    startup::block_on(runtime.worker_threads(2).thread_name("api"), serve(&loaded.settings))
}

/// Runs the name server until it is shut down.
async fn serve(full: &FullConfig) -> Result<Exit, NotStarted> {
    let (config, lifecycle) = (full.base(), Lifecycle::new()?);
    let port = admin_http::bind("metrics_listen", &config.metrics_listen).await?;
    let (probes, security) = (Probes::default(), Arc::new(OnceLock::new()));
    monitoring::serve(&lifecycle.tasks, port, probes.routes(&["/metrics"]), Arc::clone(&security));
    let start = NameServer::start_from(full, Deps::system(), lifecycle.shutdown.clone());
    let server = start.await.map_err(NotStarted::Start)?;
    let metrics = Metrics::new("mqnamesrv", env!("CARGO_PKG_VERSION"));
    metrics.register(|registry| server.register_metrics(registry));
    let routes = server
        .guard()
        .metrics_routes(metrics, config.tls.mode)
        .merge(admin_http::probe_routes(server.readiness()))
        .merge(admin_http::restart_route(server.restart_check()));
    security.get_or_init(|| server.tls().clients().clone());
    probes.attach(routes);
    let version = env!("CARGO_PKG_VERSION");
    tracing::info!(version, cluster = config.cluster, node = config.node, api = %server.api_address(), "name server started");
    Ok(lifecycle.run(STOP_TIMEOUT, server.stop()).await)
}
