//! `group`: creates, lists and deletes consumer groups.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mq_protocol::{cluster, names};
use serde_json::json;

use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::topics::broker_groups;
use crate::{output, resources, tsv};

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a consumer group, or update the given settings of an existing one
    Create(CreateGroup),
    /// List the consumer groups of all broker groups
    List,
    /// Delete a consumer group and its offsets
    Delete(NamedGroup),
}

#[derive(Debug, Args)]
pub(crate) struct NamedGroup {
    /// Consumer group name
    #[arg(short = 'g', long = "group")]
    pub(crate) group: String,
    /// Namespace of the consumer group
    #[arg(long, default_value = "")]
    pub(crate) namespace: String,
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
    /// Broker groups to create it in; all by default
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
    }
}

pub(crate) async fn run_create(options: &GlobalOptions, create: CreateGroup) -> CliResult {
    let put_requests = put_requests(&create)?;
    let admin = options.admin()?;
    let groups = broker_groups(&admin, &create.broker_groups).await?;
    for group in groups.iter().filter(|_| create.from_latest) {
        for existing in admin.subscription_groups(group).await? {
            let requested = existing.namespace == create.namespace
                && put_requests.iter().any(|request| request.name == existing.name);
            if requested && !existing.from_latest {
                output::warning(format!(
                    "--from-latest has no effect on {}, which already exists in {group}; use resetOffsetByTime -s now",
                    existing.name
                ));
            }
        }
    }
    let requests = put_requests.iter().map(|request| (request.name.as_str(), request));
    resources::create(options, resources::CONSUMER_GROUP, requests, &groups, async |request, group| {
        admin.put_subscription_group(cluster::PutSubscriptionGroupRequest { group, ..request.clone() }).await
    })
    .await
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

fn put_requests(create: &CreateGroup) -> CliResult<Vec<cluster::PutSubscriptionGroupRequest>> {
    let pauses = create.retry_pauses.iter();
    let base = cluster::PutSubscriptionGroupRequest {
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
    let Some(path) = &create.from else { return Ok(vec![base]) };
    tsv::read(path, &["name", "ordered", "max_attempts"], |row| {
        row.parse("name", |name| names::group(name).map_err(|error| error.to_string()))?;
        Ok(cluster::PutSubscriptionGroupRequest {
            name: row.name()?.to_owned(),
            ordered: row.parse("ordered", tsv::boolean)?.or(base.ordered),
            max_attempts: row.parse("max_attempts", attempt_count)?.or(base.max_attempts),
            ..base.clone()
        })
    })
}

async fn list(options: &GlobalOptions) -> CliResult {
    let admin = options.admin()?;
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for broker_group in broker_groups(&admin, &[]).await? {
        for info in admin.subscription_groups(&broker_group).await? {
            values.push(json!({
                "namespace": info.namespace, "group": info.name, "broker_group": broker_group, "id": info.id,
                "ordered": info.ordered, "max_attempts": info.max_attempts,
                "retry_pauses_ms": info.retry_pauses_ms, "consume_enabled": info.consume_enabled,
                "broadcast_enabled": info.broadcast_enabled,
                "exponential_pauses": info.exponential.map(|policy| json!({
                    "initial_ms": policy.initial_ms, "max_ms": policy.max_ms,
                    "multiplier_percent": policy.multiplier_percent,
                })),
                "from_latest": info.from_latest, "unordered_fifo_topics": info.unordered_fifo_topics,
                "contradicting_filters": info.contradicting_filters.iter().map(|found| json!({
                    "topic": found.topic,
                    "clients": found.clients.iter().map(|client| json!({
                        "client_id": client.client_id, "filter": client.filter,
                    })).collect::<Vec<_>>(),
                })).collect::<Vec<_>>(),
            }));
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
    output::records(options, values, &heading, rows)
}

/// Formats each client's filter for a topic whose subscriptions conflict.
fn filters(found: &cluster::ContradictingFilters) -> String {
    let clients = found.clients.iter().map(|client| format!("{} {:?}", client.client_id, client.filter));
    format!("{}: {}", found.topic, clients.collect::<Vec<_>>().join(", "))
}

pub(crate) async fn delete(options: &GlobalOptions, named: &NamedGroup) -> CliResult {
    let name = names::resource_key(&named.namespace, &named.group);
    resources::delete(options, resources::CONSUMER_GROUP, &name, async |admin, group| {
        let (namespace, name) = (named.namespace.clone(), named.group.clone());
        admin
            .delete_subscription_group(cluster::DeleteSubscriptionGroupRequest { group, namespace, name })
            .await
    })
    .await
}
