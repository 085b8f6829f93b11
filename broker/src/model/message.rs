//! Reads the system properties of a message.

use std::time::Duration;

use mq_protocol::message::Record;
use mq_protocol::message::properties::{self, name};

use super::{Delivery, Message, MessageType};

/// A remoting client retries a send within this time.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(10);

/// Returns the delay in milliseconds of one of RocketMQ's levels, 1 to 18. A higher level means the last.
pub(crate) fn delay_of_level(level: u64) -> u64 {
    const SECONDS: [u64; 18] =
        [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200];
    SECONDS[level.clamp(1, 18) as usize - 1] * 1_000
}

/// Returns the value of a property.
pub(crate) fn property<'a>(message: &'a Message, key: &str) -> Option<&'a str> {
    properties::find(&message.properties, key)
}

/// Returns whether a remoting producer sent the message. Only their records have a request id.
pub(crate) fn is_from_remoting(delivery: &Delivery) -> bool {
    Record::parse(&delivery.record).is_ok_and(|record| record.prepared_offset != 0)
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
