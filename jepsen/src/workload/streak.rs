//! Counts the operations that must succeed in a row after the recovery.

use std::time::{Duration, Instant};

use crate::speed;

/// A stall of the machine can cause a timeout or an election at any time. Unless speed bounds apply, a failure
/// before the deadline therefore restarts the count.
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

    pub(super) fn record(&mut self, is_acknowledged: bool) {
        if is_acknowledged || Instant::now() >= self.deadline {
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
    fn a_failure_restarts_the_count_only_before_the_deadline() {
        for (left, expected) in [(mq_timing::NEVER, (true, 1)), (Duration::ZERO, (false, 2))] {
            let mut streak = Streak { deadline: Instant::now() + left, ..Streak::new(3) };
            for is_acknowledged in [true, false, true] {
                streak.record(is_acknowledged);
            }
            assert_eq!((streak.needs_more(), streak.acknowledged()), expected);
        }
    }
}
