//! `host swap`: changes the membership of every group of a prepared host, and then the other hosts' files.

use std::fs;
use std::time::Duration;

use clap::Args;
use mq_client::admin::{Admin, MemberGroup, Replacement};
use mq_protocol::cluster::MemberStatus;

use super::directory::{self, Directory, ENVIRONMENT, HAPROXY, Host, KEEPALIVED, PENDING, Pending};
use super::settings::{Role, Settings};
use super::ssh::Installer;
use crate::certificates::{PRIVATE_MODE, PUBLIC_MODE};
use crate::error::{CliError, CliResult};
use crate::files::{self, at};
use crate::options::GlobalOptions;
use crate::{init, join, output};

#[derive(Debug, Args)]
pub(super) struct Swap {
    /// The prepared host
    #[arg(value_parser = init::parse_host)]
    pub host: String,
    /// Time limit for catching up, per group; run the command again to resume
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    within: Duration,
    /// Do not copy the new list of name servers to the hosts
    #[arg(long)]
    no_ssh: bool,
}

impl Swap {
    pub(super) async fn run(&self, options: &GlobalOptions, directory: Directory) -> CliResult<String> {
        let new = directory.host(&self.host)?;
        let Some(change) = &new.pending else {
            return Ok(format!("{} has no prepared change; nothing was changed.", new.name));
        };
        let mut lines = vec![format!("{} is a member of all its groups.", new.name)];
        // An interrupted run may have completed everything up to the deletion of the old host's files.
        if let Ok(source) = directory.host(change.source()) {
            let admin = connect(options, &directory).await?;
            for server in &new.servers {
                let old = source.server(server.role).filter(|_| !matches!(change, Pending::Like(_)));
                self.change_members(&admin, server, old.map(Settings::node), change).await?;
            }
            if source.name != new.name {
                lines.extend(update_files(&directory, source, new, change)?);
            }
        }
        fs::remove_file(new.path.join(PENDING)).map_err(at(&new.path))?;
        if change.source() != new.name && new.server(Role::NameServer).is_some() {
            lines.extend(self.copy_settings(&Directory::open(&directory.path)?).await);
        }
        Ok(lines.join("\n"))
    }

    async fn change_members(
        &self,
        admin: &Admin,
        server: &Settings,
        old: Option<&str>,
        change: &Pending,
    ) -> CliResult {
        let node = server.node();
        for (group, own) in server.memberships() {
            let (name, raft_address) = (join::group_name(group), own.raft());
            let find = async |node: Option<&str>| {
                let members = admin.members(group).await?.members;
                Ok(members.into_iter().find(|member| Some(member.node.as_str()) == node))
            };
            let step = async {
                if matches!(change, Pending::Renames(_)) {
                    let member: Option<MemberStatus> =
                        join::retry(name, join::startup_deadline(), async || find(old).await).await?;
                    let id =
                        member.ok_or_else(|| CliError::not_found(format!("{node} is not a member")))?.node_id;
                    join::retry(name, join::startup_deadline(), async || {
                        admin.update_member_address(group, id, raft_address).await
                    })
                    .await?;
                    return Ok(());
                }
                join::join(admin, group, node, raft_address, self.within, join::startup_deadline()).await?;
                let remove = async || {
                    let Some(old) = find(old.filter(|old| *old != node)).await? else { return Ok(()) };
                    let (node, raft_address) = (node.to_owned(), raft_address.to_owned());
                    let replacement =
                        Replacement { old: old.node_id, node, raft_address, within: self.within };
                    admin.replace_member(group, &replacement, join::reporter(name, true)).await?;
                    join::await_registration(admin, group, old.node_id, false).await;
                    Ok(())
                };
                Ok(join::retry(name, join::startup_deadline(), remove).await?)
            };
            step.await.map_err(|error: CliError| {
                let text = format!("{name}: {error}; run the command again to resume");
                error.with_text(text)
            })?;
            output::note(format!("{name}: {node} is a member at {raft_address}"));
        }
        let Some(old) = old.filter(|old| *old != node) else { return Ok(()) };
        for entry in admin.broker_groups().await? {
            let group = MemberGroup::Broker(entry.name.clone());
            if entry.members.iter().any(|member| member.node == old)
                && server.memberships().all(|(own, _)| *own != group)
            {
                return Err(CliError::failed(format!(
                    "{old} is also a member of {}, which {} of {} lacks; add the group, restart that server and run the command again",
                    entry.name,
                    server.role.file(),
                    self.host
                )));
            }
        }
        Ok(())
    }

    /// Returns an instruction if the operator has to copy the files.
    async fn copy_settings(&self, directory: &Directory) -> Option<String> {
        if !self.no_ssh
            && Installer::copy_settings(directory).await.inspect_err(|error| output::warning(error)).is_ok()
        {
            return None;
        }
        Some(
            "Copy each broker.toml to its host, for the new list of name servers. No restart is needed."
                .to_owned(),
        )
    }
}

async fn connect(options: &GlobalOptions, directory: &Directory) -> CliResult<Admin> {
    let namesrv = Some(directory::name_servers(&directory.hosts).join(","));
    let mut options =
        GlobalOptions { namesrv, cluster_name: Some(directory.cluster.clone()), ..options.clone() };
    options.security.load()?;
    let hint = format!("the credentials and the CA are in {}", directory.path.join(ENVIRONMENT).display());
    options.check_cluster().await.map_err(|error| error.with_note(&hint))?;
    options.admin()
}

/// Rewrites the files that list hosts, and deletes those of a former host. Returns the operator's remaining steps.
fn update_files(
    directory: &Directory,
    source: &Host,
    new: &Host,
    change: &Pending,
) -> CliResult<Vec<String>> {
    let (mut steps, keeps_source) = (Vec::new(), matches!(change, Pending::Like(_)));
    if new.server(Role::NameServer).is_some() {
        steps.push(format!(
            "Give clients namesrvAddr={}, and source {ENVIRONMENT} again.",
            update_name_servers(directory)?
        ));
    }
    let haproxy = directory.path.join(HAPROXY);
    if haproxy.exists() && new.server(Role::Broker).is_some() {
        let text = init::replace_backend(&directory::read(&haproxy)?, &source.name, &new.name, keeps_source);
        files::write(&haproxy, &text, PUBLIC_MODE)?;
        steps.push(format!("Update the load balancers from {}.", haproxy.display()));
    }
    if matches!(change, Pending::Replaces(_)) {
        let units: String =
            source.servers.iter().map(|server| format!(" raftmq-{}", server.role.name())).collect();
        let keepalived = if source.path.join(KEEPALIVED).exists() { " raftmq-keepalived" } else { "" };
        steps.push(format!(
            "If {0} still runs: ssh {0} sudo systemctl disable --now{keepalived}{units}",
            source.name
        ));
    }
    if !keeps_source {
        let removed = source.path.with_file_name(format!(".{}", source.name));
        files::rename(&source.path, &removed)?;
        fs::remove_dir_all(&removed).map_err(at(&removed))?;
    }
    Ok(steps)
}

/// Returns the new list, in the form of `namesrvAddr`.
fn update_name_servers(directory: &Directory) -> CliResult<String> {
    let addresses = directory::name_servers(directory.members());
    for host in directory.members() {
        if let Some(broker) = host.server(Role::Broker) {
            files::write(
                &host.path.join(broker.role.file()),
                &broker.with_name_servers(&addresses),
                PUBLIC_MODE,
            )?;
        }
    }
    let (path, list) = (directory.path.join(ENVIRONMENT), addresses.join(";"));
    if path.exists() {
        let (old, mut text) = (directory::read(&path)?, directory::export("NAMESRV_ADDR", &list));
        text.extend(old.split_inclusive('\n').filter(|line| !line.starts_with("export NAMESRV_ADDR=")));
        files::write(&path, &text, PRIVATE_MODE)?;
    }
    Ok(list)
}
