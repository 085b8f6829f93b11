//! `broker-group list`.

use futures::future::join_all;
use mq_client::admin::AdminError;
use serde_json::json;

use super::backlog::{Backlog, read_topics};
use super::inventory::Contents;
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::topics::attributes::is_read_only;

pub(super) async fn run(options: &GlobalOptions) -> CliResult {
    let admin = options.admin()?;
    let groups = admin.broker_groups().await?;
    let read = async |group: &str| -> Result<_, AdminError> {
        tokio::try_join!(Contents::read(&admin, group), read_topics(&admin, group))
    };
    let results = join_all(groups.iter().map(|group| read(&group.name))).await;
    let mut backlog = Backlog::default();
    backlog.add_consumers(results.iter().flatten().flat_map(|(_, topics)| topics));
    let (mut values, mut rows, mut problems) = (Vec::new(), Vec::new(), Vec::new());
    for (group, result) in groups.iter().zip(results) {
        let members: Vec<_> = group.members.iter().map(|member| member.node.as_str()).collect();
        let mut leader =
            group.members.iter().find(|member| member.node_id == group.leader_id).map(|m| &m.node);
        let (state, topics, messages) = match result {
            Ok((contents, topics)) => {
                backlog.set_topics(topics);
                let counts = backlog.topics.iter();
                let counts = counts
                    .map(|(name, topic)| backlog.unconsumed(name) + topic.delayed + topic.open_transactions);
                let state = if is_read_only(contents.topics.values()) { "read-only" } else { "active" };
                (state, Some(contents.topics.len() as u64), Some(counts.sum::<u64>()))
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
