//! Time limits that keep a test's result independent of the machine's speed.

use std::time::Duration;

/// How long a test waits for a condition before it reports a hang.
pub const DEADLINE: Duration = Duration::from_secs(90);

/// A timeout or delay that does not expire during a test.
///
/// An operation that completes within [`DEADLINE`] did not wait for it.
pub const NEVER: Duration = Duration::from_secs(3600);

/// Returns whether `MQ_SPEED_BOUNDS=1` is set, as it is in `make long`.
pub fn speed_bounds() -> bool {
    std::env::var_os("MQ_SPEED_BOUNDS").is_some_and(|value| value == "1")
}

/// Returns `bound` if [`speed_bounds`] apply, and otherwise at least [`DEADLINE`].
pub fn speed_bound(bound: Duration) -> Duration {
    if speed_bounds() { bound } else { bound.max(DEADLINE) }
}
