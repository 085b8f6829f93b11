//! `mqbroker`: settings, log lines, start, wait, stop.

mod dev;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use mq_broker::dump::Messages;
use mq_broker::{Broker, Config, Deps, StartError};
use mq_runtime::admin_http::{self, Readiness};
use mq_runtime::clock::SystemClock;
use mq_runtime::config_file::Sources;
use mq_runtime::exit::Exit;
use mq_runtime::host_port::NAME_SERVER_VARIABLE;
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

/// What is logged unless `MQ_LOG` says otherwise.
const LOG: &str = "info";
const DEV_LOG: &str = "warn";

/// An orderly stop may take this long; then the process ends as it is, which loses nothing.
const STOP_MAX: Duration = Duration::from_secs(30);

/// A broker of RaftMQ: replicated messages for RocketMQ 5 clients.
#[derive(Debug, Parser)]
#[command(name = "mqbroker", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// A whole system in one process: one node, no name server, topics and groups made at first use.
    Dev(dev::Dev),
    /// Shows a stopped node's data folder: identity, frames and messages of the log, state. Changes nothing in it.
    Dump(Dump),
    /// Discards a stopped node's log from a corrupt entry on, when no member can repair it. Loses acknowledged data.
    AcceptDataLoss(rollback::command::Arguments),
}

#[derive(Debug, Args)]
struct Dump {
    #[command(flatten)]
    folder: command::Arguments,
    /// Whole message bodies, not only their beginnings
    #[arg(long)]
    bodies: bool,
}

#[derive(Debug, Args)]
struct Run {
    /// TOML file with the settings.
    #[arg(short = 'c', long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name servers, separated by `;` or `,`; overrides the setting `name.members`.
    #[arg(short = 'n', long, alias = "namesrvAddr", value_name = "ADDRESSES")]
    namesrv: Option<String>,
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
        Some(Command::Dump(Dump { folder, bodies })) => folder.run("mqbroker", &Messages { bodies }),
        Some(Command::AcceptDataLoss(arguments)) => arguments.run("mqbroker"),
        Some(Command::Dev(_)) | None => process::run(|| run(cli)),
    }
}

fn run(cli: Cli) -> Result<Exit, NotStarted> {
    let (config, dev, warnings) = match cli.command {
        Some(Command::Dev(dev)) => {
            let prepared = dev.prepare()?;
            let warnings = [dev::environment_warnings(), prepared.config.warnings("")].concat();
            (prepared.config.clone(), Some(prepared), warnings)
        }
        Some(Command::Dump(_) | Command::AcceptDataLoss(_)) | None => {
            let Run { config, namesrv, mut set, join } = cli.run;
            set.extend(namesrv.map(|list| format!("name.members=[{}]", toml::Value::String(list))));
            set.extend(join.then(|| "join=true".to_owned()));
            let mut loaded = Sources::new(config, set).load::<Config>()?;
            if let Err(error) = loaded.settings.validate() {
                return Err(loaded.reject(&error.key, error.problem).into());
            }
            loaded.unknown_environment.retain(|name| name != seeded::VARIABLE);
            let mut warnings = loaded.environment_warnings();
            let namesrv_addr = std::env::var_os(NAME_SERVER_VARIABLE).unwrap_or_default();
            warnings.extend(loaded.settings.warnings(&namesrv_addr.to_string_lossy()));
            (loaded.settings, None, warnings)
        }
    };
    let refused =
        |refused| NotStarted::System { what: "the environment", source: std::io::Error::other(refused) };
    telemetry::init(&mq_raft::log_filter(if dev.is_some() { DEV_LOG } else { LOG }), LogFormat::default())?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    seeded::admit().map_err(refused)?;
    let system = |what| move |source| NotStarted::System { what, source };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("client")
        .enable_all()
        .build()
        .map_err(system("the runtime does not start"))?;
    let exit = runtime.block_on(serve(config, dev.as_ref()))?;
    // Blocking reads that hang with a disk must not keep the process.
    runtime.shutdown_background();
    Ok(exit)
}

/// Starts, waits for a reason to stop, stops.
async fn serve(config: Config, dev: Option<&dev::Prepared>) -> Result<Exit, NotStarted> {
    let mut signals =
        Signals::new().map_err(|source| NotStarted::System { what: "signals cannot be handled", source })?;
    let shutdown = Shutdown::new();
    let tasks = Tasks::new(Shutdown::new());
    let metrics_port = admin_http::bind("metrics_listen", &config.metrics_listen).await?;
    let admin_port = admin_http::bind("admin_listen", &config.admin_listen).await?;
    let deps = Deps {
        fs: Arc::new(OsFileSystem),
        clock: Arc::new(SystemClock::new()),
        random: Random::from_os(),
        backend: Backend::Rocks,
    };
    // Probes answer while groups start, which may take as long as fetching what a disk lost.
    let check: Arc<OnceLock<Box<dyn Fn() -> mq_broker::ready::Readiness + Send + Sync>>> = Arc::default();
    let probe = {
        let check = Arc::clone(&check);
        move || match check.get().map(|check| check()) {
            Some(readiness) => {
                let reason = serde_json::to_value(&readiness.groups).unwrap_or_default();
                Readiness { ready: readiness.ready, reason }
            }
            None => Readiness { ready: false, reason: "the broker groups start".into() },
        }
    };
    admin_http::serve(&tasks, "probes", admin_port, admin_http::probe_routes(Arc::new(probe)));
    let broker = Broker::start(config.clone(), deps, shutdown.clone()).await.map_err(NotStarted::Start)?;
    for warning in config.membership_warnings(&broker) {
        tracing::warn!("{warning}");
    }
    let _ = check.set(Box::new(broker.readiness()));
    let metrics = Metrics::new("mqbroker", env!("CARGO_PKG_VERSION"));
    metrics.register(|registry| broker.register_metrics(registry));
    admin_http::serve(&tasks, "metrics", metrics_port, admin_http::metrics_routes(metrics));
    if let Some(dev) = dev {
        tokio::select! {
            () = dev.announce(&broker, &config) => {}
            () = shutdown.wait(&mut signals) => {}
        }
    }
    shutdown.wait(&mut signals).await;
    let exit = shutdown.exit();
    if exit == Exit::Disk {
        process::leave_hanging_disk(exit);
    }
    process::stop_within(STOP_MAX, &mut signals, broker.stop()).await;
    tasks.shutdown().stop();
    tasks.wait(Duration::from_secs(1)).await;
    Ok(exit)
}
