//! Read-only dump of a stopped group's identity, log and state. Corruption is reported and skipped.

#[cfg(feature = "dump-command")]
pub mod command;
#[cfg(feature = "dump-command")]
pub mod data_dir;
#[cfg(feature = "dump-command")]
#[doc(hidden)]
pub use data_dir as folder;

use std::path::Path;
use std::sync::Arc;

use crate::checkpoint::for_dump;
use crate::commit_log::frame::{FRAME_HEADER_LEN, FrameHeader, NotAFrame};
use crate::commit_log::next_frame;
use crate::fs::{File, FileSystem, OpenMode};
use crate::group_files::peek;
use crate::item::{ItemView, items};
use crate::segment::Segment;
use crate::state::{applied, membership};
use crate::{CheckpointRecord, FrameKind, LogEntry, LogOffset, StoreError};

/// A value of a [`Line`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A number.
    Number(u64),
    /// Text.
    Text(String),
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<u32> for Value {
    fn from(number: u32) -> Self {
        Self::Number(number.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// One output record, with ordered fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// `identity`, `vote`, `frame`, `item`, `checkpoint`, `row`, `damage`, `end`.
    pub what: &'static str,
    /// Name and value.
    pub fields: Vec<(&'static str, Value)>,
}

impl Line {
    /// Creates a line without fields.
    #[must_use]
    pub fn new(what: &'static str) -> Self {
        Self { what, fields: Vec::new() }
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((name, value.into()));
        self
    }
}

/// Decodes items and state rows for display.
pub trait Describe {
    /// Names of the state's families.
    fn families(&self) -> &'static [&'static str];

    /// Adds an item's fields to its line.
    fn item(&self, item: &ItemView, line: Line) -> Line;

    /// Adds a state row's fields to its line.
    fn row(&self, family: usize, key: &[u8], value: &[u8], line: Line) -> Line;
}

/// Selects the parts to dump.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Frames of the log.
    pub frames: bool,
    /// Rows of the state.
    pub state: bool,
    /// Start at the first frame at or after this offset.
    pub from: LogOffset,
    /// Maximum number of frames.
    pub max: u64,
}

/// Encodes bytes as lowercase hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    ::hex::encode(bytes)
}

/// Dumps the group in directory `group`. `scratch` is an empty directory for RocksDB's own logs.
pub fn dump(
    fs: &Arc<dyn FileSystem>,
    group: &Path,
    scratch: &Path,
    wanted: &Wanted,
    describe: &dyn Describe,
    emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    identity(fs.as_ref(), group, emit)?;
    if matches!(peek(fs.as_ref(), group).0, Ok(Some(meta)) if meta.witness) {
        return emit(Line::new("witness").with("note", "no state; dump the frames on a data member"));
    }
    if wanted.frames {
        log(fs.as_ref(), &group.join("commitlog"), wanted, describe, emit)?;
    }
    if wanted.state {
        state(fs, &group.join("state"), scratch, describe, emit)?;
    }
    Ok(())
}

fn corruption(error: &StoreError) -> Line {
    problem(error.to_string())
}

fn problem(description: String) -> Line {
    Line::new("damage").with("problem", description)
}

fn identity(
    fs: &dyn FileSystem,
    group: &Path,
    emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (meta, vote) = peek(fs, group);
    match meta {
        Err(error) => emit(corruption(&error))?,
        Ok(None) => emit(Line::new("identity").with("group", "none: this member never joined"))?,
        Ok(Some(meta)) => {
            let line = Line::new("identity")
                .with("cluster", meta.cluster)
                .with("group", meta.group)
                .with("uuid", meta.group_uuid)
                .with("node", meta.node_id)
                .with("store", meta.store_id)
                .with("joined", if meta.joined { "yes" } else { "no" })
                .with("members", meta.members.join(","))
                .with("segment_size", meta.segment_size)
                .with("frame_limit", meta.frame_limit)
                .with("log_start", meta.physical_start.0)
                .with("purged", meta.purged.map_or_else(|| "nothing".to_owned(), |id| id.to_string()));
            emit(line)?;
            if let Some(intent) = meta.intent {
                emit(problem(format!("an unfinished change: {intent:?}")))?;
            }
            if let Some(lost) = meta.lost_tail {
                emit(problem(format!("entries up to {} were truncated by recovery", lost.upto)))?;
            }
            for range in meta.damage {
                emit(problem(format!("recorded in raft/meta: {range:?}")))?;
            }
        }
    }
    match vote {
        Err(error) => emit(corruption(&error)),
        Ok(None) => Ok(()),
        Ok(Some(vote)) => {
            let line = Line::new("vote").with("term", vote.term).with("node", vote.node);
            emit(line.with("committed", if vote.committed { "yes" } else { "no" }))
        }
    }
}

fn log(
    fs: &dyn FileSystem,
    directory: &Path,
    wanted: &Wanted,
    describe: &dyn Describe,
    emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut left = wanted.max;
    let mut chain: Option<u32> = None;
    let mut segments: Vec<(u64, String)> = fs
        .read_dir(directory)?
        .into_iter()
        .filter_map(|name| Some((name.parse().ok().filter(|_| name.len() == 20)?, name)))
        .collect();
    segments.sort_unstable();
    for (index, (base, name)) in segments.iter().enumerate() {
        if segments.get(index + 1).is_some_and(|(next, _)| LogOffset(*next) <= wanted.from) {
            continue;
        }
        let path = directory.join(name);
        let file = match fs.open(&path, OpenMode::Read) {
            Ok(file) => file,
            Err(error) => {
                emit(corruption(&error))?;
                continue;
            }
        };
        let segment = Segment::new(LogOffset(*base), file);
        let mut at = segment.base;
        loop {
            let found = match frame_at(segment.file.as_ref(), *base, at) {
                Err(error) if error.is_unreadable() => Err(Some(error)),
                found => found?,
            };
            let (header, entry) = match found {
                Ok(found) => found,
                Err(error) => {
                    let next = next_frame(&segment, at)?;
                    let gap = next.map(|_| StoreError::corrupt(&path, at.0 - base, "a frame", "zeros"));
                    if let Some(error) = error.or(gap) {
                        emit(corruption(&error).with("offset", at.0))?;
                    }
                    let Some(next) = next else { break };
                    (at, chain) = (next, None);
                    continue;
                }
            };
            if chain.is_some_and(|chain| chain != header.prev_crc) {
                let description = format!("the frame continues {:08x}, not the one before", header.prev_crc);
                emit(problem(description).with("offset", at.0))?;
            }
            chain = Some(header.head_crc);
            if at >= wanted.from {
                if left == 0 {
                    return Ok(());
                }
                left -= 1;
                frame(&header, &entry, describe, emit)?;
            }
            at = header.end();
        }
        emit(Line::new("end").with("segment", name.as_str()).with("frames_end", at.0))?;
    }
    Ok(())
}

/// Reads the frame at `at`. The inner error is `None` if nothing was written there.
fn frame_at(
    file: &dyn File,
    base: u64,
    at: LogOffset,
) -> Result<Result<(FrameHeader, LogEntry), Option<StoreError>>, StoreError> {
    let mut head = [0; FRAME_HEADER_LEN];
    let read = file.read_at(&mut head, at.0 - base)?;
    let corrupted = |expected: String, found: String| {
        Ok(Err(Some(StoreError::corrupt(file.path(), at.0 - base, expected, found))))
    };
    let header = match FrameHeader::decode(&head[..read], at) {
        Ok(header) => header,
        Err(NotAFrame::Nothing) => return Ok(Err(None)),
        Err(NotAFrame::Unreadable { expected, found }) => return corrupted(expected, found),
    };
    let mut body = vec![0; header.body_len as usize];
    let read = file.read_at(&mut body, at.0 - base + FRAME_HEADER_LEN as u64)?;
    if read < body.len() {
        return corrupted(format!("{} bytes of body", body.len()), format!("{read}"));
    }
    let crc = crc32c::crc32c(&body);
    if crc != header.body_crc {
        return corrupted(format!("body_crc {:08x}", header.body_crc), format!("{crc:08x}"));
    }
    let entry = header.entry(body.into());
    Ok(Ok((header, entry)))
}

fn frame(
    header: &FrameHeader,
    entry: &LogEntry,
    describe: &dyn Describe,
    emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let kind = match entry.kind {
        FrameKind::Items => "items",
        FrameKind::Membership => "membership",
        FrameKind::Blank => "blank",
    };
    let mut line = Line::new("frame")
        .with("offset", header.offset.0)
        .with("index", entry.index.0)
        .with("term", entry.term.0)
        .with("kind", kind)
        .with("bytes", header.total_len())
        .with("items", entry.count)
        .with("store_time", entry.store_time)
        .with("lease_time", entry.lease_time)
        .with("prev", format!("{:08x}", header.prev_crc))
        .with("chain", format!("{:08x}", header.head_crc));
    if entry.kind == FrameKind::Membership {
        line = line.with("body", hex(&entry.body));
    }
    emit(line)?;
    if entry.kind != FrameKind::Items {
        return Ok(());
    }
    for item in items(&entry.body) {
        match item {
            Ok(item) => {
                let body = header.offset.0 + u64::from(item.position) + crate::item::ITEM_HEADER_LEN as u64;
                emit(describe.item(&item, Line::new("item").with("offset", body)))?;
            }
            Err(error) => emit(corruption(&error).with("offset", header.offset.0))?,
        }
    }
    Ok(())
}

fn state(
    fs: &Arc<dyn FileSystem>,
    directory: &Path,
    scratch: &Path,
    describe: &dyn Describe,
    emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (found, problems) = for_dump(fs, directory, scratch, describe.families())?;
    problems.iter().try_for_each(|error| emit(corruption(error)))?;
    let Some((path, record, state)) = found else {
        return emit(Line::new("checkpoint").with("path", "none"));
    };
    let CheckpointRecord { vote: _, log_end, chain } = record;
    let applied_id = applied(state.as_ref())?.unwrap_or_default();
    let members = membership(state.as_ref())?.unwrap_or_default();
    let line = Line::new("checkpoint")
        .with("path", path.display().to_string())
        .with("applied", applied_id.to_string())
        .with("log_end", log_end.0)
        .with("chain", format!("{chain:08x}"))
        .with("membership", hex(&members));
    emit(line)?;
    for (family, name) in describe.families().iter().enumerate() {
        let mut result = Ok(());
        state.scan(family, &[], None, &mut |key, value| {
            let line = Line::new("row").with("family", *name);
            result = emit(describe.row(family, key, value, line));
            result.is_ok()
        })?;
        result?;
    }
    Ok(())
}
