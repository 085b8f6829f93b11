//! RocketMQ's table of delay levels, as text such as `1s 5m 2h 1d`.

/// RocketMQ's default table.
pub const DEFAULT: &str = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h";

fn parse_ms(entry: &str) -> Option<u64> {
    let units = [('s', 1_000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000)];
    units.into_iter().find_map(|(unit, ms)| entry.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(ms))
}

/// Returns the delay in milliseconds of a level of a valid table. Levels count from 1, and one past the end means the last.
#[must_use]
pub fn delay_ms(table: &str, level: u64) -> u64 {
    let count = usize::try_from(level.max(1)).unwrap_or(usize::MAX);
    table.split_whitespace().take(count).last().and_then(parse_ms).unwrap_or(0)
}

/// Checks a table, and returns its delays in milliseconds.
pub fn parse(table: &str) -> Result<Vec<u64>, String> {
    if table.trim().is_empty() {
        return Err("is empty; expected delays such as \"1s 5m 2h\"".to_owned());
    }
    let parse = |entry: &str| {
        parse_ms(entry).ok_or_else(|| {
            let entry = &entry[..entry.floor_char_boundary(32)];
            format!("{entry:?} is not a whole number followed by s, m, h or d")
        })
    };
    table.split_whitespace().map(parse).collect()
}
