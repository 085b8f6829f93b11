//! `topic`: creates, lists, repairs and deletes topics, and shows their routes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use mq_client::admin::cluster::{BrokerGroups, Gaps, Survey};
use mq_client::admin::{Admin, AdminError};
use mq_protocol::cluster::topic_usage::Holder;
use mq_protocol::cluster::{DeleteTopicRequest, PutTopicRequest, TopicInfo, TopicRouteGroup, TopicUsage};
use mq_protocol::plan::{self, Name, Request, TopicSpec, is_derived};
use mq_protocol::{MessageType, names, topic_type};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::progress::Progress;
use crate::resources::{self, TOPIC};
use crate::{output, topic_retention, tsv};

/// The brokers' limit, repeated here so that a table is rejected before any of its rows is created.
pub(crate) const QUEUES_MAX: u32 = 1_024;

#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic, update the given settings of an existing one, or extend it to other broker groups
    Create(CreateTopic),
    /// List the topics of all broker groups, with their retention, their size and what holds their messages
    List,
    /// Like `list`, for one topic
    Show(NamedTopic),
    /// Show the broker groups and leaders that serve a topic
    Route(NamedTopic),
    /// Give all copies of a FIFO topic one placement, after `status` has reported that they differ; deletes nothing
    Repair(NamedTopic),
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
    /// Tab-separated file with the columns name, type, queues and retention; other options fill empty cells
    #[arg(long, value_name = "FILE.tsv")]
    pub(crate) from: Option<PathBuf>,
    /// Number of queues that take new messages, 8 for a new topic; after lowering it, the other queues stay readable
    #[arg(long, value_parser = queue_count)]
    pub(crate) queues: Option<u32>,
    /// The `-r` of `updateTopic`.
    #[arg(skip)]
    pub(crate) read_queues: Option<u32>,
    /// Message type: NORMAL, FIFO, DELAY, TRANSACTION, LITE, PRIORITY, or MIXED (the first four)
    #[arg(long = "type", value_parser = message_type)]
    pub(crate) message_type: Option<u32>,
    /// Permission: 2 = write, 4 = read, 6 = both
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=7))]
    pub(crate) perm: Option<u32>,
    /// Age after which messages are deleted even if they are not consumed, such as 12h or 30d, or `default` for the
    /// broker's settings. Also for a %DLQ% or %RETRY% topic
    #[arg(long, value_name = "DURATION", value_parser = topic_retention::parse)]
    pub(crate) retention: Option<u64>,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
    /// Broker groups to create or update it in; by default those that have it, or all for a new topic or with -c. A
    /// FIFO topic is spread only with --allow-several-broker-groups
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    pub(crate) broker_groups: Vec<String>,
    /// Fail if the topic already exists
    #[arg(long)]
    pub(crate) create_only: bool,
    /// Allow moving the message groups of a FIFO topic to other queues or broker groups, which can reorder messages
    #[arg(long)]
    pub(crate) allow_reorder: bool,
    /// Spread the message groups of a FIFO topic over several broker groups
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
        TopicCommand::Show(named) => show(options, named).await,
        TopicCommand::Route(named) => route(options, &named).await,
        TopicCommand::Repair(named) => repair(options, named).await,
        TopicCommand::Delete(named) => delete(options, &named).await,
    }
}

pub(crate) fn queue_count(text: &str) -> Result<u32, String> {
    tsv::number(text, 1..=QUEUES_MAX)
}

pub(crate) async fn run_create(options: &GlobalOptions, create: CreateTopic) -> CliResult {
    let specs = specs(&create)?;
    for spec in specs.iter().filter(|spec| spec.topic.message_type == Some(MessageType::Lite as u32)) {
        let name = &spec.topic.name;
        output::warning(format!(
            "topic {name}: LITE messages are not supported; every send will be rejected"
        ));
    }
    let (groups, scope) =
        (options.all_broker_groups(&create.broker_groups).await?, options.scope(&create.broker_groups));
    if let [spec] = &specs[..]
        && is_derived(&spec.topic.name)
        && copies(&groups, &spec.topic.namespace, &spec.topic.name).await.require_any()?.found.is_empty()
    {
        warn_without_owner(&groups, &spec.topic).await;
    }
    let progress = Progress::with_total("updating topics", specs.len() as u64);
    let report = groups.put_topics(&specs, &scope, &|| progress.add(1)).await?;
    drop(progress);
    resources::print(options, TOPIC, &report)
}

/// Warns if a retry or dead-letter topic belongs to no consumer group, which is most likely a typing error.
async fn warn_without_owner(groups: &BrokerGroups, topic: &PutTopicRequest) {
    let owner = mq_protocol::internal::owner_of(&topic.name).unwrap_or_default();
    let survey = groups
        .ask(async |admin, group| admin.subscription_group(&group, &topic.namespace, owner).await)
        .await;
    if survey.gaps.is_empty() && survey.found.iter().all(|(_, found)| found.is_none()) {
        output::warning(format!("topic {}: there is no consumer group {owner}", topic.name));
    }
}

/// Checks a name, and that a topic of this name can have the type.
pub(crate) fn check_name(name: &str, message_type: Option<u32>) -> Result<(), String> {
    names::topic(name).map_err(|error| error.to_string())?;
    match message_type.filter(|kind| *kind != MessageType::Normal as u32 && is_derived(name)) {
        Some(kind) => Err(format!("retry and dead-letter topics are NORMAL, got {}", topic_type::name(kind))),
        None => Ok(()),
    }
}

fn specs(create: &CreateTopic) -> CliResult<Vec<TopicSpec>> {
    let base = PutTopicRequest {
        group: String::new(),
        namespace: create.namespace.clone(),
        name: create.topic.clone().unwrap_or_default(),
        queues: create.queues,
        permission: create.perm,
        message_type: create.message_type,
        retention_s: create.retention,
        create_only: create.create_only,
        allow_reorder: create.allow_reorder,
        allow_several_broker_groups: create.allow_several_broker_groups,
    };
    let Some(path) = &create.from else {
        check_name(&base.name, base.message_type).map_err(CliError::usage)?;
        return Ok(vec![TopicSpec { read_queues: create.read_queues, ..base.into() }]);
    };
    tsv::read(path, &["name", "type", "queues", "retention"], |row| {
        let message_type = row.parse("type", message_type)?.or(base.message_type);
        row.parse("name", |name| check_name(name, message_type))?;
        Ok(TopicSpec::from(PutTopicRequest {
            name: row.name()?.to_owned(),
            queues: row.parse("queues", queue_count)?.or(base.queues),
            message_type,
            retention_s: row.parse("retention", topic_retention::parse)?.or(base.retention_s),
            ..base.clone()
        }))
    })
}

async fn repair(options: &GlobalOptions, NamedTopic { namespace, topic }: NamedTopic) -> CliResult {
    let (name, groups) = ((namespace, topic), options.broker_groups(&[]).await?);
    let report = groups.change_topic(&name, |cluster| plan::plan_repair(cluster, &name)).await?;
    resources::print(options, TOPIC, &report)?;
    let (topic, mut steps) =
        (plan::display(&name), report.outcomes.iter().flat_map(|outcome| &outcome.plan.steps));
    output::note(match steps.next().map(|step| &step.request) {
        Some(Request::Topic(request)) => {
            format!("topic {topic} now has the placement {}", request.placement.join(","))
        }
        _ => format!("the copies of topic {topic} already agree"),
    });
    Ok(())
}

/// Groups the topics of several broker groups by name.
fn by_name(found: Vec<(String, Vec<TopicInfo>)>) -> BTreeMap<Name, Vec<(String, TopicInfo)>> {
    let mut topics: BTreeMap<Name, Vec<(String, TopicInfo)>> = BTreeMap::new();
    for (group, infos) in found {
        for info in infos {
            let name = (info.namespace.clone(), info.name.clone());
            topics.entry(name).or_default().push((group.clone(), info));
        }
    }
    topics
}

/// Returns the copies of one topic.
pub(crate) async fn copies(groups: &BrokerGroups, namespace: &str, name: &str) -> Survey<TopicInfo> {
    let all = groups.ask(async |admin, group| admin.topics(&group, false).await).await;
    let found = by_name(all.found).remove(&(namespace.to_owned(), name.to_owned())).unwrap_or_default();
    Survey { found, not_found: None, gaps: all.gaps }
}

pub(crate) async fn list(options: &GlobalOptions) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let all = Name::default();
    let survey =
        groups.ask(async |admin, group| admin.topics_with_usage(&group, &all).await).await.require_any()?;
    print_copies(options, survey.found)?;
    output::check_complete(&survey.gaps)
}

async fn show(options: &GlobalOptions, NamedTopic { namespace, topic }: NamedTopic) -> CliResult {
    names::topic(&topic).map_err(CliError::usage)?;
    let (name, groups) = ((namespace, topic), options.broker_groups(&[]).await?);
    let survey = groups.ask(async |admin, group| admin.topics_with_usage(&group, &name).await).await;
    let survey = survey.for_topic(&groups.admin, &name.0, &name.1).await.require_any()?;
    if survey.found.iter().all(|(_, copies)| copies.is_empty()) {
        output::check_complete(&survey.gaps)?;
        return Err(CliError::not_found(format!("topic {} does not exist", plan::display(&name))));
    }
    print_copies(options, survey.found)?;
    output::check_complete(&survey.gaps)
}

/// Returns what keeps the messages of a copy on a full disk, for JSON and for a table.
fn holder(usage: &TopicUsage) -> Option<(&'static str, String)> {
    match usage.holder() {
        Holder::Retention => None,
        Holder::ConsumerGroup => Some(("consumer_group", format!("group {}", usage.consumer_group))),
        Holder::DeadLetters => Some(("dead_letters", "unread dead letters".to_owned())),
        Holder::NoSubscriber => Some(("no_subscriber", "no subscriber yet".to_owned())),
    }
}

fn warn_of_missing_usage(group: &str, infos: &[TopicInfo]) {
    let missing = infos.iter().filter(|info| info.usage.is_none()).count();
    if missing > 0 {
        output::warning(format!(
            "{group} reported no size for {missing} of {} topics, because of a timeout, a read error or an earlier release; \
             try a longer --timeout",
            infos.len()
        ));
    }
}

fn print_copies(options: &GlobalOptions, found: Vec<(String, Vec<TopicInfo>)>) -> CliResult {
    found.iter().for_each(|(group, infos)| warn_of_missing_usage(group, infos));
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for ((namespace, name), infos) in by_name(found) {
        for (group, info) in infos {
            let (kind, usage) = (topic_type::name(info.message_type), info.usage.as_ref());
            let (holder_name, held_by) = usage.and_then(holder).unzip();
            let (bytes, needed) = usage.map(|usage| (usage.bytes, usage.needed_messages)).unzip();
            let holder_group = usage.map(|usage| &usage.consumer_group).filter(|name| !name.is_empty());
            values.push(json!({
                "namespace": namespace, "topic": name, "broker_group": group, "type": kind, "queues": info.queues,
                "permission": info.permission, "messages": info.stored(), "id": info.id,
                "incarnation": info.incarnation, "write_queues": info.write_queue_count(), "placement": info.placement,
                "retention_s": info.own_retention_s(), "bytes": bytes, "needed_messages": needed,
                "holder": holder_name, "holder_group": holder_group,
                "queue_offsets": info.queue_info.iter().map(|queue| json!({
                    "queue": queue.queue, "min": queue.min_offset, "max": queue.max_offset,
                })).collect::<Vec<_>>(),
            }));
            rows.push(vec![
                names::resource_key(&namespace, &name),
                kind.to_owned(),
                info.queues.to_string(),
                output::permission_name(info.permission),
                info.stored().to_string(),
                group,
                info.write_queue_count().to_string(),
                info.placement.join(","),
                topic_retention::display(info.retention_s),
                bytes.map(|bytes| ByteSize(bytes).to_string()).unwrap_or_default(),
                needed.map(|count| count.to_string()).unwrap_or_default(),
                held_by.unwrap_or_default(),
            ]);
        }
    }
    let heading = [
        "TOPIC",
        "TYPE",
        "QUEUES",
        "PERM",
        "MESSAGES",
        "BROKER GROUP",
        "WRITE QUEUES",
        "PLACEMENT",
        "RETENTION",
        "SIZE",
        "NEEDED",
        "HELD BY",
    ];
    output::records(options, values, &heading, rows)
}

pub(crate) async fn route(options: &GlobalOptions, named: &NamedTopic) -> CliResult {
    let admin = options.admin()?;
    let (mut groups, gaps) = match admin.topic_route(&named.namespace, &named.topic).await {
        Ok(route) => (route.groups, Gaps::default()),
        // No name server is configured, or it does not know the topic yet, so ask the brokers.
        Err(AdminError::Invalid(_) | AdminError::NotFound(_)) => route_by_brokers(options, named).await?,
        Err(error) => return Err(error.into()),
    };
    for group in groups.iter().filter(|group| group.lost) {
        output::warning(format!("{} has stopped reporting to the name servers", group.broker_group));
    }
    for group in &mut groups {
        group.write_queues = mq_protocol::placement::writable_queues(group.write_queues, group.queues);
    }
    if options.json {
        let groups = groups.iter().map(|group| {
            json!({
                "broker_group": group.broker_group, "leader": group.leader_client_address, "queues": group.queues,
                "permission": group.permission, "type": topic_type::name(group.message_type),
                "write_queues": group.write_queues, "placement": group.placement, "lost": group.lost,
            })
        });
        output::json(
            &json!({ "namespace": named.namespace, "topic": named.topic, "groups": groups.collect::<Vec<_>>() }),
        )?;
    } else {
        let rows = groups.into_iter().map(|group| {
            vec![
                group.broker_group,
                group.leader_client_address,
                group.queues.to_string(),
                output::permission_name(group.permission),
                topic_type::name(group.message_type).to_owned(),
                group.write_queues.to_string(),
                group.placement.join(","),
            ]
        });
        let heading = ["BROKER GROUP", "LEADER", "QUEUES", "PERM", "TYPE", "WRITE QUEUES", "PLACEMENT"];
        output::table(&heading, rows.collect())?;
    }
    output::check_complete(&gaps)
}

async fn route_by_brokers(
    options: &GlobalOptions,
    named: &NamedTopic,
) -> CliResult<(Vec<TopicRouteGroup>, Gaps)> {
    let (NamedTopic { namespace, topic }, groups) = (named, options.broker_groups(&[]).await?);
    let survey = copies(&groups, namespace, topic)
        .await
        .for_topic(&groups.admin, namespace, topic)
        .await
        .require_any()?;
    if survey.found.is_empty() {
        return Err(CliError::not_found(format!(
            "topic {} does not exist",
            names::resource_key(namespace, topic)
        )));
    }
    let leader_of = |name: &str| {
        let group = groups.entries().iter().find(|group| group.name == name)?;
        let leader = group.members.iter().find(|member| member.node_id == group.leader_id)?;
        Some(leader.client_address.clone())
    };
    let route = |(group, info): (String, TopicInfo)| TopicRouteGroup {
        leader_client_address: leader_of(&group).unwrap_or_default(),
        broker_group: group,
        queues: info.queues,
        permission: info.permission,
        message_type: info.message_type,
        write_queues: info.write_queues,
        placement: info.placement,
        lost: false,
    };
    Ok((survey.found.into_iter().map(route).collect(), survey.gaps))
}

/// Deletes a topic. The result lists the broker groups that had it.
pub(crate) async fn delete_copies(groups: &BrokerGroups, namespace: &str, name: &str) -> Survey<()> {
    let delete = async |admin: &Admin, group| {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        admin.delete_topic(DeleteTopicRequest { group, namespace, name }).await.map(drop)
    };
    groups.ask(delete).await
}

pub(crate) async fn delete(options: &GlobalOptions, named: &NamedTopic) -> CliResult {
    let (NamedTopic { namespace, topic }, groups) = (named, options.broker_groups(&[]).await?);
    let name = names::resource_key(namespace, topic);
    let survey =
        delete_copies(&groups, namespace, topic).await.for_topic(&groups.admin, namespace, topic).await;
    let deleted: Vec<_> = survey.found.into_iter().map(|(group, _)| group).collect();
    if !deleted.is_empty() {
        resources::report_deletion(options, TOPIC, &name, &deleted, json!({}))?;
    }
    resources::check_deletion(TOPIC, &name, !deleted.is_empty(), &survey.gaps)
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
