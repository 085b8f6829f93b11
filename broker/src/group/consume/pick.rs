//! What a receive asks for, and what was picked for it.

use mq_protocol::cluster::Redelivery;
use mq_store::{QueueId, StoreError, Term, Unit};

use super::filter::Filter;
use super::reservation::Reserved;
use crate::model::BrokerError;
use crate::state::keys::GroupRef;
use crate::state::{SubscriptionGroup, Topic};

/// One life of a group with one life of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PickKey {
    pub group: GroupRef,
    pub topic_id: u32,
    pub incarnation: u32,
}

impl PickKey {
    pub(crate) fn of(group: &SubscriptionGroup, topic: &Topic) -> Self {
        let group = GroupRef { id: group.id, incarnation: group.incarnation };
        Self { group, topic_id: topic.id, incarnation: topic.incarnation }
    }
}

/// What a receive asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted<'a> {
    pub topic: &'a Topic,
    pub group: &'a SubscriptionGroup,
    pub filter: &'a Filter,
    /// Messages at most.
    pub batch: usize,
    /// Who asks, and the key by which an ordered group knows the same receive again.
    pub client_id: &'a str,
    pub attempt_id: &'a str,
    pub term: Term,
    /// Lease time now.
    pub lease_time: u64,
    /// Positions passed over may be a `deliver` without messages.
    pub may_skip: bool,
    /// Files may be read; else the pick ends with [`PickError::Cold`].
    pub may_block: bool,
}

/// A message that was picked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub position: u64,
    pub unit: Unit,
    /// Of a retry: what it comes from.
    pub again: Option<Redelivery>,
}

/// What was picked in one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueuePick {
    pub queue: QueueId,
    /// New positions lie in this range of the cursor; empty without.
    pub from: u64,
    pub to: u64,
    pub candidates: Vec<Candidate>,
    pub reserved: Reserved,
}

/// What was picked in all queues.
#[derive(Debug, Default)]
pub(crate) struct Picked {
    pub queues: Vec<QueuePick>,
    /// Positions were passed over that no `deliver` covers yet.
    pub skipped: bool,
    /// Something was left because too much is in flight.
    pub limited: bool,
    /// Lease time at which the next retry becomes due, or one that is due is passed over for too long.
    pub next_due: Option<u64>,
}

impl Picked {
    pub(crate) fn messages(&self) -> usize {
        self.queues.iter().map(|queue| queue.candidates.len()).sum()
    }
}

/// Why nothing was picked.
#[derive(Debug)]
pub(crate) enum PickError {
    /// A file would have to be read.
    Cold,
    /// It could not be read.
    Store(StoreError),
    /// What was read is no message.
    Record(BrokerError),
}

impl From<StoreError> for PickError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<PickError> for BrokerError {
    fn from(error: PickError) -> Self {
        match error {
            PickError::Store(error) => error.into(),
            PickError::Record(error) => error,
            PickError::Cold => Self::Internal { detail: "a read that may wait did not".to_owned() },
        }
    }
}
