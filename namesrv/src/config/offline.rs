//! Checks the settings without starting the name server.

use mq_node::settings::{self, CheckArgs, Resources};
use mq_runtime::config_file::{ConfigError, Loaded};
use mq_runtime::exit::Exit;
use mq_runtime::process::NotStarted;

use super::Config;
use crate::{StartError, server};

/// The subcommands of `mqnamesrv config`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Validate the settings and TLS files as a start would, without using a port or the data directory. Exits with 2
    /// if they are invalid.
    Check(CheckArgs),
}

impl Command {
    /// Runs the command.
    pub fn run(self) -> Result<Exit, NotStarted<StartError>> {
        let Self::Check(args) = self;
        let loaded = args.into_config_args().into_sources().load::<Config>()?;
        let (config, warnings) = (&loaded.settings, validate(&loaded)?);
        server::connections(config).map_err(|error| NotStarted::Start(error.into()))?;
        let listeners = config.listen_addresses().map(|(key, address)| (key.to_owned(), address)).into();
        settings::check_with_hosts(
            &loaded,
            &Resources { listeners, tls: &config.tls, node_tls: &config.node_tls },
            config.advertised_host().as_slice(),
            warnings,
        )
    }
}

/// Validates the settings and returns the warnings about them.
pub fn validate(loaded: &Loaded<Config>) -> Result<Vec<String>, Box<ConfigError>> {
    loaded.settings.validate().map_err(|error| loaded.reject(&error.key, error.problem))?;
    let addresses = loaded.settings.name.members.iter().flat_map(|member| [&member.raft, &member.api]);
    let unreachable = Vec::from_iter(settings::reachability_warning("name.members", addresses));
    Ok([loaded.environment_warnings(), loaded.settings.security_warnings(), unreachable].concat())
}
