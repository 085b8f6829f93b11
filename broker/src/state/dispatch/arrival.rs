//! Wakes long polls when a topic or a queue has new messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use mq_store::QueueId;
use tokio::sync::Notify;

use super::WaitTable;

/// One notifier per topic that receives poll, and one per queue that pulls poll.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    topics: WaitTable<u32, Notify>,
    queues: WaitTable<QueueId, Notify>,
}

impl Arrivals {
    /// Returns the topic's notifier, which fires when messages become visible or due, and on other changes
    /// that affect a receive.
    pub(crate) fn notifier(&self, topic_id: u32) -> Arc<Notify> {
        self.topics.entry(topic_id)
    }

    /// Returns the queue's notifier, which fires when the queue grows or its topic changes.
    pub(crate) fn queue_notifier(&self, queue: QueueId) -> Arc<Notify> {
        self.queues.entry(queue)
    }

    /// Wakes the receives of one topic.
    pub(crate) fn notify(&self, topic_id: u32) {
        self.topics.visit([topic_id], Notify::notify_waiters);
    }

    /// Wakes all long polls.
    pub(crate) fn notify_all(&self) {
        self.topics.visit_all(Notify::notify_waiters);
        self.queues.visit_all(Notify::notify_waiters);
    }

    /// Wakes the receives of these topics.
    pub(crate) fn wake(&self, topics: &BTreeSet<u32>) {
        self.topics.visit(topics.iter().copied(), Notify::notify_waiters);
    }

    /// Wakes the pulls of these queues.
    pub(crate) fn wake_queues(&self, queues: impl IntoIterator<Item = QueueId>) {
        self.queues.visit(queues, Notify::notify_waiters);
    }
}
