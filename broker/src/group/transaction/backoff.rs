//! Half messages that nobody can be asked for now: what looks at the schedule pass over, and until when.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::state::transactions::HalfMessage;

/// Topics without a producer.
#[derive(Debug)]
pub(super) struct Silence {
    /// By id, with the lowest time among their half messages that looks passed over.
    topics: BTreeMap<u32, Option<u64>>,
    /// Until when that is believed of all of them: one look for all is over sooner than one for each.
    until: Option<Instant>,
    /// Lease time at which the first of what was passed over reaches its age.
    aged_at: Option<u64>,
    /// From where the next look has to begin.
    again: Option<u64>,
}

impl Default for Silence {
    /// Nothing is known: the next look begins at the beginning.
    fn default() -> Self {
        Self { topics: BTreeMap::new(), until: None, aged_at: None, again: Some(0) }
    }
}

impl Silence {
    /// Until when the topics are passed over.
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// There is no producer of the topic to ask.
    pub(super) fn add(&mut self, topic_id: u32, until: Instant) {
        self.topics.entry(topic_id).or_default();
        self.until.get_or_insert(until);
    }

    /// A look begins: the time to which the schedule is to go back for it.
    pub(super) fn begin(&mut self, now: Instant, lease_now: u64) -> Option<u64> {
        let over = self.until.is_some_and(|until| until <= now);
        if over || self.aged_at.is_some_and(|aged_at| aged_at <= lease_now) {
            self.again = self.topics.values().flatten().copied().chain(self.again).min();
            self.aged_at = None;
        }
        if over {
            self.topics.clear();
            self.until = None;
        }
        self.again.take()
    }

    /// Whether there is something to do about a half message whose time has come: a producer may be there, or it is too old.
    pub(super) fn wants(
        &mut self,
        half: &HalfMessage,
        time: u64,
        (lease_now, age_ms_max): (u64, u64),
    ) -> bool {
        let Some(passed) = self.topics.get_mut(&half.target.queue.topic_id) else { return true };
        let aged_at = half.stored_at.saturating_add(age_ms_max);
        if aged_at <= lease_now {
            return true;
        }
        *passed = Some(passed.map_or(time, |lowest| lowest.min(time)));
        self.aged_at = Some(self.aged_at.map_or(aged_at, |first| first.min(aged_at)));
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

    fn half(topic: u32, since: u64) -> HalfMessage {
        let unit = Unit { offset: LogOffset(0), size: 1, tag_hash: 0 };
        HalfMessage {
            target: PointerTarget { queue: QueueId::new(topic, 1, 0), unit },
            checks: 0,
            stored_at: since,
        }
    }

    #[test]
    fn silent_topics_are_passed_over_until_the_silence_ends_or_they_are_too_old() {
        let (start, mut silence) = (Instant::now(), Silence::default());
        assert_eq!(silence.begin(start, 100), Some(0), "whoever begins to lead sees all");
        assert_eq!(silence.begin(start, 100), None);
        assert!(silence.wants(&half(1, 10), 60, (100, AGE)));
        silence.add(1, start + Duration::from_secs(1));
        silence.add(2, start + Duration::from_secs(9));
        for (topic, since, time) in [(1, 20, 70), (1, 10, 60), (2, 30, 50)] {
            assert!(!silence.wants(&half(topic, since), time, (100, AGE)));
        }
        assert!(silence.wants(&half(3, 10), 60, (100, AGE)));
        assert_eq!(silence.begin(start, 1_009), None);
        assert_eq!(silence.begin(start, 1_010), Some(50), "one is as old as it may be");
        assert!(silence.wants(&half(1, 10), 60, (1_010, AGE)));
        assert!(!silence.wants(&half(2, 30), 50, (1_010, AGE)));
        assert_eq!(
            silence.begin(start + Duration::from_secs(1), 1_011),
            Some(50),
            "the first end is everybody's"
        );
        assert!(silence.until().is_none() && silence.wants(&half(2, 30), 50, (1_011, AGE)));
        assert_eq!(silence.begin(start + Duration::from_secs(10), 5_000), None);
    }
}
