//! What both servers do with their settings besides starting: print them, check them and change the log level.

use std::io::Write as _;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use mq_protocol::cluster::Setting;
use mq_runtime::config_file::{self, ConfigError, Loaded};
use mq_runtime::exit::Exit;
use mq_runtime::host_port;
use mq_runtime::process::{NotStarted, StartFailure};
use mq_runtime::telemetry::{self, LogLevel};
use mq_store::OsFileSystem;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::properties;
use crate::startup::ConfigArgs;
use crate::tls::{NodeTlsSection, Tls, TlsError, TlsMode, TlsSection};

/// Maximum number of settings in a change, and maximum size of a key or value in bytes.
const SETTINGS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 255;

/// Arguments of `config check`.
#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// The settings file; same as `-c`. Without one, only the environment and `--set` are checked.
    #[arg(value_name = "FILE", conflicts_with = "config")]
    file: Option<PathBuf>,
    #[command(flatten)]
    sources: ConfigArgs,
}

impl CheckArgs {
    /// Returns the options of the equivalent start. Warns if they name no file.
    pub fn into_config_args(self) -> ConfigArgs {
        let config = self.file.or(self.sources.config);
        if config.is_none() {
            eprintln!("warning: no settings file was given; checking only the environment and --set");
        }
        ConfigArgs { config, ..self.sources }
    }
}

/// Warns of a Raft group whose members could not all reach each other at `addresses`, their Raft and API addresses.
pub fn reachability_warning<'a>(group: &str, addresses: impl Iterator<Item = &'a String>) -> Option<String> {
    let hosts: Vec<_> = addresses.filter_map(|address| Some(address.rsplit_once(':')?.0)).collect();
    if let Some(host) = hosts.iter().find(|host| host_port::is_wildcard(host)) {
        return Some(format!(
            "{group}: a member's address has the host {host}, which other machines cannot reach"
        ));
    }
    let is_loopback = |host: &&&str| {
        **host == "localhost"
            || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let (local, other) = (hosts.iter().find(is_loopback)?, hosts.iter().find(|host| !is_loopback(host))?);
    Some(format!(
        "{group}: a member's address has the loopback host {local}, which {other} cannot reach from another machine"
    ))
}

/// Writes `text` to stdout. A reader that closes the pipe early is not an error.
pub fn print<E: StartFailure>(text: &str) -> Result<Exit, NotStarted<E>> {
    match std::io::stdout().write_all(text.as_bytes()).and_then(|()| std::io::stdout().flush()) {
        Err(source) if source.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(NotStarted::System { what: "failed to write to stdout", source })
        }
        _ => Ok(Exit::Done),
    }
}

/// Prints the settings for `-p`. Invalid ones are printed too, so that the defaults can be seen without a file.
pub fn print_effective<T: Serialize, E: StartFailure>(
    loaded: &Loaded<T>,
    validated: Result<Vec<String>, Box<ConfigError>>,
) -> Result<Exit, NotStarted<E>> {
    if let Err(error) = validated {
        eprintln!("warning: these settings would not start: {error}");
    }
    print(&loaded.to_toml()?)
}

/// The settings that a start would find fault with only when it opens files and ports.
#[derive(Debug)]
pub struct Resources<'a> {
    /// The key and address of each listener.
    pub listeners: Vec<(String, &'a str)>,
    /// The section `[tls]`.
    pub tls: &'a TlsSection,
    /// The section `[node_tls]`.
    pub node_tls: &'a NodeTlsSection,
}

/// Completes `config check` for settings that passed validation with `warnings`. Reads only the TLS files.
pub fn check<T, E: StartFailure>(
    loaded: &Loaded<T>,
    resources: &Resources<'_>,
    warnings: Vec<String>,
) -> Result<Exit, NotStarted<E>> {
    check_with_hosts(loaded, resources, &[], warnings)
}

/// Like [`check`], and also warns of advertised `hosts` that the certificate does not cover.
#[doc(hidden)]
pub fn check_with_hosts<T, E: StartFailure>(
    loaded: &Loaded<T>,
    resources: &Resources<'_>,
    hosts: &[String],
    mut warnings: Vec<String>,
) -> Result<Exit, NotStarted<E>> {
    warnings.extend(telemetry::check_environment()?);
    for (index, (key, address)) in resources.listeners.iter().enumerate() {
        if let Some((other, _)) =
            resources.listeners[..index].iter().find(|(_, other)| overlap(address, other))
        {
            return Err(loaded.reject(key, format!("`{address}` has the same port as `{other}`")).into());
        }
        if let Err(error) = address.to_socket_addrs() {
            warnings.push(format!("{key}: the server cannot start until `{address}` resolves: {error}"));
        }
    }
    // Without a certificate, loading would generate one in the data directory.
    let off = TlsSection { mode: TlsMode::Off, ..TlsSection::default() };
    let tls = if resources.tls.certificate.is_some() { resources.tls } else { &off };
    let tls =
        Tls::load(tls, resources.node_tls, &OsFileSystem, Path::new(""), hosts).map_err(
            |error| match error {
                TlsError::Setting { setting, problem } => loaded.reject(setting, problem),
                TlsError::File { setting, path, source } => {
                    loaded.reject(setting, format!("failed to read {}: {source}", path.display()))
                }
                TlsError::Content { setting, path, problem } => {
                    loaded.reject(setting, format!("{}: {problem}", path.display()))
                }
                other => loaded.reject("tls", other.to_string()),
            },
        )?;
    warnings.extend(tls.warnings());
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    print(&match warnings.len() {
        0 => "the settings are valid\n".to_owned(),
        1 => "the settings are valid, with 1 warning\n".to_owned(),
        count => format!("the settings are valid, with {count} warnings\n"),
    })
}

/// Returns whether two listen addresses cannot both be bound.
fn overlap(one: &str, other: &str) -> bool {
    let Some(((host, port), (other_host, other_port))) = one.rsplit_once(':').zip(other.rsplit_once(':'))
    else {
        return false;
    };
    let same_family = host.contains(':') == other_host.contains(':');
    let has_wildcard = host_port::is_wildcard(host) || host_port::is_wildcard(other_host);
    port == other_port && port != "0" && (host == other_host || (same_family && has_wildcard))
}

/// Reads the body of RocketMQ's `UPDATE_BROKER_CONFIG` or `UPDATE_NAMESRV_CONFIG`.
pub fn from_properties(body: &[u8]) -> Result<Vec<Setting>, String> {
    const BYTES_MAX: usize = 16 << 10;
    if body.len() > BYTES_MAX {
        return Err(format!("the request has {} bytes, the limit is {BYTES_MAX}", body.len()));
    }
    let setting = |property: properties::Property| Setting { key: property.key, value: Some(property.value) };
    Ok(properties::parse(body)?.into_iter().map(setting).collect())
}

/// Checks the size of a change.
pub fn check_size(settings: &[Setting]) -> Result<(), String> {
    if !(1..=SETTINGS_MAX).contains(&settings.len()) {
        return Err(format!("the request has {} settings; expected 1 to {SETTINGS_MAX}", settings.len()));
    }
    let lengths = settings.iter().flat_map(|setting| [setting.key.len(), setting.value().len()]);
    match lengths.max().filter(|length| *length > TEXT_BYTES_MAX) {
        Some(length) => Err(format!("a key or value has {length} bytes, the limit is {TEXT_BYTES_MAX}")),
        None => Ok(()),
    }
}

/// Returns the level that a change of `logging.level` asks for, or `None` for a reset.
pub fn parse_level(setting: &Setting) -> Result<Option<LogLevel>, String> {
    let level = setting.value.as_deref().map(str::parse).transpose();
    level.map_err(|problem| format!("setting `{}`: {problem}", LogLevel::KEY))
}

/// Changes the log level and returns the setting that now applies. `configured` is the level in the settings.
pub fn set_level(level: Option<LogLevel>, configured: LogLevel) -> Result<Setting, String> {
    telemetry::set_level(level)?;
    let initial = || telemetry::environment_filter().unwrap_or_else(|| configured.to_string());
    let value = level.map_or_else(initial, |level| level.to_string());
    Ok(Setting { key: LogLevel::KEY.to_owned(), value: Some(format!("{value:?}")) })
}

/// Explains why `key` cannot be changed in a running server with the settings `T`. `changeable` lists what can.
pub fn not_changeable<T: DeserializeOwned>(key: &str, changeable: &str) -> String {
    match config_file::check_key::<T>(key) {
        Ok(()) => format!(
            "setting `{}` needs a restart: change it in the settings file. Only {changeable} can change at run time",
            key.escape_debug()
        ),
        Err(unknown) => format!("{unknown} (only {changeable} can change at run time)"),
    }
}
