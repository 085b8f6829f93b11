//! Topic types in commands and routes: the number of the one accepted [`MessageType`], or [`MIXED`].

use crate::v2::MessageType;

/// Accepts NORMAL, FIFO, DELAY and TRANSACTION messages. The value leaves room for new protocol types.
pub const MIXED: u32 = 1_000;

fn single(topic_type: u32) -> Option<MessageType> {
    let known = MessageType::try_from(i32::try_from(topic_type).ok()?).ok();
    known.filter(|known| *known != MessageType::Unspecified)
}

/// Returns whether this is a valid topic type.
#[must_use]
pub fn is_known(topic_type: u32) -> bool {
    topic_type == MIXED || single(topic_type).is_some()
}

/// Returns the accepted message types, never empty: an unset type means NORMAL.
pub fn accepted(topic_type: u32) -> impl Iterator<Item = MessageType> {
    let more = [MessageType::Fifo, MessageType::Delay, MessageType::Transaction];
    let first = single(topic_type).unwrap_or(MessageType::Normal);
    std::iter::once(first).chain(more.into_iter().filter(move |_| topic_type == MIXED))
}

/// Returns whether the topic accepts FIFO messages, whose order depends on its queues and broker groups.
#[must_use]
pub fn takes_fifo(topic_type: u32) -> bool {
    accepted(topic_type).any(|accepted| accepted == MessageType::Fifo)
}

/// Returns the type's name in RocketMQ's `message.type` attribute.
#[must_use]
pub fn name(topic_type: u32) -> &'static str {
    if topic_type == MIXED { "MIXED" } else { single(topic_type).unwrap_or_default().as_str_name() }
}

/// Parses a type name, ignoring case.
#[must_use]
pub fn parse(name: &str) -> Option<u32> {
    match name.to_ascii_uppercase().as_str() {
        "MIXED" => Some(MIXED),
        name => MessageType::from_str_name(name).map(|known| known as u32).filter(|number| is_known(*number)),
    }
}
