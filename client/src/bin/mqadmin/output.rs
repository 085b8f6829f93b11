//! Text and JSON output. Only [`content`] can write control characters other than line breaks and tabs.

use std::io::{IsTerminal, Write};
use std::sync::LazyLock;

use comfy_table::{Table, presets};
use mq_client::admin::cluster::Gaps;
use mq_protocol::plan::{READ, WRITE};
use serde_json::Value;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{printable, progress};

pub(crate) static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::stdout().is_terminal());

/// Writes a line to standard output. A closed pipe fails the command.
pub(crate) fn line(text: impl AsRef<str>) -> CliResult {
    write_line(printable::lines(text.as_ref()))
}

/// Writes a message body or a stored value. It is escaped only on a terminal.
pub(crate) fn content(bytes: &[u8]) -> CliResult {
    write_line(printable::content(bytes, *IS_TERMINAL))
}

fn write_line(text: impl AsRef<[u8]>) -> CliResult {
    let write = || {
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_ref()).and_then(|()| out.write_all(b"\n"))
    };
    // A pipe may block for long, and what goes into it does not disturb the progress report.
    let written = if *IS_TERMINAL { progress::suspend(write) } else { write() };
    written.map_err(|error| CliError::from_output(&error))
}

/// Writes a line to standard error. A terminal that has hung up does not end the command.
pub(crate) fn note(text: impl std::fmt::Display) {
    let _ = progress::suspend(|| writeln!(std::io::stderr(), "{}", printable::lines(&text.to_string())));
}

/// Writes a warning to standard error.
pub(crate) fn warning(text: impl std::fmt::Display) {
    note(format_args!("warning: {text}"));
}

pub(crate) fn json(value: &Value) -> CliResult {
    write_line(printable::json(value))
}

/// Prints `values` as a JSON array if `--json` is set, and otherwise `rows` as a table.
pub(crate) fn records(
    options: &GlobalOptions,
    values: Vec<Value>,
    heading: &[&str],
    rows: Vec<Vec<String>>,
) -> CliResult {
    if options.json { json(&values.into()) } else { table(heading, rows) }
}

/// Prints a table, with borders only if standard output is a terminal.
pub(crate) fn table(heading: &[&str], rows: Vec<Vec<String>>) -> CliResult {
    let terminal = *IS_TERMINAL;
    let mut table = Table::new();
    let style = if terminal { presets::UTF8_FULL_CONDENSED } else { presets::NOTHING };
    table
        .load_style(style)
        .set_header(heading.to_vec())
        .add_rows(rows.iter().map(|row| row.iter().map(printable::text)));
    if terminal {
        return line(table.trim_fmt());
    }
    // Without borders, drop the left padding.
    table.trim_fmt().lines().try_for_each(|row| line(row.strip_prefix(' ').unwrap_or(row)))
}

/// Ends a command that has printed the results of the other broker groups.
pub(crate) fn check_complete(gaps: &Gaps) -> CliResult {
    Ok(gaps.check("the output is incomplete: no result from")?)
}

/// Formats a permission as RocketMQ does: 2 = write, 4 = read.
pub(crate) fn permission_name(value: u32) -> String {
    let flag = |bit, letter| if value & bit != 0 { letter } else { '-' };
    String::from_iter([flag(READ, 'R'), flag(WRITE, 'W')])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_formatted() {
        assert_eq!(permission_name(6), "RW");
        assert_eq!(permission_name(4), "R-");
    }
}
