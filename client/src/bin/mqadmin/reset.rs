//! `resetOffsetByTime` and `skipAccumulatedMessage`: reset a consumer group's offsets in a topic.

use std::collections::BTreeSet;

use clap::Args;
use mq_client::admin::{Admin, AdminError};
use mq_protocol::cluster::ResetOffsetRequest;
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::v2::Code;
use mq_runtime::clock::SystemClock;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::queues::only_broker_group;
use crate::rocketmq::Target;
use crate::time::TimeArgument;
use crate::{output, printable};

#[derive(Debug, Args)]
pub(crate) struct ResetOffset {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Consumer group name
    #[arg(short = 'g', long = "group")]
    group: String,
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Namespace of the topic and the consumer group
    #[arg(long, default_value = "")]
    namespace: String,
    /// `now`, local time (2026-11-29#21:03:11:146), time with an offset (2026-11-29T21:03:11+08:00), or milliseconds or
    /// seconds since 1970; 0 rewinds to the oldest message
    #[arg(short = 's', long = "timestamp", value_parser = TimeArgument::parse, required_unless_present = "offset")]
    timestamp: Option<TimeArgument>,
    /// Reset only this queue
    #[arg(short = 'q', long = "queue")]
    queue: Option<u32>,
    /// Reset to this queue offset instead of a time
    #[arg(short = 'o', long = "offset", requires = "queue", conflicts_with = "timestamp")]
    offset: Option<u64>,
    /// Broker group; all that have the topic by default
    #[arg(long = "brokerName", alias = "broker-group")]
    broker_group: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct SkipBacklog {
    /// Consumer group name
    #[arg(short = 'g', long = "group")]
    group: String,
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Namespace of the topic and the consumer group
    #[arg(long, default_value = "")]
    namespace: String,
}

impl From<SkipBacklog> for ResetOffset {
    fn from(SkipBacklog { group, topic, namespace }: SkipBacklog) -> Self {
        let (target, timestamp) = (Target::default(), Some(TimeArgument::Now));
        Self { target, group, topic, namespace, timestamp, queue: None, offset: None, broker_group: None }
    }
}

pub(crate) async fn run(options: &GlobalOptions, arguments: ResetOffset) -> CliResult {
    let ResetOffset { namespace, topic, .. } = &arguments;
    let mut groups = options.broker_groups(arguments.broker_group.as_slice()).await?;
    if arguments.offset.is_some() {
        let only = only_broker_group(&groups, namespace, topic).await?;
        groups = groups.select(&[only])?;
    }
    if let Some(time) = arguments.timestamp {
        eprintln!("resetting to {time}");
        if matches!(time, TimeArgument::Millis(millis) if millis > SystemClock::wall_now_ms()) {
            output::warning("that time is in the future, so the offsets move to the end of the queues");
        }
    }
    let to =
        arguments.timestamp.map(|time| To::StoreTime(time.as_millis())).or(arguments.offset.map(To::Offset));
    let reset = async |admin: &Admin, group| {
        let request = ResetOffsetRequest {
            group,
            namespace: namespace.clone(),
            topic: topic.clone(),
            subscription_group: arguments.group.clone(),
            queue: arguments.queue,
            to,
        };
        match admin.reset_offset_detailed(request).await {
            // A topic need not be in each broker group, but a consumer group must be reset wherever the topic is.
            Err(AdminError::NotFound(cause)) if cause.code() == Some(Code::ConsumerGroupNotFound as i32) => {
                Ok(Err(cause))
            }
            result => result.map(Ok),
        }
    };
    let survey = groups.ask(reset).await.for_topic(&groups.admin, namespace, topic).await;
    let (mut rows, mut values, mut unknown_group) = (Vec::new(), Vec::new(), None);
    let (mut unfenced, mut subscribed) = (BTreeSet::new(), false);
    for (broker_group, result) in survey.found {
        if let Err(cause) = &result {
            unknown_group = Some(CliError::not_found(format!("not reset in {broker_group}: {cause}")));
        }
        let response = result.unwrap_or_default();
        subscribed |= response.subscribed;
        unfenced.extend(response.unfenced_consumers);
        for reset in response.queues {
            values.push(json!({
                "broker_group": broker_group, "queue": reset.queue, "before": reset.before, "after": reset.after,
            }));
            let before = reset.before.map_or_else(|| "-".to_owned(), |before| before.to_string());
            rows.push(vec![broker_group.clone(), reset.queue.to_string(), before, reset.after.to_string()]);
        }
    }
    let unknown_topic = survey.not_found.filter(|_| rows.is_empty()).map(CliError::from);
    if options.json {
        output::json(&json!(values))?;
    } else if !rows.is_empty() {
        output::table(&["BROKER GROUP", "QUEUE", "BEFORE", "AFTER"], rows)?;
    }
    warn_of_consumers(&arguments, subscribed, &unfenced);
    survey.gaps.check("the reset is incomplete: no result from")?;
    unknown_group.or(unknown_topic).map_or(Ok(()), Err)
}

/// Warns of the consumers that the reset may have missed, or that can undo it.
fn warn_of_consumers(
    ResetOffset { group, topic, .. }: &ResetOffset,
    subscribed: bool,
    unfenced: &BTreeSet<String>,
) {
    if subscribed {
        output::warning(format!(
            "the reset has subscribed {group} to {topic}. If its consumers broadcast, it has not reached them: run \
             `mqadmin group unsubscribe`, and repeat it while they run"
        ));
    }
    for consumer in unfenced {
        output::warning(format!(
            "pull consumer {} keeps its own position and can undo the reset; stop it and repeat the command, or make it seek",
            printable::text(consumer)
        ));
    }
}
