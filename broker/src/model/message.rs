//! Reads the system properties of a message.

use mq_protocol::message::properties::{self, name};

use super::{Message, MessageType};

/// Returns the value of a property.
pub(crate) fn property<'a>(message: &'a Message, key: &str) -> Option<&'a str> {
    properties::find(&message.properties, key)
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
