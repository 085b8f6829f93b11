//! `sendMessage`: sends one message and shows where it was stored.

use clap::Args;
use mq_client::Message;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct SendMessage {
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Namespace of the topic
    #[arg(long, default_value = "")]
    namespace: String,
    /// Message body
    #[arg(short = 'p', long, allow_hyphen_values = true)]
    body: String,
    /// Keys, separated by spaces
    #[arg(short = 'k', long = "key")]
    keys: Option<String>,
    /// Tag; also -c after the command name
    #[arg(long = "tags")]
    tag: Option<String>,
    /// Message group, which a FIFO topic requires
    #[arg(long, conflicts_with = "broker_group")]
    message_group: Option<String>,
    /// Broker group to send to
    #[arg(short = 'b', long = "brokerName", alias = "broker-group")]
    broker_group: Option<String>,
    /// Queue to send to; the first by default
    #[arg(short = 'i', long = "qid", requires = "broker_group")]
    queue: Option<u32>,
}

pub(super) async fn run(options: &GlobalOptions, arguments: SendMessage) -> CliResult {
    let SendMessage { topic, namespace, body, keys, tag, message_group, broker_group, queue } = arguments;
    let producer = options.producer()?.timeout(options.message_timeout()).build()?;
    let mut message = Message::new(topic.clone(), body).namespace(namespace.clone());
    message = keys.iter().flat_map(|keys| keys.split_whitespace()).fold(message, Message::key);
    message = tag.into_iter().fold(message, Message::tag);
    message = message_group.into_iter().fold(message, Message::message_group);
    if let Some(broker_group) = broker_group {
        let (all, id) = (producer.queues_in(&namespace, &topic).await?, queue.unwrap_or_default());
        let found = all.iter().find(|queue| queue.broker_group == broker_group && queue.id == id);
        let missing =
            || CliError::not_found(format!("topic {topic} has no write queue {id} in {broker_group}"));
        message = message.queue(found.ok_or_else(missing)?);
    }
    let receipt = producer.send(message).await?;
    if options.json {
        return output::json(&json!({
            "message_id": receipt.message_id, "topic": receipt.topic, "broker_group": receipt.broker_group,
            "queue": receipt.queue, "offset": receipt.offset,
        }));
    }
    let queue = receipt.queue.map_or_else(|| "-".to_owned(), |queue| queue.to_string());
    let row = vec![
        receipt.broker_group,
        queue,
        receipt.offset.to_string(),
        "SEND_OK".to_owned(),
        receipt.message_id,
    ];
    output::table(&["BROKER GROUP", "QUEUE", "OFFSET", "RESULT", "MESSAGE ID"], vec![row])
}
