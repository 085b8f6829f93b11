//! Speed bounds, which hold only on an idle machine and therefore apply only with `MQ_SPEED_BOUNDS=1`.

use std::time::Duration;

/// Time after which a wait counts as a hang on any machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Returns whether speed bounds apply.
pub(crate) fn enforced() -> bool {
    std::env::var_os("MQ_SPEED_BOUNDS").is_some_and(|value| value == "1")
}

/// Returns `limit` if speed bounds apply, and otherwise at least [`DEADLINE`].
pub(crate) fn bound(limit: Duration) -> Duration {
    if enforced() { limit } else { limit.max(DEADLINE) }
}
