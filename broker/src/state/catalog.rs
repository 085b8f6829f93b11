//! The catalog of topics and subscription groups that readers share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use mq_store::LogOffset;
use rustc_hash::FxHashMap;

use super::keys::GroupRef;

/// One incarnation of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// Tenant prefix; empty for none.
    pub namespace: String,
    /// Topic name.
    pub name: String,
    /// Permanent id of the name, starting at 1.
    pub id: u32,
    /// Starts at 1 and increases each time the name is recreated.
    pub incarnation: u32,
    /// Number of queues.
    pub queues: u32,
    /// RocketMQ's permission bits: 4 = read, 2 = write.
    pub permission: u32,
    /// Its [`mq_protocol::topic_type`].
    pub message_type: u32,
    /// The first `write_queues` queues take new messages and the others are only read. 0 = all of them.
    pub write_queues: u32,
    /// The broker groups, sorted, over which message groups are spread. Empty if none was stored.
    pub placement: Vec<String>,
}

/// Permission bit of a topic that may be read.
pub const READ: u32 = mq_protocol::plan::READ;
/// Permission bit of a topic that may be written.
pub const WRITE: u32 = mq_protocol::plan::WRITE;

impl Topic {
    /// Returns whether the topic accepts sends.
    #[must_use]
    pub fn writable(&self) -> bool {
        self.permission & WRITE != 0
    }

    /// Returns the number of queues that take new messages.
    #[must_use]
    pub fn write_queue_count(&self) -> u32 {
        mq_protocol::placement::writable_queues(self.write_queues, self.queues)
    }

    /// Returns whether the topic can be consumed.
    #[must_use]
    pub fn readable(&self) -> bool {
        self.permission & READ != 0
    }
}

/// One incarnation of a subscription group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionGroup {
    /// Tenant prefix; empty for none.
    pub namespace: String,
    /// Group name.
    pub name: String,
    /// Permanent id of the name, starting at 1.
    pub id: u32,
    /// Starts at 1 and increases each time the name is recreated.
    pub incarnation: u32,
    /// Whether messages of a queue are consumed in order.
    pub ordered: bool,
    /// Maximum delivery attempts, including the first.
    pub max_attempts: u32,
    /// Backoff before each redelivery; empty for the default.
    pub retry_pauses_ms: Vec<u64>,
    /// Exponential backoff, which replaces the list.
    pub exponential: Option<Exponential>,
    /// Whether the group may consume.
    pub consume_enabled: bool,
    /// Whether consumers may track their own offsets, so that each gets every message.
    pub broadcast_enabled: bool,
    /// Whether the group starts at `created_at` instead of the oldest message.
    pub from_latest: bool,
    /// Physical offset at which the group was created.
    pub created_at: LogOffset,
}

/// Exponential backoff between delivery attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exponential {
    /// Initial backoff.
    pub initial_ms: u64,
    /// Maximum backoff.
    pub max_ms: u64,
    /// Multiplier; 200 doubles the backoff each time.
    pub multiplier_percent: u32,
}

/// Default backoff steps, the same as RocketMQ's: 1 s to 2 h.
pub const DEFAULT_BACKOFF_MS: [u64; 18] = [
    1_000, 5_000, 10_000, 30_000, 60_000, 120_000, 180_000, 240_000, 300_000, 360_000, 420_000, 480_000,
    540_000, 600_000, 1_200_000, 1_800_000, 3_600_000, 7_200_000,
];

impl SubscriptionGroup {
    pub(crate) fn key(&self) -> GroupRef {
        GroupRef { id: self.id, incarnation: self.incarnation }
    }

    /// Returns the backoff after delivery attempt number `attempt` fails.
    #[must_use]
    pub fn backoff_ms(&self, attempt: u32) -> u64 {
        if let Some(Exponential { initial_ms, max_ms, multiplier_percent }) = self.exponential {
            let mut backoff = initial_ms.min(max_ms);
            // Stop at the cap or when growth stalls, so that a large `attempt` stays cheap.
            for _ in 1..attempt {
                let next = backoff.saturating_mul(u64::from(multiplier_percent)) / 100;
                if backoff >= max_ms || next <= backoff {
                    break;
                }
                backoff = next.min(max_ms);
            }
            return backoff;
        }
        let steps =
            if self.retry_pauses_ms.is_empty() { &DEFAULT_BACKOFF_MS[..] } else { &self.retry_pauses_ms };
        let step = (attempt.max(1) as usize - 1).min(steps.len() - 1);
        steps[step]
    }
}

/// Existing topics and groups, by name and by id.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    topics: BTreeMap<String, Arc<Topic>>,
    topics_by_id: BTreeMap<u32, Arc<Topic>>,
    groups: BTreeMap<String, Arc<SubscriptionGroup>>,
    groups_by_id: BTreeMap<u32, Arc<SubscriptionGroup>>,
    /// Log index of the last completely applied frame that changed a topic; initially the applied index at open.
    topics_index: u64,
    topics_removed: u64,
    groups_removed: u64,
    changes: TopicChanges,
    /// The number of queues in routes, by topic id. It has a meaning only while the topic has closed queues.
    routed_queues: FxHashMap<u32, u32>,
    topic_names: Names<Topic>,
    group_names: Names<SubscriptionGroup>,
}

/// An index by namespace and name, for the many lookups of each request.
#[derive(Debug)]
struct Names<T>(FxHashMap<Option<String>, FxHashMap<String, Arc<T>>>);

/// Comparing an empty `String` passes a dangling pointer to `memcmp`, which takes some CPUs hundreds of nanoseconds.
fn namespace_key(namespace: &str) -> Option<String> {
    (!namespace.is_empty()).then(|| namespace.to_owned())
}

impl<T> Default for Names<T> {
    fn default() -> Self {
        Self(FxHashMap::default())
    }
}

impl<T> Names<T> {
    fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        self.0.get(&namespace_key(namespace))?.get(name).cloned()
    }

    fn insert(&mut self, namespace: &str, name: &str, value: &Arc<T>) {
        self.0.entry(namespace_key(namespace)).or_default().insert(name.to_owned(), Arc::clone(value));
    }

    fn remove(&mut self, namespace: &str, name: &str) {
        let namespace = namespace_key(namespace);
        let Some(names) = self.0.get_mut(&namespace) else { return };
        names.remove(name);
        if names.is_empty() {
            self.0.remove(&namespace);
        }
    }
}

/// Maximum length of the topic change history.
const CHANGES_MAX: usize = 20_000;

/// In-memory history of topic changes by log index, so that reporting a change does not cost time
/// proportional to the number of topics.
#[derive(Debug, Default)]
struct TopicChanges {
    /// The history is complete after this index.
    floor: u64,
    changed: VecDeque<(u64, String)>,
}

impl TopicChanges {
    fn record(&mut self, index: u64, key: String) {
        self.changed.push_back((index, key));
        if self.changed.len() > CHANGES_MAX
            && let Some((removed, _)) = self.changed.pop_front()
        {
            self.floor = removed;
        }
    }
}

/// Topic changes since some log index.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangedTopics {
    /// All changes up to this log index are included, and possibly some of the next frame.
    pub index: u64,
    /// Created or updated topics.
    pub present: Vec<Arc<Topic>>,
    /// Namespace and name of deleted topics.
    pub deleted: Vec<(String, String)>,
}

/// Joins namespace and name into one key. Neither may contain a NUL.
pub(crate) fn full_name(namespace: &str, name: &str) -> String {
    [namespace, "\0", name].concat()
}

impl Catalog {
    pub(crate) fn topic(&self, namespace: &str, name: &str) -> Option<Arc<Topic>> {
        self.topic_names.get(namespace, name)
    }

    pub(crate) fn topic_by_id(&self, id: u32) -> Option<Arc<Topic>> {
        self.topics_by_id.get(&id).cloned()
    }

    pub(crate) fn topics(&self) -> Vec<Arc<Topic>> {
        self.topics.values().cloned().collect()
    }

    /// Returns all topics, and the index up to which they reflect every change.
    pub(crate) fn topics_with_index(&self) -> (u64, Vec<Arc<Topic>>) {
        (self.topics_index, self.topics())
    }

    /// Returns a value that changes with every topic, and with the set of consumer groups.
    pub(crate) fn version(&self) -> [u64; 3] {
        [self.topics_index, self.groups.len() as u64, self.groups_removed]
    }

    pub(crate) fn topics_index(&self) -> u64 {
        self.topics_index
    }

    /// Returns the changes after `index`, or `None` if the history does not reach that far back.
    pub(crate) fn topics_changed_since(&self, index: u64) -> Option<ChangedTopics> {
        if index < self.changes.floor {
            return None;
        }
        let begin = self.changes.changed.partition_point(|(at, _)| *at <= index);
        let keys: BTreeSet<&String> = self.changes.changed.range(begin..).map(|(_, key)| key).collect();
        let mut changed = ChangedTopics { index: self.topics_index, ..ChangedTopics::default() };
        for key in keys {
            match self.topics.get(key) {
                Some(topic) => changed.present.push(Arc::clone(topic)),
                None => {
                    let (namespace, name) = key.split_once('\0').unwrap_or(("", key));
                    changed.deleted.push((namespace.to_owned(), name.to_owned()));
                }
            }
        }
        Some(changed)
    }

    /// Starts the change history at the applied `index`.
    pub(crate) fn opened_at(&mut self, index: u64) {
        self.topics_index = index;
        self.changes = TopicChanges { floor: index, changed: VecDeque::new() };
    }

    /// Advances the index past a frame. A reader that saw it earlier would never ask for the frame's other changes.
    pub(crate) fn end_frame(&mut self, index: u64) {
        if self.changes.changed.back().is_some_and(|(at, _)| *at == index) {
            self.topics_index = index;
        }
    }

    pub(crate) fn put_topic(&mut self, topic: Arc<Topic>, index: u64) {
        let key = full_name(&topic.namespace, &topic.name);
        self.changes.record(index, key.clone());
        self.topics_by_id.insert(topic.id, Arc::clone(&topic));
        self.topic_names.insert(&topic.namespace, &topic.name, &topic);
        self.topics.insert(key, topic);
    }

    pub(crate) fn routed_queues(&self, topic: &Topic) -> u32 {
        let count = self.routed_queues.get(&topic.id).copied().unwrap_or(topic.queues);
        count.min(topic.queues).max(topic.write_queue_count())
    }

    /// Sets the number of queues in a topic's routes. Returns whether that changes the topic.
    pub(crate) fn set_routed_queues(&mut self, topic: &Topic, count: u32, index: u64) -> bool {
        let changed = self.routed_queues.insert(topic.id, count) != Some(count);
        if changed {
            self.changes.record(index, full_name(&topic.namespace, &topic.name));
        }
        changed
    }

    pub(crate) fn has_routed_queues(&self, topic_id: u32) -> bool {
        self.routed_queues.contains_key(&topic_id)
    }

    pub(crate) fn forget_routed_queues(&mut self, topic_id: u32) {
        self.routed_queues.remove(&topic_id);
    }

    /// Iterates over the topics with this name that have a namespace.
    pub(crate) fn namespaced_topics(&self, name: &str) -> impl Iterator<Item = &Arc<Topic>> {
        let namespaces = self.topic_names.0.iter().filter(|(namespace, _)| namespace.is_some());
        namespaces.filter_map(move |(_, topics)| topics.get(name))
    }

    /// Returns the number of topics deleted since the state was opened.
    pub(crate) fn topics_removed(&self) -> u64 {
        self.topics_removed
    }

    pub(crate) fn remove_topic(&mut self, topic: &Topic, index: u64) {
        let key = full_name(&topic.namespace, &topic.name);
        self.topics_removed += 1;
        self.topics_by_id.remove(&topic.id);
        self.routed_queues.remove(&topic.id);
        self.topic_names.remove(&topic.namespace, &topic.name);
        self.topics.remove(&key);
        self.changes.record(index, key);
    }

    pub(crate) fn group(&self, namespace: &str, name: &str) -> Option<Arc<SubscriptionGroup>> {
        self.group_names.get(namespace, name)
    }

    pub(crate) fn group_by_id(&self, id: u32) -> Option<Arc<SubscriptionGroup>> {
        self.groups_by_id.get(&id).cloned()
    }

    pub(crate) fn groups(&self) -> Vec<Arc<SubscriptionGroup>> {
        self.groups.values().cloned().collect()
    }

    /// Iterates over the groups in the order of their ids, from `first` on.
    pub(crate) fn groups_from(&self, first: u32) -> impl Iterator<Item = &Arc<SubscriptionGroup>> {
        self.groups_by_id.range(first..).map(|(_, group)| group)
    }

    /// Returns the numbers of topics and of groups.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.topics.len(), self.groups.len())
    }

    /// Returns the number of topics and groups deleted since the state was opened.
    pub(crate) fn deletions(&self) -> u64 {
        self.topics_removed + self.groups_removed
    }

    pub(crate) fn all_topics(&self) -> impl DoubleEndedIterator<Item = &Arc<Topic>> {
        self.topics.values()
    }

    pub(crate) fn put_group(&mut self, group: Arc<SubscriptionGroup>) {
        self.groups_by_id.insert(group.id, Arc::clone(&group));
        self.group_names.insert(&group.namespace, &group.name, &group);
        self.groups.insert(full_name(&group.namespace, &group.name), group);
    }

    pub(crate) fn remove_group(&mut self, group: &SubscriptionGroup) {
        self.groups_removed += 1;
        self.groups_by_id.remove(&group.id);
        self.group_names.remove(&group.namespace, &group.name);
        self.groups.remove(&full_name(&group.namespace, &group.name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_topic_changes_by_log_index() {
        let topic = Arc::new(Topic {
            namespace: String::new(),
            name: "t".to_owned(),
            id: 1,
            incarnation: 1,
            queues: 8,
            permission: READ | WRITE,
            message_type: 1,
            write_queues: 0,
            placement: Vec::new(),
        });
        let mut catalog = Catalog::default();
        catalog.opened_at(4);
        assert_eq!(catalog.topics_with_index(), (4, vec![]));
        catalog.put_topic(Arc::clone(&topic), 6);
        catalog.end_frame(6);
        catalog.end_frame(7);
        assert_eq!(catalog.topics_with_index(), (6, vec![Arc::clone(&topic)]));
        let changed = catalog.topics_changed_since(4).expect("known");
        assert_eq!((changed.index, changed.present, changed.deleted), (6, vec![Arc::clone(&topic)], vec![]));
        catalog.remove_topic(&topic, 9);
        catalog.end_frame(9);
        assert_eq!(catalog.topics_with_index(), (9, vec![]));
        let changed = catalog.topics_changed_since(6).expect("known");
        let removed = vec![(String::new(), "t".to_owned())];
        assert_eq!(changed, ChangedTopics { index: 9, present: vec![], deleted: removed });
        assert_eq!(catalog.topics_changed_since(9), Some(ChangedTopics { index: 9, ..Default::default() }));
        assert_eq!(catalog.topics_changed_since(3), None, "before this process");
        for index in 10..10 + CHANGES_MAX as u64 {
            catalog.put_topic(Arc::clone(&topic), index);
        }
        assert_eq!(catalog.topics_changed_since(8), None, "not kept");
        assert_eq!(catalog.topics_changed_since(9).expect("kept").present.len(), 1, "each once");
    }
}
