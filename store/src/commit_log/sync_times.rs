//! The distribution of the time that the log writer takes to make a batch durable.

use std::time::Duration;

const FIRST_BOUND: Duration = Duration::from_micros(125);
/// The last finite bound is about 4 s.
const BOUNDED_BUCKETS: usize = 16;

/// A histogram of the durations of the batches written and synced since the log was opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncTimes {
    counts: [u64; BOUNDED_BUCKETS + 1],
    total: Duration,
}

impl SyncTimes {
    pub(crate) fn record(&mut self, time: Duration) {
        let bucket = self.buckets().take_while(|(bound, _)| bound.is_some_and(|bound| time > bound)).count();
        self.counts[bucket] += 1;
        self.total += time;
    }

    /// Returns the upper bound and the count of each bucket. Counts are not cumulative; the last bucket has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let bounds = (0..BOUNDED_BUCKETS).map(|bucket| Some(FIRST_BOUND * (1 << bucket)));
        bounds.chain([None]).zip(self.counts)
    }

    /// Returns the sum of all durations.
    #[must_use]
    pub fn total(&self) -> Duration {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let mut times = SyncTimes::default();
        for micros in [0, 125, 126, 60_000_000] {
            times.record(Duration::from_micros(micros));
        }
        let used: Vec<_> = times.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(used, [(Some(FIRST_BOUND), 2), (Some(2 * FIRST_BOUND), 1), (None, 1)]);
        assert_eq!(times.total(), Duration::from_micros(60_000_251));
    }
}
