//! Combines the definitions of one name. RocketMQ's brokers each have their own settings, which often differ.

use std::collections::BTreeMap;
use std::fmt::Display;

use mq_protocol::internal::topic_retention::RESERVE_TIME;

use super::rocketmq::QueueSettings;
use super::{ConsumerGroup, Exclusion, Item, Layout, Note, Settings, Topic, backoff};

/// Merges two different definitions, or returns `None` if they contradict each other.
type Merge<T> = fn(T, T, &mut Vec<Note>) -> Option<T>;

/// Sorts the items, and leaves one of each name.
pub(super) fn by_name<T: PartialEq>(items: Vec<Item<T>>, merge: Merge<T>) -> Vec<Item<T>> {
    let mut merged = BTreeMap::<_, Item<T>>::new();
    for mut item in items {
        if let Some(Item { definition, mut notes, .. }) = merged.remove(&item.name) {
            item.notes.retain(|note| !notes.contains(note));
            notes.append(&mut item.notes);
            let definition = match (definition, item.definition) {
                (Err(skipped @ Exclusion::Skipped(_)), _) | (_, Err(skipped @ Exclusion::Skipped(_))) => {
                    Err(skipped)
                }
                (Err(invalid), _) | (_, Err(invalid)) => Err(invalid),
                (Ok(first), Ok(second)) if first == second => Ok(first),
                (Ok(first), Ok(second)) => merge(first, second, &mut notes)
                    .ok_or_else(|| "it is defined twice, with different settings".to_owned().into()),
            };
            item = Item { name: item.name, definition, notes };
        }
        merged.insert(item.name.clone(), item);
    }
    merged.into_values().collect()
}

/// Gives a topic the most queues, all permissions and the longest retention.
pub(super) fn topics(first: Topic, second: Topic, notes: &mut Vec<Note>) -> Option<Topic> {
    let (Layout::PerBroker(a), Layout::PerBroker(b)) = (first.layout, second.layout) else { return None };
    if first.message_type.zip(second.message_type).is_some_and(|(a, b)| a != b) {
        return None;
    }
    let layout = Layout::PerBroker(QueueSettings {
        read: choose("readQueueNums", [a.read, b.read], u32::max, notes),
        write: choose("writeQueueNums", [a.write, b.write], u32::max, notes),
        perm: choose("perm", [a.perm, b.perm], |a, b| a | b, notes),
    });
    // The brokers' default may be longer than any other.
    let retention_s = match (first.retention_s, second.retention_s) {
        (a, b) if a == b => a,
        (Some(a @ 1..), Some(b @ 1..)) => {
            notes.push(Note::Adjusted(format!("the files differ in {RESERVE_TIME}, so it gets the longest")));
            Some(a.max(b))
        }
        _ => {
            notes.push(Note::Adjusted(format!(
                "{RESERVE_TIME} is not imported, because not every file sets it"
            )));
            None
        }
    };
    Some(Topic { message_type: first.message_type.or(second.message_type), retention_s, layout })
}

/// Gives a consumer group the most attempts, all that one broker allows, and order if one broker keeps it.
pub(super) fn consumer_groups(
    first: ConsumerGroup,
    second: ConsumerGroup,
    notes: &mut Vec<Note>,
) -> Option<ConsumerGroup> {
    let (ConsumerGroup::Everywhere(a), ConsumerGroup::Everywhere(b)) = (first, second) else { return None };
    let retries = [&a, &b].map(|settings| settings.max_attempts.map(|attempts| attempts - 1));
    let max_attempts = choose("retryMaxTimes", retries, u32::max, notes).map(|retries| retries + 1);
    let ordered = choose("consumeMessageOrderly", [a.ordered, b.ordered], bool::max, notes);
    let consume_enabled = choose("consumeEnable", [a.consume_enabled, b.consume_enabled], bool::max, notes);
    let broadcast_enabled =
        choose("consumeBroadcastEnable", [a.broadcast_enabled, b.broadcast_enabled], bool::max, notes);
    if (&a.retry_pauses_ms, a.exponential) != (&b.retry_pauses_ms, b.exponential) {
        let text = "the files differ in groupRetryPolicy, so it gets the first that is not the default";
        notes.push(Note::Adjusted(text.to_owned()));
    }
    let has_own_backoff = a.exponential.is_some()
        || !(a.retry_pauses_ms.is_empty() || a.retry_pauses_ms == backoff::DEFAULT_MS);
    let rest = if has_own_backoff { a } else { b };
    Some(ConsumerGroup::Everywhere(Settings {
        ordered,
        max_attempts,
        consume_enabled,
        broadcast_enabled,
        ..rest
    }))
}

/// Returns the value of a setting. If the files give two, `rule` decides and a note says so.
fn choose<T: Copy + PartialEq + Display>(
    key: &str,
    values: [Option<T>; 2],
    rule: fn(T, T) -> T,
    notes: &mut Vec<Note>,
) -> Option<T> {
    match values {
        [Some(a), Some(b)] if a != b => {
            let chosen = rule(a, b);
            notes.push(Note::Adjusted(format!("the files differ in {key}: {a} and {b} become {chosen}")));
            Some(chosen)
        }
        [a, b] => a.or(b),
    }
}
