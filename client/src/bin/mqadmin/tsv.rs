//! The tab-separated tables of `topic create --from` and `group create --from`.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::error::{CliError, CliResult};
use crate::input::Lines;
use crate::output;

/// Columns that hold free text for human readers, like any column whose heading starts with `#`.
const COMMENT_COLUMNS: [&str; 6] = ["comment", "description", "note", "notes", "owner", "used_by"];
/// What spreadsheets call a row of sums, in English and Chinese.
const TOTAL_LABELS: [&str; 6] = ["total", "totals", "grand total", "合计", "总计", "汇总"];
const ROWS_MAX: usize = 1_000_000;

/// The non-empty cells of one row, by column.
pub(crate) struct Row<'a>(HashMap<&'a str, &'a str>);

impl Row<'_> {
    pub(crate) fn name(&self) -> Result<&str, String> {
        self.0.get("name").copied().ok_or_else(|| "name: is missing".to_owned())
    }

    /// Parses a cell; `None` if it is empty or the table has no such column.
    pub(crate) fn parse<T>(
        &self,
        column: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        self.0.get(column).map(|cell| parse(cell).map_err(|reason| format!("{column}: {reason}"))).transpose()
    }
}

/// Reads and validates a whole table with the `known` columns. Skips empty rows, lines that start with `#`, and a last row
/// of sums.
pub(crate) fn read<T: PartialEq>(
    path: &Path,
    known: &[&str],
    parse_row: impl Fn(&Row<'_>) -> Result<T, String>,
) -> CliResult<Vec<T>> {
    let Table { columns, mut lines } = Table::read(path, known)?;
    if let Some(((number, last), above)) = lines.split_last()
        && is_total(&columns, known, last, above)
    {
        output::warning(format!(
            "{}:{number}: skipped, because it holds the sums of the rows above",
            path.display()
        ));
        lines.pop();
    }
    let (mut rows, mut first_use) = (Vec::new(), HashMap::new());
    for (number, line) in &lines {
        let invalid = |reason: String| CliError::usage(format!("{}:{number}: {reason}", path.display()));
        let row = label_cells(&columns, &cells(line)).map_err(invalid)?;
        let name = row.name().map_err(invalid)?;
        let parsed = parse_row(&row).map_err(invalid)?;
        let (index, first_line) = *first_use.entry(name.to_owned()).or_insert((rows.len(), number));
        match rows.get(index) {
            None => rows.push(parsed),
            Some(first) if *first == parsed => {}
            Some(_) => {
                return Err(invalid(format!("{name:?} is already on line {first_line} with other values")));
            }
        }
    }
    if rows.is_empty() {
        output::warning(format!("{}: the table has no rows", path.display()));
    }
    Ok(rows)
}

/// The heading, and the lines that have a row, with their numbers.
struct Table {
    columns: Vec<String>,
    lines: Vec<(usize, String)>,
}

impl Table {
    fn read(path: &Path, known: &[&str]) -> CliResult<Self> {
        let (mut heading, mut lines) = (None::<Vec<String>>, Vec::new());
        for (number, line) in (1_usize..).zip(Lines::open(path)?) {
            let invalid = |reason: String| CliError::usage(format!("{}:{number}: {reason}", path.display()));
            let line = line.map_err(CliError::usage)?;
            let cells = cells(&line);
            let first_column = heading.as_ref().and_then(|columns| columns.first());
            if line.starts_with('#')
                && cells.len() > 1
                && first_column.is_some_and(|column| is_comment(column))
            {
                output::warning(format!(
                    "{}:{number}: skipped as a comment, because the row starts with #",
                    path.display()
                ));
            }
            if line.starts_with('#') || cells.iter().all(|cell| cell.is_empty()) {
                continue;
            }
            if heading.is_none() {
                heading = Some(parse_heading(&cells, known).map_err(invalid)?);
            } else if lines.len() == ROWS_MAX {
                return Err(invalid(format!("a table is limited to {ROWS_MAX} rows")));
            } else {
                lines.push((number, line));
            }
        }
        let columns = heading.ok_or_else(|| CliError::usage(format!("{}: no heading", path.display())))?;
        Ok(Self { columns, lines })
    }
}

/// Returns whether a line has a label such as `Total`, at least one sum of the lines above, and no other setting.
fn is_total(columns: &[String], known: &[&str], line: &str, above: &[(usize, String)]) -> bool {
    // A large sum may have thousands separators.
    let value = |cell: &str| cell.replace([',', '.', ' ', '\u{a0}', '\u{202f}'], "").parse::<u64>().ok();
    let sum = |index: usize| {
        above
            .iter()
            .filter_map(|(_, line)| value(cells(line).get(index).copied()?))
            .reduce(u64::saturating_add)
    };
    let (mut has_label, mut has_sum) = (false, false);
    for (index, (column, cell)) in columns.iter().zip(cells(line)).enumerate() {
        if TOTAL_LABELS.contains(&cell.trim_end_matches([':', '：']).to_lowercase().as_str()) {
            has_label = true;
        } else if value(cell).is_some_and(|number| sum(index) == Some(number)) {
            has_sum = true;
        } else if !cell.is_empty() && known.contains(&column.as_str()) {
            return false;
        }
    }
    has_label && has_sum
}

fn cells(line: &str) -> Vec<&str> {
    line.split('\t').map(unquote).collect()
}

/// No valid value contains a quote, tab or line break, so enclosing quotes can simply be removed.
fn unquote(cell: &str) -> &str {
    let cell = cell.trim();
    cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell).trim()
}

fn is_comment(column: &str) -> bool {
    column.starts_with('#') || COMMENT_COLUMNS.contains(&column)
}

fn parse_heading(cells: &[&str], known: &[&str]) -> Result<Vec<String>, String> {
    let normalize = |cell: &str| cell.to_lowercase().replace([' ', '-'], "_");
    let missing: Vec<_> =
        known.iter().filter(|name| cells.iter().all(|cell| normalize(cell) != **name)).collect();
    let mut columns = Vec::new();
    for cell in cells {
        let column = normalize(cell);
        if known.contains(&column.as_str()) {
            if columns.contains(&column) {
                return Err(format!("duplicate column {cell:?}"));
            }
        } else if known.contains(&column.trim_start_matches(['#', '_'])) && is_comment(&column) {
            output::warning(format!("{cell:?} is a comment column; remove the # to use its values"));
        } else if !(column.is_empty() || is_comment(&column)) {
            let shown: String = cell.chars().take(80).collect();
            let problem = format!("unknown column {shown:?}");
            let expected = format!(
                "expected {}, separated by tabs (# starts a comment line, or a comment column other than the first)",
                known.join(", ")
            );
            // It is probably a misspelling, and the rows would be created with defaults.
            if missing.iter().any(|name| name.get(..3) == column.get(..3)) {
                return Err(format!("{problem}; {expected}"));
            }
            output::warning(format!("{problem} is ignored; {expected}"));
        }
        columns.push(column);
    }
    Ok(columns)
}

fn label_cells<'a>(columns: &'a [String], cells: &[&'a str]) -> Result<Row<'a>, String> {
    let mut row = HashMap::new();
    for (index, cell) in cells.iter().enumerate().filter(|(_, cell)| !cell.is_empty()) {
        match columns.get(index).filter(|column| !column.is_empty()) {
            Some(column) => row.insert(column.as_str(), *cell),
            None if cell.starts_with('#') => continue,
            None => return Err(format!("{cell:?} is in column {}, which has no heading", index + 1)),
        };
    }
    Ok(Row(row))
}

pub(crate) fn number(cell: &str, range: RangeInclusive<u32>) -> Result<u32, String> {
    let number = cell.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| format!("{cell:?} is not a whole number from {} to {}", range.start(), range.end()))
}

pub(crate) fn boolean(cell: &str) -> Result<bool, String> {
    cell.to_lowercase().parse().map_err(|_| format!("{cell:?} is neither true nor false"))
}
