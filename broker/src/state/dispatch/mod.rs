//! Appends applied messages to the ConsumeQueues and wakes long polls.

mod arrival;
mod index;
mod rebuild;
mod wait_table;

use std::collections::BTreeSet;
use std::sync::Arc;

use mq_store::{QueueId, QueueOffset, QueueTable, StoreError, Unit};
use parking_lot::Mutex;
use rustc_hash::FxHashSet;

pub(crate) use arrival::Arrivals;
pub(crate) use index::{MessageKeys, index};
pub(crate) use rebuild::Rebuild;
pub(crate) use wait_table::WaitTable;

/// Executes the queue effects of apply. Owned by the apply thread.
#[derive(Debug)]
pub(crate) struct Dispatch {
    queues: QueueTable,
    arrivals: Arc<Arrivals>,
    /// The queues that have grown since long polls were last woken.
    grown: Mutex<FxHashSet<QueueId>>,
}

impl Dispatch {
    pub(crate) fn new(queues: QueueTable, arrivals: Arc<Arrivals>) -> Self {
        Self { queues, arrivals, grown: Mutex::default() }
    }

    /// Adds units in log order; consumers do not see them yet.
    pub(crate) fn append(&self, units: &[(QueueId, QueueOffset, Unit)]) -> Result<(), StoreError> {
        self.grown.lock().extend(units.iter().map(|(queue, ..)| *queue));
        units.iter().try_for_each(|(queue, at, unit)| self.queues.append(*queue, *at, *unit))
    }

    /// Makes appended units visible and removes the queues of deleted topics.
    pub(crate) fn publish(&self, removed: &[(u32, u32)]) -> Result<(), StoreError> {
        self.queues.publish_cached()?;
        removed.iter().try_for_each(|(topic_id, incarnation)| self.queues.remove(*topic_id, *incarnation))
    }

    /// Wakes the receives of these topics, and the pulls of the queues that have grown.
    pub(crate) fn wake(&self, topics: &BTreeSet<u32>) {
        self.arrivals.wake(topics);
        self.arrivals.wake_queues(self.grown.lock().drain());
    }
}
