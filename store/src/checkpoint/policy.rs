//! Checkpoint scheduling.

use std::time::{Duration, Instant};

/// Maximum time between checkpoints while entries are being applied.
const INTERVAL: Duration = Duration::from_secs(5);
/// Applied log bytes that trigger a checkpoint immediately.
const LOG_BYTES: u64 = 64 << 20;
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Schedules a checkpoint every 5 s or 64 MiB of applied log by default, and never while idle.
#[derive(Clone, Debug)]
pub struct CheckpointPolicy {
    interval: Duration,
    log_bytes: u64,
    last: Instant,
    applied: u64,
}

impl Default for CheckpointPolicy {
    fn default() -> Self {
        Self::new(INTERVAL, LOG_BYTES)
    }
}

impl CheckpointPolicy {
    /// Creates a policy with the given time and size thresholds.
    #[must_use]
    pub fn new(interval: Duration, log_bytes: u64) -> Self {
        Self { interval, log_bytes, last: Instant::now(), applied: 0 }
    }

    /// Like the default, but up to a fifth earlier, so that the members of a group do not all load their disks at once.
    #[doc(hidden)]
    #[must_use]
    pub fn staggered(store_id: &str) -> Self {
        let percent = 100 - crc32c::crc32c(store_id.as_bytes()) % 21;
        Self::new(INTERVAL * percent / 100, LOG_BYTES * u64::from(percent) / 100)
    }

    /// Records that `bytes` of log were applied.
    pub fn applied(&mut self, bytes: u64) {
        self.applied += bytes;
    }

    /// Like [`Self::due`], but false while the group's file system is full: a failed checkpoint is fatal, and the log
    /// has every change anyway.
    #[doc(hidden)]
    #[must_use]
    pub fn due_in(&self, files: &crate::GroupFiles) -> bool {
        let is_full = |space: crate::fs::Space| space.size > 0 && space.available < FREE_BYTES_MIN;
        self.due() && !files.fs().space(files.dir()).is_ok_and(is_full)
    }

    /// Returns whether a checkpoint is due.
    #[must_use]
    pub fn due(&self) -> bool {
        self.applied >= self.log_bytes || (self.applied > 0 && self.last.elapsed() >= self.interval)
    }

    /// Records the start of a checkpoint that covers everything applied so far.
    pub fn begun(&mut self) {
        self.last = Instant::now();
        self.applied = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_due_by_time_or_bytes_but_never_when_idle() {
        let mut policy = CheckpointPolicy::new(Duration::ZERO, 10);
        assert!(!policy.due(), "nothing was applied");
        policy.applied(1);
        assert!(policy.due(), "the interval is over");
        policy.begun();
        assert!(!policy.due());
        let mut policy = CheckpointPolicy::new(Duration::from_secs(3_600), 10);
        policy.applied(9);
        assert!(!policy.due());
        policy.applied(1);
        assert!(policy.due(), "enough log");
    }
}
