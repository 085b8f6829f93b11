//! Crash recovery of the log.
//!
//! 1. Finish an interrupted truncation.
//! 2. Accept frames from the oldest segment on while the header, index, chain and batch field are valid, and
//!    after the checkpoint also the body checksum. Fully checkpointed segments are loaded from their sparse
//!    index ([`super::sealed`]) instead of being scanned.
//! 3. Classify the remaining bytes. Only the last write batch can be unsynced, and a batch never spans segments.
//!    - *Torn tail*: only frames of one unfinished batch follow. They are zeroed.
//!    - *Corruption*: a later batch or segment follows, the log ends before the checkpoint, or a read fails,
//!      which no crash causes. Nothing is modified.
//!
//!    Corruption of the last batch is truncated like a torn tail, but may have been acknowledged. Every such
//!    truncation, and a log that ends before its flush marker, is first recorded in `raft/meta`
//!    (`lost_tail`).
//! 4. Sync the files and directory. Raft treats recovered entries as flushed, but after a process crash they
//!    may be only in the page cache.

mod lost_tail;
mod stop;

use std::io::IoSlice;

use self::stop::{ScanEnd, TornTail};
use super::entry::{CommitLogConfig, Covered, RecoveryReport};
use super::flush_marker::{EntryEnd, FlushMarker};
use super::frame::{BatchNumber, FRAME_HEADER_LEN, FrameHeader};
use super::ring::Ring;
use super::scan::Scanner;
use super::sealed::Sealed;
use super::tail::{Base, Tail};
use crate::checksum;
use crate::error::Result;
use crate::flush::truncate_files;
use crate::fs::create_dir_durably;
use crate::group_files::{GroupFiles, GroupMeta, Intent};
use crate::log_index::EntryIndex;
use crate::segment::{Segment, Segments};
use crate::snapshot::finish_install;
use crate::{EntryId, LogIndex, LogOffset, StoreError};

pub(super) struct Recovered {
    pub(super) segments: Segments,
    pub(super) tail: Tail,
    pub(super) marker: FlushMarker,
    /// Batch of the last frame.
    pub(super) batch: BatchNumber,
    /// Sealed segments that were scanned, and whose sparse index must be written.
    pub(super) unsealed: Vec<LogOffset>,
    pub(super) report: RecoveryReport,
}

struct Recovery<'a> {
    config: &'a CommitLogConfig,
    checkpointed: Option<EntryId>,
    /// Where the checkpoint's entry ends, and its chain value.
    covered_end: Option<(LogOffset, u32)>,
    tail: Tail,
    batch: BatchNumber,
    /// Where the last batch begins.
    batch_start: LogOffset,
    /// Fully scanned segments other than the last.
    unsealed: Vec<LogOffset>,
    report: RecoveryReport,
}

/// Recovers the log of `files`. The result is durable.
pub(super) fn recover(
    files: &GroupFiles,
    config: &CommitLogConfig,
    covered: Option<Covered>,
) -> Result<Recovered> {
    let dir = files.dir().join("commitlog");
    // This replaces the directory, so it must run before any segment is opened.
    finish_install(files)?;
    create_dir_durably(&**files.fs(), &dir)?;
    let meta = files.meta().unwrap_or_default();
    let segments = Segments::open(std::sync::Arc::clone(files.fs()), dir, config, meta.physical_start)?;
    let mut recovery = Recovery::new(config, &meta, covered);
    if let Some(Intent::Truncate { cut, first, old_end: _, head_crc }) = meta.intent {
        finish_truncation(&segments, cut, first, head_crc)?;
        files.update_meta(|meta| meta.intent = None)?;
        recovery.report.finished_truncation = true;
    }
    let (marker, marked) = FlushMarker::open(files)?;
    let all = segments.all();
    let (last, stop) = recovery.read_all(files, &segments, &all)?;
    if let Some(stop) = stop {
        let later = &all[last + 1..];
        let torn_tail = recovery.classify_tail(&all[last], &stop, later)?;
        recovery.check_checkpoint(&all[last], &stop)?;
        if let Some(error) = stop.read_error {
            // The unreadable bytes may hold acknowledged entries: fail without modifying the log.
            return Err(error);
        }
        stop.check_unused(&all[last..])?;
        let corrupt = recovery.corrupt_entry(&all[last], &stop)?;
        if let Some(lost) = recovery.lost_tail(files, &torn_tail, corrupt, marked) {
            lost_tail::record(files, lost)?;
            if lost.synced.is_some() && torn_tail.in_last_segment {
                lost_tail::keep_copy(files, &all[last], stop.at, torn_tail.end)?;
            }
        }
        if let Some(next) = later.first() {
            tracing::warn!(from = %next.base, "deleting segments without a valid first frame");
            segments.remove_from(next.base)?;
        }
        if torn_tail.in_last_segment {
            let end = all[last].end()?;
            recovery.report.torn_bytes += end.0 - stop.at.0;
            all[last].zero(stop.at, end)?;
        }
        recovery.rewrite_last_batch(&all[last])?;
    } else {
        recovery.check_empty(&segments)?;
        if let Some(lost) = recovery.lost_tail(files, &TornTail::default(), None, marked) {
            lost_tail::record(files, lost)?;
        }
    }
    for segment in segments.all() {
        segment.file.sync_all()?;
    }
    segments.sync_dir()?;
    marker.reset(recovery.tail.index.last().map(|id| EntryEnd { id, end: recovery.tail.end }))?;
    Ok(recovery.done(segments, marker))
}

/// Returns where the corruption begins that keeps [`recover`] from opening the log, without changing the log. Fails if
/// `recover` would reject the log for another reason.
pub(crate) fn inspect(
    files: &GroupFiles,
    config: &CommitLogConfig,
    segments: &Segments,
    covered: Option<Covered>,
) -> Result<Option<LogOffset>> {
    let mut recovery = Recovery::new(config, &files.meta().unwrap_or_default(), covered);
    let all = segments.all();
    let mut inspect = || {
        let (last, Some(mut stop)) = recovery.read_all(files, segments, &all)? else {
            return recovery.check_empty(segments).map(|()| None);
        };
        recovery.classify_tail(&all[last], &stop, &all[last + 1..])?;
        recovery.check_checkpoint(&all[last], &stop)?;
        stop.read_error.take().map_or(Ok(()), Err)?;
        match stop.check_unused(&all[last..]) {
            Err(error) if matches!(error, StoreError::Corrupt { .. }) || error.is_unreadable() => {
                Ok(Some(stop.at))
            }
            result => result.map(|()| None),
        }
    };
    match inspect() {
        Err(StoreError::Damaged { from, .. }) => Ok(Some(from)),
        result => result,
    }
}

/// Finishes a truncation. If a different frame is already there, the truncation had completed and the intent
/// comes from a stale meta slot, so nothing is modified.
fn finish_truncation(segments: &Segments, cut: LogOffset, first: LogOffset, head_crc: u32) -> Result<()> {
    for at in [cut, first] {
        let Some(segment) = segments.containing(at) else { continue };
        if let Ok(header) = Scanner::new(&segment)?.header_or_io_error(at)?
            && header.head_crc != head_crc
        {
            tracing::warn!(%cut, "ignoring stale intent of a completed truncation");
            return Ok(());
        }
    }
    tracing::info!(%cut, "finishing a truncation");
    truncate_files(segments, cut)
}

impl<'a> Recovery<'a> {
    fn new(config: &'a CommitLogConfig, meta: &GroupMeta, covered: Option<Covered>) -> Self {
        let checkpointed = covered.map(|covered| covered.last);
        let chain = if meta.physical_start == LogOffset(0) { config.chain_start } else { meta.chain_start };
        let base = Base { end: meta.physical_start, chain };
        let tail = Tail {
            index: EntryIndex::new(config.segment_size),
            ring: Ring::new(config.ring_bytes),
            base,
            end: base.end,
            chain: base.chain,
            purged: meta.purged,
            checkpointed: checkpointed.map(|c| c.index),
            epoch: 0,
            flushed: None,
            queue: std::collections::VecDeque::new(),
            unflushed_bytes: 0,
            writing_since: None,
            failed: None,
            stopping: false,
        };
        Self {
            config,
            checkpointed,
            covered_end: covered.and_then(|covered| covered.end),
            tail,
            batch: BatchNumber::default(),
            batch_start: base.end,
            unsealed: Vec::new(),
            report: RecoveryReport::default(),
        }
    }

    /// Scans all segments. Returns the position in `all` where valid frames end and why, or `None` if it is
    /// empty.
    fn read_all(
        &mut self,
        files: &GroupFiles,
        segments: &Segments,
        all: &[Segment],
    ) -> Result<(usize, Option<ScanEnd>)> {
        let Some(oldest) = all.first() else { return Ok((0, None)) };
        if oldest.base != self.tail.base.end {
            if let Ok(header) = Scanner::new(oldest)?.header_or_io_error(oldest.base)? {
                return Err(StoreError::Damaged {
                    path: segments.path(self.tail.base.end),
                    from: self.tail.base.end,
                    to: oldest.base,
                    chain_before: self.tail.base.chain,
                    chain_after: header.prev_crc,
                    expected: "the log's oldest segment".into(),
                    found: "no file".into(),
                });
            }
            let expected =
                format!("the log's oldest segment {}", segments.path(self.tail.base.end).display());
            return Err(StoreError::corrupt(
                segments.dir(),
                0,
                expected,
                oldest.file.path().display().to_string(),
            ));
        }
        let mut last = self.skip_sealed(files, all)?;
        let mut stop = self.read_segment(&all[last])?;
        while let Some(next) = all.get(last + 1) {
            // After a missing segment, the later ones do not continue the log.
            if next.base.0 != all[last].base.0 + self.config.segment_size || !self.continues(next)? {
                break;
            }
            self.unsealed.push(all[last].base);
            last += 1 + self.skip_sealed(files, &all[last + 1..])?;
            stop = self.read_segment(&all[last])?;
        }
        self.report.segments = last + 1;
        Ok((last, Some(stop)))
    }

    /// Loads leading segments from their sparse index, while each is fully checkpointed and continued by the
    /// next. Returns their number.
    fn skip_sealed(&mut self, files: &GroupFiles, all: &[Segment]) -> Result<usize> {
        let Some(covered) = self.checkpointed else { return Ok(0) };
        let mut count = 0;
        while let [segment, next, ..] = &all[count..] {
            if next.base.0 != segment.base.0 + self.config.segment_size {
                break;
            }
            let Some(sealed) = Sealed::load(files, segment)? else { break };
            let (first, (last, _)) = sealed.frames.ends();
            let follows = sealed.prev_crc == self.tail.chain
                && self.tail.index.last().is_none_or(|before| before.index.0 + 1 == first.index.0);
            let continued = Scanner::new(next)?
                .header(next.base)?
                .is_ok_and(|header| header.prev_crc == sealed.chain && header.id.index.0 == last.index.0 + 1);
            if !follows || !continued || last.index >= covered.index {
                break;
            }
            self.report.frames += u64::from(sealed.frames.count);
            self.report.skipped += 1;
            (self.tail.end, self.tail.chain) = (LogOffset(sealed.frames.end), sealed.chain);
            self.tail.index.push_segment(sealed.frames);
            count += 1;
        }
        Ok(count)
    }

    /// Returns whether the segment's first frame follows the last accepted frame.
    fn continues(&self, segment: &Segment) -> Result<bool> {
        let header = Scanner::new(segment)?.header(segment.base)?;
        Ok(header.is_ok_and(|h| h.prev_crc == self.tail.chain && self.index_follows(h.id.index)))
    }

    /// Returns whether `index` may come next. Gaps are allowed only over purged entries.
    fn index_follows(&self, index: LogIndex) -> bool {
        let Some(last) = self.tail.index.last() else { return true };
        let next = last.index.0 + 1;
        index.0 == next || self.tail.purged.is_some_and(|p| index.0 > next && index.0 <= p.index.0 + 1)
    }

    fn read_segment(&mut self, segment: &Segment) -> Result<ScanEnd> {
        let mut scanner = Scanner::new(segment)?;
        let segment_end = LogOffset(segment.base.0 + self.config.segment_size);
        let mut at = segment.base;
        loop {
            let header = match scanner.header(at)? {
                Ok(header) => header,
                Err(error) => {
                    let read_error = scanner.unreadable(at)?;
                    return Ok(ScanEnd { read_error, ..ScanEnd::unreadable(at, error, self.tail.chain) });
                }
            };
            if let Some((expected, found)) = self.validate_header(&header, segment_end) {
                let repairable = header.batch.is_none() && header.prev_crc == self.tail.chain;
                return Ok(ScanEnd { repairable, ..self.stop(&header, expected, found) });
            }
            let covered = self.checkpointed.is_some_and(|c| header.id.index <= c.index);
            let body = if covered { None } else { Some(scanner.body(&header)?) };
            match body {
                Some(None) => {
                    let read_error = scanner.unreadable(at)?;
                    let end = || format!("the file's end at {}", scanner.file_end);
                    let found = read_error.as_ref().map_or_else(end, ToString::to_string);
                    let stop = self.stop(&header, format!("a frame up to {}", header.end()), found);
                    return Ok(ScanEnd { read_error, ..stop });
                }
                Some(Some(body)) => {
                    let crc = checksum::crc32c(&body);
                    if crc != header.body_crc {
                        let expected = format!("body_crc {:08x}", header.body_crc);
                        return Ok(self.stop(&header, expected, format!("{crc:08x}")));
                    }
                    self.accept(&header);
                    self.tail.ring.push(header.placed_entry(body));
                    self.tail.ring.trim(Some(header.id.index));
                }
                None if header.end() > LogOffset(scanner.file_end.0.next_multiple_of(8)) => {
                    let found = format!("the file's end at {}", scanner.file_end);
                    return Ok(self.stop(&header, format!("a frame up to {}", header.end()), found));
                }
                None => self.accept(&header),
            }
            at = header.end();
        }
    }

    /// Returns `(expected, found)` if a readable header does not continue the log.
    fn validate_header(&self, header: &FrameHeader, segment_end: LogOffset) -> Option<(String, String)> {
        let limit = u64::from(self.config.largest_frame());
        if header.total_len() > limit {
            return Some((format!("a frame of at most {limit} bytes"), header.total_len().to_string()));
        }
        if header.end() > segment_end {
            let expected = format!("a frame within the segment's end {segment_end}");
            return Some((expected, header.end().to_string()));
        }
        if header.prev_crc != self.tail.chain {
            let first = header.offset == self.tail.base.end;
            let note = if first { " (the chain start in raft/meta)" } else { "" };
            let expected = format!("prev_crc {:08x}{note}", self.tail.chain);
            return Some((expected, format!("{:08x}", header.prev_crc)));
        }
        if !self.index_follows(header.id.index) {
            let last = self.tail.index.last().map_or(0, |l| l.index.0);
            return Some((format!("index {}", last + 1), header.id.index.to_string()));
        }
        header.batch.is_none().then(|| ("a valid batch field".into(), "a checksum mismatch".into()))
    }

    fn accept(&mut self, header: &FrameHeader) {
        if self.tail.index.last().is_some_and(|last| header.id.index.0 != last.index.0 + 1) {
            self.tail.clear();
        }
        self.tail.index.push(header.id, header.offset, header.end());
        (self.tail.end, self.tail.chain) = (header.end(), header.head_crc);
        if let Some(mark) = header.batch {
            if mark.first || mark.number != self.batch {
                self.batch_start = header.offset;
            }
            self.batch = mark.number;
        }
        self.report.frames += 1;
    }

    /// Ends the scan at a frame whose header is readable.
    fn stop(&self, header: &FrameHeader, expected: String, found: String) -> ScanEnd {
        ScanEnd {
            at: header.offset,
            header: Some(*header),
            after: LogOffset(header.offset.0 + FRAME_HEADER_LEN as u64),
            chain: self.tail.chain,
            repairable: true,
            read_error: None,
            expected,
            found,
        }
    }

    /// Rewrites the last batch so that the next sync persists it. After a failed sync, the page cache may
    /// mark unwritten pages clean, and later syncs succeed without writing them. Only the last batch can be
    /// affected.
    fn rewrite_last_batch(&self, segment: &Segment) -> Result<()> {
        let (start, end) = (self.batch_start.max(segment.base), self.tail.end);
        if self.tail.index.last().is_none() || start >= end {
            return Ok(());
        }
        let bytes = match segment.read_vec(start, end.0 - start.0) {
            // Checkpointed entries were flushed. A later read records the corruption.
            Err(error) if error.is_unreadable() && self.checkpointed >= self.tail.index.last() => {
                return Ok(());
            }
            read => read?,
        };
        segment.file.write_at(&[IoSlice::new(&bytes)], start.0 - segment.base.0)
    }

    fn done(self, segments: Segments, marker: FlushMarker) -> Recovered {
        let Self { mut tail, batch, unsealed, mut report, .. } = self;
        if let (Some(purged), Some(last)) = (tail.purged, tail.index.last())
            && last.index < purged.index
        {
            tail.clear();
        }
        tail.flushed = tail.last().or(tail.purged).map(|id| id.index);
        (report.end, report.last) = (tail.end, tail.last());
        Recovered { segments, tail, marker, batch, unsealed, report }
    }
}
