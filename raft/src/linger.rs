//! Lets the proposer wait for the clients that a completed frame has released, so that they share the next frame.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The longest wait after a frame has completed. Timers round it up by as much again.
const LIMIT: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct Linger {
    /// The requests of the last frame that no new request has replaced yet.
    expected: AtomicUsize,
    until: Mutex<Option<Instant>>,
    all_arrived: Notify,
}

impl Linger {
    /// Records that a frame has completed, before its requests learn of it. A single one is not worth a wait.
    pub(crate) fn completed(&self, requests: usize) {
        self.expected.store(requests, Ordering::Release);
        *self.until.lock() = (requests > 1).then(|| Instant::now() + LIMIT);
    }

    /// Records a new request. Only the last expected one wakes the proposer.
    pub(crate) fn arrived(&self) {
        if self.expected.fetch_update(Ordering::AcqRel, Ordering::Acquire, |count| count.checked_sub(1))
            == Ok(1)
        {
            self.all_arrived.notify_waiters();
        }
    }

    /// Waits until as many requests have arrived as the last frame had, or the limit has passed.
    pub(crate) async fn wait(&self) {
        let Some(until) = self.until.lock().take().filter(|until| *until > Instant::now()) else { return };
        let all_arrived = self.all_arrived.notified();
        if self.expected.load(Ordering::Acquire) > 0 {
            tokio::time::timeout_at(until, all_arrived).await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn waits_only_for_several_clients_and_only_until_they_return() {
        let linger = Linger::default();
        linger.completed(1);
        assert!(linger.wait().now_or_never().is_some());
        linger.completed(2);
        *linger.until.lock() = Some(Instant::now() + mq_timing::NEVER);
        linger.arrived();
        let mut waiting = Box::pin(linger.wait());
        assert!((&mut waiting).now_or_never().is_none());
        linger.arrived();
        assert!(waiting.now_or_never().is_some());
        linger.completed(2);
        tokio::time::timeout(mq_timing::DEADLINE, linger.wait()).await.expect("no client returns");
    }
}
