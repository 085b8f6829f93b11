//! The range and notations of a topic's retention. It is in seconds, and 0 selects the broker's settings.

use std::time::Duration;

use super::RETENTION_S_MAX;
use crate::cluster::{PutTopicRequest, TopicInfo};
use crate::feature_level::TOPIC_RETENTION;
use crate::plan::Copies;

/// The unit of [`RESERVE_TIME`].
pub const HOUR_S: u64 = 3_600;
const DAY_S: u64 = 24 * HOUR_S;
/// RocketMQ's topic attribute.
pub const RESERVE_TIME: &str = "reserve.time";
/// The highest value of [`RESERVE_TIME`].
pub const HOURS_MAX: u64 = RETENTION_S_MAX / HOUR_S;

/// Lists the retention of each copy of a topic, if they differ.
#[must_use]
pub fn difference(copies: &Copies<'_>) -> Option<String> {
    let describe = |(group, copy): &(&str, &TopicInfo)| format!("{group}: {}", display(copy.retention_s));
    let differs = copies.windows(2).any(|pair| pair[0].1.retention_s != pair[1].1.retention_s);
    differs.then(|| Vec::from_iter(copies.iter().map(describe)).join(", "))
}

/// Validates the `retention_s` of a request or a file.
///
/// # Errors
///
/// If it exceeds [`RETENTION_S_MAX`].
pub fn check(retention_s: Option<u64>) -> Result<(), String> {
    match retention_s.filter(|seconds| *seconds > RETENTION_S_MAX) {
        Some(seconds) => Err(format!("retention_s must be 0 to {RETENTION_S_MAX}, got {seconds}")),
        None => Ok(()),
    }
}

/// Checks a broker group's topics after it has accepted a request with a retention.
///
/// # Errors
///
/// If it has not stored the retention, because it runs an earlier release.
pub fn confirm(group: &str, sent: &PutTopicRequest, listed: &[TopicInfo]) -> Result<(), String> {
    let copy = listed.iter().find(|copy| copy.namespace == sent.namespace && copy.name == sent.name);
    if copy.is_some_and(|copy| copy.retention_s == 0) {
        return Err(format!(
            "broker group {group:?} has applied the other settings, but retention per topic needs feature level \
             {TOPIC_RETENTION}; upgrade all nodes and run `mqadmin feature-level raise`"
        ));
    }
    Ok(())
}

/// Converts a duration, if it is a retention in whole seconds.
#[must_use]
pub fn from_duration(time: Duration) -> Option<u64> {
    Some(time.as_secs()).filter(|seconds| time.subsec_nanos() == 0 && (1..=RETENTION_S_MAX).contains(seconds))
}

/// Parses the hours of [`RESERVE_TIME`]. As in RocketMQ, both -1 and 0 select the broker's settings.
#[must_use]
pub fn hours(text: &str) -> Option<u64> {
    if text == "-1" { Some(0) } else { text.parse().ok().filter(|hours| *hours <= HOURS_MAX) }
}

/// Formats a retention exactly, as the command line and the console read it.
#[must_use]
pub fn display(seconds: u64) -> String {
    match seconds {
        0 => "default".to_owned(),
        s if s.is_multiple_of(DAY_S) => format!("{}d", s / DAY_S),
        s if s.is_multiple_of(HOUR_S) => format!("{}h", s / HOUR_S),
        s if s.is_multiple_of(60) => format!("{}m", s / 60),
        s => format!("{s}s"),
    }
}
