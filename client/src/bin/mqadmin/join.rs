//! `joinNode`: makes a node a voter of all its groups.

use std::time::{Duration, Instant};

use clap::Args;
use mq_client::admin::{Admin, AdminError, MemberGroup};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

/// How long to wait for a node or a leader that has just been started.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct JoinNode {
    /// Name of the node
    #[arg(long)]
    node: String,
    /// host:port at which the other members reach its Raft listener
    #[arg(long = "raftAddr")]
    raft_address: String,
    /// Join only this broker group; may be repeated [default: all]
    #[arg(short = 'b', long = "brokerName", conflicts_with = "name_servers")]
    broker_group: Vec<String>,
    /// Join the name server group instead of broker groups
    #[arg(long = "nameServers")]
    name_servers: bool,
    /// Time limit for catching up, per group; run the command again to resume
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    within: Duration,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: &JoinNode) -> CliResult {
    let admin = options.admin()?;
    let mut names = arguments.broker_group.clone();
    if arguments.name_servers {
        names.push("name".to_owned());
    } else if names.is_empty() {
        names.extend(admin.broker_groups().await?.into_iter().map(|group| group.name));
    }
    if names.is_empty() {
        return Err(CliError::unavailable("no broker group is registered"));
    }
    let (mut results, mut failure) = (Vec::new(), None);
    let started = Instant::now() + STARTUP_TIMEOUT;
    for name in names {
        let group =
            if arguments.name_servers { MemberGroup::Name } else { MemberGroup::Broker(name.clone()) };
        let (result, text) = match arguments.join(&admin, &group, &name, started).await {
            Ok(id) => (
                json!({ "group": name, "member": id }),
                format!("{} is a voter with id {id}", arguments.node),
            ),
            Err(error) => {
                let text = error.to_string();
                failure.get_or_insert(CliError::from(error).with_text(format!("{name}: {text}")));
                (json!({ "group": name, "error": text }), format!("failed: {text}"))
            }
        };
        results.push(result);
        if !options.json {
            output::line(format!("{name}: {text}"))?;
        }
    }
    if options.json {
        output::json(&json!({ "node": arguments.node, "groups": results }))?;
    }
    failure.map_or(Ok(()), Err)
}

impl JoinNode {
    /// Until `started`, also retries rejections: the leader rejects a node that does not listen yet.
    async fn join(
        &self,
        admin: &Admin,
        group: &MemberGroup,
        name: &str,
        started: Instant,
    ) -> Result<u64, AdminError> {
        let mut last_error = String::new();
        loop {
            let progress = |text| eprintln!("{name}: {text}");
            match admin.join_member(group, &self.node, &self.raft_address, self.within, progress).await {
                Err(error @ (AdminError::Refused(_) | AdminError::Unavailable(_)))
                    if Instant::now() < started =>
                {
                    if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                        eprintln!("{name}: retrying: {error}");
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Ok(id) if *group != MemberGroup::Name => {
                    await_registration(admin, name, id).await;
                    return Ok(id);
                }
                result => return result,
            }
        }
    }
}

/// Waits until the name servers list the member, because later commands such as `verify` go by their list.
async fn await_registration(admin: &Admin, name: &str, id: u64) {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let groups = admin.broker_groups().await.unwrap_or_default();
        let mut members = groups.iter().filter(|group| group.name == name).flat_map(|group| &group.members);
        if members.any(|member| member.node_id == id) {
            return;
        }
        if Instant::now() >= deadline {
            return output::warning(format!("{name}: the name servers do not list the new member yet"));
        }
        tokio::time::sleep(RETRY_INTERVAL / 5).await;
    }
}
