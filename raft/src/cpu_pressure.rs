//! Detects that the CPUs are the limit, from the time that the calling thread waits for one.

use std::cell::Cell;
use std::fs::File;
use std::io::Read as _;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The nanoseconds that a thread has run, and has waited for a CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Times {
    running: u64,
    waiting: u64,
}

impl Times {
    fn parse(schedstat: &str) -> Option<Self> {
        let mut fields = schedstat.split_ascii_whitespace().map(|field| field.parse().ok());
        Some(Self { running: fields.next()??, waiting: fields.next()?? })
    }

    fn of_this_thread() -> Option<Self> {
        let mut text = [0; 64];
        // Not rustix, whose system calls the simulator cannot replace.
        let len = File::open("/proc/thread-self/schedstat").ok()?.read(&mut text).ok()?;
        Self::parse(str::from_utf8(&text[..len]).ok()?)
    }

    /// A thread that often wakes up waits about as long as it runs even on a machine with idle time.
    fn is_high_since(self, earlier: Self) -> bool {
        self.waiting.saturating_sub(earlier.waiting) / 3 > self.running.saturating_sub(earlier.running) / 2
    }
}

/// Returns whether this thread has recently waited for a CPU more than 1.5 times as long as it ran. Always false on systems
/// without Linux's scheduler statistics.
pub(crate) fn is_high() -> bool {
    thread_local!(static LAST: Cell<Option<(Instant, Times, bool)>> = const { Cell::new(None) });
    match LAST.get() {
        Some((at, _, is_high)) if at.elapsed() < SAMPLE_INTERVAL => is_high,
        last => {
            let times = Times::of_this_thread().unwrap_or_default();
            let is_high = last.is_some_and(|(_, earlier, _)| times.is_high_since(earlier));
            LAST.set(Some((Instant::now(), times, is_high)));
            is_high
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_since_the_last_sample_counts() {
        let times = |text| Times::parse(text).expect("valid");
        let earlier = times("1000 90000 7\n");
        assert!(!times("2000 91400 9\n").is_high_since(earlier));
        assert!(times("2000 91600 9\n").is_high_since(earlier));
        assert!(!Times::default().is_high_since(earlier) && Times::parse("12").is_none());
    }
}
