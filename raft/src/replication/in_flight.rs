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
    /// Unacknowledged bytes of all groups that share the connection.
    connection: Arc<AtomicU64>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let pending: u64 = self.sent.get_mut().iter().map(|(_, bytes)| bytes).sum();
        self.release(pending);
    }
}

impl InFlight {
    pub(super) fn new(total: Arc<AtomicU64>, connection: Arc<AtomicU64>) -> Self {
        Self { sent: Mutex::default(), added: Notify::new(), acknowledged: Notify::new(), total, connection }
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
                    self.connection.fetch_add(bytes, Ordering::Relaxed);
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
            self.release(bytes);
        }
        self.acknowledged.notify_one();
    }

    fn release(&self, bytes: u64) {
        self.total.fetch_sub(bytes, Ordering::Relaxed);
        self.connection.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns when the oldest request was sent, and the time that the connection's requests take on the slowest link.
    pub(super) fn oldest(&self) -> Option<(Instant, Duration)> {
        // Locked first, so that the count includes the request that is returned.
        let sent = self.sent.lock();
        let transfer = Duration::from_millis(self.connection.load(Ordering::Relaxed) * 1_000 / SLOWEST_LINK);
        sent.front().map(|(at, _)| (*at, transfer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn transfer_time_includes_other_groups_on_the_connection() {
        let connection = Arc::<AtomicU64>::default();
        let [large, small] = std::array::from_fn(|_| InFlight::new(Arc::default(), connection.clone()));
        let seconds = || small.oldest().map(|(_, transfer)| transfer.as_secs());
        large.send(4 * SLOWEST_LINK, u64::MAX).await;
        large.send(SLOWEST_LINK, u64::MAX).await;
        assert_eq!(seconds(), None);
        small.send(100, u64::MAX).await;
        assert_eq!(seconds(), Some(5));
        large.acknowledge();
        assert_eq!(seconds(), Some(1));
        drop(large);
        assert_eq!(seconds(), Some(0));
    }

    #[tokio::test]
    async fn in_flight_bytes_are_bounded_and_oversized_request_is_sent_alone() {
        let total = Arc::new(AtomicU64::new(0));
        let in_flight = Arc::new(InFlight::new(total.clone(), Arc::default()));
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
