//! Postpones transaction checks for topics with no connected gRPC producer.
//!
//! Only its record tells that a half message came from a remoting producer, whose checks must go on. Each half message is
//! therefore attempted once, even in a postponed topic.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::state::transactions::HalfMessage;
use crate::state::types::ItemId;

/// The check time and the id of a half message, which order the schedule.
pub(super) type Position = (u64, ItemId);

#[derive(Debug)]
pub(super) struct CheckBackoff {
    /// The postponed topic ids, each with the earliest check time among its skipped half messages.
    topics: BTreeMap<u32, Option<u64>>,
    /// For each topic of this backoff or the previous one, the last position and the highest id for which an attempt has found
    /// no producer.
    attempted: BTreeMap<u32, (Position, ItemId)>,
    /// When the backoff ends. All topics share it, because one rescan is cheaper than one per topic.
    until: Option<Instant>,
    /// The lease time at which the first skipped half message expires.
    expires_at: Option<u64>,
    /// The check time at which the next scan must start.
    rewind_to: Option<u64>,
}

impl Default for CheckBackoff {
    /// Starts the next scan at the beginning of the schedule.
    fn default() -> Self {
        Self {
            topics: BTreeMap::new(),
            attempted: BTreeMap::new(),
            until: None,
            expires_at: None,
            rewind_to: Some(0),
        }
    }
}

impl CheckBackoff {
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Postpones the topic of a half message that has no producer.
    pub(super) fn add(&mut self, topic_id: u32, position: Position, until: Instant) {
        let (last, highest) = self.attempted.entry(topic_id).or_default();
        (*last, *highest) = (position.max(*last), position.1.max(*highest));
        self.topics.entry(topic_id).or_default();
        self.until.get_or_insert(until);
    }

    /// Returns the check time to which the schedule must be rewound for this scan, if any.
    pub(super) fn begin_scan(&mut self, now: Instant, lease_now: u64) -> Option<u64> {
        let elapsed = self.until.is_some_and(|until| until <= now);
        if elapsed || self.expires_at.is_some_and(|expires_at| expires_at <= lease_now) {
            self.rewind_to = self.topics.values().flatten().copied().chain(self.rewind_to).min();
            self.expires_at = None;
        }
        if elapsed {
            self.attempted.retain(|topic_id, _| self.topics.contains_key(topic_id));
            self.topics.clear();
            self.until = None;
        }
        self.rewind_to.take()
    }

    /// Returns whether a due half message needs handling: its topic is not postponed, it is new, or it has expired.
    pub(super) fn should_check(
        &mut self,
        half: &HalfMessage,
        (time, id): Position,
        lease_now: u64,
        age_ms_max: u64,
    ) -> bool {
        let topic_id = half.target.queue.topic_id;
        let is_new =
            self.attempted.get(&topic_id).is_none_or(|(last, highest)| (time, id) > *last || id > *highest);
        let Some(skipped) = self.topics.get_mut(&topic_id).filter(|_| !is_new) else { return true };
        let expires_at = half.stored_at.saturating_add(age_ms_max);
        if expires_at <= lease_now {
            return true;
        }
        *skipped = Some(skipped.map_or(time, |lowest| lowest.min(time)));
        self.expires_at = Some(self.expires_at.map_or(expires_at, |first| first.min(expires_at)));
        false
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mq_store::{LogOffset, QueueId, Unit};

    use super::*;
    use crate::state::pointers::PointerTarget;

    const AGE: u64 = 1_000;

    fn at(time: u64) -> Position {
        (time, ItemId::default())
    }

    fn half(topic: u32, stored_at: u64) -> HalfMessage {
        let unit = Unit { offset: LogOffset(0), size: 1, tag_hash: 0 };
        HalfMessage { target: PointerTarget { queue: QueueId::new(topic, 1, 0), unit }, checks: 0, stored_at }
    }

    #[test]
    fn postponed_topics_are_skipped_until_the_backoff_ends_or_a_message_expires() {
        let (start, mut backoff) = (Instant::now(), CheckBackoff::default());
        assert_eq!(backoff.begin_scan(start, 100), Some(0), "a new leader scans everything");
        assert_eq!(backoff.begin_scan(start, 100), None);
        assert!(backoff.should_check(&half(1, 10), at(60), 100, AGE));
        backoff.add(1, at(70), start + Duration::from_secs(1));
        backoff.add(2, at(70), start + Duration::from_secs(9));
        for (topic, stored_at, time) in [(1, 20, 70), (1, 10, 60), (2, 30, 50)] {
            assert!(!backoff.should_check(&half(topic, stored_at), at(time), 100, AGE));
        }
        for new in [at(71), (60, ItemId { index: 1, item: 0 })] {
            assert!(
                backoff.should_check(&half(1, 10), new, 100, AGE),
                "it may come from a remoting producer"
            );
        }
        assert!(backoff.should_check(&half(3, 10), at(60), 100, AGE));
        assert_eq!(backoff.begin_scan(start, 1_009), None);
        assert_eq!(backoff.begin_scan(start, 1_010), Some(50), "one message has expired");
        assert!(backoff.should_check(&half(1, 10), at(60), 1_010, AGE));
        assert!(!backoff.should_check(&half(2, 30), at(50), 1_010, AGE));
        assert_eq!(
            backoff.begin_scan(start + Duration::from_secs(1), 1_011),
            Some(50),
            "the first deadline applies to all topics"
        );
        assert!(backoff.until().is_none() && backoff.should_check(&half(2, 30), at(50), 1_011, AGE));
        assert_eq!(backoff.begin_scan(start + Duration::from_secs(10), 5_000), None);
    }

    #[test]
    fn a_topic_that_is_no_longer_postponed_is_forgotten() {
        let (now, mut backoff) = (Instant::now(), CheckBackoff::default());
        for topic in 1..100 {
            backoff.add(0, at(70), now);
            backoff.add(topic, at(70), now);
            backoff.begin_scan(now, 100);
        }
        assert_eq!(Vec::from_iter(backoff.attempted.into_keys()), [0, 99]);
    }
}
