//! Entry point of `mqbroker`.

mod allocator;
mod dev;

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use mq_broker::config::offline::{self, NameServerArg};
use mq_broker::dump::Messages;
use mq_broker::{Broker, BrokerConfig, Config, Console, Deps, StartError, recovery};
use mq_node::health::Probes;
use mq_node::listener::Bound;
use mq_node::startup::{self, ConfigArgs, Lifecycle};
use mq_node::{monitoring, settings};
use mq_runtime::completions::Completions;
use mq_runtime::exit::Exit;
use mq_runtime::metrics::Metrics;
use mq_runtime::{admin_http, process, telemetry};
use mq_store::dump::command;
use mq_store::{rollback, seeded};

/// Time limit for a graceful shutdown, after the grace time for remoting clients.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// RaftMQ broker: stores and replicates messages for RocketMQ clients.
#[derive(Debug, Parser)]
#[command(name = "mqbroker", version = mq_runtime::version!(), args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a single-node development broker that needs no name server and creates topics and consumer groups
    /// on first use.
    Dev(dev::Dev),
    /// Check or convert a settings file, without starting the broker.
    #[command(subcommand)]
    Config(offline::Command),
    /// Print the identity, log frames, messages and state in a stopped node's data directory, without
    /// modifying it.
    Dump(Dump),
    /// Truncate a stopped node's log at a corrupt entry that no member can repair. Loses acknowledged data.
    AcceptDataLoss(rollback::command::Arguments),
    /// Print a shell completion script.
    Completions(Completions),
    /// Make this stopped node the only member of its broker groups, after a majority is lost for good. Fences the other
    /// members and may lose acknowledged data.
    ForceRecover(ForceRecover),
    /// Send this broker's copy of the users and access rules to rebuilt name servers that have none.
    RestoreUsers(ConfigArgs),
    /// Restore broker groups from a backup, with this node as their only member. It must hold no data of them.
    Restore {
        #[command(flatten)]
        config: ConfigArgs,
        /// The directory that `mqadmin backup` wrote.
        #[arg(long, value_name = "DIR")]
        from: std::path::PathBuf,
        /// Restore only this broker group. May be repeated.
        #[arg(long, value_name = "NAME")]
        group: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct ForceRecover {
    #[command(flatten)]
    config: ConfigArgs,
    /// Recover only this broker group. May be repeated.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// Recover; without it, only print what may be lost.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
struct Dump {
    #[command(flatten)]
    arguments: command::Arguments,
    /// Print complete message bodies instead of a prefix.
    #[arg(long)]
    bodies: bool,
}

#[derive(Debug, Args)]
struct Run {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    namesrv: NameServerArg,
    /// Print the effective settings as TOML, with the origin of each, and exit.
    #[arg(short = 'p', long = "print-config", visible_alias = "printConfigItem")]
    print: bool,
}

type NotStarted = process::NotStarted<StartError>;

fn main() -> ExitCode {
    allocator::configure();
    let cli = Cli::parse();
    match cli.command {
        Some(Command::Dump(Dump { arguments, bodies })) => arguments.run("mqbroker", &Messages { bodies }),
        Some(Command::AcceptDataLoss(arguments)) => {
            let code = arguments.run("mqbroker");
            if code == ExitCode::SUCCESS {
                recovery::warn_of_client_offsets("the last store_time that `mqbroker dump` now prints");
            }
            code
        }
        Some(Command::ForceRecover(ForceRecover { config, group, yes })) => {
            startup::run_offline("mqbroker force-recover", || {
                recovery::force_recover(&load(config)?, &group, yes)
            })
        }
        Some(Command::RestoreUsers(config)) => {
            startup::run_offline("mqbroker restore-users", || recovery::restore_users(&load(config)?))
        }
        Some(Command::Restore { config, from, group }) => startup::run_offline("mqbroker restore", || {
            mq_broker::restore::restore(&load(config)?, &from, &group)
        }),
        Some(Command::Config(command)) => process::run_and_exit(|| command.run()),
        Some(Command::Dev(dev)) => process::run_and_exit(|| run_dev(dev)),
        Some(Command::Completions(completions)) => completions.run(Cli::command()),
        None => process::run_and_exit(|| run(cli.run)),
    }
}

/// Loads the settings for a command that works on the data directory.
fn load(args: ConfigArgs) -> Result<Config, NotStarted> {
    let loaded = offline::load_as::<BrokerConfig>(args, NameServerArg::default())?;
    offline::validate_as(&loaded)?;
    Ok(Config::subset_of(loaded.settings))
}

fn run(Run { config, namesrv, print }: Run) -> Result<Exit, NotStarted> {
    let loaded = offline::load_as::<BrokerConfig>(config, namesrv)?;
    let warnings = offline::validate_as(&loaded);
    if print {
        return settings::print_effective(&loaded, warnings);
    }
    telemetry::start(loaded.settings.logging, mq_raft::log_filter, &warnings?)?;
    block_on(serve(&BrokerConfig::from_loaded(loaded), None))
}

fn run_dev(mut dev: dev::Dev) -> Result<Exit, NotStarted> {
    let _temporary = dev.create_temporary_directory()?;
    let mut config = BrokerConfig::from(dev.to_config());
    config.logging.level = telemetry::LogLevel::Warn;
    config.ignore_namespaces = dev.rocketmq_defaults;
    let warnings = [dev::environment_warnings(), config.warnings(""), config.security_warnings()].concat();
    telemetry::start(config.logging, mq_raft::log_filter, &warnings)?;
    block_on(serve(&config, Some(&dev))).inspect_err(dev::explain_failure)
}

fn block_on(server: impl Future<Output = Result<Exit, NotStarted>>) -> Result<Exit, NotStarted> {
    seeded::admit().map_err(startup::invalid_environment)?;
    startup::block_on(tokio::runtime::Builder::new_multi_thread().thread_name("client"), server)
}

/// Runs the broker until it is shut down. In dev mode, prints its addresses once it is ready.
async fn serve(config: &BrokerConfig, dev: Option<&dev::Dev>) -> Result<Exit, NotStarted> {
    let mut lifecycle = Lifecycle::new()?;
    let metrics_port = admin_http::bind("metrics_listen", &config.metrics_listen).await?;
    let admin_port = admin_http::bind("admin_listen", &config.admin_listen).await?;
    let routes_port = match dev {
        Some(dev) => dev.bind_routes_port().await?,
        None => None,
    };
    let failed = |source| NotStarted::System { what: "failed to read a bound address", source };
    let metrics_address = metrics_port.local_addr().map_err(failed)?;
    let probes_address = admin_port.local_addr().map_err(failed)?;
    let (probes, console, security) = (Probes::default(), Console::default(), Arc::new(OnceLock::new()));
    let routes = probes.routes(&[]).merge(console.routes(&config.console));
    monitoring::serve(&lifecycle.tasks, admin_port, routes, Arc::clone(&security));
    let start = Broker::start_from(config.clone(), Deps::system(), lifecycle.shutdown.clone(), |tls| {
        security.get_or_init(|| tls.clients().clone());
    });
    let mut broker = start.await.map_err(NotStarted::Start)?;
    let (version, client, api) = (env!("CARGO_PKG_VERSION"), broker.client_address(), broker.api_address());
    tracing::info!(version, cluster = config.cluster, node = config.node, %client, %api, "broker started");
    for warning in config.membership_warnings(&broker) {
        tracing::warn!("{warning}");
    }
    probes.attach(broker.probe_routes());
    console.attach(broker.admin());
    let metrics = Metrics::new("mqbroker", env!("CARGO_PKG_VERSION"));
    metrics.register(|registry| broker.register_metrics(registry));
    let routes = broker.guard().metrics_routes(metrics, config.tls.mode);
    monitoring::serve(&lifecycle.tasks, metrics_port, routes, security);
    if dev.is_some() {
        // The API port serves route queries, too.
        let routes = routes_port.as_ref().map_or(broker.api_address(), Bound::address);
        if let Some(port) = routes_port {
            broker.serve_routes(port);
        }
        tokio::select! {
            () = dev::announce(&broker, &config.data, routes, probes_address, metrics_address) => {}
            () = lifecycle.shutdown_requested() => {}
        }
    }
    lifecycle.prepare_shutdown(broker.prepare_stop()).await;
    Ok(lifecycle.run(STOP_TIMEOUT, broker.stop()).await)
}
