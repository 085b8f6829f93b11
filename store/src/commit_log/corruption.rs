//! Corruption found by reads: recorded in `raft/meta`, reported, and repaired with another member's frames.
//!
//! Invariant: a recorded range starts and ends on frame boundaries, and its chain values come from readable
//! frames. Replacement frames that fit the chain at both ends are therefore the original ones.

use std::io::IoSlice;
use std::ops::Range;

use bytes::Bytes;

use super::frame::{BatchNumber, FrameHeader, frame_len};
use super::frames::{decode_frames, invalid_frame, mark_batch};
use super::handle::CommitLog;
use super::scan::{BLOCK, Scanner};
use crate::error::Result;
use crate::fs::OpenMode;
use crate::group_files::{CorruptRange, GroupFiles};
use crate::segment::{Segment, ZEROS};
use crate::{LogOffset, StoreError};

/// Maximum number of recorded ranges; beyond it the two closest are merged.
const RANGES_MAX: usize = 32;

/// Called with a corrupt range after it has been recorded.
pub type CorruptionCallback = Box<dyn Fn(&CorruptRange) + Send + Sync>;

impl CommitLog {
    /// Returns the ranges recorded as corrupt. Reads of them fail until they are repaired.
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        self.shared().files.corrupt_ranges()
    }

    /// Sets the callback for newly found corruption. It runs on the reader's thread, after the range is
    /// recorded.
    pub fn on_corruption(&self, callback: CorruptionCallback) {
        *self.shared().on_corruption.lock() = Some(callback);
    }

    /// Classifies a failed read at `at`. A concurrent truncation or segment deletion is not corruption; real
    /// corruption is recorded and reported. Other results pass through.
    pub(super) fn classify_read<T>(&self, at: LogOffset, epoch: u64, read: Result<T>) -> Result<T> {
        let shared = self.shared();
        let (expected, found) = match &read {
            Err(StoreError::Corrupt { expected, found, .. }) => (expected.clone(), found.clone()),
            Err(error @ StoreError::Io { source, .. }) if error.is_unreadable() => {
                ("bytes".to_owned(), source.to_string())
            }
            _ => return read,
        };
        let base = LogOffset(at.0 - at.0 % shared.config.segment_size);
        let corrupted = |range: &CorruptRange| StoreError::Damaged {
            path: shared.segments.path(base),
            from: range.offset,
            to: range.end(),
            chain_before: range.chain_before,
            chain_after: range.chain_after,
            expected: expected.clone(),
            found: found.clone(),
        };
        if at < self.physical_start() {
            let (value, limit) = (at.0, self.physical_start().0);
            return Err(StoreError::Limit { what: "offset below the log's first frame", value, limit });
        }
        if shared.tail.lock().epoch != epoch {
            return read;
        }
        // Avoid rescanning the segment for a known range.
        if let Some(range) = self.known_range(base, at, &read) {
            return Err(corrupted(&range));
        }
        let ranges = self.scan_segment(base)?;
        let Some(range) = ranges.iter().find(|r| r.offset <= at && at < r.end()).or(ranges.first()) else {
            return read;
        };
        if shared.tail.lock().epoch != epoch {
            return read;
        }
        for range in &ranges {
            self.record_corruption(range)?;
        }
        Err(corrupted(range))
    }

    /// Returns the recorded range that a failed read at `at` hit. An I/O error has no offset, so any range
    /// the read could have reached matches; further corruption shows up once that one is repaired.
    fn known_range<T>(&self, base: LogOffset, at: LogOffset, read: &Result<T>) -> Option<CorruptRange> {
        let failed = match read {
            Err(StoreError::Corrupt { offset, .. }) => {
                LogOffset(base.0 + offset)..LogOffset(base.0 + offset + 1)
            }
            _ => at..LogOffset(base.0 + self.shared().config.segment_size),
        };
        let at = at..LogOffset(at.0 + 1);
        let overlaps = |range: &CorruptRange, bytes: &Range<LogOffset>| {
            range.offset < bytes.end && bytes.start < range.end()
        };
        self.corrupt_ranges().into_iter().find(|range| overlaps(range, &at) || overlaps(range, &failed))
    }

    fn record_corruption(&self, range: &CorruptRange) -> Result<()> {
        let shared = self.shared();
        let _guard = shared.corruption_lock.lock();
        if shared.files.corrupt_ranges().iter().any(|r| r.offset <= range.offset && range.end() <= r.end()) {
            return Ok(());
        }
        tracing::error!(
            segment = %shared.segments.path(LogOffset(range.offset.0 - range.offset.0 % shared.config.segment_size)).display(),
            from = %range.offset,
            to = %range.end(),
            "log corruption detected; the range is unreadable until repaired from another member"
        );
        shared.files.update_meta(|meta| insert_range(&mut meta.damage, *range))?;
        if let Some(callback) = &*shared.on_corruption.lock() {
            callback(range);
        }
        Ok(())
    }

    /// Scans the flushed part of the segment at `base` for corrupt ranges.
    fn scan_segment(&self, base: LogOffset) -> Result<Vec<CorruptRange>> {
        let shared = self.shared();
        let size = shared.config.segment_size;
        let bounds = {
            let tail = shared.tail.lock();
            let flushed = tail.flushed;
            tail.index.segment(base).and_then(|(first, last, end)| {
                let is_flushed = flushed.is_some_and(|f| f >= last.index);
                let end = if is_flushed { end } else { tail.index.end(flushed?)? };
                let sealed = is_flushed && tail.index.segment(LogOffset(base.0 + size)).is_some();
                let last = last.index.min(flushed?);
                (flushed? >= first.index).then_some((first.index, end, last, sealed))
            })
        };
        let Some((first, end, last, sealed)) = bounds else { return Ok(Vec::new()) };
        let Some(segment) = shared.segments.starting_at(base) else { return Ok(Vec::new()) };
        let chain_end = self.prev_crc_of(crate::LogIndex(last.0 + 1))?;
        let chain = self.prev_crc_of(first)?;
        let mut scanner = Scanner::new(&segment)?;
        let (Some(chain), Some(chain_end)) = (chain, chain_end) else {
            // Without the chain values on both sides, a repair could not be verified.
            return Ok(Vec::new());
        };
        let limit = u64::from(shared.config.largest_frame());
        let segment_start = Boundary { offset: base, chain };
        let mut found =
            find_ranges(&mut scanner, segment_start, Boundary { offset: end, chain: chain_end }, limit)?;
        // Include the unused end of a sealed segment: an unreadable block must be overwritten entirely.
        if let Some(range) = found.last_mut().filter(|range| sealed && range.end() == end) {
            range.len = base.0 + size - range.offset.0;
        }
        Ok(found)
    }

    /// Returns the chain value before entry `index`, from its own header or the previous one, whichever is
    /// readable.
    fn prev_crc_of(&self, index: crate::LogIndex) -> Result<Option<u32>> {
        let shared = self.shared();
        let (own, before) = {
            let tail = shared.tail.lock();
            if let Some(entry) = tail.ring.get(index) {
                return Ok(Some(entry.prev_crc));
            }
            let before = index.0.checked_sub(1).map(crate::LogIndex);
            if tail.index.last().map(|l| l.index) == before {
                return Ok(Some(tail.chain));
            }
            if tail.index.first().map(|f| f.index) == Some(index) {
                return Ok(Some(tail.base.chain));
            }
            let offset_of = |index| tail.index.start(index);
            (offset_of(index), before.and_then(offset_of))
        };
        for (at, own) in [(own, true), (before, false)] {
            let Some(at) = at else { continue };
            if let Ok(header) = self.read_header(at) {
                return Ok(Some(if own { header.prev_crc } else { header.head_crc }));
            }
        }
        Ok(None)
    }
}

/// A frame boundary and the chain value there.
#[derive(Clone, Copy)]
struct Boundary {
    offset: LogOffset,
    chain: u32,
}

/// Returns the corrupt ranges between `at` and `end`.
fn find_ranges(
    scanner: &mut Scanner<'_>,
    mut at: Boundary,
    end: Boundary,
    frame_limit: u64,
) -> Result<Vec<CorruptRange>> {
    let mut found = Vec::new();
    while at.offset < end.offset {
        let Boundary { offset, chain } = at;
        if let Some(header) = intact_frame(scanner, offset, frame_limit)?.filter(|h| h.prev_crc == chain) {
            at = Boundary { offset: header.end(), chain: header.head_crc };
            continue;
        }
        at = end;
        for next in (offset.0 + 8..end.offset.0).step_by(8).map(LogOffset) {
            if let Some(header) = intact_frame(scanner, next, frame_limit)? {
                at = Boundary { offset: next, chain: header.prev_crc };
                break;
            }
        }
        let len = at.offset.0 - offset.0;
        found.push(CorruptRange { offset, len, chain_before: chain, chain_after: at.chain });
    }
    Ok(found)
}

/// Returns the header at `at` if both header and body are valid.
fn intact_frame(scanner: &mut Scanner<'_>, at: LogOffset, frame_limit: u64) -> Result<Option<FrameHeader>> {
    let Ok(header) = scanner.header(at)? else { return Ok(None) };
    if header.total_len() > frame_limit {
        return Ok(None);
    }
    let body = scanner.body(&header)?;
    Ok(body.filter(|body| crate::checksum::crc32c(body) == header.body_crc).map(|_| header))
}

/// Inserts a range in order, merging ranges that touch.
fn insert_range(list: &mut Vec<CorruptRange>, range: CorruptRange) {
    list.push(range);
    list.sort_by_key(|r| r.offset);
    let mut at = 0;
    while at + 1 < list.len() {
        if list[at].end() >= list[at + 1].offset {
            merge_with_next(list, at);
        } else {
            at += 1;
        }
    }
    while list.len() > RANGES_MAX {
        let gap = |at: usize| list[at + 1].offset.0 - list[at].end().0;
        let nearest = (0..list.len() - 1).min_by_key(|at| gap(*at)).unwrap_or(0);
        merge_with_next(list, nearest);
    }
}

fn merge_with_next(list: &mut Vec<CorruptRange>, at: usize) {
    let next = list.remove(at + 1);
    let range = &mut list[at];
    if next.end() > range.end() {
        (range.len, range.chain_after) = (next.end().0 - range.offset.0, next.chain_after);
    }
}

/// Overwrites a corrupt range with another member's frames. `bytes` is a concatenation of
/// [`super::FrameRun::bytes`] covering the range, and is accepted only if the chain matches at both ends. On
/// return the repair is durable and the range is no longer recorded.
///
/// May be called before the log is opened, or on ranges before the tail of an open log.
pub fn repair(files: &GroupFiles, range: &CorruptRange, bytes: &Bytes) -> Result<()> {
    let _guard = files.lock_files();
    replace(files, range, bytes)
}

/// Like [`repair`], for part of a recorded range in a group that may be stopping. Does nothing if the range
/// is no longer recorded or a truncation or snapshot install is in progress.
pub fn repair_recorded(files: &GroupFiles, part: &CorruptRange, bytes: &Bytes) -> Result<()> {
    let _guard = files.lock_files();
    let meta = files.meta().unwrap_or_default();
    let recorded = meta.damage.iter().any(|range| range.offset <= part.offset && part.end() <= range.end());
    if meta.intent.is_some() || !recorded {
        return Ok(());
    }
    replace(files, part, bytes)
}

/// Removes a range from the record after all its parts have been repaired.
pub fn clear_corruption(files: &GroupFiles, range: &CorruptRange) -> Result<()> {
    let _guard = files.lock_files();
    if files.corrupt_ranges().contains(range) {
        files.update_meta(|meta| meta.damage.retain(|recorded| recorded != range))
    } else {
        Ok(())
    }
}

fn replace(files: &GroupFiles, range: &CorruptRange, bytes: &Bytes) -> Result<()> {
    let meta = files.meta().unwrap_or_default();
    let size = meta.segment_size.max(1);
    let mismatch = |expected: String, found: String| invalid_frame(range.offset, expected, found);
    let frames = decode_frames(bytes, range.offset, range.chain_before, Some(size))?;
    let Some(last) = frames.last() else {
        return Err(mismatch(format!("frames up to {}", range.end()), "nothing".into()));
    };
    let end = LogOffset(last.offset.0 + frame_len(last.entry.body.len()));
    if last.head_crc != range.chain_after {
        let expected = format!("chain value {:08x} at the end", range.chain_after);
        return Err(mismatch(expected, format!("{:08x}", last.head_crc)));
    }
    let ends_segment =
        range.end().0.is_multiple_of(size) && end.0 > range.end().0 - size && end < range.end();
    if end != range.end() && !ends_segment {
        return Err(mismatch(format!("frames up to {}", range.end()), format!("frames up to {end}")));
    }
    let mut rest = bytes.to_vec();
    let mut at = 0;
    while at < frames.len() {
        let base = LogOffset(frames[at].offset.0 - frames[at].offset.0 % size);
        let count = frames[at..].iter().take_while(|f| f.offset.0 - f.offset.0 % size == base.0).count();
        let in_segment = &frames[at..at + count];
        let len: u64 = in_segment.iter().map(|f| frame_len(f.entry.body.len())).sum();
        let after = rest.split_off(len as usize);
        mark_batch(&mut rest, in_segment, BatchNumber::default());
        // If the next frame is in another segment, the rest of this one must be zero.
        let sealed = at + count < frames.len() || ends_segment;
        write(files, base, in_segment[0].offset, &rest, sealed)?;
        rest = after;
        at += count;
    }
    files.update_meta(|meta| meta.damage.retain(|r| r.offset < range.offset || r.end() > range.end()))?;
    tracing::warn!(from = %range.offset, to = %range.end(), "repaired corrupt log range");
    Ok(())
}

fn write(files: &GroupFiles, base: LogOffset, at: LogOffset, bytes: &[u8], sealed: bool) -> Result<()> {
    let dir = files.dir().join("commitlog");
    let file = files.fs().open(&dir.join(format!("{:020}", base.0)), OpenMode::Create)?;
    let segment = Segment::new(base, file);
    let (after, end) = (LogOffset(at.0 + bytes.len() as u64), segment.end()?);
    let unused = if sealed { end.0.saturating_sub(after.0) } else { 0 };
    // Write through to the end of the block at once: an unreadable block can only be replaced entirely.
    let in_block = unused.min((after.0 - base.0).next_multiple_of(BLOCK) - (after.0 - base.0));
    let zeros = &ZEROS[..in_block as usize];
    segment.file.write_at(&[IoSlice::new(bytes), IoSlice::new(zeros)], at.0 - base.0)?;
    if unused > in_block {
        segment.zero(LogOffset(after.0 + in_block), end)?;
    }
    segment.file.sync_all()?;
    files.fs().sync_dir(&dir)
}
