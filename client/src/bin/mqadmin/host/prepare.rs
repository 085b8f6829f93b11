//! `host prepare`: derives a host's files from those of another.

use std::fs;

use clap::{ArgGroup, Args};

use super::directory::{self, Directory, Host, KEEPALIVED, PENDING, Pending};
use super::settings::{Role, Settings};
use super::ssh::{Installer, Services};
use crate::certificates::{self, PUBLIC_MODE};
use crate::error::{CliError, CliResult};
use crate::files::{self, at};
use crate::init;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true))]
pub(super) struct Prepare {
    /// DNS name or IP address of the host
    #[arg(value_parser = init::parse_host)]
    pub host: String,
    /// Take the place of this host, with empty data directories. After a lost disk, name the same host
    #[arg(long, group = "source", value_name = "HOST", value_parser = init::parse_host)]
    replaces: Option<String>,
    /// The former name of the same machine, which keeps its data. Its servers restart
    #[arg(long, group = "source", value_name = "HOST", value_parser = init::parse_host)]
    renames: Option<String>,
    /// Become a further member of this host's groups
    #[arg(long, group = "source", value_name = "HOST", value_parser = init::parse_host)]
    like: Option<String>,
    /// Only write the files
    #[arg(long, conflicts_with_all = ["package", "overwrite"])]
    no_ssh: bool,
    #[command(flatten)]
    installer: Installer,
}

impl Prepare {
    pub(super) async fn run(self, directory: Directory) -> CliResult<String> {
        let Self { host, replaces, renames, like, no_ssh, installer } = self;
        let services = if renames.is_some() { Services::Restart } else { Services::Start };
        let change = replaces.map(Pending::Replaces).or(renames.map(Pending::Renames));
        let change = change.unwrap_or(Pending::Like(like.unwrap_or_default()));
        let swap = |host: &str| directory::command(&directory.path, &format!("swap {host}"));
        match directory.hosts.iter().find(|host| host.pending.is_some()) {
            None => write(&directory, &host, &change)?,
            // A repetition keeps the operator's edits.
            Some(prepared) if prepared.name == host && prepared.pending == Some(change) => {}
            Some(Host { name, path, pending, .. }) => {
                let in_place = pending.as_ref().is_some_and(|change| change.source() == name);
                let record = if in_place { path.join(PENDING) } else { path.clone() };
                return Err(CliError::usage(format!(
                    "{name} is prepared already; run `{}`, or cancel that change by deleting {}",
                    swap(name),
                    record.display()
                )));
            }
        }
        let updated = Directory::open(&directory.path)?;
        if no_ssh {
            let path = updated.host(&host)?.path.display();
            return Ok(format!(
                "Wrote {path}. Copy it to {host}, start its servers, and run: {} --no-ssh",
                swap(&host)
            ));
        }
        installer.install(&updated, std::slice::from_ref(&host), services).await?;
        Ok(format!("{host} is prepared. Next: {}", swap(&host)))
    }
}

fn write(directory: &Directory, name: &str, change: &Pending) -> CliResult {
    let source = directory.host(change.source())?;
    if *change == Pending::Replaces(name.to_owned()) {
        for server in &source.servers {
            files::write(
                &source.path.join(server.role.file()),
                &server.moved(server.node(), name, name),
                PUBLIC_MODE,
            )?;
        }
        return directory::write_json(&source.path.join(PENDING), change);
    }
    check(directory, name, source)?;
    let number = |server: &Settings| server.node().get(1..)?.parse::<u32>().ok().map(u64::from);
    let next =
        directory.hosts.iter().flat_map(|host| &host.servers).filter_map(number).max().unwrap_or(0) + 1;
    let node = |server: &Settings| match (change, server.role) {
        (Pending::Renames(_), _) => server.node().to_owned(),
        (_, Role::NameServer) => format!("n{next}"),
        (_, Role::Broker) => format!("b{next}"),
    };
    let staging = source.path.with_file_name(format!(".{name}"));
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(at(&staging))?;
    }
    files::create_dir(&staging)?;
    for server in &source.servers {
        files::write(
            &staging.join(server.role.file()),
            &server.moved(&node(server), &source.name, name),
            PUBLIC_MODE,
        )?;
    }
    if source.path.join(KEEPALIVED).exists() {
        files::write(
            &staging.join(KEEPALIVED),
            &directory::read(&source.path.join(KEEPALIVED))?,
            PUBLIC_MODE,
        )?;
    }
    if let Some(node_name) = source.main().node_name() {
        let mut names = certificates::read_names(&source.path.join("tls/node.pem"))?;
        // Clients may still use a renamed host's former name.
        names.retain(|other| *other != source.name || matches!(change, Pending::Renames(_)));
        names.push(name.to_owned());
        let (pki, tls) = (directory.path.join("pki"), staging.join("tls"));
        // A removed host may have had the same node name.
        let key = pki.join(format!("{}.key", node(source.main())));
        if !matches!(change, Pending::Renames(_)) && key.exists() {
            fs::remove_file(&key).map_err(at(&key))?;
        }
        certificates::issue_to_host(&pki, &node(source.main()), names, node_name, &tls)?;
        // While the CA is being replaced, hosts trust two.
        files::write(&tls.join("ca.pem"), &directory::read(&source.path.join("tls/ca.pem"))?, PUBLIC_MODE)?;
    }
    directory::write_json(&staging.join(PENDING), change)?;
    files::rename(&staging, &source.path.with_file_name(name))
}

fn check(directory: &Directory, name: &str, source: &Host) -> CliResult {
    let is_on = |address: &str, host: &str| {
        address
            .rsplit_once(':')
            .is_some_and(|(found, _)| init::parse_host(found).is_ok_and(|found| found == host))
    };
    let mut entries = source.servers.iter().flat_map(Settings::memberships).map(|(_, member)| member);
    let problem = if directory.host(name).is_ok() {
        format!("{name} is a host of this cluster already")
    } else if init::is_loopback(name) {
        format!("{name} is a loopback address, which the other hosts cannot reach")
    } else if directory.manifest.stable_addresses.values().any(|address| is_on(address, name)) {
        format!("{name} is a stable address of this cluster")
    } else if let Some(member) = entries.find(|member| !is_on(member.raft(), &source.name)) {
        format!(
            "the Raft address {} does not name {}, so that of {name} is unknown; use joinNode",
            member.raft(),
            source.name
        )
    } else {
        return Ok(());
    };
    Err(CliError::usage(problem))
}
