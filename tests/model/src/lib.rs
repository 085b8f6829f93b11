//! What users may expect of a cluster, computed from what its clients saw. No I/O.
//!
//! The model follows the manual, not the broker. It keeps no cursors, only two ledgers:
//!
//! - A *promise* says that a message must or may enter a topic, and when. Every queue entry needs one.
//! - A *fate* says what has become of a queue entry for one consumer group. One that the broker passes silently stays owed.
//!
//! Where a client cannot know the outcome, the model keeps bounds. A check that fails changes nothing, so the caller can
//! read the queues and repeat it.
#![expect(missing_docs, reason = "an unpublished test crate")]

mod arrivals;
mod deliveries;
mod exception;
pub mod java;
mod operator;
pub mod positions;
mod pulls;
mod reports;
mod retention;
mod space;
mod topic;
mod violation;

use std::collections::{BTreeMap, BTreeSet};

pub use arrivals::{Cause, Promise, Stored};
pub use deliveries::Delivery;
pub use exception::Exception;
pub use reports::{QueueReport, TopicReport};
pub use retention::{Ages, Permits};
pub use space::{Holder, Log, Usage};
pub use topic::{Entry, Fate, Lease, Outcome, Place, Queue, QueueId, Reason, Slot, Topic};
pub use violation::{Checked, Property, Violation};

/// A duration, or true time since the Unix epoch.
pub type Millis = u64;

/// How far a time that the broker reports or acts on may be from true time.
pub const CLOCK_TOLERANCE: Millis = 600;

#[derive(Clone, Debug)]
pub struct Message {
    pub bytes: u64,
    /// Whether the tag filter selects it.
    pub matches: bool,
    /// Its message group. Messages are numbered in send order.
    pub key: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct Group {
    pub filters: bool,
    pub is_ordered: bool,
    pub max_attempts: u32,
    /// Otherwise its consumers choose their start in a queue that retention has cut.
    pub starts_at_oldest: bool,
}

#[derive(Clone, Debug)]
struct Sent {
    message: Message,
    /// Its entries in the queues that still exist.
    places: Vec<Place>,
    /// The number of entries that it has ever had.
    copies: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    /// True time, which the caller keeps current.
    pub now: Millis,
    pub topics: BTreeMap<String, Topic>,
    pub groups: BTreeMap<String, Group>,
    pub exceptions: BTreeSet<Exception>,
    messages: BTreeMap<u64, Sent>,
    promises: BTreeMap<u64, Vec<Promise>>,
    /// Rises whenever the model agrees with the reports. Events of one round may have happened in any order.
    round: u64,
    /// The last time at which a leader may have changed.
    disturbed_at: Millis,
    /// The topics that have been restored or deleted.
    reused: BTreeSet<String>,
    /// The bytes of the transactions that have ended without their message, and may have expired before.
    abandoned: u64,
}

impl Model {
    /// Ends a round, after all reports have agreed.
    pub fn next_round(&mut self) {
        self.round += 1;
    }

    /// Records a fault or a leader change, which can drop one-way commits and pause lease time.
    pub fn disturbed(&mut self) {
        self.disturbed_at = self.now;
        let now = self.now;
        for topic in self.topics.values_mut() {
            topic.balances.values_mut().for_each(|balance| balance.hidden.pause(now));
            for slot in topic.queues.values_mut().flat_map(Queue::open_slots) {
                match &mut slot.fate {
                    Fate::InFlight(lease) => lease.pause(now),
                    Fate::Committed { is_certain } if *is_certain => {
                        *is_certain = false;
                        self.exceptions.insert(Exception::DroppedCommit);
                    }
                    _ => {}
                }
            }
        }
    }

    pub fn message(&self, number: u64) -> Option<&Message> {
        self.messages.get(&number).map(|sent| &sent.message)
    }

    pub fn queue(&self, id: &QueueId) -> Option<&Queue> {
        self.topics.get(&id.topic)?.queues.get(id)
    }

    pub fn slot(&self, group: &str, (id, offset): &Place) -> Option<&Slot> {
        self.queue(id)?.readers.get(group)?.slots.get(*offset)
    }

    /// Returns the slot for a change in this round.
    fn change(&mut self, group: &str, (id, offset): &Place) -> &mut Slot {
        let queue = self.topics.get_mut(&id.topic).and_then(|topic| topic.queues.get_mut(id));
        let reader = queue.and_then(|queue| queue.readers.get_mut(group)).expect("the group reads the queue");
        reader.first_open = reader.first_open.min(*offset);
        let slot = &mut reader.slots[*offset];
        slot.round = Some(self.round);
        slot
    }
}

pub fn retry_topic(group: &str) -> String {
    format!("%RETRY%{group}")
}

pub fn dead_letter_topic(group: &str) -> String {
    format!("%DLQ%{group}")
}

/// Returns the consumer group of a dead-letter topic.
pub fn dead_letter_owner(topic: &str) -> Option<&str> {
    topic.strip_prefix("%DLQ%")
}
