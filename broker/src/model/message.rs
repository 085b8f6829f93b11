//! Reads the system properties of a message.

use mq_protocol::message::Record;
use mq_protocol::message::properties::{self, name};
pub(crate) use mq_protocol::plan::is_derived;

use super::{Delivery, Message, MessageType};

/// Returns the value of a property.
pub(crate) fn property<'a>(message: &'a Message, key: &str) -> Option<&'a str> {
    properties::find(&message.properties, key)
}

/// Returns the retry count that a remoting consumer stored in its copy of a message, unless a redrive has replaced it.
pub(crate) fn reconsume_times(record: &Record<'_>, overlay: &[u8]) -> i32 {
    let replaced = properties::find(overlay, name::RECONSUME_TIME);
    replaced.and_then(|count| count.parse().ok()).unwrap_or(record.reconsume_times)
}

/// Returns the topic that a message was first sent to, with its namespace. A pointer leads to the original record, and
/// a remoting consumer's copy names the topic in a property.
pub(crate) fn origin_topic(record: &Record<'_>) -> String {
    let keys = [name::DLQ_ORIGIN_TOPIC, name::RETRY_TOPIC].into_iter();
    let named =
        keys.filter(|_| is_derived(record.topic)).find_map(|key| properties::find(record.properties, key));
    named.unwrap_or(record.topic).to_owned()
}

/// Returns whether a remoting producer sent the message. Only their records have a request id.
pub(crate) fn is_from_remoting(delivery: &Delivery) -> bool {
    Record::parse(&delivery.record).is_ok_and(|record| is_remoting_record(&record))
}

/// Like [`is_from_remoting`].
pub(crate) fn is_remoting_record(record: &Record<'_>) -> bool {
    record.prepared_offset != 0
}

/// Returns the type that the properties imply, with RocketMQ's precedence.
pub(crate) fn content_type(message: &Message) -> MessageType {
    let types = [
        (name::TRAN_MSG, MessageType::Transaction),
        (name::TIMER_DELIVER_MS, MessageType::Delay),
        (name::SHARDING_KEY, MessageType::Fifo),
        (name::PRIORITY, MessageType::Priority),
        (name::LITE_TOPIC, MessageType::Lite),
    ];
    let found = types.into_iter().find(|(key, _)| property(message, key).is_some());
    found.map_or(MessageType::Normal, |(_, message_type)| message_type)
}
