
use std::collections::BTreeMap;

use super::keys::{GroupRef, ProgressKey};

/// Per topic incarnation, the queue offsets below which all messages are settled.
#[derive(Debug, Default)]
pub(crate) struct Settled(BTreeMap<(u32, u32), SettledTopic>);

#[derive(Debug, Default)]
struct SettledTopic {
    /// Number of groups that consume the topic.
    groups: usize,
    last: Option<GroupRef>,
    /// Per queue: the number of groups with progress in it, and their lowest offset.
    queues: BTreeMap<u32, (usize, u64)>,
}

impl Settled {
    /// Records that a group has settled a queue up to `below`. Keys must arrive sorted by group.
    pub(super) fn add(&mut self, key: &ProgressKey, below: u64) {
        let topic = self.0.entry((key.queue.topic_id, key.queue.incarnation)).or_default();
        if topic.last.replace(key.group) != Some(key.group) {
            topic.groups += 1;
        }
        let (groups, lowest) = topic.queues.entry(key.queue.queue).or_insert((0, u64::MAX));
        (*groups, *lowest) = (*groups + 1, below.min(*lowest));
    }

    /// Returns the offset below which all of the topic's groups have settled the queue; 0 if the topic has no
    /// group or one of them has no progress in this queue.
    pub(crate) fn below(&self, (topic_id, incarnation): (u32, u32), queue: u32) -> u64 {
        let Some(topic) = self.0.get(&(topic_id, incarnation)) else { return 0 };
        let all = topic.queues.get(&queue).filter(|(groups, _)| *groups == topic.groups);
        all.map_or(0, |(_, lowest)| *lowest)
    }
}
