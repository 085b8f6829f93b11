//! Finds the recalls and POP deliveries in RocketMQ's timer queues, which decide whether a timer is copied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::pending::{self, TIMER_TOPIC, TimerKey};
use super::rocketmq::Master;
use crate::error::CliResult;

/// What a master's timer queue contains besides the applications' timers.
#[derive(Clone, Default)]
pub(super) struct Wheel {
    /// The offsets that have been read.
    offsets: Range<u64>,
    /// A recall follows its timer in the queue, so all must be known before the first timer is copied.
    pub recalled: BTreeSet<TimerKey>,
    /// When the last POP delivery becomes visible again.
    pub popped_until: u64,
}

impl Wheel {
    /// Returns whether reading on from its end covers the `wanted` offsets, which end where the queue does.
    fn can_continue(&self, wanted: &Range<u64>) -> bool {
        self.offsets.start <= wanted.start && (wanted.start..=wanted.end).contains(&self.offsets.end)
    }
}

/// What earlier rounds have read, by the master's address.
#[derive(Default)]
pub(super) struct Wheels(Mutex<BTreeMap<String, Arc<Wheel>>>);

impl Wheels {
    /// Forgets everything, because a master that was down may have truncated its log.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Reads a master's timer queue from an offset to its end.
    pub(super) async fn read(&self, master: &Master, from: u64) -> CliResult<Arc<Wheel>> {
        let (key, wanted) = (master.server.address().to_owned(), master.stored(TIMER_TOPIC, 0, from).await?);
        let known = self.0.lock().remove(&key).filter(|wheel| wheel.can_continue(&wanted));
        let empty = || Wheel { offsets: wanted.start..wanted.start, ..Wheel::default() };
        let mut wheel = known.map_or_else(empty, Arc::unwrap_or_clone);
        while wheel.offsets.end < wanted.end {
            let entries;
            (entries, wheel.offsets.end) =
                master.pull((TIMER_TOPIC, 0), wheel.offsets.end, pending::entry).await?;
            for entry in entries.into_iter().flatten() {
                if entry.is_recall {
                    wheel.recalled.insert(entry.key());
                } else if entry.is_popped {
                    wheel.popped_until = wheel.popped_until.max(entry.due.unwrap_or(0));
                }
            }
        }
        let wheel = Arc::new(wheel);
        self.0.lock().insert(key, Arc::clone(&wheel));
        Ok(wheel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_reused_only_if_it_leaves_no_gap() {
        let wheel = Wheel { offsets: 10..20, ..Wheel::default() };
        assert!(wheel.can_continue(&(10..20)) && wheel.can_continue(&(20..30)));
        assert!(!wheel.can_continue(&(0..30)), "the recalls before offset 10 are unknown");
        assert!(!wheel.can_continue(&(25..30)), "a later read from offset 20 would find them missing");
        assert!(!wheel.can_continue(&(10..15)), "the broker has lost its newest messages");
    }
}
