//! Random choices. The simulation seeds the process-wide generator.

use std::time::Duration;

pub fn below(bound: u64) -> u64 {
    mq_runtime::random::process().below(bound)
}

pub fn one_in(count: u64) -> bool {
    below(count) == 0
}

pub fn choose<T>(options: impl IntoIterator<Item = T>) -> Option<T> {
    let mut options = Vec::from_iter(options);
    (!options.is_empty()).then(|| options.swap_remove(below(options.len() as u64) as usize))
}

pub fn pick<T, const N: usize>(options: [T; N]) -> T {
    choose(options).expect("at least one option")
}

pub fn up_to(max: Duration) -> Duration {
    Duration::from_nanos(below(max.as_nanos() as u64))
}

/// Returns up to one of the given milliseconds, so that short and long times are both common.
pub fn millis<const N: usize>(scales: [u64; N]) -> Duration {
    up_to(Duration::from_millis(pick(scales)))
}
