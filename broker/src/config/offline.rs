//! Loads and checks the settings without starting the broker.

use std::path::PathBuf;

use mq_node::settings::{self, CheckArgs, Resources};
use mq_node::startup::ConfigArgs;
use mq_runtime::config_file::{ConfigError, Loaded};
use mq_runtime::exit::Exit;
use mq_runtime::host_port::{self, NAME_SERVER_VARIABLE};
use mq_runtime::process::NotStarted;
use serde::de::DeserializeOwned;

use super::{BrokerConfig, Config, convert};
use crate::StartError;
use crate::open_files::Connections;
use crate::server::advertised_hosts;

const NAME_SERVERS: &str = "name.members";

/// RocketMQ's `-n` option.
#[derive(Debug, Default, clap::Args)]
pub struct NameServerArg {
    /// Name server addresses (`host:port`), separated by `;` or `,`. Overrides the setting `name.members`, which in
    /// turn overrides NAMESRV_ADDR.
    #[arg(short = 'n', long, visible_alias = "namesrvAddr", value_name = "ADDRESSES")]
    namesrv: Option<String>,
}

/// The subcommands of `mqbroker config`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Validate the settings and TLS files as a start would, without using a port or the data directory. Exits with 2
    /// if they are invalid.
    Check {
        /// The sources of settings.
        #[command(flatten)]
        sources: CheckArgs,
        /// The name servers.
        #[command(flatten)]
        namesrv: NameServerArg,
    },
    /// Translate RocketMQ's broker.conf to TOML on stdout, with a comment on every key. Hours are converted to UTC
    /// from this machine's time zone, or from TZ. Exits with 1 if the result needs editing.
    Convert {
        /// The Java properties file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

impl Command {
    /// Runs the command.
    pub fn run(self) -> Result<Exit, NotStarted<StartError>> {
        match self {
            Self::Check { sources, namesrv } => check(&load_as(sources.into_config_args(), namesrv)?),
            Self::Convert { file } => convert::run(&file),
        }
    }
}

fn name_server_variable() -> String {
    std::env::var_os(NAME_SERVER_VARIABLE).unwrap_or_default().to_string_lossy().into_owned()
}

/// Like [`load_as`], but treats the settings that [`Config`] lacks as unknown.
pub fn load(args: ConfigArgs, namesrv: NameServerArg) -> Result<Loaded<Config>, Box<ConfigError>> {
    load_as(args, namesrv)
}

/// Merges all sources of settings. As in RocketMQ, `NAMESRV_ADDR` applies only if no other source names the name
/// servers.
pub fn load_as<T: DeserializeOwned + Into<BrokerConfig>>(
    mut args: ConfigArgs,
    NameServerArg { namesrv }: NameServerArg,
) -> Result<Loaded<T>, Box<ConfigError>> {
    let as_list = |addresses: String| format!("[{}]", toml::Value::String(addresses));
    args.set.extend(namesrv.map(|addresses| format!("{NAME_SERVERS}={}", as_list(addresses))));
    let mut loaded = args.into_sources().load::<T>()?;
    loaded.unknown_environment.retain(|name| name != mq_store::seeded::VARIABLE);
    let addresses = name_server_variable();
    if !host_port::split_list(&addresses).is_empty() {
        loaded.fall_back(NAME_SERVERS, NAME_SERVER_VARIABLE, as_list(addresses))?;
    }
    Ok(loaded)
}

/// See [`validate_as`].
pub fn validate(loaded: &Loaded<Config>) -> Result<Vec<String>, Box<ConfigError>> {
    validate_as(loaded)
}

/// Validates the settings and returns the warnings about them.
pub fn validate_as<T: Clone + Into<BrokerConfig>>(
    loaded: &Loaded<T>,
) -> Result<Vec<String>, Box<ConfigError>> {
    let config: BrokerConfig = loaded.settings.clone().into();
    config.validate().map_err(|error| loaded.reject(&error.key, error.problem))?;
    let own = [config.warnings(&name_server_variable()), config.security_warnings()].concat();
    let unreachable = config.broker.group.iter().filter_map(|group| {
        settings::reachability_warning(
            &group.name,
            group.members.iter().flat_map(|member| [&member.raft, &member.api]),
        )
    });
    Ok([loaded.environment_warnings(), own, unreachable.collect()].concat())
}

fn check(loaded: &Loaded<BrokerConfig>) -> Result<Exit, NotStarted<StartError>> {
    let (config, warnings) = (&loaded.settings, validate_as(loaded)?);
    Connections::within_limits(config).map_err(|error| loaded.reject(&error.key, error.problem))?;
    let named = config.listen_addresses().map(|(key, address)| (key.to_owned(), address));
    let ports = config.remoting.port.iter().enumerate().filter(|(_, port)| !config.is_api_port(port));
    let ports = ports.map(|(index, port)| (format!("remoting.port[{index}].listen"), port.listen.as_str()));
    let listeners = named.into_iter().chain(ports).collect();
    let resources = Resources { listeners, tls: &config.tls, node_tls: &config.node_tls };
    settings::check_with_hosts(loaded, &resources, &advertised_hosts(config), warnings)
}
