//! Timers for periodic work. They expire at multiples of their period since a common origin, so that an idle process wakes
//! once for all timers that are due.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

/// Sleeps until the next multiple of `period`, which is at most `period` away.
pub fn next(period: Duration) -> Sleep {
    static ORIGIN: OnceLock<std::time::Instant> = OnceLock::new();
    let origin = Instant::from_std(*ORIGIN.get_or_init(std::time::Instant::now));
    let now = Instant::now();
    let passed = now.saturating_duration_since(origin).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + period - Duration::from_nanos(passed.try_into().unwrap_or(0)))
}

/// Waits for [`next`], and returns false if `stop` is cancelled first.
pub async fn until_stopped(period: Duration, stop: &CancellationToken) -> bool {
    stop.run_until_cancelled(next(period)).await.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timers_of_related_periods_expire_together() {
        let period = Duration::from_secs(3_600);
        let first = next(period).deadline();
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!([next(period).deadline(), next(2 * period).deadline()], [first, first + period]);
    }
}
