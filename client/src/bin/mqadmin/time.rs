//! Points in time on the command line.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use mq_runtime::clock::SystemClock;

const FORMATS: &str = "expected `now`, local time as 2026-11-29#21:03:11:146, time with an offset as \
                       2026-11-29T21:03:11+08:00, or milliseconds (13 digits) or seconds (10 digits) since 1970";

/// A store time given by the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeArgument {
    /// Later than every stored message, regardless of clock skew.
    Now,
    /// Milliseconds since the Unix epoch.
    Millis(u64),
}

impl TimeArgument {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("now") {
            return Ok(Self::Now);
        }
        let millis = match text.parse::<u64>() {
            // A compact date such as 20261129 or 20261129210311 would be a time in the 1970s or after 2600.
            Ok(_) if matches!(text.len(), 8 | 12 | 14..) && text.starts_with("20") => {
                return Err(FORMATS.to_owned());
            }
            Ok(seconds @ 1_000_000_000..10_000_000_000) => seconds * 1_000,
            Ok(millis) => millis,
            Err(_) => {
                u64::try_from(parse_date(text)?.as_millisecond()).map_err(|_| "the time is before 1970")?
            }
        };
        Ok(Self::Millis(millis))
    }

    /// Like [`Self::parse`], but rejects a time in the future.
    pub(crate) fn parse_past(text: &str) -> Result<Self, String> {
        let now = SystemClock::wall_now_ms();
        match Self::parse(text)? {
            time @ Self::Millis(millis) if millis > now => Err(format!(
                "{time} is in the future; the current time is {}. Use `now` for the end of the queue",
                Self::Millis(now)
            )),
            time => Ok(time),
        }
    }

    pub(crate) fn as_millis(self) -> u64 {
        match self {
            Self::Now => u64::MAX,
            Self::Millis(millis) => millis,
        }
    }
}

impl fmt::Display for TimeArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Millis(millis) = *self else { return f.write_str("now (after the newest message)") };
        let Some(time) = i64::try_from(millis).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok())
        else {
            return write!(f, "{millis} ms since 1970");
        };
        let offset = local_zone().map_or(Offset::UTC, |zone| zone.to_offset(time));
        write!(f, "{:.3} ({time:.3}, {millis} ms)", time.display_with_offset(offset))
    }
}

fn parse_date(text: &str) -> Result<Timestamp, String> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    let rocketmq_format = text.contains('#');
    let civil = if rocketmq_format { parse_rocketmq(text) } else { text.parse().ok() };
    // jiff would discard a bracketed zone name that has no offset before it.
    let civil = civil.filter(|_| !text.contains('[')).ok_or(FORMATS)?;
    let zone = local_zone()?;
    let time = zone.to_ambiguous_timestamp(civil).unambiguous().map_err(|_| {
        format!(
            "a clock change skips or repeats {civil} in the local time zone; write it with its UTC offset"
        )
    })?;
    // Existing scripts mean UTC by this form and people mean local time; a wrong guess skips messages.
    if !rocketmq_format && zone.to_offset(time) != Offset::UTC {
        let local = time.display_with_offset(zone.to_offset(time));
        return Err(format!("the time zone is missing; write {local} for local time or {civil}Z for UTC"));
    }
    Ok(time)
}

/// Parses `yyyy-MM-dd#HH:mm:ss:SSS`. As in Java, `SSS` is a count of milliseconds, not a fraction; it is optional here.
fn parse_rocketmq(text: &str) -> Option<DateTime> {
    let (civil, millis) = if text.matches(':').count() == 3 { text.rsplit_once(':')? } else { (text, "0") };
    DateTime::strptime("%Y-%m-%d#%H:%M:%S", civil).ok()?.with().millisecond(millis.parse().ok()?).build().ok()
}

fn local_zone() -> Result<TimeZone, String> {
    match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => Ok(zone),
        (Err(_), Some(name)) => Err(format!("TZ={name:?} is not a time zone known to this machine")),
        // Minimal containers configure no zone and run on UTC.
        (Err(_), None) => Ok(TimeZone::UTC),
    }
}
