//! A topic's retention on the command line and in files. It is in seconds, and 0 selects the broker's settings.

use mq_protocol::internal::RETENTION_S_MAX;

const HOUR_S: u64 = 3_600;
const DAY_S: u64 = 24 * HOUR_S;
/// RocketMQ's topic attribute, in hours.
pub(crate) const RESERVE_TIME: &str = "reserve.time";

/// Parses a duration or `default`.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(0);
    }
    let whole = humantime::parse_duration(text.trim()).ok().filter(|time| time.subsec_nanos() == 0);
    whole.map(|time| time.as_secs()).filter(|seconds| (1..=RETENTION_S_MAX).contains(seconds)).ok_or_else(|| {
        let limit = display(RETENTION_S_MAX);
        format!("expected `default` or a duration in whole seconds from 1s to {limit}, such as 12h, got {text:?}")
    })
}

/// Parses the value of [`RESERVE_TIME`]. As in RocketMQ, both -1 and 0 select the broker's settings.
pub(crate) fn parse_hours(text: &str) -> Result<u64, String> {
    let hours = if text == "-1" { Some(0) } else { text.parse::<u64>().ok() };
    let limit = RETENTION_S_MAX / HOUR_S;
    hours.filter(|hours| *hours <= limit).map(|hours| hours * HOUR_S).ok_or_else(|| {
        format!(
            "{RESERVE_TIME} must be -1 to {limit} hours, got {:?}",
            String::from_iter(text.chars().take(40))
        )
    })
}

/// Formats a retention exactly, as [`parse`] reads it.
pub(crate) fn display(seconds: u64) -> String {
    match seconds {
        0 => "default".to_owned(),
        s if s.is_multiple_of(DAY_S) => format!("{}d", s / DAY_S),
        s if s.is_multiple_of(HOUR_S) => format!("{}h", s / HOUR_S),
        s if s.is_multiple_of(60) => format!("{}m", s / 60),
        s => format!("{s}s"),
    }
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
