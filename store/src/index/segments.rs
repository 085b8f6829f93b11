//! Per-segment state of the index.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::IndexEntry;
use super::file::IndexFile;
use crate::fs::FileSystem;
use crate::{LogOffset, StoreError};

/// The index of one segment.
#[derive(Clone, Debug, Default)]
pub(super) struct Segment {
    /// The only file of a sealed segment.
    pub sealed: Option<IndexFile>,
    /// Runs without gaps from the segment's start on.
    pub runs: Vec<IndexFile>,
    /// Buffered entries, in log order.
    pub buffered: Arc<Vec<IndexEntry>>,
    /// Frames below are in runs or memory.
    pub to: LogOffset,
    /// The last of these frames, and its chain value.
    pub tail: (LogOffset, u32),
    /// A reader found corruption, so the index must be rebuilt.
    pub needs_rebuild: bool,
}

/// All segments, by base offset.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    pub(super) all: BTreeMap<LogOffset, Segment>,
}

/// A file or buffer to search.
#[derive(Clone, Debug)]
pub(super) enum Source {
    File(IndexFile),
    Memory(LogOffset, Arc<Vec<IndexEntry>>),
}

impl Source {
    pub fn segment(&self) -> LogOffset {
        match self {
            Self::File(file) => file.header.segment,
            Self::Memory(segment, _) => *segment,
        }
    }

    /// Returns the ascending offsets of entries with `hash` stored within `seconds`.
    pub fn offsets(
        &self,
        fs: &dyn FileSystem,
        hash: u64,
        seconds: &RangeInclusive<u32>,
    ) -> Result<Vec<LogOffset>, StoreError> {
        match self {
            Self::File(file) => file.offsets(fs, hash, seconds),
            Self::Memory(_, entries) => {
                let matches = |entry: &&IndexEntry| entry.hash == hash && seconds.contains(&entry.seconds);
                Ok(entries.iter().filter(matches).map(|entry| entry.offset).collect())
            }
        }
    }
}

impl Segments {
    /// Returns all sources in log order.
    pub(super) fn sources(&self) -> Vec<Source> {
        let mut sources = Vec::new();
        for (base, segment) in &self.all {
            sources.extend(segment.sealed.iter().chain(&segment.runs).cloned().map(Source::File));
            if !segment.buffered.is_empty() {
                sources.push(Source::Memory(*base, Arc::clone(&segment.buffered)));
            }
        }
        sources
    }

    /// Returns whether the segment still consists of the files in `sources`.
    pub(super) fn still_has(&self, base: LogOffset, sources: &[Source]) -> bool {
        let Some(segment) = self.all.get(&base) else { return false };
        let now = segment.sealed.iter().chain(&segment.runs).map(|file| &file.path);
        let then = sources.iter().filter_map(|source| match source {
            Source::File(file) if file.header.segment == base => Some(&file.path),
            _ => None,
        });
        now.eq(then)
    }

    pub(super) fn mark_for_rebuild(&mut self, base: LogOffset) {
        if let Some(segment) = self.all.get_mut(&base) {
            segment.needs_rebuild = true;
        }
    }
}
