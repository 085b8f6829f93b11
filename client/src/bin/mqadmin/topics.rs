//! `topic`: creates, lists and deletes topics, and shows their routes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mq_client::admin::{Admin, AdminError};
use mq_protocol::{cluster, names, topic_type, v2};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{output, resources, tsv};

/// The brokers' limit, repeated here so that a table is rejected before any of its rows is created.
const QUEUES_MAX: u32 = 1_024;

#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic, or update the given settings of an existing one
    Create(CreateTopic),
    /// List the topics of all broker groups
    List,
    /// Show the broker groups and leaders that serve a topic
    Route(NamedTopic),
    /// Delete a topic and its messages
    Delete(NamedTopic),
}

#[derive(Debug, Args)]
pub(crate) struct NamedTopic {
    /// Topic name
    #[arg(short = 't', long = "topic")]
    pub(crate) topic: String,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
}

#[derive(Debug, Args)]
pub(crate) struct CreateTopic {
    /// Topic name
    #[arg(short = 't', long = "topic", required_unless_present = "from", conflicts_with = "from")]
    pub(crate) topic: Option<String>,
    /// Tab-separated file with the columns name, type and queues; other options fill empty cells
    #[arg(long, value_name = "FILE.tsv")]
    pub(crate) from: Option<PathBuf>,
    /// Number of queues; a new topic has 8 by default
    #[arg(long, value_parser = queue_count)]
    pub(crate) queues: Option<u32>,
    /// Message type: NORMAL, FIFO, DELAY, TRANSACTION, LITE, PRIORITY, or MIXED (the first four)
    #[arg(long = "type", value_parser = message_type)]
    pub(crate) message_type: Option<u32>,
    /// Permission: 2 = write, 4 = read, 6 = both
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=7))]
    pub(crate) perm: Option<u32>,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
    /// Broker groups to create it in; all by default
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    pub(crate) broker_groups: Vec<String>,
    /// Fail if the topic already exists
    #[arg(long)]
    pub(crate) create_only: bool,
    /// Allow changing the queue count of a FIFO topic, which moves message groups and can reorder messages
    #[arg(long)]
    pub(crate) allow_reorder: bool,
    /// Allow a FIFO topic in several broker groups, although clients in different languages may then route
    /// one message group differently
    #[arg(long)]
    pub(crate) allow_several_broker_groups: bool,
}

pub(crate) fn message_type(name: &str) -> Result<u32, String> {
    topic_type::parse(name).ok_or_else(|| {
        format!("{name:?} is not one of NORMAL, FIFO, DELAY, TRANSACTION, LITE, PRIORITY, MIXED")
    })
}

pub(crate) async fn run(options: &GlobalOptions, command: TopicCommand) -> CliResult {
    match command {
        TopicCommand::Create(create) => run_create(options, create).await,
        TopicCommand::List => list(options).await,
        TopicCommand::Route(named) => route(options, &named).await,
        TopicCommand::Delete(named) => delete(options, &named).await,
    }
}

pub(crate) async fn run_create(options: &GlobalOptions, create: CreateTopic) -> CliResult {
    let put_requests = put_requests(&create)?;
    let admin = options.admin()?;
    let groups = broker_groups(&admin, &create.broker_groups).await?;
    let ordered = |topic: &cluster::PutTopicRequest| topic.message_type.is_some_and(topic_type::takes_fifo);
    if groups.len() > 1
        && !create.allow_several_broker_groups
        && let Some(topic) = put_requests.iter().find(|topic| ordered(topic))
    {
        let text = "a FIFO topic should be in a single broker group; select one with --broker-group, or pass --allow-several-broker-groups";
        return Err(CliError::usage(format!("topic {}: {text}", topic.name)));
    }
    for topic in put_requests.iter().filter(|topic| topic.message_type == Some(v2::MessageType::Lite as u32))
    {
        output::warning(format!(
            "topic {}: LITE messages are not supported; every send will be rejected",
            topic.name
        ));
    }
    let requests = put_requests.iter().map(|request| (request.name.as_str(), request));
    resources::create(options, resources::TOPIC, requests, &groups, async |request, group| {
        admin.put_topic(cluster::PutTopicRequest { group, ..request.clone() }).await
    })
    .await
}

fn queue_count(text: &str) -> Result<u32, String> {
    tsv::number(text, 1..=QUEUES_MAX)
}

fn check_name(name: &str) -> Result<(), String> {
    if name.starts_with(names::RETRY_PREFIX) || name.starts_with(names::DEAD_LETTER_PREFIX) {
        return Err(format!("{name:?} is reserved for retry and dead-letter topics"));
    }
    names::topic(name).map_err(|error| error.to_string())
}

fn put_requests(create: &CreateTopic) -> CliResult<Vec<cluster::PutTopicRequest>> {
    let base = cluster::PutTopicRequest {
        group: String::new(),
        namespace: create.namespace.clone(),
        name: create.topic.clone().unwrap_or_default(),
        queues: create.queues,
        permission: create.perm,
        message_type: create.message_type,
        create_only: create.create_only,
        allow_reorder: create.allow_reorder,
        allow_several_broker_groups: create.allow_several_broker_groups,
    };
    let Some(path) = &create.from else { return Ok(vec![base]) };
    tsv::read(path, &["name", "type", "queues"], |row| {
        row.parse("name", check_name)?;
        Ok(cluster::PutTopicRequest {
            name: row.name()?.to_owned(),
            queues: row.parse("queues", queue_count)?.or(base.queues),
            message_type: row.parse("type", message_type)?.or(base.message_type),
            ..base.clone()
        })
    })
}

/// Returns the named broker groups, or all of them if `named` is empty.
pub(crate) async fn broker_groups(admin: &Admin, named: &[String]) -> CliResult<Vec<String>> {
    // A single name is checked by the request that uses it; a list must be checked before its first entry is used.
    if named.len() == 1 {
        return Ok(named.to_vec());
    }
    let groups: Vec<_> = admin.broker_groups().await?.into_iter().map(|group| group.name).collect();
    if let Some(unknown) = named.iter().find(|name| !groups.contains(name)) {
        Err(CliError::not_found(format!("unknown broker group {unknown:?}; found: {}", groups.join(", "))))
    } else if !named.is_empty() {
        Ok(named.to_vec())
    } else if groups.is_empty() {
        Err(CliError::unavailable("no broker group is registered yet"))
    } else {
        Ok(groups)
    }
}

pub(crate) async fn topic_exists(admin: &Admin, namespace: &str, name: &str) -> CliResult<bool> {
    for broker_group in broker_groups(admin, &[]).await? {
        let known = admin.topics(&broker_group, false).await?;
        if known.iter().any(|topic| topic.namespace == namespace && topic.name == name) {
            return Ok(true);
        }
    }
    Ok(false)
}
/// Namespace and name.
type TopicName = (String, String);

async fn all_topics(
    admin: &Admin,
    with_queues: bool,
) -> CliResult<BTreeMap<TopicName, Vec<(String, cluster::TopicInfo)>>> {
    let groups = broker_groups(admin, &[]).await?;
    let requests =
        groups.iter().map(|group| async move { Ok((group, admin.topics(group, with_queues).await?)) });
    let responses: Vec<(&String, Vec<cluster::TopicInfo>)> =
        futures::future::join_all(requests).await.into_iter().collect::<Result<_, AdminError>>()?;
    let mut topics: BTreeMap<TopicName, Vec<(String, cluster::TopicInfo)>> = BTreeMap::new();
    for (group, infos) in responses {
        for info in infos {
            let name = (info.namespace.clone(), info.name.clone());
            topics.entry(name).or_default().push((group.clone(), info));
        }
    }
    Ok(topics)
}

pub(crate) async fn list(options: &GlobalOptions) -> CliResult {
    let topics = all_topics(&options.admin()?, true).await?;
    let stored = |info: &cluster::TopicInfo| -> u64 {
        info.queue_info.iter().map(|queue| queue.max_offset.saturating_sub(queue.min_offset)).sum()
    };
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for ((namespace, name), infos) in topics {
        for (group, info) in infos {
            let kind = topic_type::name(info.message_type);
            values.push(json!({
                "namespace": namespace, "topic": name, "broker_group": group, "type": kind, "queues": info.queues,
                "permission": info.permission, "messages": stored(&info), "id": info.id,
                "incarnation": info.incarnation,
                "queue_offsets": info.queue_info.iter().map(|queue| json!({
                    "queue": queue.queue, "min": queue.min_offset, "max": queue.max_offset,
                })).collect::<Vec<_>>(),
            }));
            rows.push(vec![
                names::resource_key(&namespace, &name),
                kind.to_owned(),
                info.queues.to_string(),
                output::permission_name(info.permission),
                stored(&info).to_string(),
                group,
            ]);
        }
    }
    let heading = ["TOPIC", "TYPE", "QUEUES", "PERM", "MESSAGES", "BROKER GROUP"];
    output::records(options, values, &heading, rows)
}

struct RouteRow {
    broker_group: String,
    leader: String,
    queues: u32,
    permission: u32,
    message_type: u32,
}

pub(crate) async fn route(options: &GlobalOptions, named: &NamedTopic) -> CliResult {
    let admin = options.admin()?;
    let rows = match admin.topic_route(&named.namespace, &named.topic).await {
        Ok(route) => route
            .groups
            .into_iter()
            .map(|group| RouteRow {
                broker_group: group.broker_group,
                leader: group.leader_client_address,
                queues: group.queues,
                permission: group.permission,
                message_type: group.message_type,
            })
            .collect(),
        // No name server is configured, or it does not know the topic yet, so ask the brokers.
        Err(AdminError::Invalid(_) | AdminError::NotFound(_)) => route_by_brokers(&admin, named).await?,
        Err(error) => return Err(error.into()),
    };
    if options.json {
        let groups = rows.iter().map(|row| {
            json!({
                "broker_group": row.broker_group, "leader": row.leader, "queues": row.queues,
                "permission": row.permission, "type": topic_type::name(row.message_type),
            })
        });
        return output::json(
            &json!({ "namespace": named.namespace, "topic": named.topic, "groups": groups.collect::<Vec<_>>() }),
        );
    }
    let rows = rows.into_iter().map(|row| {
        let kind = topic_type::name(row.message_type).to_owned();
        let permission = output::permission_name(row.permission);
        vec![row.broker_group, row.leader, row.queues.to_string(), permission, kind]
    });
    output::table(&["BROKER GROUP", "LEADER", "QUEUES", "PERM", "TYPE"], rows.collect())
}

async fn route_by_brokers(admin: &Admin, named: &NamedTopic) -> CliResult<Vec<RouteRow>> {
    let (topics, groups) = tokio::join!(all_topics(admin, false), admin.broker_groups());
    let (mut topics, groups) = (topics?, groups?);
    let Some(found) = topics.remove(&(named.namespace.clone(), named.topic.clone())) else {
        return Err(CliError::not_found(format!(
            "topic {} does not exist",
            names::resource_key(&named.namespace, &named.topic)
        )));
    };
    let leader_of = |name: &str| {
        let group = groups.iter().find(|group| group.name == name)?;
        let leader = group.members.iter().find(|member| member.node_id == group.leader_id)?;
        Some(leader.client_address.clone())
    };
    let row = |(group, info): (String, cluster::TopicInfo)| RouteRow {
        leader: leader_of(&group).unwrap_or_default(),
        broker_group: group,
        queues: info.queues,
        permission: info.permission,
        message_type: info.message_type,
    };
    Ok(found.into_iter().map(row).collect())
}

pub(crate) async fn delete(options: &GlobalOptions, named: &NamedTopic) -> CliResult {
    let name = names::resource_key(&named.namespace, &named.topic);
    resources::delete(options, resources::TOPIC, &name, async |admin, group| {
        let (namespace, name) = (named.namespace.clone(), named.topic.clone());
        admin.delete_topic(cluster::DeleteTopicRequest { group, namespace, name }).await
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_known_by_name() {
        assert_eq!(message_type("FIFO"), Ok(2));
        assert_eq!(message_type("normal"), Ok(1));
        assert!(message_type("MESSAGE_TYPE_UNSPECIFIED").is_err());
        assert_eq!(message_type("mixed").map(topic_type::name), Ok("MIXED"));
        assert_eq!([2, 99].map(topic_type::name), ["FIFO", "MESSAGE_TYPE_UNSPECIFIED"]);
        assert!(message_type("FIF").is_err());
    }
}
