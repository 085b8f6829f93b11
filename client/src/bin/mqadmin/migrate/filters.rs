//! Finds the first message that a consumer group still needs. A lite pull consumer commits no offset for the messages that its
//! filter rejects, so its committed offset can stay behind for good. Other consumers pass them only when a long poll ends.

use std::collections::BTreeMap;
use std::ops::Range;

use mq_protocol::message::Record;
use mq_protocol::message::properties::{find, name};
use mq_protocol::sql::Expression;
use parking_lot::Mutex;

use super::consumers::Subscription;
use super::rocketmq::{Master, RocketMq};
use crate::error::CliResult;

/// The reads of one queue in a round. The next round continues after them.
const READS_MAX: usize = 200;

enum Filter<'a> {
    Tags(&'a str),
    Sql(Expression),
}

impl<'a> Filter<'a> {
    /// Returns `None` if the subscription matches every message, or cannot be evaluated.
    fn of(subscription: &'a Subscription) -> Option<Self> {
        let text = subscription.sub_string.as_deref()?.trim();
        match subscription.expression_type.as_deref() {
            _ if subscription.class_filter_mode => None,
            Some("SQL92") => Expression::parse(text).ok().map(Self::Sql),
            _ => {
                (tags(text).next().is_some() && tags(text).all(|tag| tag != "*")).then_some(Self::Tags(text))
            }
        }
    }

    fn matches(&self, properties: &[u8]) -> bool {
        match self {
            Self::Tags(text) => {
                find(properties, name::TAGS).is_some_and(|own| tags(text).any(|tag| tag == own))
            }
            Self::Sql(expression) => expression.matches(&|key| find(properties, key)),
        }
    }
}

fn tags(text: &str) -> impl Iterator<Item = &str> {
    text.split("||").map(str::trim).filter(|tag| !tag.is_empty())
}

/// The master, topic, queue and filter.
type Key = (String, String, u32, Option<String>);

/// The offsets that earlier rounds have found to be rejected.
#[derive(Default)]
pub(super) struct Filters(Mutex<BTreeMap<Key, Range<u64>>>);

impl Filters {
    /// Forgets everything, because a master that was down may have truncated its log.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Like [`Self::next_needed`], for any of several groups.
    pub(super) async fn first_needed(
        &self,
        old: &RocketMq,
        master: &Master,
        queue: (&str, u32),
        groups: &[&str],
        stored: &Range<u64>,
    ) -> CliResult<u64> {
        let mut first = stored.end;
        for group in groups {
            first = first.min(self.next_needed(old, master, queue, group, stored).await?);
        }
        Ok(first)
    }

    /// Returns the first of the `stored` offsets that a group has not consumed and may want, or their end. Only the filter of a
    /// running group is known.
    pub(super) async fn next_needed(
        &self,
        old: &RocketMq,
        master: &Master,
        (topic, queue): (&str, u32),
        group: &str,
        stored: &Range<u64>,
    ) -> CliResult<u64> {
        let start = master.committed(group, topic, queue).unwrap_or(0).clamp(stored.start, stored.end);
        if start == stored.end {
            return Ok(start);
        }
        let members = old.connected().await?.get(group);
        let Some(subscription) = members.and_then(|members| members.subscription_table.get(topic)) else {
            return Ok(start);
        };
        let Some(filter) = Filter::of(subscription) else { return Ok(start) };
        let key = (master.name.clone(), topic.to_owned(), queue, subscription.sub_string.clone());
        let known = self.0.lock().get(&key).filter(|known| known.contains(&start)).cloned();
        let mut rejected = known.unwrap_or(start..start);
        let tags = if let Filter::Tags(text) = filter { text } else { "*" };
        let wanted = |record: &Record<'_>| filter.matches(record.properties).then_some(record.queue_offset);
        for _ in 0..READS_MAX {
            if rejected.end >= stored.end {
                break;
            }
            let (found, next) = master.pull_tags((topic, queue), rejected.end, tags, wanted).await?;
            let first = found.into_iter().flatten().next();
            rejected.end = first.unwrap_or(next);
            if first.is_some() {
                break;
            }
        }
        self.0.lock().insert(key, rejected.clone());
        Ok(rejected.end.min(stored.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_filter_that_is_understood_rejects_messages() {
        let accepts = |kind: &str, text: &str, properties: &str| {
            let (sub_string, expression_type) = (Some(text.to_owned()), Some(kind.to_owned()));
            let subscription = Subscription { class_filter_mode: false, sub_string, expression_type };
            Filter::of(&subscription).is_none_or(|filter| filter.matches(properties.as_bytes()))
        };
        let (paid, hash_twin) = ("TAGS\u{1}paid\u{2}amount\u{1}7\u{2}", "TAGS\u{1}BB\u{2}");
        assert!(accepts("TAG", "new || paid", paid) && accepts("SQL92", "amount > 5", paid));
        assert!(
            !accepts("TAG", "Aa", hash_twin)
                && !accepts("TAG", "paid", "")
                && !accepts("SQL92", "amount > 9", paid)
        );
        for (kind, text) in [("TAG", "*"), ("TAG", " "), ("TAG", "||"), ("SQL92", "amount >")] {
            assert!(accepts(kind, text, paid), "{text}");
        }
    }
}
