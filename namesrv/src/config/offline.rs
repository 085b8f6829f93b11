//! Checks the settings without starting the name server.

use mq_auth::AuthSection;
use mq_node::settings::{self, CheckArgs, Resources};
use mq_runtime::config_file::{ConfigError, Loaded};
use mq_runtime::exit::Exit;
use mq_runtime::process::NotStarted;

use super::Config;
use super::full::FullConfig;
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
        let loaded = args.into_config_args().into_sources().load::<FullConfig>()?;
        let (config, warnings) = (&loaded.settings.base(), validate_full(&loaded)?);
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
    validate_base(loaded, &loaded.settings)
}

/// Like [`validate`], for all settings.
#[doc(hidden)]
pub fn validate_full(loaded: &Loaded<FullConfig>) -> Result<Vec<String>, Box<ConfigError>> {
    let (base, allow_anonymous) = (loaded.settings.base(), loaded.settings.allow_anonymous);
    let mut warnings = validate_base(loaded, &base)?;
    base.auth.validate_anonymous(allow_anonymous).map_err(|(key, problem)| loaded.reject(key, problem))?;
    warnings.extend(AuthSection::anonymous_warning(allow_anonymous));
    Ok(warnings)
}

fn validate_base<T>(loaded: &Loaded<T>, config: &Config) -> Result<Vec<String>, Box<ConfigError>> {
    config.validate().map_err(|error| loaded.reject(&error.key, error.problem))?;
    let addresses = config.name.members.iter().flat_map(|member| [&member.raft, &member.api]);
    let unreachable = Vec::from_iter(settings::reachability_warning("name.members", addresses));
    Ok([loaded.environment_warnings(), config.security_warnings(), unreachable].concat())
}
