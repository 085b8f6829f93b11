//! Deliveries that ended without success and that receives pass over, because their filters want something else: a group
//! whose consumers ask for another tag than before. An ordered queue would wait for them for ever. What is passed over for
//! long enough becomes a dead letter: nothing is lost, and nothing is held.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::dead_letter::Burial;
use crate::state::dead_letters::{DeadLetter, DeadLetterReason};
use crate::state::delivery::Deliveries;
use crate::state::keys::ProgressKey;

/// Deliveries that are noted at the same time; the rest is noted by later receives.
const MAX: usize = 1_024;

/// What receives passed over since it was looked at last.
#[derive(Debug)]
pub(super) struct Unwanted {
    /// Lease time, in milliseconds, for which a delivery must have been there for everybody.
    after_ms: u64,
    /// Deliver index by queue and position.
    noted: Mutex<BTreeMap<(ProgressKey, u64), u64>>,
}

impl Unwanted {
    pub(super) fn new(after_ms: u64) -> Self {
        Self { after_ms, noted: Mutex::default() }
    }

    /// A receive passed over a delivery that could have been handed out since the lease time `ended`; 0 = some time ago.
    /// Gives the lease time at which to look again, if that is too short a time.
    pub(super) fn passed_over(
        &self,
        (key, position): (ProgressKey, u64),
        deliver_index: u64,
        (ended, now): (u64, u64),
    ) -> Option<u64> {
        let long_enough = ended.saturating_add(self.after_ms);
        if now < long_enough {
            return Some(long_enough);
        }
        let mut noted = self.noted.lock();
        if noted.len() < MAX {
            noted.insert((key, position), deliver_index);
        }
        None
    }

    /// What was noted and is still there for everybody, for long enough at the lease time `now`.
    pub(super) fn take(&self, deliveries: &Mutex<Deliveries>, now: u64) -> Vec<Burial> {
        let noted = std::mem::take(&mut *self.noted.lock());
        if noted.is_empty() {
            return Vec::new();
        }
        let deliveries = deliveries.lock();
        let burials = noted.into_iter().filter_map(|((key, position), deliver_index)| {
            let entry = deliveries.progress(&key)?.in_flight.get(&position)?;
            let letter =
                DeadLetter { key, queue_offset: position, deliver_index, reason: DeadLetterReason::Filtered };
            let same = entry.deliver_index == deliver_index;
            let over = now.saturating_sub(entry.invisible_end) >= self.after_ms;
            (same && over).then_some(Burial { letter, attempts: entry.attempt })
        });
        burials.collect()
    }
}
