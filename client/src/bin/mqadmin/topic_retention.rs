//! A topic's retention on the command line and in files. It is in seconds, and 0 selects the broker's settings.

use mq_protocol::internal::RETENTION_S_MAX;
use mq_protocol::internal::topic_retention::{HOUR_S, HOURS_MAX, from_duration, hours};
pub(crate) use mq_protocol::internal::topic_retention::{RESERVE_TIME, display};

/// Parses a duration or `default`.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(0);
    }
    humantime::parse_duration(text.trim()).ok().and_then(from_duration).ok_or_else(|| {
        let limit = display(RETENTION_S_MAX);
        format!(
            "expected `default` or a duration in whole seconds from 1s to {limit}, such as 12h, got {text:?}"
        )
    })
}

/// Parses the value of [`RESERVE_TIME`] into seconds.
pub(crate) fn parse_hours(text: &str) -> Result<u64, String> {
    hours(text).map(|hours| hours * HOUR_S).ok_or_else(|| {
        format!(
            "{RESERVE_TIME} must be -1 to {HOURS_MAX} hours, got {:?}",
            String::from_iter(text.chars().take(40))
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_parsed_as_it_is_displayed() {
        for text in ["default", "1s", "90s", "90m", "36h", "45d", "3650d"] {
            assert_eq!(parse(text).map(display).as_deref(), Ok(text));
        }
        for text in ["", "0", "0s", "72", "-1", "1500ms", "3651d"] {
            assert!(parse(text).is_err_and(|error| error.contains("1s to 3650d")), "{text}");
        }
    }

    #[test]
    fn reserve_time_is_in_hours() {
        assert_eq!(
            ["-1", "0", "2", "87600"].map(parse_hours),
            [Ok(0), Ok(0), Ok(7_200), Ok(RETENTION_S_MAX)]
        );
        for text in ["", "-2", "1h", "87601", "9223372036854775807"] {
            assert!(parse_hours(text).is_err_and(|error| error.contains("-1 to 87600")), "{text}");
        }
    }
}
