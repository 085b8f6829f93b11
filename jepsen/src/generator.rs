//! Seeded randomness and pacing. A seed reproduces content and schedule, but not timing.

use std::time::{Duration, Instant};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use sha2::{Digest, Sha256};

use crate::rpc::REQUEST_TIMEOUT;

/// Returns the random stream for one named part of a run.
pub fn stream(seed: u64, name: &str) -> ChaCha8Rng {
    ChaCha8Rng::from_seed(Sha256::new().chain_update(seed.to_le_bytes()).chain_update(name).finalize().into())
}

/// Returns an exponentially distributed delay, capped at ten times `mean`.
pub fn pause(random: &mut ChaCha8Rng, mean: Duration) -> Duration {
    let uniform: f64 = random.random_range(0.000_05..1.0);
    mean.mul_f64((-uniform.ln()).min(10.0))
}

/// Paces one sender of an open-loop workload.
#[derive(Debug)]
pub struct Pacer {
    mean: Duration,
    due: Instant,
}

impl Pacer {
    /// Sends missed during an outage are made up afterwards, up to this backlog.
    const CATCH_UP: Duration = REQUEST_TIMEOUT.saturating_mul(5);

    /// Creates the pacer for one of `senders` that share `rate` messages per second; 0 means unthrottled.
    pub fn new(rate: u32, senders: u64) -> Self {
        let mean = match rate {
            0 => Duration::ZERO,
            rate => Duration::from_secs(1) * u32::try_from(senders).unwrap_or(1) / rate,
        };
        Self { mean, due: Instant::now() }
    }

    /// Waits until the next send is due.
    pub async fn wait(&mut self, random: &mut ChaCha8Rng) {
        self.due = self.next(pause(random, self.mean), Instant::now());
        tokio::time::sleep_until(self.due.into()).await;
    }

    fn next(&self, pause: Duration, now: Instant) -> Instant {
        (self.due + pause).max(now.checked_sub(Self::CATCH_UP).unwrap_or(now))
    }
}

/// A Jepsen process number, which advances by the concurrency after an indeterminate operation.
#[derive(Debug, Clone)]
pub struct ProcessNumber {
    current: u64,
    step: u64,
}

impl ProcessNumber {
    /// Creates the process number of `worker`, one of `concurrency` workers.
    pub fn new(worker: u64, concurrency: u64) -> Self {
        Self { current: worker, step: concurrency }
    }

    /// Returns the current number.
    pub fn get(&self) -> u64 {
        self.current
    }

    /// Retires the current number.
    pub fn retire(&mut self) {
        self.current += self.step;
    }
}

#[doc(hidden)]
pub use self::Pacer as Pace;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_a_function_of_seed_and_name() {
        let numbers = |seed, name: &str| -> Vec<u32> {
            let mut random = stream(seed, name);
            (0..4).map(|_| random.random()).collect()
        };
        assert_eq!(numbers(7, "worker-1"), numbers(7, "worker-1"));
        assert_ne!(numbers(7, "worker-1"), numbers(7, "worker-2"));
        assert_ne!(numbers(7, "worker-1"), numbers(8, "worker-1"));
    }

    #[test]
    fn missed_sends_are_made_up_within_the_catch_up_limit() {
        let pacer = Pacer::new(100, 4);
        assert_eq!(pacer.mean, Duration::from_millis(40));
        let (pause, started) = (Duration::from_millis(40), pacer.due);
        assert_eq!(pacer.next(pause, started), started + pause);
        assert_eq!(pacer.next(pause, started + REQUEST_TIMEOUT), started + pause);
        let late = started + Duration::from_secs(60);
        assert_eq!(pacer.next(pause, late), late - Pacer::CATCH_UP);
    }

    #[test]
    fn process_numbers_of_different_workers_never_collide() {
        let mut seen = std::collections::BTreeSet::new();
        for worker in 0..5 {
            let mut number = ProcessNumber::new(worker, 5);
            for _ in 0..20 {
                assert!(seen.insert(number.get()));
                number.retire();
            }
        }
    }
}
