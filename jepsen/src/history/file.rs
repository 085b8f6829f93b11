//! Records a history to a file and reads it back.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use mq_runtime::clock::{Clock, SystemClock};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::operation::{self, Operation};
use super::record::{self, Cause, Footer, Header, Kind, Process, Record, SCHEMA};

/// A history that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// File path.
        path: PathBuf,
        /// Underlying error.
        source: std::io::Error,
    },
    /// A line is malformed.
    #[error("line {line}: {problem}")]
    Line {
        /// Counted from 1.
        line: u64,
        /// Description of the error.
        problem: String,
    },
    /// The history is not well formed, so it cannot be checked.
    #[error("record {index}: {problem}")]
    Rule {
        /// Index of the record.
        index: u64,
        /// The violated rule.
        problem: String,
    },
}

impl HistoryError {
    pub(crate) fn rule(index: u64, problem: impl Into<String>) -> Self {
        Self::Rule { index, problem: problem.into() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Line {
    Header { header: Header },
    Footer { footer: Footer },
    Record(Box<Record>),
}

/// A whole history in memory.
#[derive(Debug, Clone, PartialEq)]
pub struct History {
    /// First line.
    pub header: Header,
    /// The records, in order.
    pub records: Vec<Record>,
    /// Last line; absent if the run was interrupted.
    pub footer: Option<Footer>,
}

impl History {
    /// Reads a file; checks the footer's count and checksum, not yet the rules of [`History::operations`].
    pub fn read(path: &Path) -> Result<Self, HistoryError> {
        let (history, damage) = Self::read_prefix(path)?;
        damage.map_or(Ok(history), Err)
    }

    /// Reads a file up to its first defect, and returns that too. Fails only if there is no usable header.
    pub fn read_prefix(path: &Path) -> Result<(Self, Option<HistoryError>), HistoryError> {
        let io = |source| HistoryError::Io { path: path.to_path_buf(), source };
        let reader = BufReader::new(File::open(path).map_err(io)?);
        let (mut header, mut footer, mut records) = (None, None, Vec::new());
        let mut digest = Sha256::new();
        let read = (1u64..).zip(reader.lines()).try_for_each(|(number, text)| {
            let text = text.map_err(io)?;
            let wrong = |problem: String| HistoryError::Line { line: number, problem };
            if footer.is_some() {
                return Err(wrong("unexpected line after the footer".into()));
            }
            match serde_json::from_str(&text).map_err(|e| wrong(format!("invalid history line: {e}")))? {
                Line::Header { header: first } if number == 1 => header = Some(first),
                Line::Header { .. } => return Err(wrong("a second header".into())),
                Line::Footer { footer: last } => footer = Some(last),
                Line::Record(record) => {
                    digest.update(text.as_bytes());
                    digest.update(b"\n");
                    records.push(*record);
                }
            }
            Ok(())
        });
        let Some(header) = header else {
            return Err(read.err().unwrap_or(HistoryError::Line { line: 1, problem: "no header".into() }));
        };
        if header.schema != SCHEMA {
            let problem = format!("schema {} where {SCHEMA} was expected", header.schema);
            return Err(HistoryError::Line { line: 1, problem });
        }
        let sha256 = hex::encode(digest.finalize());
        let damage = read.and_then(|()| check_footer(footer.as_ref(), records.len(), &sha256)).err();
        Ok((Self { header, records, footer }, damage))
    }

    /// Validates the records and pairs invocations with completions.
    pub fn operations(&self) -> Result<Vec<Operation>, HistoryError> {
        operation::operations(&self.records)
    }
}

fn check_footer(footer: Option<&Footer>, records: usize, sha256: &str) -> Result<(), HistoryError> {
    let Some(footer) = footer else { return Ok(()) };
    let line = records as u64 + 2;
    if footer.records != records as u64 {
        let problem = format!("the footer counts {} records, there are {records}", footer.records);
        return Err(HistoryError::Line { line, problem });
    }
    if footer.sha256 != sha256 {
        let problem = format!("SHA-256 of the records is {sha256}, the footer has {}", footer.sha256);
        return Err(HistoryError::Line { line, problem });
    }
    Ok(())
}

/// Records events from all tasks; cheap to clone. Index and time are assigned under one lock, so they follow
/// file order.
#[derive(Debug, Clone)]
pub struct Recorder {
    inner: Arc<Mutex<Inner>>,
    clock: Arc<SystemClock>,
    /// The recorders that get its events too.
    others: Vec<Recorder>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    file: BufWriter<File>,
    started: Instant,
    digest: Sha256,
    header: Header,
    records: Vec<Record>,
    failed: Option<std::io::Error>,
}

impl Recorder {
    /// Creates the file, which must not exist, and writes the header.
    pub fn create(path: &Path, header: Header) -> Result<Self, HistoryError> {
        let io = |source| HistoryError::Io { path: path.to_path_buf(), source };
        let file = OpenOptions::new().write(true).create_new(true).open(path).map_err(io)?;
        let mut file = BufWriter::new(file);
        let line = line_of(&Line::Header { header: header.clone() }).map_err(io)?;
        file.write_all(line.as_bytes()).map_err(io)?;
        let inner = Inner {
            path: path.to_path_buf(),
            file,
            started: Instant::now(),
            digest: Sha256::new(),
            header,
            records: Vec::new(),
            failed: None,
        };
        Ok(Self {
            inner: Arc::new(Mutex::new(inner)),
            clock: Arc::new(SystemClock::new()),
            others: Vec::new(),
        })
    }

    /// Returns a recorder that also writes its events to `others`.
    pub(crate) fn shared_with(&self, others: Vec<Self>) -> Self {
        Self { others, ..self.clone() }
    }

    /// Adds a record and returns its index. A write error is kept and reported by [`Recorder::finish`].
    pub fn record(
        &self,
        p: Process,
        ty: Kind,
        op: record::Payload,
        n: Vec<String>,
        err: Option<Cause>,
    ) -> u64 {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let i = inner.records.len() as u64;
        let t = u64::try_from(inner.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let record = Record { i, t, w: self.clock.wall_ms() * 1_000_000, p, ty, op, n, err };
        let written = line_of(&record).and_then(|line| {
            inner.digest.update(line.as_bytes());
            inner.file.write_all(line.as_bytes())
        });
        if let Err(error) = written {
            inner.failed.get_or_insert(error);
        }
        inner.records.push(record);
        i
    }

    /// Records an `info` event from the nemesis, monitor or harness.
    pub fn record_event(&self, role: record::Role, op: record::Payload) {
        self.others.iter().for_each(|other| other.record_event(role, op.clone()));
        self.record(Process::Role(role), Kind::Info, op, Vec::new(), None);
    }

    /// Returns a copy of the history so far.
    pub fn snapshot(&self) -> History {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        History { header: inner.header.clone(), records: inner.records.clone(), footer: None }
    }

    /// Returns the nanoseconds since the start.
    pub fn now(&self) -> u64 {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        u64::try_from(inner.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Writes the footer and returns the whole history.
    pub fn finish(&self, end: &str) -> Result<History, HistoryError> {
        let (history, written) = self.close(end);
        written.map(|()| history)
    }

    /// Like [`Self::finish`], but returns the history even if its file is incomplete.
    pub(crate) fn close(&self, end: &str) -> (History, Result<(), HistoryError>) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let footer = Footer {
            records: inner.records.len() as u64,
            duration_ns: u64::try_from(inner.started.elapsed().as_nanos()).unwrap_or(u64::MAX),
            end: end.into(),
            sha256: hex::encode(inner.digest.clone().finalize()),
        };
        let failed = inner.failed.take();
        let written = failed.map_or(Ok(()), Err).and_then(|()| {
            let line = line_of(&Line::Footer { footer: footer.clone() })?;
            inner.file.write_all(line.as_bytes())?;
            inner.file.flush()
        });
        let written = written.map_err(|source| HistoryError::Io { path: inner.path.clone(), source });
        let records = std::mem::take(&mut inner.records);
        (History { header: inner.header.clone(), records, footer: Some(footer) }, written)
    }
}

fn line_of<T: Serialize>(value: &T) -> std::io::Result<String> {
    let mut line = serde_json::to_string(value)?;
    line.push('\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{Phase, QueuePosition, Role, Send};

    fn header() -> Header {
        Header {
            schema: SCHEMA,
            run: "r".into(),
            seed: 7,
            workload: "queue".into(),
            faults: vec!["kill".into()],
            topology: "ns3-b3".into(),
            broker_groups: Vec::new(),
            groups: vec!["g".into()],
            scanners: Vec::new(),
            planned_sends: 1,
            build: "0.1.0".into(),
            command: "mqjepsen test --seed 7".into(),
        }
    }

    fn written(dir: &Path) -> (PathBuf, History) {
        let path = dir.join("history.jsonl");
        let recorder = Recorder::create(&path, header()).expect("new file");
        let send = |position| record::Payload::Send(Send::new("r-0-0", position));
        recorder.record_event(Role::Harness, record::Payload::Phase(Phase { name: "main".into() }));
        recorder.record(Process::Worker(0), Kind::Invoke, send(None), vec!["b1".into()], None);
        let position = Some(QueuePosition { queue: Some(1), offset: 4 });
        recorder.record(Process::Worker(0), Kind::Ok, send(position), vec!["b1".into()], None);
        let history = recorder.finish("complete").expect("writable");
        (path, history)
    }

    #[test]
    fn history_round_trips() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (path, history) = written(dir.path());
        assert_eq!(History::read(&path).expect("readable"), history);
        assert_eq!(history.operations().expect("well-formed history").len(), 1);
        assert!(Recorder::create(&path, header()).is_err(), "an old history is never overwritten");
    }

    #[test]
    fn a_changed_record_and_a_missing_line_are_noticed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (path, history) = written(dir.path());
        let text = std::fs::read_to_string(&path).expect("readable");
        let changed = dir.path().join("changed.jsonl");
        write(&changed, &text.replace("\"offset\":4", "\"offset\":5"));
        assert!(History::read(&changed).expect_err("changed").to_string().contains("SHA-256"));

        let cut = dir.path().join("cut.jsonl");
        let lines: Vec<_> = text.lines().collect();
        write(&cut, &lines[..lines.len() - 1].join("\n"));
        let read = History::read(&cut).expect("a history without footer is readable");
        assert_eq!((read.footer, read.records), (None, history.records));

        let other = dir.path().join("other.jsonl");
        write(&other, "{\"hello\":1}\n");
        assert!(History::read(&other).expect_err("no history").to_string().contains("line 1"));
    }

    fn write(path: &Path, text: &str) {
        let mut file = OpenOptions::new().write(true).create_new(true).open(path).expect("new file");
        file.write_all(text.as_bytes()).expect("writable");
    }
}
