//! `joinNode`: makes a node a voter of all its groups.

use std::time::{Duration, Instant};

use clap::Args;
use mq_client::admin::{Admin, AdminError, MemberGroup};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::progress::Progress;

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
    let started = startup_deadline();
    for name in names {
        let group =
            if arguments.name_servers { MemberGroup::Name } else { MemberGroup::Broker(name.clone()) };
        let (result, text) =
            match join(&admin, &group, &arguments.node, &arguments.raft_address, arguments.within, started)
                .await
            {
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

pub(crate) fn startup_deadline() -> Instant {
    Instant::now() + STARTUP_TIMEOUT
}

pub(crate) fn group_name(group: &MemberGroup) -> &str {
    match group {
        MemberGroup::Broker(name) => name,
        MemberGroup::Name => "name",
    }
}

/// Makes a node a voter of one group, and returns its id. Waits until `started` for the node to listen.
pub(crate) async fn join(
    admin: &Admin,
    group: &MemberGroup,
    node: &str,
    raft_address: &str,
    within: Duration,
    started: Instant,
) -> Result<u64, AdminError> {
    let name = group_name(group);
    let id = retry(name, started, async || {
        admin.join_member(group, node, raft_address, within, reporter(name, true)).await
    })
    .await?;
    await_registration(admin, group, id, true).await;
    Ok(id)
}

/// Until `deadline`, also retries rejections: the leader rejects a node that does not listen yet.
pub(crate) async fn retry<T>(
    name: &str,
    deadline: Instant,
    attempt: impl AsyncFn() -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    let mut last_error = String::new();
    loop {
        match attempt().await {
            Err(error @ (AdminError::Refused(_) | AdminError::Unavailable(_)))
                if Instant::now() < deadline =>
            {
                if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                    output::note(format!("{name}: retrying: {error}"));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Returns a function that prints the progress of a membership change.
pub(crate) fn reporter(name: &str, prints_steps: bool) -> impl FnMut(String) {
    let progress = Progress::start(name);
    // The bytes change with every poll; the steps happen once.
    move |text| {
        if text.contains(" is catching up") {
            progress.set_detail(text);
        } else if prints_steps {
            progress.set_detail("");
            output::note(format!("{name}: {text}"));
        }
    }
}

/// Waits until the name servers agree whether `id` is a member, because later commands such as `verify` go by their list.
pub(crate) async fn await_registration(admin: &Admin, group: &MemberGroup, id: u64, is_member: bool) {
    let MemberGroup::Broker(name) = group else { return };
    let deadline = startup_deadline();
    loop {
        let groups = admin.broker_groups().await.unwrap_or_default();
        let entry = groups.iter().find(|group| group.name == *name);
        if entry.is_some_and(|entry| entry.members.iter().any(|member| member.node_id == id) == is_member) {
            return;
        }
        if Instant::now() >= deadline {
            return output::warning(format!("{name}: the name servers do not list the new members yet"));
        }
        tokio::time::sleep(RETRY_INTERVAL / 5).await;
    }
}
