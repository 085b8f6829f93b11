//! The sparse index of a segment, and ranges of frames to read.

use super::run::Mark;
use crate::{EntryId, LogIndex, LogOffset, Term};

/// The frames of one segment: index and term of each, offsets of some.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frames {
    pub(crate) base: u64,
    /// Offset after the last frame.
    pub(crate) end: u64,
    /// Index of the first frame, which lies at `base`.
    pub(crate) first: u64,
    /// Frames in the segment; at least one.
    pub(crate) count: u32,
    /// First index of each term, beginning with that of the first frame.
    pub(crate) terms: Vec<(u64, Term)>,
    /// Offsets, ascending; the first and the last frame's are among them.
    pub(crate) marks: Vec<Mark>,
}

impl Frames {
    /// Id and offset of the first and the last frame.
    pub(crate) fn ends(&self) -> (EntryId, (EntryId, LogOffset)) {
        let term = |at: Option<&(u64, Term)>| at.map_or(Term(0), |(_, term)| *term);
        let last = self.first + u64::from(self.count).saturating_sub(1);
        let offset = self.marks.last().map_or(self.base, |mark| self.base + u64::from(mark.unit) * 8);
        (
            EntryId { term: term(self.terms.first()), index: LogIndex(self.first) },
            (EntryId { term: term(self.terms.last()), index: LogIndex(last) }, LogOffset(offset)),
        )
    }
}

/// A range of frames, one after the other in one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// A frame's first byte.
    pub(crate) start: LogOffset,
    /// Frames between `start` and the first one asked for.
    pub(crate) skip: u64,
    /// Where the last frame ends, if all offsets are known; else where the segment's frames end.
    pub(crate) end: LogOffset,
    /// Frames from the first one asked for on: as many as there are if all offsets are known, else at most so many.
    pub(crate) frames: u64,
    /// All offsets are known.
    pub(crate) exact: bool,
}
