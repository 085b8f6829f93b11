//! Tracks how many queues of each topic its routes list.
//!
//! Consumers divide the listed queues among them, so an empty *closed* queue, one that is no write queue, would leave some
//! idle. A route lists a number of queues, and therefore ends with the last one that has a stored or a pending message. A
//! send that was proposed before the change can still enter a later one, which is then listed again.
//!
//! The numbers are not stored, and apply decides nothing by them.

use mq_store::QueueId;

use super::Machine;
use crate::state::catalog::Topic;

impl Machine {
    /// Notes that a queue has got or lost messages.
    pub(super) fn queue_changed(&mut self, queue: QueueId) {
        let topic = self.topics.get(queue.topic_id, queue.incarnation);
        if topic.is_some_and(|topic| queue.queue >= topic.write_queue_count()) {
            self.stale_routes.insert(queue.topic_id);
        }
    }

    /// Updates the routes that the frame at `index` may have changed. Returns whether one has.
    pub(crate) fn update_routes(&mut self, index: u64) -> bool {
        let mut stale = std::mem::take(&mut self.stale_routes);
        stale.extend(self.timers.take_changed_topics().into_iter().chain(self.halves.take_changed_topics()));
        let mut changed = false;
        for id in stale {
            let topic = self.catalog.read().topic_by_id(id);
            let Some(topic) = topic.filter(|topic| topic.write_queues != 0) else {
                if self.catalog.read().has_routed_queues(id) {
                    self.catalog.write().forget_routed_queues(id);
                }
                continue;
            };
            let count = self.routed_queues(&topic);
            changed |= self.catalog.write().set_routed_queues(&topic, count, index);
        }
        changed
    }

    fn routed_queues(&self, topic: &Topic) -> u32 {
        let is_used = |queue: &u32| {
            let queue = QueueId::new(topic.id, topic.incarnation, *queue);
            self.topics.range(queue).is_some_and(|(min, next)| min < next)
                || self.timers.may_enter(queue)
                || self.halves.may_enter(queue)
        };
        let write_queues = topic.write_queue_count();
        (write_queues..topic.queues).rfind(is_used).map_or(write_queues, |last| last + 1)
    }
}
