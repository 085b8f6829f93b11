//! Counts the operations that must succeed in a row after the recovery.

use std::time::{Duration, Instant};

use crate::history::record::Cause;
use crate::speed;

/// Returns whether a request timed out or was rejected as busy.
pub(super) fn is_slow(cause: &Cause) -> bool {
    cause.is_timeout() || cause.is_busy()
}

/// Like [`is_slow`], also if the request found no leader.
pub(super) fn is_stall(cause: &Cause) -> bool {
    is_slow(cause) || cause.code == "50002"
}

/// A stall of the machine can cause a timeout, a busy response or an election at any time. Unless speed bounds
/// apply, such a failure before the deadline therefore restarts the count.
#[derive(Debug)]
pub(super) struct Streak {
    length: u64,
    issued: u64,
    acknowledged: u64,
    deadline: Instant,
}

impl Streak {
    pub(super) fn new(length: u64) -> Self {
        Self { length, issued: 0, acknowledged: 0, deadline: Instant::now() + speed::bound(Duration::ZERO) }
    }

    pub(super) fn needs_more(&self) -> bool {
        self.issued < self.length
    }

    pub(super) fn record(&mut self, is_acknowledged: bool, cause: Option<&Cause>) {
        self.count(is_acknowledged, cause.is_some_and(is_stall));
    }

    /// Records a timeout that the error code does not show.
    pub(super) fn record_timeout(&mut self) {
        self.count(false, true);
    }

    fn count(&mut self, is_acknowledged: bool, stalled: bool) {
        if is_acknowledged || !stalled || Instant::now() >= self.deadline {
            self.issued += 1;
            self.acknowledged += u64::from(is_acknowledged);
        } else {
            println!("final    operation {} of {} failed; counting again", self.issued + 1, self.length);
            (self.issued, self.acknowledged) = (0, 0);
        }
    }

    /// Returns the number of successes since the last restart.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stall_before_the_deadline_restarts_the_count() {
        for (code, left, expected) in [
            ("deadline", mq_timing::NEVER, (true, 1)),
            ("50002", mq_timing::NEVER, (true, 1)),
            ("42900", mq_timing::NEVER, (true, 1)),
            ("50001", mq_timing::NEVER, (false, 2)),
            ("deadline", Duration::ZERO, (false, 2)),
        ] {
            let cause = Cause { code: code.into(), msg: String::new() };
            let mut streak = Streak { deadline: Instant::now() + left, ..Streak::new(3) };
            for is_acknowledged in [true, false, true] {
                streak.record(is_acknowledged, (!is_acknowledged).then_some(&cause));
            }
            assert_eq!((streak.needs_more(), streak.acknowledged()), expected, "{code}");
        }
    }
}
