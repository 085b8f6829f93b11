//! What ends many deliveries at once: another cursor, a log that is given up, topics and groups that go.

use std::collections::{BTreeMap, BTreeSet};

use mq_store::{QueueId, WriteBatch};

use super::{Deliveries, InFlight};
use crate::state::keys::{CURSORS, GroupRef, ProgressKey};

impl Deliveries {
    /// The group goes on at `offset`; what it had in flight in the queue is over.
    pub(crate) fn set_cursor(&mut self, key: ProgressKey, offset: u64, batch: &mut WriteBatch) {
        let progress = self.queues.entry(key).or_default();
        progress.cursor = offset;
        let gone: Vec<u64> = progress.in_flight.keys().copied().collect();
        batch.put(CURSORS, &key.encode(), &offset.to_be_bytes());
        for position in gone {
            self.settle(key, position, batch);
        }
    }

    /// Another number of attempts: says anew of each delivery whether it is the last one.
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

    /// The first positions of these queues rose, from the first value to the second: whoever consumes the topic goes on
    /// there. Gives the messages that each group will not see any more. `begins_later` says of a group that a queue which
    /// it never came to begins for it behind what was stored before it.
    pub(crate) fn raise(
        &mut self,
        minimums: &BTreeMap<QueueId, (u64, u64)>,
        begins_later: impl Fn(GroupRef) -> bool,
        batch: &mut WriteBatch,
    ) -> BTreeMap<(GroupRef, u32, u32), u64> {
        let lives = |queue: &QueueId| (queue.topic_id, queue.incarnation);
        let topics: BTreeSet<_> = minimums.keys().map(lives).collect();
        let consumers: BTreeSet<_> = (self.queues.keys())
            .filter(|key| topics.contains(&lives(&key.queue)))
            .map(|key| (key.group, lives(&key.queue)))
            .collect();
        let mut skipped = BTreeMap::new();
        for (group, (topic_id, incarnation)) in consumers {
            let queues =
                QueueId::new(topic_id, incarnation, 0)..=QueueId::new(topic_id, incarnation, u32::MAX);
            let later = begins_later(group);
            for (&queue, &(before, min)) in minimums.range(queues) {
                if later && !self.queues.contains_key(&ProgressKey { group, queue }) {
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
        let gone: Vec<u64> = progress.in_flight.range(..min).map(|(position, _)| *position).collect();
        if cursor < min {
            progress.cursor = min;
            batch.put(CURSORS, &key.encode(), &min.to_be_bytes());
        }
        for &position in &gone {
            self.settle(key, position, batch);
        }
        gone.len() as u64 + min.saturating_sub(cursor.max(before))
    }

    /// Forgets all progress in a topic.
    pub(crate) fn remove_topic(&mut self, topic_id: u32, batch: &mut WriteBatch) {
        self.remove_where(|key| key.queue.topic_id == topic_id, batch);
    }

    /// Forgets all progress of a group.
    pub(crate) fn remove_group(&mut self, group: GroupRef, batch: &mut WriteBatch) {
        self.remove_where(|key| key.group == group, batch);
    }

    fn remove_where(&mut self, gone: impl Fn(&ProgressKey) -> bool, batch: &mut WriteBatch) {
        let keys: Vec<ProgressKey> = self.queues.keys().filter(|key| gone(key)).copied().collect();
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
