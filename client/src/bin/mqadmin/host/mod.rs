//! `host`: installs, adds, replaces and renames the hosts of a directory that `init` wrote.

mod bootstrap;
pub(crate) mod directory;
mod prepare;
mod settings;
mod ssh;
mod swap;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use self::directory::{DEFAULT_DIRECTORY, Directory};
use self::ssh::Services;
use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, time_limit};
use crate::{certificates, init, output};

const BOOTSTRAP_TIME_LIMIT: &str = "2m";

#[derive(Debug, Args)]
pub(crate) struct HostArguments {
    /// Directory that `init` wrote
    #[arg(long, global = true, default_value = DEFAULT_DIRECTORY)]
    dir: PathBuf,
    #[command(subcommand)]
    command: HostCommand,
}

#[derive(Debug, Subcommand)]
enum HostCommand {
    /// Copy the settings to the hosts over ssh, start the servers, and bootstrap a new cluster. Restarts nothing
    Install {
        /// Only these hosts, and no bootstrap [default: all]
        #[arg(value_name = "HOST", value_delimiter = ',', value_parser = init::parse_host)]
        hosts: Vec<String>,
        /// Start no server and do not bootstrap, for example to restore a backup first
        #[arg(long)]
        no_start: bool,
        #[command(flatten)]
        installer: ssh::Installer,
    },
    /// Create the administrator of a new cluster, wait until it is healthy, and publish its stable addresses
    Bootstrap {
        /// Time limit; run the command again to resume
        #[arg(long, value_name = "TIME", default_value = BOOTSTRAP_TIME_LIMIT, value_parser = time_limit)]
        within: Duration,
    },
    /// Write the settings and certificate of a new or renamed host, and start its servers over ssh
    Prepare(prepare::Prepare),
    /// Make a prepared host a member of all its groups, and remove the host that it replaces
    Swap(swap::Swap),
    /// Renew every host's certificate with the same names and key (offline); `host install` copies them
    Renew,
}

pub(crate) async fn run(options: GlobalOptions, arguments: HostArguments) -> CliResult {
    if options.namesrv.is_some() || options.broker.is_some() {
        return Err(CliError::usage("host commands take the servers from --dir, not from -n or --broker"));
    }
    let directory = Directory::open(&arguments.dir)?;
    if let Some(name) = options.cluster_name.as_ref().filter(|name| **name != directory.cluster) {
        let (path, found) = (directory.path.display(), &directory.cluster);
        return Err(CliError::usage(format!(
            "-c specifies cluster {name:?}, but {path} belongs to {found:?}"
        )));
    }
    let mut hosts: Vec<_> = directory.members().map(|host| host.name.clone()).collect();
    let text = match arguments.command {
        HostCommand::Install { hosts: named, no_start, installer } => {
            let bootstraps = named.is_empty() && directory.manifest.is_new && !no_start;
            if !named.is_empty() {
                hosts = named;
            }
            installer
                .install(&directory, &hosts, if no_start { Services::Leave } else { Services::Start })
                .await?;
            if bootstraps {
                bootstrap::run(
                    &options,
                    directory,
                    time_limit(BOOTSTRAP_TIME_LIMIT).map_err(CliError::usage)?,
                )
                .await?
            } else {
                format!("Installed {}.", hosts.join(", "))
            }
        }
        HostCommand::Bootstrap { within } => bootstrap::run(&options, directory, within).await?,
        HostCommand::Prepare(prepare) => {
            hosts = vec![prepare.host.clone()];
            prepare.run(directory).await?
        }
        HostCommand::Swap(swap) => {
            hosts = vec![swap.host.clone()];
            swap.run(&options, directory).await?
        }
        HostCommand::Renew => renew(&directory)?,
    };
    if options.json { output::json(&json!({ "hosts": hosts, "message": text })) } else { output::line(text) }
}

fn renew(directory: &Directory) -> CliResult<String> {
    for host in directory.members() {
        let Some(node_name) = host.main().node_name() else {
            return Err(CliError::usage(format!("{} has no [node_tls] settings", host.name)));
        };
        let (pki, tls) = (directory.path.join("pki"), host.path.join("tls"));
        let names = certificates::read_names(&tls.join("node.pem"))?;
        certificates::issue_to_host(&pki, host.main().node(), names, node_name, &tls)?;
    }
    Ok(format!(
        "Renewed the certificates. Copy them with: {}",
        directory::command(&directory.path, "install")
    ))
}
