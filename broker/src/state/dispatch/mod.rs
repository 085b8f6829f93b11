//! Appends applied messages to the ConsumeQueues and wakes long polls.

mod arrival;
mod index;
mod rebuild;

use std::collections::BTreeSet;
use std::sync::Arc;

use mq_store::{QueueId, QueueOffset, QueueTable, StoreError, Unit};

pub(crate) use arrival::Arrivals;
pub(crate) use index::index;
pub(crate) use rebuild::Rebuild;

/// Executes the queue effects of apply. Owned by the apply thread.
#[derive(Debug)]
pub(crate) struct Dispatch {
    queues: QueueTable,
    arrivals: Arc<Arrivals>,
}

impl Dispatch {
    pub(crate) fn new(queues: QueueTable, arrivals: Arc<Arrivals>) -> Self {
        Self { queues, arrivals }
    }

    /// Adds units in log order; consumers do not see them yet.
    pub(crate) fn append(&self, units: &[(QueueId, QueueOffset, Unit)]) -> Result<(), StoreError> {
        units.iter().try_for_each(|(queue, at, unit)| self.queues.append(*queue, *at, *unit))
    }

    /// Makes appended units visible and removes the queues of deleted topics.
    pub(crate) fn publish(&self, removed: &[(u32, u32)]) -> Result<(), StoreError> {
        self.queues.publish()?;
        removed.iter().try_for_each(|(topic_id, incarnation)| self.queues.remove(*topic_id, *incarnation))
    }

    /// Wakes the long polls of these topics.
    pub(crate) fn wake(&self, topics: &BTreeSet<u32>) {
        self.arrivals.wake(topics);
    }
}
