//! What apply asks for outside of the state.

use std::collections::BTreeSet;

use mq_protocol::cluster::DigestMarkCommand;
use mq_store::{QueueId, QueueOffset, Unit};

use crate::state::keys::GroupRef;
use crate::state::retention::LogFloor;

/// What is to be done outside of the state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Effects {
    /// Units to append, in log order.
    pub units: Vec<(QueueId, QueueOffset, Unit)>,
    /// Lives of topics that ended.
    pub removed: Vec<(u32, u32)>,
    /// Topics whose waiting receives have something new to look at.
    pub wake: BTreeSet<u32>,
    /// A topic was made, changed or deleted.
    pub topics_changed: bool,
    /// Digests are wanted of the state after this frame.
    pub marks: Vec<DigestMarkCommand>,
    /// Delayed messages came, the earliest due at this time.
    pub timer: Option<u64>,
    /// Half messages are to be checked, the earliest at this lease time.
    pub check: Option<u64>,
    /// The log was given up up to here: queues are to follow before the next frame.
    pub floor: Option<LogFloor>,
}

/// Messages that nobody of a group will see any more, because the log was given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    pub group: GroupRef,
    pub topic_id: u32,
    pub count: u64,
}
