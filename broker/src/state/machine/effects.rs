
use std::collections::BTreeSet;

use mq_protocol::cluster::DigestMarkCommand;
use mq_store::{QueueId, QueueOffset, Unit};

use crate::state::keys::GroupRef;
use crate::state::retention::LogFloor;

/// Side effects of apply outside the key-value state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Effects {
    /// Units to append, in log order.
    pub units: Vec<(QueueId, QueueOffset, Unit)>,
    /// Deleted topics, as (id, incarnation).
    pub removed: Vec<(u32, u32)>,
    /// Topics whose long polls must be woken.
    pub wake: BTreeSet<u32>,
    /// Whether a topic was created, updated or deleted.
    pub topics_changed: bool,
    /// Requests for a digest of the state after this frame.
    pub marks: Vec<DigestMarkCommand>,
    /// Earliest due time of the new delayed messages.
    pub timer: Option<u64>,
    /// Earliest lease time of the newly scheduled transaction checks.
    pub check: Option<u64>,
    /// New retention floor. Queues must be purged up to it before the next frame.
    pub floor: Option<LogFloor>,
}

/// Messages that were purged before a group consumed them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    pub group: GroupRef,
    pub topic_id: u32,
    pub count: u64,
}
