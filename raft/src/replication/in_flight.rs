//! Tracks the unacknowledged requests of an append stream.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Assumed minimum bandwidth in bytes per second. On a slower link, a large frame would time out repeatedly.
const SLOWEST_LINK: u64 = 1 << 20;

/// Send time and size of each unacknowledged request.
pub(super) struct InFlight {
    sent: Mutex<VecDeque<(Instant, u64)>>,
    pub(super) added: Notify,
    acknowledged: Notify,
    /// Unacknowledged bytes of all streams to this member, for status output.
    total: Arc<AtomicU64>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let pending: u64 = self.sent.get_mut().iter().map(|(_, bytes)| bytes).sum();
        self.total.fetch_sub(pending, Ordering::Relaxed);
    }
}

impl InFlight {
    pub(super) fn new(total: Arc<AtomicU64>) -> Self {
        Self { sent: Mutex::default(), added: Notify::new(), acknowledged: Notify::new(), total }
    }

    /// Waits until the request fits within `limit` or nothing is in flight, then adds it.
    pub(super) async fn send(&self, bytes: u64, limit: u64) {
        loop {
            {
                let mut sent = self.sent.lock();
                let pending: u64 = sent.iter().map(|(_, bytes)| bytes).sum();
                if sent.is_empty() || pending + bytes <= limit {
                    sent.push_back((Instant::now(), bytes));
                    self.total.fetch_add(bytes, Ordering::Relaxed);
                    break;
                }
            }
            self.acknowledged.notified().await;
        }
        self.added.notify_one();
    }

    /// Removes the oldest request.
    pub(super) fn acknowledge(&self) {
        if let Some((_, bytes)) = self.sent.lock().pop_front() {
            self.total.fetch_sub(bytes, Ordering::Relaxed);
        }
        self.acknowledged.notify_one();
    }

    /// Returns when the oldest request was sent, and the time that all of them take on the slowest link.
    pub(super) fn oldest(&self) -> Option<(Instant, Duration)> {
        let sent = self.sent.lock();
        let bytes: u64 = sent.iter().map(|(_, bytes)| bytes).sum();
        sent.front().map(|(at, _)| (*at, Duration::from_millis(bytes * 1_000 / SLOWEST_LINK)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn in_flight_bytes_are_bounded_and_oversized_request_is_sent_alone() {
        let total = Arc::new(AtomicU64::new(0));
        let in_flight = Arc::new(InFlight::new(total.clone()));
        let pending = || total.load(Ordering::Relaxed);
        in_flight.send(60, 100).await;
        in_flight.send(40, 100).await;
        let mut third = Box::pin(in_flight.send(1, 100));
        assert!(futures::poll!(&mut third).is_pending(), "one byte over the limit");
        assert_eq!(pending(), 100);
        in_flight.acknowledge();
        third.await;
        assert_eq!(pending(), 41);
        let mut long = Box::pin(in_flight.send(500, 100));
        assert!(futures::poll!(&mut long).is_pending());
        in_flight.acknowledge();
        assert!(futures::poll!(&mut long).is_pending(), "one request is still in flight");
        in_flight.acknowledge();
        long.await;
        assert_eq!(pending(), 500, "an oversized request is sent alone");
        drop(in_flight);
        assert_eq!(pending(), 0, "a dropped stream releases its bytes");
    }
}
