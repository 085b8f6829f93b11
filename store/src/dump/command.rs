//! The servers' `dump` command.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;

use super::data_dir::{DataDirDump, DumpError};
use super::{Describe, Line, Value, Wanted};
use crate::{FileSystem, LogOffset, OsFileSystem, StoreError};

/// Options of the command.
#[derive(Clone, Debug, Args)]
pub struct Arguments {
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Groups to dump; all by default
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    group: Vec<String>,
    /// Start at the first frame at or after this log offset
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: u64,
    /// Maximum number of frames per group
    #[arg(long, value_name = "COUNT", default_value_t = u64::MAX, hide_default_value = true)]
    max: u64,
    /// Omit the log
    #[arg(long)]
    no_frames: bool,
    /// Omit the state
    #[arg(long)]
    no_state: bool,
    /// One JSON object per line
    #[arg(long)]
    json: bool,
}

impl Arguments {
    /// Runs the command. Exits with 1 if the directory is unreadable; corruption is printed and is not a
    /// failure.
    #[must_use]
    pub fn run(&self, server: &str, describe: &dyn Describe) -> ExitCode {
        let Self { data, group, from, max, no_frames, no_state, json } = self.clone();
        if no_frames && (from != 0 || max != u64::MAX) {
            eprintln!("warning: --from and --max select frames and have no effect with --no-frames");
        }
        let wanted = Wanted { frames: !no_frames, state: !no_state, from: LogOffset(from), max };
        let directory = DataDirDump { data, groups: group, wanted };
        let fs: Arc<dyn FileSystem> = Arc::new(OsFileSystem);
        let mut out = std::io::BufWriter::new(std::io::stdout().lock());
        let write_error = |error| StoreError::io("write", "the output".as_ref(), error);
        let result = directory.run(&fs, describe, &mut |line| {
            let text = if json { json_of(&line) } else { text_of(&line) };
            writeln!(out, "{text}").map_err(write_error)
        });
        let flushed = out.flush().map_err(|error| DumpError::from(write_error(error)));
        match result.and(flushed) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{server} dump: {error}");
                ExitCode::FAILURE
            }
        }
    }
}

fn text_of(line: &Line) -> String {
    let fields = line.fields.iter().map(|(name, value)| match value {
        Value::Number(number) => format!(" {name}={number}"),
        Value::Text(text) if text.contains([' ', '"', '\n']) => format!(" {name}={text:?}"),
        Value::Text(text) => format!(" {name}={text}"),
    });
    std::iter::once(line.what.to_owned()).chain(fields).collect()
}

/// Formats a line as JSON. Repeated fields become arrays.
fn json_of(line: &Line) -> String {
    let mut object = serde_json::Map::new();
    object.insert("what".to_owned(), line.what.into());
    for (name, value) in &line.fields {
        let value: serde_json::Value = match value {
            Value::Number(number) => (*number).into(),
            Value::Text(text) => text.as_str().into(),
        };
        match object.get_mut(*name) {
            Some(serde_json::Value::Array(list)) => list.push(value),
            Some(one) => *one = serde_json::Value::Array(vec![one.take(), value]),
            None => drop(object.insert((*name).to_owned(), value)),
        }
    }
    serde_json::Value::Object(object).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_readable_by_people_and_programs() {
        let line = Line::new("row").with("family", "queues").with("next", 7_u64).with("body", "two words");
        assert_eq!(text_of(&line), r#"row family=queues next=7 body="two words""#);
        let twice = line.with("next", 8_u64);
        assert_eq!(json_of(&twice), r#"{"body":"two words","family":"queues","next":[7,8],"what":"row"}"#);
    }
}
