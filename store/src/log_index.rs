//! In-memory map from Raft index to physical offset and term, rebuilt by recovery from headers and sparse
//! indexes.
//!
//! The active segment stores every offset in 4 bytes (in 8-byte units, which limits a segment to 32 GiB). A
//! sealed segment stores one 8-byte mark per 64 KiB, and lookups scan forward from it. A term change costs 16
//! bytes.

use crate::{EntryId, LogIndex, LogOffset, Term};

/// Maximum segment whose offsets fit into 32 bits.
pub(crate) const SEGMENT_SIZE_MAX: u64 = 8 << 32;

#[derive(Debug)]
pub(crate) struct EntryIndex {
    segment_size: u64,
    runs: Vec<Run>,
    /// First index of each term.
    terms: Vec<(u64, Term)>,
}

impl EntryIndex {
    pub(crate) const fn new(segment_size: u64) -> Self {
        Self { segment_size, runs: Vec::new(), terms: Vec::new() }
    }

    /// Adds the entry that follows the last one (any entry if there is none).
    pub(crate) fn push(&mut self, id: EntryId, offset: LogOffset, end: LogOffset) {
        let base = offset.0 - offset.0 % self.segment_size;
        let unit = ((offset.0 - base) / 8) as u32;
        match self.runs.last_mut() {
            Some(run) if run.base == base => {
                debug_assert_eq!(run.next(), id.index.0, "entries are dense");
                run.offsets.push(unit);
                run.end = end.0;
            }
            _ => self.runs.push(Run {
                first: id.index.0,
                base,
                marks: Vec::new(),
                dense_from: 0,
                offsets: vec![unit],
                end: end.0,
            }),
        }
        if self.terms.last().is_none_or(|(_, term)| *term != id.term) {
            self.terms.push((id.index.0, id.term));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.runs.clear();
        self.terms.clear();
    }

    pub(crate) fn first(&self) -> Option<EntryId> {
        self.id(LogIndex(self.runs.first()?.first))
    }

    pub(crate) fn last(&self) -> Option<EntryId> {
        self.id(LogIndex(self.runs.last()?.next() - 1))
    }

    pub(crate) fn id(&self, index: LogIndex) -> Option<EntryId> {
        self.run_of(index)?;
        let after = self.terms.partition_point(|(first, _)| *first <= index.0);
        Some(EntryId { term: self.terms[after - 1].1, index })
    }

    /// Returns the entry's offset if indexed. It always is in the active segment and for a segment's first
    /// and last entry.
    pub(crate) fn start(&self, index: LogIndex) -> Option<LogOffset> {
        let run = &self.runs[self.run_of(index)?];
        run.offset((index.0 - run.first) as usize).map(LogOffset)
    }

    /// Returns the entry's end if indexed. It always is in the active segment and for a segment's last entry.
    pub(crate) fn end(&self, index: LogIndex) -> Option<LogOffset> {
        let run = &self.runs[self.run_of(index)?];
        run.end_of((index.0 - run.first) as usize).map(LogOffset)
    }

    /// Returns a lower bound of the entry's end within its segment, exact for the segment's last entry.
    pub(crate) fn end_or_below(&self, index: LogIndex) -> Option<LogOffset> {
        let run = &self.runs[self.run_of(index)?];
        Some(LogOffset(if index.0 + 1 == run.next() { run.end } else { run.base }))
    }

    /// Returns the first and last entry of the segment that begins at `base`, and the offset after its last frame.
    pub(crate) fn segment(&self, base: LogOffset) -> Option<(EntryId, EntryId, LogOffset)> {
        let at = self.runs.binary_search_by_key(&base.0, |run| run.base).ok()?;
        let run = &self.runs[at];
        Some((self.id(LogIndex(run.first))?, self.id(LogIndex(run.next() - 1))?, LogOffset(run.end)))
    }

    /// Returns the base offsets of the indexed segments, oldest first.
    pub(crate) fn bases(&self) -> Vec<LogOffset> {
        self.runs.iter().map(|run| LogOffset(run.base)).collect()
    }

    /// Returns the frames of the segment that begins at `base`, if its first one is known.
    pub(crate) fn frames(&self, base: LogOffset) -> Option<Frames> {
        let at = self.runs.binary_search_by_key(&base.0, |run| run.base).ok()?;
        let run = &self.runs[at];
        if run.offset(0) != Some(run.base) {
            return None;
        }
        let mut terms = vec![(run.first, self.id(LogIndex(run.first))?.term)];
        terms.extend(self.terms.iter().filter(|(from, _)| *from > run.first && *from < run.next()));
        let (count, marks) = (run.count() as u32, run.sampled());
        Some(Frames { base: run.base, end: run.end, first: run.first, count, terms, marks })
    }

    /// Reduces the segment at `base` to sparse marks, unless it is the active one.
    pub(crate) fn thin(&mut self, base: LogOffset) {
        let Ok(at) = self.runs.binary_search_by_key(&base.0, |run| run.base) else { return };
        if at + 1 == self.runs.len() {
            return;
        }
        let run = &mut self.runs[at];
        run.marks = run.sampled();
        run.dense_from = run.count() as u32;
        run.offsets = Vec::new();
    }

    /// Returns the range to scan to learn all offsets from `index` on: first entry, its offset, and the end
    /// offset. Returns `None` if they are all indexed. The range is always flushed.
    pub(crate) fn unknown_from(&self, index: LogIndex) -> Option<(LogIndex, LogOffset, LogOffset)> {
        let run = &self.runs[self.run_of(index)?];
        let at = (index.0 - run.first) as usize;
        if at >= run.dense_from as usize {
            return None;
        }
        let mark = run.known(at);
        let offset = LogOffset(run.base + u64::from(mark.unit) * 8);
        let dense = run.offset(run.dense_from as usize).unwrap_or(run.end);
        Some((LogIndex(run.first + u64::from(mark.at)), offset, LogOffset(dense)))
    }

    /// Inserts the offsets requested by [`Self::unknown_from`], starting at entry `from`.
    pub(crate) fn insert_offsets(&mut self, from: LogIndex, offsets: &[LogOffset]) {
        let Some(at) = self.run_of(from) else { return };
        let run = &mut self.runs[at];
        let from = (from.0 - run.first) as u32;
        debug_assert_eq!(from as usize + offsets.len(), run.dense_from as usize, "all that are missing");
        let mut offsets: Vec<u32> = offsets.iter().map(|offset| ((offset.0 - run.base) / 8) as u32).collect();
        offsets.append(&mut run.offsets);
        run.offsets = offsets;
        run.marks.retain(|mark| mark.at < from);
        run.dense_from = from;
    }

    /// Adds a segment whose first frame follows the last one known (any segment if there is none).
    pub(crate) fn push_segment(&mut self, frames: Frames) {
        let Frames { base, end, first, count, terms, marks } = frames;
        debug_assert!(self.runs.last().is_none_or(|run| run.next() == first), "entries are dense");
        self.runs.push(Run { first, base, marks, dense_from: count, offsets: Vec::new(), end });
        for (from, term) in terms {
            if self.terms.last().is_none_or(|(_, last)| *last != term) {
                self.terms.push((from, term));
            }
        }
    }

    /// Returns the number of stored offsets.
    pub(crate) fn offsets(&self) -> usize {
        self.runs.iter().map(|run| run.marks.len() + run.offsets.len()).sum()
    }

    /// Forgets every segment below `floor`.
    pub(crate) fn drop_below(&mut self, floor: LogOffset) {
        self.runs.retain(|run| run.base >= floor.0);
        let Some(first) = self.runs.first().map(|run| run.first) else {
            self.terms.clear();
            return;
        };
        let of_first = self.terms.partition_point(|(from, _)| *from <= first).saturating_sub(1);
        self.terms.drain(..of_first);
        if let Some(term) = self.terms.first_mut() {
            term.0 = first;
        }
    }

    /// Returns a nonempty prefix of `from..to` that is in one segment and, if offsets are known, within
    /// `max_bytes`.
    pub(crate) fn span(&self, from: LogIndex, to: LogIndex, max_bytes: u64) -> Option<Span> {
        let run = &self.runs[self.run_of(from)?];
        let at = (from.0 - run.first) as usize;
        let max_count = (to.0.min(run.next()).saturating_sub(run.first) as usize).max(at + 1);
        if at < run.dense_from as usize {
            let mark = run.known(at);
            return Some(Span {
                start: LogOffset(run.base + u64::from(mark.unit) * 8),
                skip: at as u64 - u64::from(mark.at),
                end: LogOffset(run.end),
                frames: (max_count - at) as u64,
                exact: false,
            });
        }
        let start = run.offset(at)?;
        let limit = start.saturating_add(max_bytes);
        // Binary search for the number of frames that end within the limit.
        let (mut low, mut high) = (at + 1, max_count);
        while low < high {
            let middle = (low + high).div_ceil(2);
            if run.end_of(middle - 1)? <= limit {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        Some(Span {
            start: LogOffset(start),
            skip: 0,
            end: LogOffset(run.end_of(low - 1)?),
            frames: (low - at) as u64,
            exact: true,
        })
    }

    /// Drops every entry above `last`, all of them for None. The offsets from `last` on must be known.
    pub(crate) fn truncate(&mut self, last: Option<LogIndex>) {
        let keep = last.map_or(0, |l| l.0 + 1);
        while let Some(run) = self.runs.last_mut() {
            if run.next() <= keep {
                break;
            }
            if run.first >= keep {
                self.runs.pop();
                continue;
            }
            let kept = (keep - run.first) as usize;
            let end = run.offset(kept).filter(|_| kept > run.dense_from as usize);
            debug_assert!(end.is_some(), "the offsets from the last entry on are known");
            run.end = end.unwrap_or(run.end);
            run.offsets.truncate(kept.saturating_sub(run.dense_from as usize));
            break;
        }
        while self.terms.last().is_some_and(|(first, _)| *first >= keep) {
            self.terms.pop();
        }
    }

    fn run_of(&self, index: LogIndex) -> Option<usize> {
        let at = self.runs.partition_point(|run| run.first <= index.0).checked_sub(1)?;
        (index.0 < self.runs[at].next()).then_some(at)
    }
}

/// Distance between the offsets retained for a sealed segment.
pub(crate) const MARK_BYTES: u64 = 64 << 10;
const MARK_UNITS: u32 = (MARK_BYTES / 8) as u32;

/// A retained offset of a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Entries of the segment before this one.
    pub(crate) at: u32,
    /// (offset - base) / 8.
    pub(crate) unit: u32,
}

/// The consecutive entries of one segment.
///
/// Invariants: where `dense_from` is not 0, the first mark is entry 0 and the last one is entry `dense_from - 1`.
#[derive(Debug)]
struct Run {
    first: u64,
    base: u64,
    /// Known offsets of the entries below `dense_from`, ascending.
    marks: Vec<Mark>,
    /// Entries from this one on are all known.
    dense_from: u32,
    /// (offset - base) / 8 of each entry from `dense_from` on.
    offsets: Vec<u32>,
    /// Offset after the last entry.
    end: u64,
}

impl Run {
    fn count(&self) -> usize {
        self.dense_from as usize + self.offsets.len()
    }

    fn next(&self) -> u64 {
        self.first + self.count() as u64
    }

    /// Returns the last entry at or before `at` whose offset is known.
    fn known(&self, at: usize) -> Mark {
        match at.checked_sub(self.dense_from as usize).and_then(|dense| self.offsets.get(dense)) {
            Some(unit) => Mark { at: at as u32, unit: *unit },
            None => {
                let index = self.marks.partition_point(|mark| mark.at as usize <= at);
                self.marks.get(index.wrapping_sub(1)).copied().unwrap_or(Mark { at: 0, unit: 0 })
            }
        }
    }

    /// Returns the offset of the entry, if it is known.
    fn offset(&self, at: usize) -> Option<u64> {
        let mark = self.known(at);
        (mark.at as usize == at && at < self.count()).then(|| self.base + u64::from(mark.unit) * 8)
    }

    /// Returns the offset after the entry, if it is known.
    fn end_of(&self, at: usize) -> Option<u64> {
        if at + 1 == self.count() { Some(self.end) } else { self.offset(at + 1) }
    }

    /// Returns one mark per [`MARK_UNITS`], including the first and last entry.
    fn sampled(&self) -> Vec<Mark> {
        let mut marks: Vec<Mark> = Vec::new();
        let dense = (self.dense_from..).zip(&self.offsets).map(|(at, unit)| Mark { at, unit: *unit });
        let last = (self.count() as u32).saturating_sub(1);
        for mark in self.marks.iter().copied().chain(dense) {
            let far = marks.last().is_none_or(|kept| mark.unit - kept.unit >= MARK_UNITS);
            if far || mark.at == last {
                marks.push(mark);
            }
        }
        marks
    }
}

/// The sparse index of a segment: the index and term of every frame, and a sample of offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frames {
    pub(crate) base: u64,
    /// Offset after the last frame.
    pub(crate) end: u64,
    /// Index of the first frame, which starts at `base`.
    pub(crate) first: u64,
    /// Frames in the segment; at least one.
    pub(crate) count: u32,
    /// First index of each term, beginning with that of the first frame.
    pub(crate) terms: Vec<(u64, Term)>,
    /// Offsets, ascending; the first and the last frame's are among them.
    pub(crate) marks: Vec<Mark>,
}

impl Frames {
    /// Returns the first id, and the last id with its offset.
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

/// Consecutive frames of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// Offset of the frame where reading starts.
    pub(crate) start: LogOffset,
    /// Frames to skip before the first requested one.
    pub(crate) skip: u64,
    /// Where the last frame ends, if all offsets are known; else where the segment's frames end.
    pub(crate) end: LogOffset,
    /// Number of frames to return; an upper bound unless `exact`.
    pub(crate) frames: u64,
    /// All offsets are known.
    pub(crate) exact: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    impl EntryIndex {
        fn bounds(&self, index: LogIndex) -> Option<(LogOffset, LogOffset)> {
            Some((self.start(index)?, self.end(index)?))
        }
    }

    fn index() -> EntryIndex {
        let mut index = EntryIndex::new(1024);
        for (i, term, offset, end) in
            [(2, 1, 0, 400), (3, 1, 400, 1000), (4, 2, 1024, 1104), (5, 4, 1104, 1200), (6, 4, 1200, 2048)]
        {
            index.push(EntryId::new(term, i), LogOffset(offset), LogOffset(end));
        }
        index
    }

    #[test]
    fn finds_offsets_and_terms() {
        let index = index();
        assert_eq!(index.first(), Some(EntryId::new(1, 2)));
        assert_eq!(index.last(), Some(EntryId::new(4, 6)));
        assert_eq!(index.id(LogIndex(4)), Some(EntryId::new(2, 4)));
        assert_eq!(index.bounds(LogIndex(3)), Some((LogOffset(400), LogOffset(1000))));
        assert_eq!(index.bounds(LogIndex(5)), Some((LogOffset(1104), LogOffset(1200))));
        assert_eq!((index.bounds(LogIndex(1)), index.bounds(LogIndex(7))), (None, None));
    }

    #[test]
    fn a_span_ends_with_the_segment_the_range_or_the_budget() {
        let index = index();
        let span =
            |from, to, max| index.span(LogIndex(from), LogIndex(to), max).map(|s| (s.start.0, s.end.0));
        assert_eq!(span(2, 7, 1 << 20), Some((0, 1000)));
        assert_eq!(span(4, 7, 1 << 20), Some((1024, 2048)));
        assert_eq!(span(4, 6, 1 << 20), Some((1024, 1200)));
        assert_eq!(span(4, 7, 176), Some((1024, 1200)));
        assert_eq!(span(4, 7, 175), Some((1024, 1104)));
        assert_eq!(span(4, 7, 1), Some((1024, 1104)), "at least one");
    }

    /// Frames of 1 KiB, three segments of 1 MiB, the last one with 10 frames.
    fn long() -> EntryIndex {
        let mut index = EntryIndex::new(1 << 20);
        for i in 0..2 * 1024 + 10 {
            index.push(EntryId::new(1 + i / 700, i), LogOffset(i << 10), LogOffset((i + 1) << 10));
        }
        index
    }

    #[test]
    fn sealed_segment_keeps_its_ends_and_one_offset_per_64_kib() {
        let (dense, mut sparse) = (long(), long());
        sparse.thin(LogOffset(0));
        sparse.thin(LogOffset(2 << 20));
        assert_eq!(sparse.runs[0].marks.len(), 17, "one per 64 KiB and the last");
        assert_eq!(sparse.frames(LogOffset(0)), dense.frames(LogOffset(0)));
        for known in [0, 64, 960, 1023, 1024, 1500, 2048, 2057] {
            assert_eq!(sparse.id(LogIndex(known)), dense.id(LogIndex(known)));
        }
        for known in [1023, 1024, 2057] {
            assert_eq!(sparse.bounds(LogIndex(known)), dense.bounds(LogIndex(known)), "{known}");
        }
        assert_eq!(sparse.start(LogIndex(0)), Some(LogOffset(0)));
        assert_eq!(sparse.bounds(LogIndex(70)), None);
        let span = sparse.span(LogIndex(70), LogIndex(2000), 1 << 20).expect("indexed");
        assert_eq!((span.start, span.skip, span.end), (LogOffset(64 << 10), 6, LogOffset(1 << 20)));
        assert_eq!((span.frames, span.exact), (954, false));
        let mut loaded = EntryIndex::new(1 << 20);
        loaded.push_segment(dense.frames(LogOffset(0)).expect("indexed"));
        assert_eq!(loaded.frames(LogOffset(0)), dense.frames(LogOffset(0)));
        loaded.push(EntryId::new(2, 1024), LogOffset(1 << 20), LogOffset((1 << 20) + 80));
        assert_eq!(loaded.last(), Some(EntryId::new(2, 1024)));
    }

    #[test]
    fn truncation_into_a_sealed_segment_restores_offsets() {
        for keep in [0, 63, 64, 65, 700, 1021, 1022] {
            let (mut dense, mut sparse) = (long(), long());
            sparse.thin(LogOffset(0));
            let (from, at, end) = sparse.unknown_from(LogIndex(keep)).expect("thinned");
            assert_eq!((LogOffset(from.0 << 10), end), (at, LogOffset(1 << 20)));
            let offsets: Vec<LogOffset> = (from.0..1024).map(|i| LogOffset(i << 10)).collect();
            sparse.insert_offsets(from, &offsets);
            assert_eq!(sparse.bounds(LogIndex(1023)), dense.bounds(LogIndex(1023)));
            for index in [&mut dense, &mut sparse] {
                index.truncate(Some(LogIndex(keep)));
                index.push(
                    EntryId::new(9, keep + 1),
                    LogOffset((keep + 1) << 10),
                    LogOffset((keep + 2) << 10),
                );
            }
            for i in [keep, keep + 1] {
                assert_eq!(sparse.bounds(LogIndex(i)), dense.bounds(LogIndex(i)), "{keep} {i}");
            }
            assert_eq!((sparse.last(), sparse.first()), (dense.last(), dense.first()));
        }
    }

    #[test]
    fn second_truncation_scans_only_the_sparse_part() {
        let mut index = long();
        index.thin(LogOffset(0));
        let offsets = |from: u64, to: u64| (from..to).map(|i| LogOffset(i << 10)).collect::<Vec<_>>();
        let (from, ..) = index.unknown_from(LogIndex(700)).expect("thinned");
        index.insert_offsets(from, &offsets(from.0, 1024));
        index.truncate(Some(LogIndex(700)));
        // Not flushed: it cannot be read from the file.
        index.push(EntryId::new(9, 701), LogOffset(701 << 10), LogOffset(702 << 10));
        let (from, at, end) = index.unknown_from(LogIndex(300)).expect("thinned");
        assert_eq!((from, at, end), (LogIndex(256), LogOffset(256 << 10), LogOffset(640 << 10)));
        index.insert_offsets(from, &offsets(256, 640));
        assert_eq!(index.end(LogIndex(701)), Some(LogOffset(702 << 10)));
        index.truncate(Some(LogIndex(300)));
        assert_eq!(
            (index.last(), index.end(LogIndex(300))),
            (Some(EntryId::new(1, 300)), Some(LogOffset(301 << 10)))
        );
    }

    #[test]
    fn truncation_keeps_earlier_entries() {
        for keep in 2..=6 {
            let mut cut = index();
            cut.truncate(Some(LogIndex(keep)));
            assert_eq!(cut.last(), index().id(LogIndex(keep)));
            assert_eq!(cut.bounds(LogIndex(keep)), index().bounds(LogIndex(keep)));
            assert_eq!(cut.bounds(LogIndex(keep + 1)), None);
        }
        let mut none = index();
        none.truncate(None);
        assert_eq!((none.first(), none.last()), (None, None));
    }
}
