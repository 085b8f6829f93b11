//! Keys and values of the broker group's key-value state.
//!
//! Integers are big-endian so that keys sort numerically. Per-message rows have fixed layouts:
//!
//! ```text
//! family            key                                       value
//! topics, groups    id u32                                    TopicRecord, GroupRecord (protobuf)
//! queues            topic u32, incarnation u32, queue u32     see `topics::QueueTail`
//! cursors           group u32, incarnation u32, queue key     see `delivery::progress`
//! in_flight         cursor key, queue offset u64              see `delivery::in_flight`, `delivery::message_groups`
//! producers         producer id u64                           see `producers`
//! producer_results  producer id u64, log index u64            {sequence u64, location}*
//! repeats           log index u64                             see `dedup`
//! rolls, unplaced   see `queue_ranges`
//! segments          base offset u64                           last index u64, last store time u64
//! skipped           group, incarnation, topic, incarnation    message count u64
//! needed, moved     see `pins`
//! meta              "segment"                                 base offset of the active segment u64
//!                   "due_time", "store_time"                  u64
//!                   "floor"                                   physical offset u64, log index u64
//!                   "thinned", "kept/", "retention/"          see `retention`
//!                   "recovery_purged"                         store time u64, optional lease time u64
//!                   "time_correction/", offset in decimal     store time u64, lease time u64
//!                   "delayed", "outcomes", "halves", "given_up"   entry count u64
//!                   "member/", group, incarnation, client id  log index u64, store time u64, ConsumerRegistration
//!                   "lock/", cursor key                       see `locks`
//!                   "handover/", topic u32                    TopicHandovers
//!                   "gate/", subscription key, number u64     HandoverGate
//!                   "redriven/", queue key, offset u64        see `redrive`
//!                   "subscription/", subscription key         SubscriptionCommand
//!                   "request_mode/", group, incarnation, topic name   RequestModeCommand
//!                   "group_deleted/", namespace%name          store time u64
//!                   "deleted_subscriptions/", namespace%name  {since u64}*
//!                   "sent_back/", cursor key, offset u64      lease time u64
//!                   "skip_count/", subscription key           by reset u64, by restore u64
//!                   "kept_offsets/", topic, incarnation, namespace%name   see `delivery::kept`
//!                   "trimmed/", "unsubscribed/"               see `needs`
//!                   "skip_range/", cursor key, offset u64     end u64, by restore u8
//!                   "pull_history/", cursor key               PullHistoryCommand
//!
//! schedules (see `schedule`), by id and by time:
//! delayed, timers            delayed messages and send-backs, by due time; see `pointers`, `send_back`
//! outcomes, outcome_times    outcomes of pending messages, by lease time; see `pointers`
//! halves, checks             half messages, by lease time of the next check; see `transactions`
//! given_up, given_up_times   expired transactions, likewise
//!
//! subscription key: group u32, incarnation u32, topic u32, incarnation u32
//! location: queue key, queue offset u64 (all ones if not yet assigned), item offset u64,
//!           store time u64, log index u64, item number u32
//! ```
//!
//! Invariants:
//! - Keys and values are a function of the log up to the applied entry, however frames are batched.
//! - Topic and group ids are dense, start at 1 and stay bound to their names.
//! - `queues` has exactly one row per queue of each existing topic.
//! - `rolls` has a row per queue and sealed segment in which the queue received messages; `unplaced` has one
//!   per message that got no queue offset. `unplaced` is purged at the retention floor, and `rolls` with the queue's entries.
//! - `cursors`, `in_flight` and `skipped` refer only to existing topics and groups. An offset in `in_flight`
//!   is below its cursor and not below the queue's minimum offset.
//! - `delayed` and `timers` have a row per delayed message that is neither visible nor recalled. It may refer
//!   to a deleted topic until the leader recalls it.
//! - Members, locks, handovers, subscriptions and skips refer only to existing groups and topics. They share `meta` because a release
//!   that does not know a column family cannot open the state, which would rule out a rollback.
//! - `segments` has a row per sealed segment at or above the floor.

use std::ops::RangeInclusive;

use bytes::Buf;
use mq_store::QueueId;

use super::catalog::{SubscriptionGroup, Topic};

/// Column family names, indexed by the constants below. The names are persisted, so some differ from them.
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
pub(crate) const DEDUP: usize = 7;
pub(crate) const META: usize = 8;
pub(crate) const QUEUE_RANGES: usize = 9;
pub(crate) const UNPLACED: usize = 10;
pub(crate) const SEGMENTS: usize = 11;
pub(crate) const SKIPPED: usize = 12;
pub(crate) const DELAYED: usize = 13;
pub(crate) const TIMERS: usize = 14;
pub(crate) const OUTCOMES: usize = 15;
pub(crate) const OUTCOME_TIMES: usize = 16;
pub(crate) const HALVES: usize = 17;
pub(crate) const CHECKS: usize = 18;
pub(crate) const EXPIRED: usize = 19;
pub(crate) const EXPIRED_TIMES: usize = 20;
pub(crate) const PINS: usize = 21;
pub(crate) const RELOCATIONS: usize = 22;

pub(crate) const SEGMENT: &[u8] = b"segment";
pub(crate) const DUE_TIME: &[u8] = b"due_time";
pub(crate) const STORE_TIME: &[u8] = b"store_time";
pub(crate) const FLOOR: &[u8] = b"floor";
pub(crate) const THINNED: &[u8] = b"thinned";
pub(crate) const KEPT_PREFIX: &[u8] = b"kept/";
pub(crate) const TOPIC_RETENTION_PREFIX: &[u8] = b"retention/";
pub(crate) const RECOVERY_PURGED: &[u8] = b"recovery_purged";
pub(crate) const DELAYED_COUNT: &[u8] = b"delayed";
pub(crate) const OUTCOMES_COUNT: &[u8] = b"outcomes";
pub(crate) const HALVES_COUNT: &[u8] = b"halves";
pub(crate) const EXPIRED_COUNT: &[u8] = b"given_up";
pub(crate) const MEMBER_PREFIX: &[u8] = b"member/";
pub(crate) const LOCK_PREFIX: &[u8] = b"lock/";
pub(crate) const HANDOVER_PREFIX: &[u8] = b"handover/";
pub(crate) const GATE_PREFIX: &[u8] = b"gate/";
pub(crate) const REDRIVEN_PREFIX: &[u8] = b"redriven/";
pub(crate) const SUBSCRIPTION_PREFIX: &[u8] = b"subscription/";
pub(crate) const REQUEST_MODE_PREFIX: &[u8] = b"request_mode/";
pub(crate) const GROUP_DELETED_PREFIX: &[u8] = b"group_deleted/";
pub(crate) const KEPT_OFFSETS_PREFIX: &[u8] = b"kept_offsets/";
pub(crate) const TRIMMED_PREFIX: &[u8] = b"trimmed/";
pub(crate) const UNSUBSCRIBED_PREFIX: &[u8] = b"unsubscribed/";
pub(crate) const SKIP_COUNT_PREFIX: &[u8] = b"skip_count/";
pub(crate) const PULL_HISTORY_PREFIX: &[u8] = b"pull_history/";
pub(crate) const SKIP_RANGE_PREFIX: &[u8] = b"skip_range/";

/// Reads big-endian numbers from the front of a slice.
#[derive(Clone, Copy)]
pub(crate) struct KeyReader<'a>(pub &'a [u8]);

impl<'a> KeyReader<'a> {
    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32().ok()
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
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

/// One incarnation of a subscription group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupRef {
    pub id: u32,
    pub incarnation: u32,
}

/// Identifies one group's subscription to one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SubscriptionKey {
    pub group: GroupRef,
    pub topic_id: u32,
    pub incarnation: u32,
}

impl SubscriptionKey {
    pub(crate) fn new(group: &SubscriptionGroup, topic: &Topic) -> Self {
        Self { group: group.key(), topic_id: topic.id, incarnation: topic.incarnation }
    }

    /// The range of all keys.
    pub(crate) const ALL: RangeInclusive<Self> = Self::first_of(GroupRef { id: 0, incarnation: 0 })
        ..=Self::last_of(GroupRef { id: u32::MAX, incarnation: u32::MAX });

    const fn first_of(group: GroupRef) -> Self {
        Self { group, topic_id: 0, incarnation: 0 }
    }

    const fn last_of(group: GroupRef) -> Self {
        Self { group, topic_id: u32::MAX, incarnation: u32::MAX }
    }

    /// Returns the range of one group's keys.
    pub(crate) fn of_group(group: GroupRef) -> RangeInclusive<Self> {
        Self::first_of(group)..=Self::last_of(group)
    }

    pub(crate) fn queue(self, queue: u32) -> ProgressKey {
        ProgressKey { group: self.group, queue: QueueId::new(self.topic_id, self.incarnation, queue) }
    }

    pub(crate) fn encode(self, prefix: &[u8]) -> Vec<u8> {
        let numbers = [self.group.id, self.group.incarnation, self.topic_id, self.incarnation];
        [prefix, numbers.map(u32::to_be_bytes).as_flattened()].concat()
    }

    pub(crate) fn decode(reader: &mut KeyReader<'_>) -> Option<Self> {
        let group = GroupRef { id: reader.u32()?, incarnation: reader.u32()? };
        Some(Self { group, topic_id: reader.u32()?, incarnation: reader.u32()? })
    }
}

/// Identifies the progress of one group in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ProgressKey {
    pub group: GroupRef,
    pub queue: QueueId,
}

pub(crate) const CURSOR_KEY_LEN: usize = 8 + QUEUE_KEY_LEN;
pub(crate) const IN_FLIGHT_KEY_LEN: usize = CURSOR_KEY_LEN + 8;

impl ProgressKey {
    /// Returns the range of the queues of some subscriptions.
    pub(crate) fn within(subscriptions: &RangeInclusive<SubscriptionKey>) -> RangeInclusive<Self> {
        subscriptions.start().queue(0)..=subscriptions.end().queue(u32::MAX)
    }

    /// Returns the range of the offsets in the queues of some subscriptions.
    pub(crate) fn offsets_within(
        subscriptions: &RangeInclusive<SubscriptionKey>,
    ) -> RangeInclusive<(Self, u64)> {
        let (first, last) = Self::within(subscriptions).into_inner();
        (first, 0)..=(last, u64::MAX)
    }

    /// The smallest key.
    pub(crate) const LEAST: Self = Self {
        group: GroupRef { id: 0, incarnation: 0 },
        queue: QueueId { topic_id: 0, incarnation: 0, queue: 0 },
    };

    pub(crate) fn subscription(&self) -> SubscriptionKey {
        SubscriptionKey {
            group: self.group,
            topic_id: self.queue.topic_id,
            incarnation: self.queue.incarnation,
        }
    }

    pub(crate) fn encode(&self) -> [u8; CURSOR_KEY_LEN] {
        let mut key = [0; CURSOR_KEY_LEN];
        key[..4].copy_from_slice(&self.group.id.to_be_bytes());
        key[4..8].copy_from_slice(&self.group.incarnation.to_be_bytes());
        key[8..].copy_from_slice(&queue_key(self.queue));
        key
    }

    pub(crate) fn with_offset(&self, offset: u64) -> [u8; IN_FLIGHT_KEY_LEN] {
        let mut key = [0; IN_FLIGHT_KEY_LEN];
        key[..CURSOR_KEY_LEN].copy_from_slice(&self.encode());
        key[CURSOR_KEY_LEN..].copy_from_slice(&offset.to_be_bytes());
        key
    }

    pub(crate) fn decode(reader: &mut KeyReader<'_>) -> Option<Self> {
        let group = GroupRef { id: reader.u32()?, incarnation: reader.u32()? };
        Some(Self { group, queue: reader.queue()? })
    }
}

/// A stored key or value that this version cannot decode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed key or value in state family {family:?}")]
pub struct CorruptState {
    /// Name of the column family.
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
    fn keys_sort_by_group_topic_queue_offset() {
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
        let mut reader = KeyReader(&sorted[1]);
        assert_eq!(ProgressKey::decode(&mut reader), Some(key(1, 1)));
        assert_eq!(reader.u64(), Some(256));
        assert!(reader.rest().is_empty());
    }
}
