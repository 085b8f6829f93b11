//! RocketMQ's table of delay levels, as text such as `1s 5m 2h 1d`.

use super::validate::invalid;
use super::{BrokerConfig, ConfigError};

/// RocketMQ's default table.
pub(crate) const DEFAULT: &str = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h";

fn parse_ms(entry: &str) -> Option<u64> {
    let units = [('s', 1_000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000)];
    units.into_iter().find_map(|(unit, ms)| entry.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(ms))
}

/// Returns the delay in milliseconds of a level of a valid table. Levels count from 1, and one past the end means the last.
pub(crate) fn delay_ms(table: &str, level: u64) -> u64 {
    let count = usize::try_from(level.max(1)).unwrap_or(usize::MAX);
    table.split_whitespace().take(count).last().and_then(parse_ms).unwrap_or(0)
}

/// Checks a table, and returns its longest delay in milliseconds.
pub(super) fn longest_ms(table: &str) -> Result<u64, String> {
    let parse = |entry: &str| {
        parse_ms(entry).ok_or_else(|| {
            let entry = &entry[..entry.floor_char_boundary(32)];
            format!("{entry:?} is not a whole number followed by s, m, h or d")
        })
    };
    let delays = table.split_whitespace().map(parse).collect::<Result<Vec<_>, _>>()?;
    delays.into_iter().max().ok_or_else(|| "is empty; expected delays such as \"1s 5m 2h\"".to_owned())
}

impl BrokerConfig {
    pub(super) fn validate_delay_levels(&self) -> Result<(), ConfigError> {
        let longest = longest_ms(&self.delay_levels).map_err(|problem| invalid("delay_levels", problem))?;
        let limit = self.limits.delay_ms_max;
        // A lower limit needs no table of its own. It rejects the sends that use the higher default levels.
        if longest > limit && self.delay_levels != DEFAULT {
            let problem = format!("a delay of {longest} ms exceeds limits.delay_ms_max ({limit})");
            return Err(invalid("delay_levels", problem));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_past_the_end_means_the_last() {
        let delays = [1, 2, 3, 4, u64::MAX].map(|level| delay_ms("1s  1h 1d", level));
        assert_eq!(delays, [1_000, 3_600_000, 86_400_000, 86_400_000, 86_400_000]);
        assert_eq!([3, 5, 19].map(|level| delay_ms(DEFAULT, level)), [10_000, 60_000, 7_200_000]);
    }

    #[test]
    fn table_is_checked_against_the_delay_limit() {
        let check = |table: &str, limit| {
            let mut config = BrokerConfig { delay_levels: table.to_owned(), ..BrokerConfig::default() };
            config.limits.delay_ms_max = limit;
            config.validate_delay_levels().map_err(|error| error.problem)
        };
        assert_eq!((check(DEFAULT, 1_000), check("2s 1s", 2_000)), (Ok(()), Ok(())));
        for (table, problem) in [
            ("3s 1s", "3000 ms exceeds"),
            (" ", "is empty"),
            ("1s 5", "\"5\" is not"),
            ("1ms", "\"1ms\" is not"),
        ] {
            assert!(check(table, 2_000).expect_err(table).contains(problem), "{table}");
        }
    }
}
