//! The directory that `init` writes. The hosts' settings files are the record of the layout, so edits to them count.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::settings::{Role, Settings};
use crate::certificates::PUBLIC_MODE;
use crate::error::{CliError, CliResult};
use crate::files::{self, at};
use crate::{init, input};

pub(crate) const DEFAULT_DIRECTORY: &str = "raftmq-cluster";
pub(crate) const DEFAULT_CONFIG_DIR: &str = "/etc/raftmq";
pub(crate) const ADMINISTRATOR: &str = "admin";
pub(crate) const ENVIRONMENT: &str = "admin.env";
pub(crate) const HAPROXY: &str = "haproxy.cfg";
pub(crate) const HAPROXY_KEEPALIVED: &str = "haproxy-keepalived.conf";
pub(crate) const HAPROXY_RULES: &str = "haproxy.nft";
pub(crate) const KEEPALIVED: &str = "keepalived.conf";
pub(crate) const MANIFEST: &str = "cluster.json";
pub(super) const PENDING: &str = "pending.json";
const FILE_BYTES_MAX: usize = 1 << 20;

/// The facts that no settings file has. Release 0.1.1 wrote no manifest.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Manifest {
    /// Whether the cluster has yet to be bootstrapped.
    pub is_new: bool,
    /// The hosts' settings directory, unless it is the package's.
    pub config_dir: Option<String>,
    /// `host:port` by broker group.
    pub stable_addresses: BTreeMap<String, String>,
}

/// The change that `host swap` has yet to complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Pending {
    Replaces(String),
    Renames(String),
    Like(String),
}

impl Pending {
    /// Returns the host whose settings were copied.
    pub(super) fn source(&self) -> &str {
        let (Self::Replaces(host) | Self::Renames(host) | Self::Like(host)) = self;
        host
    }
}

pub(super) struct Host {
    pub name: String,
    pub path: PathBuf,
    /// One or two; a name server comes first.
    pub servers: Vec<Settings>,
    pub pending: Option<Pending>,
}

impl Host {
    fn open(path: PathBuf, name: String) -> CliResult<Self> {
        let roles =
            [Role::NameServer, Role::Broker].into_iter().filter(|role| path.join(role.file()).exists());
        let servers = roles.map(|role| Settings::read(&path, role)).collect::<CliResult<Vec<_>>>()?;
        if servers.is_empty() {
            return Err(at(&path)("neither broker.toml nor namesrv.toml exists"));
        }
        Ok(Self { pending: read_json(&path.join(PENDING))?, name, path, servers })
    }

    pub(super) fn server(&self, role: Role) -> Option<&Settings> {
        self.servers.iter().find(|server| server.role == role)
    }

    /// Returns the server after which the host's certificate is named.
    pub(super) fn main(&self) -> &Settings {
        &self.servers[self.servers.len() - 1]
    }
}

pub(super) struct Directory {
    pub path: PathBuf,
    pub cluster: String,
    pub manifest: Manifest,
    /// At least one. Hosts with a pending change come last.
    pub hosts: Vec<Host>,
}

impl Directory {
    pub(super) fn open(path: &Path) -> CliResult<Self> {
        let parent = path.join("hosts");
        let hint =
            |error: CliError| error.with_note("--dir must name the directory that `mqadmin init` wrote");
        let mut hosts = Vec::new();
        for entry in fs::read_dir(&parent).map_err(at(&parent)).map_err(hint)? {
            let entry = entry.map_err(at(&parent))?;
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if path.is_dir() && !name.starts_with('.') {
                let name = init::parse_host(&name).map_err(at(&path))?;
                hosts.push(Host::open(path, name)?);
            }
        }
        hosts.sort_by_key(|host| (host.pending.is_some(), host.name.clone()));
        let cluster = hosts.first().ok_or_else(|| hint(at(&parent)("empty")))?.main().cluster().to_owned();
        let manifest = read_json(&path.join(MANIFEST))?.unwrap_or_default();
        Ok(Self { path: path.to_owned(), cluster, manifest, hosts })
    }

    pub(super) fn host(&self, name: &str) -> CliResult<&Host> {
        self.hosts.iter().find(|host| host.name == name).ok_or_else(|| {
            let names: Vec<_> = self.hosts.iter().map(|host| host.name.as_str()).collect();
            CliError::not_found(format!(
                "{} has no host {name}, only {}",
                self.path.display(),
                names.join(", ")
            ))
        })
    }

    /// Returns the hosts, except those that a prepared host replaces or renames.
    pub(super) fn members(&self) -> impl Iterator<Item = &Host> {
        let succeeds = |new: &Host, old: &Host| matches!(&new.pending, Some(Pending::Replaces(name) | Pending::Renames(name)) if *name == old.name && *name != new.name);
        self.hosts.iter().filter(move |old| !self.hosts.iter().any(|new| succeeds(new, old)))
    }
}

/// Returns the API addresses of the name servers on these hosts.
pub(super) fn name_servers<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> Vec<String> {
    let servers = hosts.into_iter().filter_map(|host| host.server(Role::NameServer));
    servers
        .filter_map(|server| server.memberships().next())
        .map(|(_, member)| member.api().to_owned())
        .collect()
}

/// Returns the command line of a `host` subcommand for this directory.
pub(crate) fn command(dir: &Path, subcommand: &str) -> String {
    if dir == Path::new(DEFAULT_DIRECTORY) {
        return format!("mqadmin host {subcommand}");
    }
    format!("mqadmin host {subcommand} --dir {}", init::quote(&dir.display().to_string()))
}

/// Returns the line of `admin.env` that sets a variable.
pub(crate) fn export(name: &str, value: &str) -> String {
    format!("export {name}={}\n", init::quote(value))
}

pub(super) fn read(path: &Path) -> CliResult<String> {
    input::read_text(path, FILE_BYTES_MAX)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> CliResult<Option<T>> {
    path.exists().then(|| serde_json::from_str(&read(path)?).map_err(at(path))).transpose()
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> CliResult {
    files::write(path, &(serde_json::to_string_pretty(value).map_err(at(path))? + "\n"), PUBLIC_MODE)
}
