//! Frees the blocks of a deleted segment in steps.
//!
//! A file system that discards freed blocks, or journals their release, keeps the disk busy for as long as that takes. For a
//! whole segment, the syncs of every log on the disk would wait for hundreds of milliseconds.

use std::time::{Duration, Instant};

use crate::LogOffset;
use crate::fs::File;

const STEP_BYTES: u64 = 4 << 20;
/// After a step, the disk is left to others for this many times its duration. Several groups may share the disk, and
/// they tend to purge at the same time.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// There is no pause unless this many times the log's growth has been freed, so that deletion outpaces any writer.
const GROWTH_FACTOR: u64 = 2;

/// Returns a function that shrinks files that have no name, until `hurry` returns true. Closing a file frees the rest,
/// also after an error.
pub(crate) fn paced(log_end: impl Fn() -> LogOffset, hurry: impl Fn() -> bool) -> impl FnMut(&dyn File) {
    let (first_end, mut freed) = (log_end(), 0);
    move |file| {
        let mut len = file.len().unwrap_or(0);
        while len > STEP_BYTES && !hurry() {
            (len, freed) = (len - STEP_BYTES, freed + STEP_BYTES);
            let started = Instant::now();
            if file.set_len(len).is_err() {
                break;
            }
            std::thread::sleep(pause(started.elapsed(), freed, log_end().0.saturating_sub(first_end.0)));
        }
        freed += len;
    }
}

fn pause(step: Duration, freed: u64, growth: u64) -> Duration {
    if freed / GROWTH_FACTOR < growth { Duration::ZERO } else { (PAUSE_FACTOR * step).min(PAUSE_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the MiB per second at which 1 GiB is freed, if a step takes 4 ms.
    fn rate_beside_writer(mib_per_s: u64) -> u64 {
        let (step, mut time) = (Duration::from_millis(4), Duration::ZERO);
        for freed in (STEP_BYTES..=1 << 30).step_by(STEP_BYTES as usize) {
            time += step;
            time += pause(step, freed, (mib_per_s << 20) * time.as_millis() as u64 / 1_000);
        }
        1_024_000 / time.as_millis() as u64
    }

    #[test]
    fn deletion_takes_a_twentieth_of_the_disk_unless_the_writer_would_outpace_it() {
        assert_eq!([0, 20].map(rate_beside_writer), [47, 47]);
        for writer in [50, 100, 400] {
            assert!((writer * 18 / 10..=2 * writer).contains(&rate_beside_writer(writer)), "{writer} MiB/s");
        }
    }
}
