//! Human-readable durations and sizes for settings that are stored as integers.

use bytesize::ByteSize;

/// The unit of an integer setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Seconds,
    Milliseconds,
    Bytes,
}

impl Unit {
    /// Returns the unit that a key's name implies, or `None` if it is not a duration or a size.
    pub fn from_key(key: &str) -> Option<Self> {
        key.rsplit('.').next()?.split('_').find_map(|word| match word {
            "s" => Some(Self::Seconds),
            "ms" => Some(Self::Milliseconds),
            "bytes" | "size" => Some(Self::Bytes),
            // The only size whose name has no unit.
            _ => (key == "log.frame_limit").then_some(Self::Bytes),
        })
    }

    /// Converts `text` to this unit. Fails instead of rounding.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        let duration = |nanos_per_unit| match humantime::parse_duration(text) {
            Ok(duration) => Ok((duration.as_nanos(), nanos_per_unit)),
            Err(error) => Err(format!("{text:?} is not a duration such as \"30s\" or \"500ms\": {error}")),
        };
        let not_a_size = || format!("{text:?} is not a size such as \"64MiB\" or \"1GB\"");
        let ((numerator, denominator), unit) = match self {
            Self::Seconds => (duration(1_000_000_000)?, "seconds"),
            Self::Milliseconds => (duration(1_000_000)?, "milliseconds"),
            Self::Bytes => (parse_size(text).ok_or_else(not_a_size)?, "bytes"),
        };
        if numerator % denominator != 0 {
            return Err(format!("{text:?} is not a whole number of {unit}"));
        }
        u64::try_from(numerator / denominator).map_err(|_| format!("{text:?} exceeds {} {unit}", u64::MAX))
    }
}

/// Parses a number of bytes, with or without a unit.
#[doc(hidden)]
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    text.parse().or_else(|_| Unit::Bytes.parse(text))
}

/// Returns a size in bytes as an exact fraction. `bytesize` parses only the unit, because it would round the number.
fn parse_size(text: &str) -> Option<(u128, u128)> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let unit = format!("1{unit}").parse::<ByteSize>().ok()?.as_u64();
    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    Some((digits.checked_mul(unit.into())?, 10_u128.checked_pow(fraction.len().try_into().ok()?)?))
}

#[cfg(test)]
mod tests {
    use super::Unit::{self, Bytes, Milliseconds, Seconds};

    #[test]
    fn unit_follows_from_the_key() {
        for (key, unit) in [
            ("retention.file_reserved_s", Some(Seconds)),
            ("limits.poll_ms_max", Some(Milliseconds)),
            ("log.snapshot_bytes_per_second", Some(Bytes)),
            ("log.segment_size", Some(Bytes)),
            ("log.frame_limit", Some(Bytes)),
            ("limits.connections_max", None),
            ("disk.clean_percent", None),
        ] {
            assert_eq!(Unit::from_key(key), unit, "{key}");
        }
    }

    #[test]
    fn values_are_converted_exactly() {
        for (unit, text, value) in [
            (Seconds, "72h", 259_200),
            (Seconds, "2000ms", 2),
            (Milliseconds, "1.5s", 1_500),
            (Milliseconds, "40days", 3_456_000_000),
            (Bytes, "64MiB", 64 << 20),
            (Bytes, "1.5 GiB", 3 << 29),
            (Bytes, "1.001kB", 1_001),
            (Bytes, "0B", 0),
        ] {
            assert_eq!(unit.parse(text), Ok(value), "{text}");
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_the_value() {
        for (unit, text, problem) in [
            (Seconds, "1500ms", "not a whole number of seconds"),
            (Seconds, "-1s", "not a duration"),
            (Seconds, "", "not a duration"),
            (Milliseconds, "30", "not a duration"),
            (Milliseconds, "500000000000years", "exceeds"),
            (Bytes, "0.1KiB", "not a whole number of bytes"),
            (Bytes, "30s", "not a size"),
            (Bytes, "MiB", "not a size"),
            (Bytes, "-1MiB", "not a size"),
            (Bytes, "1.2.3MiB", "not a size"),
            (Bytes, "1e3MiB", "not a size"),
            (Bytes, "99999PiB", "exceeds"),
        ] {
            let error = unit.parse(text).expect_err(text);
            assert!(error.starts_with(&format!("{text:?}")) && error.contains(problem), "{error}");
        }
    }
}
