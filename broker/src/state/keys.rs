//! Keys and values of the broker group's key-value state.
//!
//! All numbers are big-endian, so that keys sort by their numbers. Names and settings of topics and groups are
//! protobuf; what is written per message has a fixed layout:
//!
//! ```text
//! family            key                                                        value
//! ----------------- ---------------------------------------------------------- ------------------------------------
//! topics            topic id u32                                               TopicRecord (protobuf)
//! groups            group id u32                                               GroupRecord (protobuf)
//! queues            topic u32, incarnation u32, queue u32                      next queue offset u64, digest u32, and both
//!                                                                              as the present segment began; first
//!                                                                              queue offset u64
//! cursors           group u32, incarnation u32, topic u32, inc. u32, queue u32 next position to hand out u64
//! in_flight         the same 20 bytes, position u64                            see `delivery::InFlight`
//! producers         producer id u64                                            see `producers::Producer`
//! producer_results  producer id u64, log index u64                             {sequence u64, place 48 bytes}*
//! repeats           log index u64                                              see `repeats`
//! meta              "segment"                                                  where the present segment begins u64
//! rolls             queue (12 bytes), segment u64                              see `rolls`
//! unplaced          item offset u64                                            nothing
//! meta              "due_time", "store_time"                                   u64, u64
//! meta              "floor"                                                    log offset u64, log index u64
//! segments          log offset of its first byte u64                           last index u64, last store time u64
//! skipped           group u32, incarnation u32, topic u32, incarnation u32     messages u64
//! delayed, timers   see `schedule`; delayed messages by id and by due time     see `places`
//! outcomes,
//! outcome_times     see `schedule`; what became of messages that waited, by the lease time of its frame; see `places`
//! halves, checks    see `schedule`; half messages by the lease time of the next check; see `transactions`
//! given_up,
//! given_up_times    the same for transactions that were given up
//! needed            place of a record u64, what needs it u64                   see `pins`
//! moved             first place of a record that was written again u64         its place now u64
//! meta              "delayed", "outcomes", "halves", "given_up"                entries u64 each
//!
//! place             topic u32, incarnation u32, queue u32, queue offset u64, item offset u64, store time u64,
//!                   log index u64, item number u32; the queue offset of a message that has none yet is all ones
//! ```
//!
//! What always holds:
//! * Keys and values are a function of the log up to the applied entry, whatever the grouping into apply calls.
//! * Ids of topics and groups count up from 1 without holes and are never taken away from a name.
//! * `queues` has an entry for each queue of each living topic and for no other.
//! * `rolls` has an entry for each queue and each segment that the log has left, if the queue got messages in it;
//!   `unplaced` one for each message that got no queue offset although it is one. Both end at the retention floor.
//! * `cursors`, `in_flight` and `skipped` name living topics and groups only; a position in flight lies below its cursor
//!   and not below its queue's first position.
//! * `delayed` and `timers` have an entry for each delayed message that was neither placed nor taken back; it may name a
//!   topic that has ended since, until the leader takes it back.
//! * `segments` has an entry for each sealed segment of the log at or above the floor.

use mq_store::QueueId;

/// Families of the state, in the order of their numbers.
pub const FAMILIES: &[&str] = &[
    "topics",
    "groups",
    "queues",
    "cursors",
    "in_flight",
    "producers",
    "producer_results",
    "repeats",
    "meta",
    "rolls",
    "unplaced",
    "segments",
    "skipped",
    "delayed",
    "timers",
    "outcomes",
    "outcome_times",
    "halves",
    "checks",
    "given_up",
    "given_up_times",
    "needed",
    "moved",
];

pub(crate) const TOPICS: usize = 0;
pub(crate) const GROUPS: usize = 1;
pub(crate) const QUEUES: usize = 2;
pub(crate) const CURSORS: usize = 3;
pub(crate) const IN_FLIGHT: usize = 4;
pub(crate) const PRODUCERS: usize = 5;
pub(crate) const PRODUCER_RESULTS: usize = 6;
pub(crate) const REPEATS: usize = 7;
pub(crate) const META: usize = 8;
pub(crate) const ROLLS: usize = 9;
pub(crate) const UNPLACED: usize = 10;
pub(crate) const SEGMENTS: usize = 11;
pub(crate) const SKIPPED: usize = 12;
pub(crate) const DELAYED: usize = 13;
pub(crate) const TIMERS: usize = 14;
pub(crate) const OUTCOMES: usize = 15;
pub(crate) const OUTCOME_TIMES: usize = 16;
pub(crate) const HALVES: usize = 17;
pub(crate) const CHECKS: usize = 18;
pub(crate) const GIVEN_UP: usize = 19;
pub(crate) const GIVEN_UP_TIMES: usize = 20;
pub(crate) const NEEDED: usize = 21;
pub(crate) const MOVED: usize = 22;

pub(crate) const SEGMENT: &[u8] = b"segment";
pub(crate) const DUE_TIME: &[u8] = b"due_time";
pub(crate) const STORE_TIME: &[u8] = b"store_time";
pub(crate) const FLOOR: &[u8] = b"floor";
pub(crate) const DELAYED_COUNT: &[u8] = b"delayed";
pub(crate) const OUTCOMES_COUNT: &[u8] = b"outcomes";
pub(crate) const HALVES_COUNT: &[u8] = b"halves";
pub(crate) const GIVEN_UP_COUNT: &[u8] = b"given_up";

/// Reads big-endian numbers from the front of a slice.
#[derive(Clone, Copy)]
pub(crate) struct KeyReader<'a>(pub &'a [u8]);

impl<'a> KeyReader<'a> {
    pub(crate) fn u32(&mut self) -> Option<u32> {
        let (head, rest) = self.0.split_first_chunk::<4>()?;
        self.0 = rest;
        Some(u32::from_be_bytes(*head))
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        let (head, rest) = self.0.split_first_chunk::<8>()?;
        self.0 = rest;
        Some(u64::from_be_bytes(*head))
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        let (head, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*head)
    }

    pub(crate) fn queue(&mut self) -> Option<QueueId> {
        Some(QueueId { topic_id: self.u32()?, incarnation: self.u32()?, queue: self.u32()? })
    }

    pub(crate) fn rest(self) -> &'a [u8] {
        self.0
    }
}

pub(crate) const QUEUE_KEY_LEN: usize = 12;

pub(crate) fn queue_key(queue: QueueId) -> [u8; QUEUE_KEY_LEN] {
    let mut key = [0; QUEUE_KEY_LEN];
    key[..4].copy_from_slice(&queue.topic_id.to_be_bytes());
    key[4..8].copy_from_slice(&queue.incarnation.to_be_bytes());
    key[8..].copy_from_slice(&queue.queue.to_be_bytes());
    key
}

/// One life of a subscription group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupRef {
    pub id: u32,
    pub incarnation: u32,
}

/// Progress of one group in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ProgressKey {
    pub group: GroupRef,
    pub queue: QueueId,
}

pub(crate) const CURSOR_KEY_LEN: usize = 8 + QUEUE_KEY_LEN;
pub(crate) const IN_FLIGHT_KEY_LEN: usize = CURSOR_KEY_LEN + 8;

impl ProgressKey {
    /// Before all others.
    pub(crate) const LEAST: Self = Self {
        group: GroupRef { id: 0, incarnation: 0 },
        queue: QueueId { topic_id: 0, incarnation: 0, queue: 0 },
    };

    pub(crate) fn encode(&self) -> [u8; CURSOR_KEY_LEN] {
        let mut key = [0; CURSOR_KEY_LEN];
        key[..4].copy_from_slice(&self.group.id.to_be_bytes());
        key[4..8].copy_from_slice(&self.group.incarnation.to_be_bytes());
        key[8..].copy_from_slice(&queue_key(self.queue));
        key
    }

    pub(crate) fn with_offset(&self, position: u64) -> [u8; IN_FLIGHT_KEY_LEN] {
        let mut key = [0; IN_FLIGHT_KEY_LEN];
        key[..CURSOR_KEY_LEN].copy_from_slice(&self.encode());
        key[CURSOR_KEY_LEN..].copy_from_slice(&position.to_be_bytes());
        key
    }

    pub(crate) fn decode(numbers: &mut KeyReader<'_>) -> Option<Self> {
        let group = GroupRef { id: numbers.u32()?, incarnation: numbers.u32()? };
        Some(Self { group, queue: numbers.queue()? })
    }
}

/// A value or key of the state that this version did not write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("state family {family:?} holds a key or value of another shape")]
pub struct CorruptState {
    /// The family.
    pub family: &'static str,
}

impl CorruptState {
    pub(crate) fn new(family: usize) -> Self {
        Self { family: FAMILIES.get(family).copied().unwrap_or("?") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_by_group_topic_queue_position() {
        let key = |group, queue| ProgressKey {
            group: GroupRef { id: group, incarnation: 1 },
            queue: QueueId { topic_id: 2, incarnation: 3, queue },
        };
        let sorted = [
            key(1, 1).with_offset(1),
            key(1, 1).with_offset(256),
            key(1, 256).with_offset(0),
            key(256, 0).with_offset(0),
        ];
        assert!(sorted.is_sorted(), "{sorted:?}");
        let mut numbers = KeyReader(&sorted[1]);
        assert_eq!(ProgressKey::decode(&mut numbers), Some(key(1, 1)));
        assert_eq!(numbers.u64(), Some(256));
        assert!(numbers.rest().is_empty());
    }
}
