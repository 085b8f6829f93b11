//! `broker-group list`.

use futures::future::join_all;
use mq_client::admin::AdminError;
use mq_client::admin::cluster::{Listing, backlog_totals, read_backlog};
use mq_protocol::plan::{GroupState, is_derived};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

pub(super) async fn run(options: &GlobalOptions) -> CliResult {
    let admin = options.admin()?;
    let groups = admin.broker_groups().await?;
    let read = async |group: &str| -> Result<_, AdminError> {
        tokio::try_join!(admin.contents(group, Listing::Settings), read_backlog(&admin, group))
    };
    let results = join_all(groups.iter().map(|group| read(&group.name))).await;
    let mut totals =
        backlog_totals(results.iter().flatten().map(|(_, topics)| topics.clone()).collect()).into_iter();
    let (mut values, mut rows, mut problems) = (Vec::new(), Vec::new(), Vec::new());
    for (group, result) in groups.iter().zip(results) {
        let members: Vec<_> = group.members.iter().map(|member| member.node.as_str()).collect();
        let mut leader =
            group.members.iter().find(|member| member.node_id == group.leader_id).map(|m| &m.node);
        let (state, topics, messages) = match result {
            Ok((contents, _)) => {
                let state = if contents.state == GroupState::ReadOnly { "read-only" } else { "active" };
                let topics = contents.topics.keys().filter(|(_, name)| !is_derived(name));
                (state, Some(topics.count() as u64), totals.next())
            }
            Err(error @ AdminError::Refused(_)) => return Err(error.into()),
            Err(error) => {
                problems.push(format!("{}: {error}", group.name));
                leader = None;
                ("unknown", None, None)
            }
        };
        values.push(json!({
            "broker_group": group.name, "state": state, "leader": leader, "members": members, "topics": topics,
            "backlog": messages,
        }));
        let cell = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), |value| value.to_string());
        let leader = leader.map_or("?", String::as_str).to_owned();
        rows.push(vec![
            group.name.clone(),
            state.to_owned(),
            leader,
            members.join(","),
            cell(topics),
            cell(messages),
        ]);
    }
    output::records(
        options,
        values,
        &["BROKER GROUP", "STATE", "LEADER", "MEMBERS", "TOPICS", "BACKLOG"],
        rows,
    )?;
    if problems.is_empty() { Ok(()) } else { Err(CliError::unhealthy(problems.join("; "))) }
}
