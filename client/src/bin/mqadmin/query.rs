//! `queryMsgByKey` and `queryMsgById`: message lookup.

use std::ops::RangeInclusive;

use clap::Args;
use mq_client::admin::Admin;
use mq_client::admin::cluster::{BrokerGroups, Gaps};
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{FindMessagesRequest, FoundMessage, QueueRecord};
use mq_protocol::message::id::offset_of_message_id;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::time::TimeArgument;
use crate::{output, printable, queues};

/// The brokers to search.
#[derive(Debug, Args)]
pub(crate) struct Scope {
    /// Broker group; all by default
    #[arg(long = "brokerName", alias = "broker-group", default_value = "")]
    broker_group: String,
    /// Search the local state of the member with this API address, instead of asking the leader
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) local: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct QueryByKey {
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
    /// Message key
    #[arg(short = 'k', long = "msgKey")]
    key: String,
    /// Earliest store time, inclusive; same formats as `resetOffsetByTime -s`
    #[arg(short = 'b', long = "beginTimestamp", value_parser = TimeArgument::parse)]
    begin: Option<TimeArgument>,
    /// Latest store time, inclusive; unlimited by default or if 0
    #[arg(short = 'e', long = "endTimestamp", value_parser = TimeArgument::parse)]
    end: Option<TimeArgument>,
    /// Maximum number of messages, 1 to 64
    #[arg(short = 'm', long = "maxNum", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=64))]
    max: u32,
    #[command(flatten)]
    pub(crate) scope: Scope,
}

#[derive(Debug, Args)]
pub(crate) struct QueryById {
    /// Message id or offset id; hexadecimal ids may be separated by commas
    #[arg(short = 'i', long = "msgId")]
    id: String,
    /// Topic name; required unless the id is an offset id
    #[arg(short = 't', long = "topic")]
    topic: Option<String>,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
    #[command(flatten)]
    pub(crate) scope: Scope,
}

#[derive(Debug, Args)]
pub(crate) struct QueryByUniqueKey {
    #[command(flatten)]
    pub(crate) query: QueryById,
    /// Earliest store time, inclusive; same formats as `resetOffsetByTime -s`
    #[arg(short = 's', long = "startTime", value_parser = TimeArgument::parse_past)]
    begin: Option<TimeArgument>,
    /// Latest store time, inclusive
    #[arg(short = 'e', long = "endTime", value_parser = TimeArgument::parse)]
    end: Option<TimeArgument>,
}

/// A message with its broker group.
type Located = (String, FoundMessage);

/// The result of a search.
struct Matches {
    /// Newest first.
    found: Vec<Located>,
    more: bool,
    gaps: Gaps,
}

/// Searches each broker group.
async fn find(options: &GlobalOptions, scope: &Scope, request: &FindMessagesRequest) -> CliResult<Matches> {
    let named = Vec::from_iter(Some(scope.broker_group.clone()).filter(|name| !name.is_empty()));
    let groups = match &scope.local {
        Some(address) => BrokerGroups::hosted_by(options.admin()?, address, &named).await?,
        None => options.broker_groups(&named).await?,
    };
    let search = async |admin: &Admin, group| {
        let request = FindMessagesRequest { group, ..request.clone() };
        match &scope.local {
            Some(address) => admin.find_messages_at(address, request).await,
            None => admin.find_messages(request).await,
        }
    };
    let mut survey = groups.ask(search).await;
    if !request.topic.is_empty() {
        survey = survey.for_topic(&groups.admin, &request.namespace, &request.topic).await;
    }
    let survey = survey.require_any()?;
    if survey.found.is_empty() {
        let searched = groups.names().join(", ");
        return Err(CliError::not_found(format!("topic {} does not exist in {searched}", request.topic)));
    }
    let (mut found, mut more) = (Vec::new(), false);
    for (group, response) in survey.found {
        more |= response.more;
        found.extend(response.messages.into_iter().map(|message| (group.clone(), message)));
    }
    found.sort_by_key(|(_, message)| std::cmp::Reverse(store_time(message)));
    Ok(Matches { found, more, gaps: survey.gaps })
}

fn store_time(message: &FoundMessage) -> u64 {
    message.record.as_ref().map_or(0, |record| record.store_time)
}

fn as_json((group, message): &Located) -> serde_json::Value {
    let mut value =
        queues::as_json(&message.topic, message.queue, &message.record.clone().unwrap_or_default());
    value["broker_group"] = json!(group);
    value
}

pub(crate) async fn by_key(options: &GlobalOptions, arguments: QueryByKey) -> CliResult {
    let begin = arguments.begin.unwrap_or(TimeArgument::Millis(0));
    let end = arguments.end.filter(|end| end.as_millis() != 0).unwrap_or(TimeArgument::Now);
    if begin.as_millis() > end.as_millis() {
        return Err(CliError::usage(format!("-b {begin} is after -e {end}")));
    }
    if arguments.begin.is_some() || arguments.end.is_some() {
        eprintln!("searching from {begin} to {end}");
    }
    let request = FindMessagesRequest {
        namespace: arguments.namespace,
        topic: arguments.topic,
        by: Some(By::Key(arguments.key)),
        begin_ms: begin.as_millis(),
        end_ms: arguments.end.map_or(0, TimeArgument::as_millis),
        max: arguments.max,
        ..FindMessagesRequest::default()
    };
    let Matches { mut found, more, gaps } = find(options, &arguments.scope, &request).await?;
    let more = more || found.len() > arguments.max as usize;
    found.truncate(arguments.max as usize);
    if options.json {
        output::json(&json!({ "messages": found.iter().map(as_json).collect::<Vec<_>>(), "more": more }))?;
        return output::check_complete(&gaps);
    }
    let rows = found.iter().map(|(group, message)| {
        let QueueRecord { offset, log_offset, store_time, message_id, .. } =
            message.record.clone().unwrap_or_default();
        let numbers = [u64::from(message.queue), offset, log_offset];
        [printable::text(message_id), group.clone()]
            .into_iter()
            .chain(numbers.map(|number| number.to_string()))
            .chain([printable::time(store_time)])
            .collect()
    });
    let heading = ["MESSAGE ID", "BROKER GROUP", "QUEUE", "OFFSET", "LOG OFFSET", "STORED"];
    output::table(&heading, rows.collect())?;
    if more {
        output::line(format!("Showing the newest {} matches; more exist.", found.len()))?;
    }
    output::check_complete(&gaps)
}

pub(crate) async fn by_id(options: &GlobalOptions, query: QueryById) -> CliResult {
    by_unique_key(options, QueryByUniqueKey { query, begin: None, end: None }).await
}

pub(crate) async fn by_unique_key(options: &GlobalOptions, arguments: QueryByUniqueKey) -> CliResult {
    let QueryByUniqueKey { query, begin, end } = arguments;
    let (begin, end) = (begin.unwrap_or(TimeArgument::Millis(0)), end.unwrap_or(TimeArgument::Now));
    if begin.as_millis() > end.as_millis() {
        return Err(CliError::usage(format!("-s {begin} is after -e {end}")));
    }
    // An id that a client chose may itself contain a comma.
    let listed: Vec<_> = query.id.split(',').map(str::trim).collect();
    let is_list = listed.iter().all(|id| id.len() >= 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let mut errors = Vec::new();
    for id in if is_list { listed } else { vec![query.id.as_str()] } {
        errors.extend(show_by_id(options, &query, id, begin.as_millis()..=end.as_millis()).await.err());
    }
    errors.into_iter().reduce(|first, next| first.with_note(&next.to_string())).map_or(Ok(()), Err)
}

async fn show_by_id(
    options: &GlobalOptions,
    arguments: &QueryById,
    id: &str,
    stored: RangeInclusive<u64>,
) -> CliResult {
    if arguments.topic.is_none() && !arguments.namespace.is_empty() {
        output::warning("--namespace has no effect without --topic");
    }
    let offset = offset_of_message_id(id);
    let by = match (&arguments.topic, offset) {
        (Some(_), _) => By::MessageId(id.to_owned()),
        (None, Some(offset)) => By::LogOffset(offset),
        (None, None) => {
            let text =
                "not an offset id (32 or 56 hexadecimal digits); specify --topic to search by message id";
            return Err(CliError::usage(format!("message id {id}: {text}")));
        }
    };
    let request = FindMessagesRequest {
        namespace: arguments.namespace.clone(),
        topic: arguments.topic.clone().unwrap_or_default(),
        by: Some(by),
        ..FindMessagesRequest::default()
    };
    let Matches { mut found, gaps, .. } = find(options, &arguments.scope, &request).await?;
    // RocketMQ requires the topic for an offset id too.
    if found.is_empty()
        && let (Some(topic), Some(offset)) = (&arguments.topic, offset)
    {
        let by_offset = FindMessagesRequest { by: Some(By::LogOffset(offset)), ..request.clone() };
        found = find(options, &arguments.scope, &by_offset).await?.found;
        found.retain(|(_, message)| message.topic == *topic && message.namespace == request.namespace);
    }
    found.retain(|(_, message)| stored.contains(&store_time(message)));
    if found.is_empty() {
        gaps.check(&format!("message {id} was not found, but there is no result from"))?;
        return Err(CliError::not_found(format!("message {id} not found")));
    }
    if options.json {
        output::json(&found.iter().map(as_json).collect())?;
        return output::check_complete(&gaps);
    }
    for (group, message) in &found {
        output::line(format!("broker group {group}"))?;
        queues::show(options, &message.topic, message.queue, &message.record.clone().unwrap_or_default())?;
    }
    output::check_complete(&gaps)
}
