//! The type of a topic, as commands and routes have it: the number of the one [`MessageType`] that it takes, or [`MIXED`].

use crate::v2::MessageType;

/// Takes NORMAL, FIFO, DELAY and TRANSACTION messages. Far from the protocol's own numbers, which may become more.
pub const MIXED: u32 = 1_000;

fn single(topic_type: u32) -> Option<MessageType> {
    let known = MessageType::try_from(i32::try_from(topic_type).ok()?).ok();
    known.filter(|known| *known != MessageType::Unspecified)
}

/// Whether a topic may be given this type.
#[must_use]
pub fn is_known(topic_type: u32) -> bool {
    topic_type == MIXED || single(topic_type).is_some()
}

/// The messages that a topic takes, never none: one without a type is a NORMAL topic.
pub fn accepted(topic_type: u32) -> impl Iterator<Item = MessageType> {
    let more = [MessageType::Fifo, MessageType::Delay, MessageType::Transaction];
    let first = single(topic_type).unwrap_or(MessageType::Normal);
    std::iter::once(first).chain(more.into_iter().filter(move |_| topic_type == MIXED))
}

/// Whether it takes messages with a message group, whose order depends on its queues and broker groups.
#[must_use]
pub fn takes_fifo(topic_type: u32) -> bool {
    accepted(topic_type).any(|accepted| accepted == MessageType::Fifo)
}

/// Its name, as RocketMQ's attribute `message.type` has it.
#[must_use]
pub fn name(topic_type: u32) -> &'static str {
    if topic_type == MIXED { "MIXED" } else { single(topic_type).unwrap_or_default().as_str_name() }
}

/// The type of that name, in any case.
#[must_use]
pub fn parse(name: &str) -> Option<u32> {
    match name.to_ascii_uppercase().as_str() {
        "MIXED" => Some(MIXED),
        name => MessageType::from_str_name(name).map(|known| known as u32).filter(|number| is_known(*number)),
    }
}
