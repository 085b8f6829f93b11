//! Items that only the other crates of the workspace use. They are not API, and may change in any release.

pub mod topic_retention;

use crate::cluster::Setting;
use crate::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};

/// The bit of a record's system flag that marks the message of a committed transaction.
pub const FLAG_TRANSACTION_COMMITTED: u32 = 0x8;
/// The value of `limits.receive_batch_max` that `--rocketmq-defaults` sets.
pub const ROCKETMQ_RECEIVE_BATCH_MAX: u32 = 32;
/// The largest value of `limits.body_bytes_max`.
pub const BODY_BYTES_LIMIT_MAX: usize = 8 << 20;
/// The default of `limits.delay_ms_max`: 40 days.
pub const DEFAULT_DELAY_MS_MAX: u64 = 40 * 86_400_000;
/// The largest value of `limits.delay_ms_max`: 10 years.
pub const DELAY_MS_LIMIT_MAX: u64 = 315_360_000_000;
/// The longest retention of a topic or a broker: 10 years.
pub const RETENTION_S_MAX: u64 = 315_360_000;

/// Returns the consumer group that a retry or dead-letter topic belongs to.
#[must_use]
pub fn owner_of(topic: &str) -> Option<&str> {
    topic.strip_prefix(RETRY_PREFIX).or_else(|| topic.strip_prefix(DEAD_LETTER_PREFIX))
}

/// Removes the settings that name a key and value in `fixed`, since a fixed setting can be given the value that it has.
/// Returns `None` if that completes the request. An empty request is returned, so that it is rejected.
#[must_use]
pub fn without_fixed(mut settings: Vec<Setting>, fixed: &[(&str, &str)]) -> Option<Vec<Setting>> {
    let count = settings.len();
    settings.retain(|setting| !fixed.contains(&(setting.key.as_str(), setting.value())));
    (count == 0 || !settings.is_empty()).then_some(settings)
}
