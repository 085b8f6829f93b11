//! Postpones transaction checks for topics with no connected producer.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::state::transactions::HalfMessage;

#[derive(Debug)]
pub(super) struct CheckBackoff {
    /// The postponed topic ids, each with the earliest check time among its skipped half messages.
    topics: BTreeMap<u32, Option<u64>>,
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
        Self { topics: BTreeMap::new(), until: None, expires_at: None, rewind_to: Some(0) }
    }
}

impl CheckBackoff {
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    pub(super) fn add(&mut self, topic_id: u32, until: Instant) {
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
            self.topics.clear();
            self.until = None;
        }
        self.rewind_to.take()
    }

    /// Returns whether a due half message needs handling: its topic is not postponed, or it has expired.
    pub(super) fn should_check(
        &mut self,
        half: &HalfMessage,
        time: u64,
        lease_now: u64,
        age_ms_max: u64,
    ) -> bool {
        let Some(skipped) = self.topics.get_mut(&half.target.queue.topic_id) else { return true };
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

    fn half(topic: u32, stored_at: u64) -> HalfMessage {
        let unit = Unit { offset: LogOffset(0), size: 1, tag_hash: 0 };
        HalfMessage { target: PointerTarget { queue: QueueId::new(topic, 1, 0), unit }, checks: 0, stored_at }
    }

    #[test]
    fn postponed_topics_are_skipped_until_the_backoff_ends_or_a_message_expires() {
        let (start, mut backoff) = (Instant::now(), CheckBackoff::default());
        assert_eq!(backoff.begin_scan(start, 100), Some(0), "a new leader scans everything");
        assert_eq!(backoff.begin_scan(start, 100), None);
        assert!(backoff.should_check(&half(1, 10), 60, 100, AGE));
        backoff.add(1, start + Duration::from_secs(1));
        backoff.add(2, start + Duration::from_secs(9));
        for (topic, stored_at, time) in [(1, 20, 70), (1, 10, 60), (2, 30, 50)] {
            assert!(!backoff.should_check(&half(topic, stored_at), time, 100, AGE));
        }
        assert!(backoff.should_check(&half(3, 10), 60, 100, AGE));
        assert_eq!(backoff.begin_scan(start, 1_009), None);
        assert_eq!(backoff.begin_scan(start, 1_010), Some(50), "one message has expired");
        assert!(backoff.should_check(&half(1, 10), 60, 1_010, AGE));
        assert!(!backoff.should_check(&half(2, 30), 50, 1_010, AGE));
        assert_eq!(
            backoff.begin_scan(start + Duration::from_secs(1), 1_011),
            Some(50),
            "the first deadline applies to all topics"
        );
        assert!(backoff.until().is_none() && backoff.should_check(&half(2, 30), 50, 1_011, AGE));
        assert_eq!(backoff.begin_scan(start + Duration::from_secs(10), 5_000), None);
    }
}
