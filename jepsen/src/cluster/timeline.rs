//! What the nemesis tells the workloads that check responses as they arrive.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, watch};

/// Longest wait for a fault, which may be rare or slow.
const FAULT_WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, Default)]
struct Faults {
    /// The starts and ends so far, so it is odd during a fault.
    changes: u64,
    /// The value of `changes` during the latest silent fault.
    last_silent: Option<u64>,
    are_expected: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Timeline {
    faults: watch::Sender<Faults>,
    /// The periods whose writes a restore or forced recovery may lose. The last may not have ended.
    losses: Mutex<Vec<(Instant, Option<Instant>)>>,
    /// Keeps the clients that accept no loss out of those periods.
    gate: RwLock<()>,
}

impl Timeline {
    pub(crate) fn expect_faults(&self, are_expected: bool) {
        self.faults.send_modify(|faults| faults.are_expected = are_expected);
    }

    pub(crate) fn expects_faults(&self) -> bool {
        self.faults.borrow().are_expected
    }

    /// Marks the time of a fault. A silent one keeps a node from responding without closing its clients' connections.
    pub(crate) async fn during<T>(&self, is_silent: bool, fault: impl Future<Output = T>) -> T {
        self.faults.send_modify(|faults| {
            faults.changes += 1;
            if is_silent {
                faults.last_silent = Some(faults.changes);
            }
        });
        let result = fault.await;
        self.faults.send_modify(|faults| faults.changes += 1);
        result
    }

    pub(crate) fn changes(&self) -> u64 {
        self.faults.borrow().changes
    }

    pub(crate) fn is_calm(&self) -> bool {
        self.changes().is_multiple_of(2)
    }

    /// Returns whether a silent fault has been active since [`Self::changes`] returned `changes`.
    pub(crate) fn had_silent_fault_since(&self, changes: u64) -> bool {
        self.faults.borrow().last_silent >= Some(changes)
    }

    /// Waits until `count` faults have ended, or no more are expected.
    pub(crate) async fn await_faults(&self, count: u32) {
        let (mut faults, ended) = (self.faults.subscribe(), self.changes() / 2 + u64::from(count));
        let passed = faults.wait_for(|faults| faults.changes / 2 >= ended || !faults.are_expected);
        let _ = tokio::time::timeout(count * FAULT_WAIT, passed).await;
    }

    /// Lets a request begin. The guard must last until its response.
    pub(crate) async fn admit(&self, accepts_loss: bool) -> Option<RwLockReadGuard<'_, ()>> {
        if accepts_loss { None } else { Some(self.gate.read().await) }
    }

    /// Holds back the clients that accept no loss.
    pub(crate) async fn hold_clients(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().await
    }

    pub(crate) fn begin_loss(&self) {
        self.losses.lock().push((Instant::now(), None));
    }

    pub(crate) fn end_loss(&self) {
        if let Some((_, end)) = self.losses.lock().last_mut() {
            *end = Some(Instant::now());
        }
    }

    /// Returns the number of restores and forced recoveries so far.
    pub(crate) fn rewinds(&self) -> usize {
        self.losses.lock().len()
    }

    /// Returns whether the manual allows the loss of a write that was acknowledged at `time`.
    pub(crate) fn may_have_lost(&self, time: Instant) -> bool {
        self.losses.lock().iter().any(|(begin, end)| *begin <= time && end.is_none_or(|end| time <= end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_silent_fault_that_had_not_ended_counts() {
        let timeline = Timeline::default();
        let before = timeline.changes();
        timeline.during(false, async {}).await;
        assert!(!timeline.had_silent_fault_since(before));

        let during = timeline.during(true, async { timeline.changes() }).await;
        let after = timeline.changes();
        timeline.during(false, async {}).await;
        assert!(timeline.had_silent_fault_since(before));
        assert!(timeline.had_silent_fault_since(during));
        assert!(!timeline.had_silent_fault_since(after));
    }
}
