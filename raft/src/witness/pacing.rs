//! Keeps a leader from outrunning the other data member of a pair.
//!
//! The leader and the witness are a quorum, and the witness applies nothing, so under full load the other data member
//! would fall behind without limit. The witness's log and the time to fail over would grow with that lag. Proposals
//! therefore wait while it exceeds [`LAG_MAX`]. A member that is further behind, for example after a restart, lets the
//! leader write half as fast as it catches up. One that makes no progress delays nothing.

use std::time::{Duration, Instant};

use mq_store::{CommitLog, LogIndex};
use openraft::async_runtime::watch::WatchReceiver;

use crate::types::Raft;

/// Lag in bytes that a data member makes up for well within a second.
const LAG_MAX: u64 = 16 << 20;
/// Each entry counts as this many extra bytes, because replicating and applying it has a fixed cost.
const ENTRY_WEIGHT: u64 = 4 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The lag that the leader currently tolerates.
#[derive(Debug)]
pub(crate) struct Pacing {
    /// A member that has not advanced for this long is not waited for.
    stall: Duration,
    replicated: u64,
    advanced_at: Option<Instant>,
    allowed: u64,
}

impl Pacing {
    pub(crate) fn new(stall: Duration) -> Self {
        Self { stall, replicated: 0, advanced_at: None, allowed: LAG_MAX }
    }

    /// Returns when the next frame may be proposed; at once in a group without a witness.
    pub(crate) async fn wait(&mut self, raft: &Raft, log: &CommitLog) {
        while positions(raft, log)
            .is_some_and(|(replicated, end)| !self.admits(replicated, end, Instant::now()))
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn admits(&mut self, replicated: u64, end: u64, now: Instant) -> bool {
        let lag = end.saturating_sub(replicated);
        let advanced = replicated.saturating_sub(std::mem::replace(&mut self.replicated, replicated));
        let stalled = self.advanced_at.is_none_or(|at| now - at >= self.stall);
        let allowed = if stalled { lag } else { self.allowed.saturating_sub(advanced / 2) };
        self.allowed = allowed.clamp(LAG_MAX, lag + LAG_MAX);
        if advanced > 0 {
            self.advanced_at = Some(now);
        }
        lag <= self.allowed
    }
}

/// Returns whether a data member is further behind than pacing lets a running one fall.
pub(super) fn is_left_behind(raft: &Raft, log: &CommitLog) -> bool {
    positions(raft, log).is_none_or(|(replicated, end)| end.saturating_sub(replicated) > 2 * LAG_MAX)
}

/// Returns the weighted positions of the last replicated entry and of the log's end.
fn positions(raft: &Raft, log: &CommitLog) -> Option<(u64, u64)> {
    let (replicated, last) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if super::count(metrics.membership_config.membership()) == 0 {
            return None;
        }
        (super::replicated_index(&metrics)?, metrics.last_log_index?)
    };
    let offset = log.offset_near(LogIndex(replicated))?;
    Some((offset.0 + replicated * ENTRY_WEIGHT, log.end().0 + last * ENTRY_WEIGHT))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 1 << 20;

    /// Simulates a leader with unlimited demand for `millis` ms, and a member that advances by `rate` per ms. Returns
    /// the member's position and the log's end.
    fn run(mut replicated: u64, mut end: u64, rate: u64, millis: u64) -> (u64, u64) {
        let (mut pacing, start) = (Pacing::new(Duration::from_millis(300)), Instant::now());
        for ms in 0..millis {
            replicated = (replicated + rate).min(end);
            for _ in 0..10 {
                if pacing.admits(replicated, end, start + Duration::from_millis(ms)) {
                    end += STEP;
                }
            }
        }
        (replicated, end)
    }

    #[test]
    fn a_slow_member_bounds_the_lag_and_sets_the_rate() {
        let (replicated, end) = run(1, 1, STEP, 1_000);
        assert!(end - replicated <= LAG_MAX + STEP && replicated >= 990 * STEP, "{replicated} {end}");
    }

    #[test]
    fn a_member_that_is_far_behind_catches_up_while_the_leader_keeps_writing() {
        let (_, end) = run(1, 1_000 * STEP, STEP, 1_000);
        assert!((1_490..1_510).contains(&(end / STEP)), "half of the member's rate: {end}");
        let (replicated, end) = run(1, 1_000 * STEP, STEP, 2_100);
        assert!(end - replicated <= LAG_MAX + STEP, "{replicated} {end}");
    }

    #[test]
    fn a_stalled_member_delays_the_leader_only_once() {
        let (_, end) = run(1, 1, 0, 1_000);
        assert!(end >= 7_000 * STEP, "{end}");
    }
}
