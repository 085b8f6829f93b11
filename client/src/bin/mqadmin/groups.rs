//! `group`: creates, lists and deletes consumer groups.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mq_client::admin::Admin;
use mq_client::admin::cluster::{BrokerGroups, Gaps, Survey};
use mq_protocol::cluster::{self, PutSubscriptionGroupRequest, SubscriptionGroupInfo};
use mq_protocol::names;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::progress::Progress;
use crate::resources::{self, CONSUMER_GROUP, TOPIC};
use crate::{output, topics, tsv, unsubscribe};

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a consumer group, or update the given settings of an existing one
    Create(CreateGroup),
    /// List the consumer groups of all broker groups
    List,
    /// Delete a consumer group with its offsets
    Delete(DeleteGroup),
    /// End a consumer group's subscription to a topic, so that it no longer holds back disk cleaning or a drain
    Unsubscribe(unsubscribe::Unsubscribe),
}

#[derive(Debug, Args)]
pub(crate) struct DeleteGroup {
    /// Consumer group name
    #[arg(short = 'g', long = "group")]
    pub(crate) group: String,
    /// Namespace of the consumer group
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
    /// Also delete the group's dead-letter and retry topics if they hold messages
    #[arg(long)]
    pub(crate) delete_dead_letters: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CreateGroup {
    /// Consumer group name
    #[arg(short = 'g', long = "group", required_unless_present = "from", conflicts_with = "from")]
    pub(crate) group: Option<String>,
    /// Tab-separated file with the columns name, ordered and max_attempts; other options fill empty cells
    #[arg(long, value_name = "FILE.tsv")]
    pub(crate) from: Option<PathBuf>,
    /// Deliver messages in order
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) ordered: Option<bool>,
    /// Maximum deliveries of a message, including the first
    #[arg(long, value_parser = attempt_count)]
    pub(crate) max_attempts: Option<u32>,
    /// Delays before redeliveries, such as 1s,5s,10s; the last one repeats
    #[arg(long, value_delimiter = ',', value_parser = humantime::parse_duration)]
    pub(crate) retry_pauses: Vec<Duration>,
    /// Exponential redelivery backoff: initial delay, maximum delay and factor, such as 5s,2h,2
    #[arg(long, value_name = "FIRST,LONGEST,FACTOR", conflicts_with = "retry_pauses", value_parser = exponential)]
    pub(crate) exponential_pauses: Option<cluster::ExponentialPolicy>,
    /// Start a new group after the newest message, instead of at the oldest
    #[arg(long)]
    pub(crate) from_latest: bool,
    /// Enable or disable consumption
    #[arg(long, value_name = "BOOL")]
    pub(crate) consume_enabled: Option<bool>,
    /// Allow broadcast consumers (PullMessage), which track their own offsets and each receive every message
    #[arg(long, value_name = "BOOL")]
    pub(crate) broadcast: Option<bool>,
    /// Namespace of the consumer group
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
    /// Broker groups to create or update it in; by default those that have it, or all for a new group or with -c
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    pub(crate) broker_groups: Vec<String>,
    /// Fail if the consumer group already exists
    #[arg(long)]
    pub(crate) create_only: bool,
}

pub(crate) async fn run(options: &GlobalOptions, command: GroupCommand) -> CliResult {
    match command {
        GroupCommand::Create(create) => run_create(options, create).await,
        GroupCommand::List => list(options).await,
        GroupCommand::Delete(named) => delete(options, &named).await,
        GroupCommand::Unsubscribe(arguments) => unsubscribe::run(options, &arguments).await,
    }
}

pub(crate) async fn run_create(options: &GlobalOptions, create: CreateGroup) -> CliResult {
    let specs: Vec<_> = put_requests(&create)?.into_iter().map(Into::into).collect();
    let (groups, scope) =
        (options.all_broker_groups(&create.broker_groups).await?, options.scope(&create.broker_groups));
    let progress = Progress::with_total("updating consumer groups", specs.len() as u64);
    let report = groups.put_consumer_groups(&specs, &scope, &|| progress.add(1)).await?;
    drop(progress);
    resources::print(options, CONSUMER_GROUP, &report)
}

fn attempt_count(text: &str) -> Result<u32, String> {
    tsv::number(text, 1..=u32::MAX)
}

fn exponential(text: &str) -> Result<cluster::ExponentialPolicy, String> {
    let parts: Vec<_> = text.split(',').map(str::trim).collect();
    let [first, longest, factor] = parts[..] else {
        return Err("expected three values: initial delay, maximum delay and factor".to_owned());
    };
    let pause = |text| {
        let pause = humantime::parse_duration(text).map_err(|error| format!("`{text}`: {error}"))?;
        Ok::<_, String>(u64::try_from(pause.as_millis()).unwrap_or(u64::MAX))
    };
    let factor: f64 = factor.parse().map_err(|_| format!("`{factor}` is not a number"))?;
    if !(1.0..=1_000.0).contains(&factor) {
        return Err(format!("factor must be between 1 and 1000, got {factor}"));
    }
    Ok(cluster::ExponentialPolicy {
        initial_ms: pause(first)?,
        max_ms: pause(longest)?,
        multiplier_percent: (factor * 100.0).round() as u32,
    })
}

fn put_requests(create: &CreateGroup) -> CliResult<Vec<PutSubscriptionGroupRequest>> {
    let pauses = create.retry_pauses.iter();
    let base = PutSubscriptionGroupRequest {
        group: String::new(),
        namespace: create.namespace.clone(),
        name: create.group.clone().unwrap_or_default(),
        ordered: create.ordered,
        max_attempts: create.max_attempts,
        retry_pauses_ms: pauses.map(|pause| u64::try_from(pause.as_millis()).unwrap_or(u64::MAX)).collect(),
        consume_enabled: create.consume_enabled,
        broadcast_enabled: create.broadcast,
        create_only: create.create_only,
        exponential: create.exponential_pauses,
        from_latest: create.from_latest.then_some(true),
    };
    let Some(path) = &create.from else {
        names::group(&base.name).map_err(CliError::usage)?;
        return Ok(vec![base]);
    };
    tsv::read(path, &["name", "ordered", "max_attempts"], |row| {
        row.parse("name", |name| names::group(name).map_err(|error| error.to_string()))?;
        Ok(PutSubscriptionGroupRequest {
            name: row.name()?.to_owned(),
            ordered: row.parse("ordered", tsv::boolean)?.or(base.ordered),
            max_attempts: row.parse("max_attempts", attempt_count)?.or(base.max_attempts),
            ..base.clone()
        })
    })
}

async fn list(options: &GlobalOptions) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let survey =
        groups.ask(async |admin, group| admin.subscription_groups(&group).await).await.require_any()?;
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for (broker_group, infos) in survey.found {
        for info in infos {
            let mut value = settings_json(&broker_group, &info);
            let conflicts = info.contradicting_filters.iter().map(|found| {
                json!({
                    "topic": found.topic,
                    "clients": found.clients.iter().map(|client| json!({
                        "client_id": client.client_id, "filter": client.filter,
                    })).collect::<Vec<_>>(),
                })
            });
            value["contradicting_filters"] = conflicts.collect();
            value["unordered_fifo_topics"] = json!(info.unordered_fifo_topics);
            values.push(value);
            rows.push(vec![
                names::resource_key(&info.namespace, &info.name),
                info.ordered.to_string(),
                info.max_attempts.to_string(),
                info.consume_enabled.to_string(),
                broker_group.clone(),
                info.unordered_fifo_topics.join(" "),
                info.contradicting_filters.iter().map(filters).collect::<Vec<_>>().join("; "),
            ]);
        }
    }
    let heading = [
        "GROUP",
        "ORDERED",
        "MAX ATTEMPTS",
        "CONSUME",
        "BROKER GROUP",
        "UNORDERED FIFO TOPICS",
        "CONFLICTING FILTERS",
    ];
    output::records(options, values, &heading, rows)?;
    output::check_complete(&survey.gaps)
}

pub(crate) fn settings_json(broker_group: &str, info: &SubscriptionGroupInfo) -> serde_json::Value {
    json!({
        "namespace": info.namespace, "group": info.name, "broker_group": broker_group, "id": info.id,
        "ordered": info.ordered, "max_attempts": info.max_attempts, "retry_pauses_ms": info.retry_pauses_ms,
        "consume_enabled": info.consume_enabled, "broadcast_enabled": info.broadcast_enabled,
        "exponential_pauses": info.exponential.map(|policy| json!({
            "initial_ms": policy.initial_ms, "max_ms": policy.max_ms, "multiplier_percent": policy.multiplier_percent,
        })),
        "from_latest": info.from_latest,
    })
}

/// Formats each client's filter for a topic whose subscriptions conflict.
fn filters(found: &cluster::ContradictingFilters) -> String {
    let clients = found.clients.iter().map(|client| format!("{} {:?}", client.client_id, client.filter));
    format!("{}: {}", found.topic, clients.collect::<Vec<_>>().join(", "))
}

/// Returns the broker groups that have a consumer group.
pub(crate) async fn holders(groups: &BrokerGroups, namespace: &str, name: &str) -> Survey<()> {
    let has_group = async |admin: &Admin, group: String| {
        Ok(admin.subscription_group(&group, namespace, name).await?.is_some())
    };
    let Survey { found, not_found, gaps } = groups.ask(has_group).await;
    let found = found.into_iter().filter_map(|(group, has_group)| has_group.then_some((group, ()))).collect();
    Survey { found, not_found, gaps }
}

pub(crate) async fn delete(options: &GlobalOptions, arguments: &DeleteGroup) -> CliResult {
    let DeleteGroup { group: name, namespace, delete_dead_letters } = arguments;
    let groups = options.broker_groups(&[]).await?;
    let Survey { found: holders, mut gaps, .. } = holders(&groups, namespace, name).await;
    let groups = groups.without(&gaps);
    // A running consumer would otherwise copy the group back from a broker group that still has it.
    let disable = async |admin: &Admin, group: String| {
        if holders.len() == 1 || holders.iter().all(|(holder, _)| *holder != group) {
            return Ok(false);
        }
        let (namespace, name, consume_enabled) = (namespace.clone(), name.clone(), Some(false));
        let request =
            PutSubscriptionGroupRequest { group, namespace, name, consume_enabled, ..Default::default() };
        admin.put_subscription_group(request).await
    };
    gaps.extend(groups.ask(disable).await.gaps);
    let groups = groups.without(&gaps);
    let delete = async |admin: &Admin, group| {
        let (namespace, name) = (namespace.clone(), name.clone());
        admin
            .delete_subscription_group(cluster::DeleteSubscriptionGroupRequest { group, namespace, name })
            .await
    };
    let deleted = groups.ask(delete).await;
    gaps.extend(deleted.gaps);
    let deleted: Vec<_> = deleted.found.into_iter().map(|(group, _)| group).collect();

    let groups = groups.without(&gaps);
    let (mut dead_letters, mut has_deleted) = (0, !deleted.is_empty());
    if has_deleted || !holders.is_empty() || *delete_dead_letters {
        for prefix in [names::RETRY_PREFIX, names::DEAD_LETTER_PREFIX] {
            let topic = format!("{prefix}{name}");
            let Some((from, count)) = delete_topic(&groups, arguments, &topic, &mut gaps).await else {
                continue;
            };
            dead_letters += count;
            if deleted.is_empty() {
                // An earlier command deleted the consumer group and kept this topic.
                let more = json!({ "dead_letters_deleted": count });
                resources::report_deletion(
                    options,
                    TOPIC,
                    &names::resource_key(namespace, &topic),
                    &from,
                    more,
                )?;
                has_deleted = true;
            }
        }
    }
    let name = names::resource_key(namespace, name);
    if !deleted.is_empty() {
        let more = json!({ "dead_letters_deleted": dead_letters });
        resources::report_deletion(options, CONSUMER_GROUP, &name, &deleted, more)?;
    }
    resources::check_deletion(CONSUMER_GROUP, &name, has_deleted, &gaps)
}

/// Deletes a consumer group's topic if it is empty or the operator asks for it. Returns the broker groups from which it
/// was deleted and the number of its messages there.
async fn delete_topic(
    groups: &BrokerGroups,
    arguments: &DeleteGroup,
    name: &str,
    gaps: &mut Gaps,
) -> Option<(Vec<String>, u64)> {
    names::topic(name).ok()?;
    let count = async |admin: &Admin, group: String| {
        let (namespace, topic) = (arguments.namespace.clone(), name.to_owned());
        let request = cluster::QueueOffsetsRequest { group, namespace, topic, local: false };
        Ok(admin.queue_offsets(request).await?.topic.as_ref().map_or(0, cluster::TopicInfo::stored))
    };
    let counts = groups.ask(count).await;
    // Permissions on a consumer group do not extend to its dead-letter topic.
    if counts.gaps.are_rejections() && !arguments.delete_dead_letters {
        output::warning(format!("kept topic {name}, if it exists: no permission to inspect it"));
        return None;
    }
    gaps.extend(counts.gaps);
    let stored = counts.found.iter().map(|(_, count)| *count).reduce(u64::saturating_add)?;
    if stored > 0 && !arguments.delete_dead_letters {
        output::warning(format!(
            "kept topic {name} with its {stored} messages; repeat the command with --delete-dead-letters to delete it"
        ));
        return None;
    }
    // Only copies that were counted, because any other may hold messages.
    let counted: Vec<_> = counts.found.iter().map(|(group, _)| group.clone()).collect();
    let deleted =
        topics::delete_copies(&groups.clone().select(&counted).ok()?, &arguments.namespace, name).await;
    gaps.extend(deleted.gaps);
    let from: Vec<_> = deleted.found.into_iter().map(|(group, ())| group).collect();
    let lost: u64 =
        counts.found.iter().filter(|(group, _)| from.contains(group)).map(|(_, count)| count).sum();
    if lost > 0 {
        output::warning(format!("deleted {lost} dead letters with topic {name}"));
    }
    (!from.is_empty()).then_some((from, lost))
}
