//! Bounds the bytes that are proposed but not yet applied, so that admitted proposals complete in time.
//!
//! A fixed limit is not enough: at 5 MB/s, 64 MiB take 13 s and every request would end with an unknown
//! outcome. An adaptive window is therefore halved when a request takes longer than [`SLOW`], and grows by
//! the bytes that complete within [`FAST`] while it is in use. Requests that do not fit are rejected. Only an
//! eighth of the window is in flight; the rest is queued and can still be rejected, so few outcomes are
//! unknown when a group first saturates its disks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::ProposeError;

/// Latency from admission to apply above which the window shrinks.
const SLOW: Duration = Duration::from_secs(1);
/// Latency below which the window may grow.
const FAST: Duration = Duration::from_millis(500);
const INITIAL_WINDOW: u64 = 8 << 20;
const MIN_WINDOW: u64 = 2 << 20;
const IN_FLIGHT_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(crate) struct Uncommitted {
    limit: u64,
    account: Mutex<Usage>,
}

#[derive(Debug)]
struct Usage {
    bytes: u64,
    window: u64,
    /// Last decrease. Requests admitted earlier do not reflect the current window.
    halved: Option<Instant>,
    /// Time of the last acknowledged proposal.
    acknowledged: Option<Instant>,
}

impl Uncommitted {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        let account = Usage { bytes: 0, window: INITIAL_WINDOW.min(limit), halved: None, acknowledged: None };
        Arc::new(Self { limit, account: Mutex::new(account) })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.account.lock().bytes
    }

    pub(crate) fn window(&self) -> u64 {
        self.account.lock().window
    }

    /// Returns the limit on bytes in flight. A single frame may exceed it.
    pub(crate) fn in_flight_limit(&self) -> u64 {
        self.window() / IN_FLIGHT_DIVISOR
    }

    /// Returns whether a quorum acknowledged a proposal within the last `time`.
    pub(crate) fn acknowledged_within(&self, time: Duration) -> bool {
        self.account.lock().acknowledged.is_some_and(|at| at.elapsed() < time)
    }

    /// Reserves `bytes` until the result is dropped.
    pub(crate) fn admit(self: &Arc<Self>, bytes: u64) -> Result<Admitted, ProposeError> {
        let mut account = self.account.lock();
        let (value, limit) = (account.bytes + bytes, account.window);
        // A single request is always admitted when nothing is pending.
        if account.bytes > 0 && value > limit {
            return Err(ProposeError::Busy { what: "uncommitted bytes", value, limit });
        }
        account.bytes = value;
        drop(account);
        Ok(Admitted { account: self.clone(), bytes, at: Instant::now() })
    }

    /// Releases a reservation made `at` and adapts the window.
    fn release(&self, bytes: u64, at: Instant, latency: Duration) {
        let mut account = self.account.lock();
        let used = account.bytes;
        account.bytes -= bytes;
        if latency > SLOW && account.halved.is_none_or(|halved| halved < at) {
            account.window = (account.window.min(used) / 2).max(MIN_WINDOW.min(self.limit));
            account.halved = Some(at + latency);
        } else if latency < FAST && 2 * used > account.window {
            account.window = (account.window + bytes).min(self.limit);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Admitted {
    account: Arc<Uncommitted>,
    bytes: u64,
    at: Instant,
}

impl Admitted {
    pub(crate) fn acknowledged(self) {
        self.account.account.lock().acknowledged = Some(Instant::now());
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.account.release(self.bytes, self.at, self.at.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn admission_counts_bytes_until_the_outcome() {
        let account = Uncommitted::new(100);
        let first = account.admit(60).expect("fits");
        assert!(matches!(account.admit(60), Err(ProposeError::Busy { value: 120, limit: 100, .. })));
        drop(first);
        assert_eq!(account.bytes(), 0);
        drop(account.admit(500).expect("alone"));
    }

    /// Simulates a request that is admitted `now` and completes after `latency`.
    fn complete(account: &Arc<Uncommitted>, bytes: u64, latency: Duration, now: Instant) {
        let admitted = account.admit(bytes).expect("fits");
        std::mem::forget(admitted);
        account.release(bytes, now, latency);
    }

    #[test]
    fn window_shrinks_when_slow_and_grows_to_limit_when_fast() {
        let account = Uncommitted::new(64 * MIB);
        let now = Instant::now();
        assert_eq!(account.window(), 8 * MIB);
        complete(&account, 8 * MIB, SLOW * 2, now);
        assert_eq!(account.window(), 4 * MIB, "half of the bytes in use");
        complete(&account, 4 * MIB, SLOW * 2, now + SLOW);
        assert_eq!(account.window(), 4 * MIB, "that was admitted before the window was halved");
        for round in 2..9 {
            complete(&account, 2 * MIB, SLOW * 2, now + SLOW * 4 * round);
        }
        assert_eq!(account.window(), MIN_WINDOW);
        let later = now + SLOW * 100;
        complete(&account, MIB / 2, FAST / 2, later);
        assert_eq!(account.window(), MIN_WINDOW, "an underused window does not grow");
        complete(&account, 2 * MIB, (FAST + SLOW) / 2, later);
        assert_eq!(account.window(), MIN_WINDOW, "neither slow nor fast");
        let mut before = 0;
        while account.window() < 64 * MIB {
            assert!(account.window() > before, "it grows");
            before = account.window();
            complete(&account, before, FAST / 2, later);
        }
        complete(&account, 64 * MIB, FAST / 2, later);
        assert_eq!(account.window(), 64 * MIB, "the setting");
    }
}
