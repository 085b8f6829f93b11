//! Tracks how long a broker group takes to store messages, so that producers can avoid a slow one.
//!
//! Only a write shows a slow disk, so a slow group is probed with real messages.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A group that is avoided gets a message after this long without one.
const TRIAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// The lower of the last two samples: one outlier does not count, and one fast request ends the avoidance.
    micros: AtomicU64,
    last: Mutex<Last>,
}

#[derive(Debug, Default)]
struct Last {
    sample: u64,
    activity: Option<Instant>,
}

impl Latency {
    pub(crate) fn get(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    pub(crate) fn record(&self, started: Instant, ended: Instant) {
        let sample = u64::try_from((ended - started).as_micros()).unwrap_or(u64::MAX);
        let mut last = self.last.lock();
        self.micros.store(sample.min(last.sample), Ordering::Relaxed);
        *last = Last { sample, activity: Some(ended) };
    }

    /// Returns whether the caller may send to the group although it is slow.
    pub(crate) fn claim_trial(&self, now: Instant) -> bool {
        let mut last = self.last.lock();
        let due = last.activity.is_none_or(|activity| now - activity >= TRIAL_INTERVAL);
        if due {
            last.activity = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_slow_requests_raise_the_latency_and_one_fast_trial_lowers_it() {
        let (latency, start) = (Latency::default(), Instant::now());
        let (fast, slow) = (Duration::from_millis(2), Duration::from_millis(900));
        let after = |sample| {
            latency.record(start, start + sample);
            latency.get()
        };
        assert_eq!([fast, slow, slow].map(after), [Duration::ZERO, fast, slow]);
        let due = start + slow + TRIAL_INTERVAL;
        assert_eq!([due - fast, due, due].map(|now| latency.claim_trial(now)), [false, true, false]);
        assert_eq!(after(fast), fast);
    }
}
