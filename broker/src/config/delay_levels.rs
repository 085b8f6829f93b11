//! Validates the setting `delay_levels`.

use mq_remoting::delay_levels::parse;
pub(crate) use mq_remoting::delay_levels::{DEFAULT, delay_ms};

use super::validate::invalid;
use super::{BrokerConfig, ConfigError};

/// Checks a table, and returns its longest delay in milliseconds.
pub(super) fn longest_ms(table: &str) -> Result<u64, String> {
    Ok(parse(table)?.into_iter().max().unwrap_or(0))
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
