//! What keeps a broker group from being retired.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use mq_protocol::cluster::{ListDeadLettersRequest, ListDeadLettersResponse, TopicBacklog};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_protocol::plan::{Contents, Inventory, Name, display};

use super::editor::is_placed_on;
use crate::admin::{Admin, AdminError};

/// The backlog of one broker group.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub topics: BTreeMap<Name, TopicBacklog>,
    /// The consumer groups that have progress in each topic in other broker groups.
    consumers: BTreeMap<Name, BTreeSet<Name>>,
}

impl Backlog {
    pub(super) async fn read(admin: &Admin, group: &str, others: &Inventory) -> Result<Self, AdminError> {
        let elsewhere = try_join_all(others.groups.keys().map(|other| admin.backlog(other))).await?;
        let mut backlog = Self::default();
        backlog.add_consumers(elsewhere.iter().flatten());
        backlog.set_topics(read_backlog(admin, group).await?);
        Ok(backlog)
    }

    fn add_consumers<'a>(&mut self, topics: impl Iterator<Item = &'a TopicBacklog>) {
        for topic in topics {
            let consumers =
                topic.consumers.iter().map(|consumer| (consumer.namespace.clone(), consumer.name.clone()));
            self.consumers
                .entry((topic.namespace.clone(), topic.name.clone()))
                .or_default()
                .extend(consumers);
        }
    }

    pub(super) fn set_topics(&mut self, topics: Vec<TopicBacklog>) {
        self.topics =
            topics.into_iter().map(|topic| ((topic.namespace.clone(), topic.name.clone()), topic)).collect();
    }

    /// Returns how many of a topic's stored messages each of its consumer groups has yet to acknowledge.
    fn by_consumer(&self, name: &Name, topic: &TopicBacklog) -> BTreeMap<Name, u64> {
        let elsewhere =
            self.consumers.get(name).into_iter().flatten().map(|consumer| (consumer.clone(), topic.stored));
        let here = topic.consumers.iter().map(|c| ((c.namespace.clone(), c.name.clone()), c.messages));
        elsewhere.chain(here).collect()
    }

    /// Returns the backlog of a topic's slowest consumer group, or all its messages if it has none.
    pub(super) fn unconsumed(&self, name: &Name) -> u64 {
        let Some(topic) = self.topics.get(name) else { return 0 };
        self.by_consumer(name, topic).into_values().max().unwrap_or(topic.stored)
    }

    /// Returns how many of a topic's stored messages all consumer groups have acknowledged.
    pub(super) fn consumed(&self, name: &Name) -> u64 {
        self.topics.get(name).map_or(0, |topic| topic.stored.saturating_sub(self.unconsumed(name)))
    }
}

/// Returns the number of messages that each of these broker groups has yet to deliver.
#[must_use]
pub fn backlog_totals(groups: Vec<Vec<TopicBacklog>>) -> Vec<u64> {
    let mut backlog = Backlog::default();
    backlog.add_consumers(groups.iter().flatten());
    let total = |topics| {
        backlog.set_topics(topics);
        backlog
            .topics
            .iter()
            .map(|(name, topic)| backlog.unconsumed(name) + topic.delayed + topic.open_transactions)
            .sum()
    };
    groups.into_iter().map(total).collect()
}

/// Returns the backlog of each topic in a broker group, without the dead letters that have been redriven.
pub async fn read_backlog(admin: &Admin, group: &str) -> Result<Vec<TopicBacklog>, AdminError> {
    let topics = admin.backlog(group).await?;
    let mut with_redriven = BTreeMap::new();
    for topic in &topics {
        if let Some(letters) = dead_letters(admin, group, topic).await?
            && letters.pending < topic.stored
        {
            with_redriven.insert((topic.namespace.clone(), topic.name.clone()), letters);
        }
    }
    if with_redriven.is_empty() {
        return Ok(topics);
    }
    // A letter that was redriven after the first read is in the backlog of its original topic by now.
    let mut topics = admin.backlog(group).await?;
    for topic in &mut topics {
        if let Some(before) = with_redriven.get(&(topic.namespace.clone(), topic.name.clone()))
            && let Some(after) = dead_letters(admin, group, topic).await?
        {
            exclude_redriven(topic, before, &after);
        }
    }
    Ok(topics)
}

/// Returns the counts of a dead-letter topic that has messages, if the broker provides them.
async fn dead_letters(
    admin: &Admin,
    group: &str,
    topic: &TopicBacklog,
) -> Result<Option<ListDeadLettersResponse>, AdminError> {
    let Some(owner) = topic.name.strip_prefix(DEAD_LETTER_PREFIX).filter(|_| topic.stored > 0) else {
        return Ok(None);
    };
    let request = ListDeadLettersRequest {
        group: group.to_owned(),
        namespace: topic.namespace.clone(),
        consumer_group: owner.to_owned(),
        max: 1,
        with_redriven: true,
        ..Default::default()
    };
    match admin.list_dead_letters(request).await {
        Err(error @ AdminError::Unavailable(_)) => Err(error),
        // Every letter counts if the consumer group is deleted, the user may not list them or the broker is too old.
        result => Ok(result.ok().filter(|letters| letters.end > 0)),
    }
}

/// Limits the backlog of a dead-letter topic to the letters that were pending at any time between two listings.
fn exclude_redriven(
    topic: &mut TopicBacklog,
    before: &ListDeadLettersResponse,
    after: &ListDeadLettersResponse,
) {
    let pending = after.pending.max(before.pending + after.end.saturating_sub(before.end));
    topic.stored = topic.stored.min(pending);
    for consumer in &mut topic.consumers {
        consumer.messages = consumer.messages.min(pending);
    }
}

/// One reason why a broker group is not drained.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Obstacle {
    /// A topic or consumer group.
    pub name: String,
    /// Why it remains.
    pub reason: String,
    /// The number of messages concerned, if any are.
    pub messages: Option<u64>,
}

/// Returns the obstacles to retiring `group`. `own` must be older than `backlog`: then nothing arrives unnoticed.
pub(super) fn obstacles(group: &str, own: &Contents, others: &Inventory, backlog: &Backlog) -> Vec<Obstacle> {
    let mut found = Vec::new();
    let mut add = |name: &Name, reason: &str, messages: Option<u64>| {
        if messages != Some(0) {
            found.push(Obstacle { name: display(name), reason: reason.to_owned(), messages });
        }
    };
    for (name, topic) in &backlog.topics {
        let consumers = backlog.by_consumer(name, topic);
        if consumers.is_empty() {
            add(name, "no consumer group has received from this topic", Some(topic.stored));
        }
        for (consumer, messages) in consumers {
            add(name, &format!("not consumed by {}", display(&consumer)), Some(messages));
        }
        add(name, "delayed", Some(topic.delayed));
        add(name, "in open transactions", Some(topic.open_transactions));
    }
    for (name, topic) in &own.topics {
        if topic.is_writable() {
            add(name, "still takes sends", None);
        }
        if others.topic(name).is_empty() {
            add(name, "topic exists in no other broker group", None);
        }
    }
    for name in others.topic_names().into_iter().filter(|name| is_placed_on(others, name, group)) {
        add(name, "its message groups have not moved", None);
    }
    for name in own.consumer_groups.keys() {
        if !others.groups.values().any(|other| other.consumer_groups.contains_key(name)) {
            add(name, "consumer group exists in no other broker group", None);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::ConsumerBacklog;

    use super::*;

    fn topic(name: &str, stored: u64, consumers: &[(&str, u64)]) -> TopicBacklog {
        let consumer = |&(name, messages): &(&str, u64)| ConsumerBacklog {
            name: name.to_owned(),
            messages,
            ..ConsumerBacklog::default()
        };
        let consumers = consumers.iter().map(consumer).collect();
        TopicBacklog { name: name.to_owned(), stored, consumers, ..TopicBacklog::default() }
    }

    #[test]
    fn only_pending_dead_letters_count() {
        let count = |listings: [(u64, u64); 2]| {
            let [before, after] =
                listings.map(|(pending, end)| ListDeadLettersResponse { pending, end, ..Default::default() });
            let mut letters = topic("%DLQ%g", 5, &[("audit", 1)]);
            exclude_redriven(&mut letters, &before, &after);
            (letters.stored, letters.consumers[0].messages)
        };
        assert_eq!(count([(0, 5), (0, 5)]), (0, 0));
        assert_eq!(count([(2, 5), (0, 5)]), (2, 1), "redriven during the read");
        assert_eq!(count([(0, 4), (0, 5)]), (1, 1), "arrived and redriven during the read");
    }

    #[test]
    fn every_message_that_someone_may_still_want_is_an_obstacle() {
        let mut backlog = Backlog::default();
        backlog.add_consumers([topic("orders", 1, &[("done", 1), ("elsewhere", 0)])].iter());
        backlog.set_topics(vec![
            topic("%DLQ%done", 2, &[]),
            topic("empty", 0, &[]),
            topic("orders", 9, &[("done", 0), ("slow", 3)]),
            TopicBacklog { delayed: 4, open_transactions: 5, ..topic("pending", 0, &[]) },
        ]);
        let found = obstacles("a", &Contents::default(), &Inventory::default(), &backlog);
        let found: Vec<_> =
            found.iter().map(|found| (found.name.as_str(), found.messages.unwrap_or(0))).collect();
        assert_eq!(found, [("%DLQ%done", 2), ("orders", 9), ("orders", 3), ("pending", 4), ("pending", 5)]);
        assert_eq!(backlog.unconsumed(&(String::new(), "orders".to_owned())), 9);
    }
}
