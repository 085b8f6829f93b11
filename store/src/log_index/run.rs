//! The offsets of one segment's entries.

/// One place is kept per so many bytes of a sealed segment.
pub(crate) const MARK_BYTES: u64 = 64 << 10;
const MARK_UNITS: u32 = (MARK_BYTES / 8) as u32;

/// A known place in a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Entries of the segment before this one.
    pub(crate) at: u32,
    /// (offset - base) / 8.
    pub(crate) unit: u32,
}

/// Entries of one segment, without a hole.
///
/// Invariants: where `dense_from` is not 0, the first mark is entry 0 and the last one is entry `dense_from - 1`.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) first: u64,
    pub(super) base: u64,
    /// Known offsets of the entries below `dense_from`, ascending.
    pub(super) marks: Vec<Mark>,
    /// Entries from this one on are all known.
    pub(super) dense_from: u32,
    /// (offset - base) / 8 of each entry from `dense_from` on.
    pub(super) offsets: Vec<u32>,
    /// Offset after the last entry.
    pub(super) end: u64,
}

impl Run {
    pub(super) fn count(&self) -> usize {
        self.dense_from as usize + self.offsets.len()
    }

    pub(super) fn next(&self) -> u64 {
        self.first + self.count() as u64
    }

    /// Maximum entry at or below `at` whose place is known, and that place.
    pub(super) fn known(&self, at: usize) -> Mark {
        match at.checked_sub(self.dense_from as usize).and_then(|dense| self.offsets.get(dense)) {
            Some(unit) => Mark { at: at as u32, unit: *unit },
            None => {
                let behind = self.marks.partition_point(|mark| mark.at as usize <= at);
                self.marks.get(behind.wrapping_sub(1)).copied().unwrap_or(Mark { at: 0, unit: 0 })
            }
        }
    }

    /// Returns the offset of the entry, if it is known.
    pub(super) fn offset(&self, at: usize) -> Option<u64> {
        let mark = self.known(at);
        (mark.at as usize == at && at < self.count()).then(|| self.base + u64::from(mark.unit) * 8)
    }

    /// Returns the offset after the entry, if it is known.
    pub(super) fn end_of(&self, at: usize) -> Option<u64> {
        if at + 1 == self.count() { Some(self.end) } else { self.offset(at + 1) }
    }

    /// One mark per [`MARK_UNITS`], the first and the last entry among them.
    pub(super) fn sampled(&self) -> Vec<Mark> {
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
