//! `resetOffsetByTime`: resets a consumer group's offsets in a topic.

use clap::Args;
use mq_client::admin::AdminError;
use mq_protocol::cluster::ResetOffsetRequest;
use mq_protocol::cluster::reset_offset_request::To;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::rocketmq::Target;
use crate::time::TimeArgument;
use crate::topics::broker_groups;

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
    #[arg(short = 's', long = "timestamp", value_parser = TimeArgument::parse_past, required_unless_present = "offset")]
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

pub(crate) async fn run(options: &GlobalOptions, arguments: ResetOffset) -> CliResult {
    let admin = options.admin()?;
    let named: Vec<String> = arguments.broker_group.into_iter().collect();
    if let Some(time) = arguments.timestamp {
        eprintln!("resetting to {time}");
    }
    let to =
        arguments.timestamp.map(|time| To::StoreTime(time.as_millis())).or(arguments.offset.map(To::Offset));
    let (mut rows, mut values, mut failed, mut missing) = (Vec::new(), Vec::new(), None, None);
    for broker_group in broker_groups(&admin, &named).await? {
        let request = ResetOffsetRequest {
            group: broker_group.clone(),
            namespace: arguments.namespace.clone(),
            topic: arguments.topic.clone(),
            subscription_group: arguments.group.clone(),
            queue: arguments.queue,
            to,
        };
        match admin.reset_offset(request).await {
            Ok(queues) => {
                for reset in queues {
                    values.push(json!({
                        "broker_group": broker_group, "queue": reset.queue, "before": reset.before, "after": reset.after,
                    }));
                    let before = reset.before.map_or_else(|| "-".to_owned(), |before| before.to_string());
                    rows.push(vec![
                        broker_group.clone(),
                        reset.queue.to_string(),
                        before,
                        reset.after.to_string(),
                    ]);
                }
            }
            // A topic need not be in each broker group.
            Err(error @ AdminError::NotFound(_)) => missing = Some(error),
            Err(error) => {
                eprintln!("{broker_group}: {error}");
                failed = Some(error);
            }
        }
    }
    let not_found = missing.filter(|_| rows.is_empty());
    if options.json {
        output::json(&json!(values))?;
    } else if !rows.is_empty() {
        output::table(&["BROKER GROUP", "QUEUE", "BEFORE", "AFTER"], rows)?;
    }
    failed.or(not_found).map_or(Ok(()), |error| Err(CliError::from(error)))
}
