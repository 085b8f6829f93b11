
use std::collections::{BTreeMap, BTreeSet};

use mq_store::{QueueId, WriteBatch};

use super::{Deliveries, InFlight};
use crate::state::keys::{CURSORS, GroupRef, ProgressKey};

impl Deliveries {
    /// Resets the cursor to `offset` and drops the queue's in-flight deliveries.
    pub(crate) fn set_cursor(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        let progress = self.queues.entry(key).or_default();
        progress.cursor = offset;
        let dropped: Vec<u64> = progress.in_flight.keys().copied().collect();
        batch.put(CURSORS, &key.encode(), &offset.to_be_bytes());
        for position in dropped {
            self.settle(key, position, batch);
        }
    }

    /// Recomputes which deliveries are on their last attempt after `max_attempts` changed.
    pub(crate) fn set_max_attempts(&mut self, group: GroupRef, max_attempts: u32, batch: &mut WriteBatch) {
        let begin = ProgressKey { group, ..ProgressKey::LEAST };
        let of_group = self.queues.range(begin..).take_while(|(key, _)| key.group == group);
        let changed = of_group.flat_map(|(key, progress)| {
            let other = progress
                .in_flight
                .iter()
                .filter(|(_, entry)| entry.last_attempt != (entry.attempt >= max_attempts));
            other.map(|(position, entry)| (*key, *position, entry.clone()))
        });
        for (key, position, entry) in changed.collect::<Vec<_>>() {
            let last_attempt = entry.attempt >= max_attempts;
            self.put(key, position, InFlight { last_attempt, ..entry }, batch);
        }
    }

    /// Advances all groups to the raised minimum offsets, given as (old, new), and returns how many messages
    /// each lost. A group for which `starts_at_latest` holds loses nothing in a queue where it has no
    /// progress.
    pub(crate) fn raise(
        &mut self,
        minimums: &BTreeMap<QueueId, (u64, u64)>,
        starts_at_latest: impl Fn(GroupRef) -> bool,
        batch: &mut WriteBatch,
    ) -> BTreeMap<(GroupRef, u32, u32), u64> {
        let topic_of = |queue: &QueueId| (queue.topic_id, queue.incarnation);
        let topics: BTreeSet<_> = minimums.keys().map(topic_of).collect();
        let consumers: BTreeSet<_> = (self.queues.keys())
            .filter(|key| topics.contains(&topic_of(&key.queue)))
            .map(|key| (key.group, topic_of(&key.queue)))
            .collect();
        let mut skipped = BTreeMap::new();
        for (group, (topic_id, incarnation)) in consumers {
            let queues =
                QueueId::new(topic_id, incarnation, 0)..=QueueId::new(topic_id, incarnation, u32::MAX);
            let from_latest = starts_at_latest(group);
            for (&queue, &(before, min)) in minimums.range(queues) {
                if from_latest && !self.queues.contains_key(&ProgressKey { group, queue }) {
                    continue;
                }
                let count = self.raise_one(ProgressKey { group, queue }, (before, min), batch);
                if count > 0 {
                    *skipped.entry((group, topic_id, incarnation)).or_insert(0) += count;
                }
            }
        }
        skipped
    }

    fn raise_one(&mut self, key: ProgressKey, (before, min): (u64, u64), batch: &mut WriteBatch) -> u64 {
        let progress = self.queues.entry(key).or_default();
        let cursor = progress.cursor;
        let dropped: Vec<u64> = progress.in_flight.range(..min).map(|(position, _)| *position).collect();
        if cursor < min {
            progress.cursor = min;
            batch.put(CURSORS, &key.encode(), &min.to_be_bytes());
        }
        for &position in &dropped {
            self.settle(key, position, batch);
        }
        dropped.len() as u64 + min.saturating_sub(cursor.max(before))
    }

    /// Drops all progress in a topic.
    pub(crate) fn remove_topic(&mut self, topic_id: u32, batch: &mut WriteBatch) {
        self.remove_where(|key| key.queue.topic_id == topic_id, batch);
    }

    /// Drops all progress of a group.
    pub(crate) fn remove_group(&mut self, group: GroupRef, batch: &mut WriteBatch) {
        self.remove_where(|key| key.group == group, batch);
    }

    fn remove_where(&mut self, dropped: impl Fn(&ProgressKey) -> bool, batch: &mut WriteBatch) {
        let keys: Vec<ProgressKey> = self.queues.keys().filter(|key| dropped(key)).copied().collect();
        for key in keys {
            let positions: Vec<u64> = self.queues[&key].in_flight.keys().copied().collect();
            for position in positions {
                self.settle(key, position, batch);
            }
            self.queues.remove(&key);
            batch.delete(CURSORS, &key.encode());
        }
    }
}
