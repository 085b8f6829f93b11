//! Enforces one quota in one broker group, with token buckets that hold one second.
//!
//! A request reserves its tokens when it arrives and then waits until they are due, so requests pass in their order.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_protocol::quota::Quota;
use parking_lot::Mutex;

const BURST: Duration = Duration::from_secs(1);
/// A consumer that must wait for tokens gets those of at most this time, so that its queues take turns.
const STEP: Duration = Duration::from_millis(100);

/// The times are durations since [`BURST`] before the limiter was created.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    rate: NonZeroU64,
    /// When the bucket was or will be empty.
    empty_at: Duration,
}

impl Bucket {
    fn time_for(&self, tokens: u64) -> Duration {
        let nanos = (u128::from(tokens) * BURST.as_nanos()).div_ceil(self.rate.get().into());
        Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
    }

    fn tokens_in(&self, time: Duration) -> u64 {
        (time.as_nanos() * u128::from(self.rate.get()) / BURST.as_nanos()).try_into().unwrap_or(u64::MAX)
    }

    /// Returns the time from which the tokens in the bucket have accrued.
    fn start(&self, now: Duration) -> Duration {
        self.empty_at.max(now - BURST)
    }

    /// Returns when the tokens are due. More than the bucket holds are due when it is full, and leave a debt.
    fn take(&mut self, tokens: u64, now: Duration) -> Duration {
        let (start, time) = (self.start(now), self.time_for(tokens));
        self.empty_at = start + time;
        start + time.min(BURST)
    }

    fn give_back(&mut self, tokens: u64) {
        self.empty_at = self.empty_at.saturating_sub(self.time_for(tokens));
    }
}

#[derive(Debug)]
pub(crate) struct Limiter {
    created: Instant,
    /// For messages and for bytes.
    buckets: Mutex<[Option<Bucket>; 2]>,
    /// The time that requests have waited.
    pub delay_us: AtomicU64,
    pub rejections: AtomicU64,
}

impl Limiter {
    pub(crate) fn new(quota: Quota) -> Self {
        let bucket = |rate: Option<_>| rate.map(|rate| Bucket { rate, empty_at: Duration::ZERO });
        let buckets = Mutex::new([quota.messages, quota.bytes].map(bucket));
        Self { created: Instant::now(), buckets, delay_us: AtomicU64::new(0), rejections: AtomicU64::new(0) }
    }

    fn time(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.created) + BURST
    }

    pub(crate) fn record_delay(&self, delay: Duration) {
        self.delay_us.fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
    }

    /// Reserves messages and bytes, and returns how long to wait for them. Reserves nothing if that exceeds `patience`.
    pub(crate) fn reserve(&self, cost: [u64; 2], now: Instant, patience: Duration) -> Option<Duration> {
        let (now, mut buckets) = (self.time(now), self.buckets.lock());
        let mut after = *buckets;
        let due =
            after.iter_mut().zip(cost).filter_map(|(bucket, cost)| Some(bucket.as_mut()?.take(cost, now)));
        let wait = due.max().unwrap_or_default().saturating_sub(now);
        (wait <= patience).then(|| {
            *buckets = after;
            wait
        })
    }

    /// Cancels a reservation.
    pub(crate) fn give_back(&self, cost: [u64; 2]) {
        for (bucket, cost) in self.buckets.lock().iter_mut().zip(cost) {
            bucket.iter_mut().for_each(|bucket| bucket.give_back(cost));
        }
    }

    /// Reserves up to `wanted` messages: those that are available, or else a few that are due by `until`. Returns their
    /// number and how long to wait.
    fn reserve_some(&self, wanted: u64, now: Instant, until: Instant) -> (u64, Duration) {
        let (now, until) = (self.time(now), self.time(until));
        let [Some(bucket), _] = &mut *self.buckets.lock() else { return (wanted, Duration::ZERO) };
        let accrued = |time: Duration| bucket.tokens_in(time.saturating_sub(bucket.start(now)));
        let count = match accrued(now) {
            0 => accrued(until).min(bucket.tokens_in(STEP).max(1)),
            available => available,
        };
        match count.min(wanted) {
            0 => (0, until.saturating_sub(now)),
            count => (count, bucket.take(count, now).saturating_sub(now)),
        }
    }

    /// Waits until some of `wanted` messages may be delivered. The grant is empty if `until` comes first.
    pub(crate) async fn acquire(&self, wanted: usize, until: Instant) -> Grant<'_> {
        let (count, wait) = self.reserve_some(wanted as u64, Instant::now(), until);
        let grant = Grant { limiter: self, count: count as usize };
        if !wait.is_zero() {
            self.record_delay(wait);
            tokio::time::sleep(wait).await;
        }
        grant
    }
}

/// The messages that a receive or pull may deliver. Those that it does not use return to the bucket.
#[derive(Debug)]
pub(crate) struct Grant<'a> {
    limiter: &'a Limiter,
    pub count: usize,
}

impl Grant<'_> {
    pub(crate) fn used(mut self, messages: usize) {
        self.count = self.count.saturating_sub(messages);
    }
}

impl Drop for Grant<'_> {
    fn drop(&mut self) {
        self.limiter.give_back([self.count as u64, 0]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn limiter(messages: u64, bytes: u64) -> Limiter {
        Limiter::new(Quota { messages: NonZeroU64::new(messages), bytes: NonZeroU64::new(bytes) })
    }

    #[test]
    fn sends_wait_in_order_for_the_scarcer_rate_after_a_burst_of_one_second() {
        let limiter = limiter(100, 1_000);
        let wait = |at_ms, cost| {
            limiter.reserve(cost, limiter.created + MS * at_ms, 500 * MS).map(|wait| wait.as_millis())
        };
        assert_eq!(
            [wait(9_000, [100, 1]), wait(9_000, [10, 1]), wait(9_000, [10, 1])],
            [0, 100, 200].map(Some)
        );
        assert_eq!(
            (wait(9_000, [31, 1]), wait(9_000, [30, 1])),
            (None, Some(500)),
            "a rejection costs nothing"
        );
        limiter.give_back([30, 1]);
        assert_eq!((wait(9_000, [1, 997]), wait(9_000, [1, 400])), (Some(210), Some(400)));
    }

    #[test]
    fn send_above_the_rate_passes_a_full_bucket_and_leaves_a_debt() {
        let limiter = limiter(0, 1_000);
        let wait = |at_ms, bytes| limiter.reserve([1, bytes], limiter.created + MS * at_ms, 500 * MS);
        assert_eq!((wait(0, 4_000), wait(2_000, 100)), (Some(Duration::ZERO), None));
        assert_eq!(wait(3_000, 100), Some(100 * MS));
    }

    #[test]
    fn consumers_get_what_is_available_or_a_step_within_their_poll() {
        let limiter = limiter(100, 0);
        let (now, poll) = (limiter.created, 250 * MS);
        let reserve = |wanted| limiter.reserve_some(wanted, now, now + poll);
        assert_eq!([reserve(70), reserve(70)], [(70, Duration::ZERO), (30, Duration::ZERO)]);
        assert_eq!([32; 4].map(reserve), [(10, 100 * MS), (10, 200 * MS), (5, poll), (0, poll)]);
        Grant { limiter: &limiter, count: 5 }.used(2);
        assert_eq!(reserve(32), (3, poll));
    }
}
