//! `topicList -c`, `topicClusterList` and `getConsumerConfig`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use mq_client::admin::Admin;
use mq_client::admin::cluster::Survey;
use mq_protocol::cluster::SubscriptionGroupInfo;
use mq_protocol::names::resource_key;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::topics::NamedTopic;
use crate::{groups, output, topics};

#[derive(Debug, Args)]
pub(crate) struct NamedGroup {
    /// Consumer group name
    #[arg(short = 'g', long = "groupName")]
    group: String,
    /// Namespace of the consumer group
    #[arg(long, default_value = "")]
    namespace: String,
}

async fn cluster_name(admin: &Admin) -> CliResult<String> {
    let first = admin.cluster_names().await?.into_iter().next();
    first
        .map(|(_, name)| name)
        .ok_or_else(|| CliError::unavailable("no server reports the name of its cluster"))
}

/// Lists each topic with the consumer groups that have progress in it.
pub(super) async fn topic_consumers(options: &GlobalOptions) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let survey = groups.ask(async |admin, group| admin.backlog(&group).await).await.require_any()?;
    let (cluster, mut consumers) = (cluster_name(&groups.admin).await?, BTreeMap::<_, BTreeSet<_>>::new());
    for topic in survey.found.into_iter().flat_map(|(_, topics)| topics) {
        let names = topic.consumers.iter().map(|consumer| resource_key(&consumer.namespace, &consumer.name));
        consumers.entry((topic.namespace, topic.name)).or_default().extend(names);
    }
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for ((namespace, topic), names) in consumers {
        values.push(
            json!({ "cluster": cluster, "namespace": namespace, "topic": topic, "consumer_groups": names }),
        );
        rows.push(vec![cluster.clone(), resource_key(&namespace, &topic), Vec::from_iter(names).join(" ")]);
    }
    output::records(options, values, &["CLUSTER", "TOPIC", "CONSUMER GROUPS"], rows)?;
    output::check_complete(&survey.gaps)
}

pub(super) async fn topic_cluster(
    options: &GlobalOptions,
    NamedTopic { topic, namespace }: NamedTopic,
) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    if topics::copies(&groups, &namespace, &topic).await.require_any()?.found.is_empty() {
        return Err(CliError::not_found(format!(
            "topic {} does not exist",
            resource_key(&namespace, &topic)
        )));
    }
    let cluster = cluster_name(&groups.admin).await?;
    if options.json { output::json(&json!([cluster])) } else { output::line(cluster) }
}

pub(super) async fn consumer_config(
    options: &GlobalOptions,
    NamedGroup { group: name, namespace }: NamedGroup,
) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let survey =
        groups.ask(async |admin, group| admin.subscription_group(&group, &namespace, &name).await).await;
    let Survey { found, gaps, .. } = survey;
    let copies: Vec<_> = found.into_iter().filter_map(|(group, info)| Some((group, info?))).collect();
    if copies.is_empty() {
        let name = resource_key(&namespace, &name);
        gaps.check(&format!("consumer group {name} was not found, but there is no result from"))?;
        return Err(CliError::not_found(format!("consumer group {name} does not exist")));
    }
    let row = |(group, info): &(String, SubscriptionGroupInfo)| {
        let flags = [info.ordered, info.consume_enabled, info.broadcast_enabled, info.from_latest];
        let flags = flags.map(|flag| flag.to_string());
        [group.clone()]
            .into_iter()
            .chain(flags)
            .chain([info.max_attempts.to_string(), backoff(info)])
            .collect()
    };
    let values = copies.iter().map(|(group, info)| groups::settings_json(group, info)).collect();
    let heading =
        ["BROKER GROUP", "ORDERED", "CONSUME", "BROADCAST", "FROM LATEST", "MAX ATTEMPTS", "BACKOFF"];
    output::records(options, values, &heading, copies.iter().map(row).collect())?;
    output::check_complete(&gaps)
}

fn backoff(info: &SubscriptionGroupInfo) -> String {
    let time = |ms: &u64| humantime::format_duration(Duration::from_millis(*ms)).to_string();
    match info.exponential {
        Some(policy) => {
            let factor = f64::from(policy.multiplier_percent) / 100.0;
            format!("{} to {}, factor {factor}", time(&policy.initial_ms), time(&policy.max_ms))
        }
        None if info.retry_pauses_ms.is_empty() => "default".to_owned(),
        None => info.retry_pauses_ms.iter().map(time).collect::<Vec<_>>().join(","),
    }
}
