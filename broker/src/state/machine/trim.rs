//! Applies trims, and records what else the disk rule may give up.

use std::collections::BTreeMap;

use mq_protocol::cluster::{ItemResult, TrimCommand, item_result::Code};
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_store::{LogOffset, QueueId, QueueOffset, StoreError, WriteBatch};

use super::results::{code_only, rejected};
use super::{Effects, Machine};
use crate::state::catalog::SubscriptionGroup;
use crate::state::delivery::subscriptions::is_void;
use crate::state::keys::SubscriptionKey;
use crate::state::needs::{Needs, first_unread};
use crate::state::trims::QueueTrim;

/// A `trim` command that names an existing queue and a segment boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trim {
    queue: QueueId,
    below: LogOffset,
    unsettled: bool,
}

impl Machine {
    /// Validates a trim. It takes effect after its frame, in [`Self::accept_trims`].
    pub(super) fn trim(&self, command: TrimCommand, effects: &mut Effects) -> ItemResult {
        let queue = command.queue.map(|queue| QueueId::new(queue.topic_id, queue.incarnation, queue.queue));
        let Some(queue) = queue.filter(|queue| self.topics.range(*queue).is_some()) else {
            return code_only(Code::UnknownTopic);
        };
        let below = LogOffset(command.below);
        if !self.retained.read().ends_sealed_segment(below) {
            return rejected(Code::Invalid, format!("offset {below} is not the end of a sealed segment"));
        }
        effects.trims.push(Trim { queue, below, unsettled: command.unsettled });
        ItemResult::default()
    }

    /// Records the trims of the last frame, except those that would drop a needed entry without saying so. Returns what
    /// each queue loses. `first_at` finds a queue's first entry from an offset on.
    pub(crate) fn accept_trims(
        &self,
        trims: &[Trim],
        first_at: impl Fn(QueueId, LogOffset) -> Result<QueueOffset, StoreError>,
        batch: &mut WriteBatch,
    ) -> Result<BTreeMap<QueueId, QueueTrim>, StoreError> {
        let (needs, mut accepted) =
            (Needs::new(&self.deliveries, &self.redriven, &self.retained), BTreeMap::new());
        for &Trim { queue, below, unsettled } in trims {
            let topic = self.topics.get(queue.topic_id, queue.incarnation);
            let Some((topic, (min, _))) = topic.zip(self.topics.range(queue)) else { continue };
            let first = first_at(queue, below)?;
            if unsettled || first.0 <= needs.of(topic, queue, min).offset {
                self.retained.write().released.trim(queue, below, batch);
                let highest = accepted.entry(queue).or_insert((below, first));
                *highest = (below, first).max(*highest);
            }
        }
        Ok(accepted.into_iter().map(|(queue, (below, min))| (queue, QueueTrim::below(below, min))).collect())
    }

    /// Records that the topics of a consumer group that is being deleted have had a subscriber.
    ///
    /// Dead letters that it has not read stay needed, since they await an operator and not that group.
    pub(super) fn release_topics_of(&self, group: &SubscriptionGroup, batch: &mut WriteBatch) {
        let own = self.deliveries.lock().subscriptions_in(SubscriptionKey::of_group(group.key()));
        let subscribed = own.into_iter().filter(|(_, state)| !is_void(*state)).filter_map(|(key, _)| {
            let topic = self.topics.get(key.topic_id, key.incarnation)?;
            // Dead letters are all in queue 0.
            let below = topic.name.starts_with(DEAD_LETTER_PREFIX).then(|| key.queue(0)).map(|key| {
                let (read, (min, _)) =
                    (self.deliveries.lock().covered(key), self.topics.range(key.queue).unwrap_or_default());
                first_unread((&self.redriven, &self.retained), key.queue, min, &[read])
            });
            Some(((topic.id, topic.incarnation), below.unwrap_or(u64::MAX)))
        });
        let mut released: Vec<_> = subscribed.collect();
        let retries = self.catalog.read().topic(&group.namespace, &format!("{RETRY_PREFIX}{}", group.name));
        released.extend(retries.map(|topic| ((topic.id, topic.incarnation), u64::MAX)));
        for (topic, below) in released {
            self.retained.write().released.unsubscribe(topic, below, batch);
        }
    }
}
