//! Verified frame runs and segment summaries, read for other members.

use std::ops::Range;

use bytes::Bytes;

use super::entry::CommitLogConfig;
use super::frame::{FrameHeader, NotAFrame};
use super::frames::{FrameRun, SegmentSummary, clear_marks};
use super::handle::CommitLog;
use super::outline::SegmentOutline;
use super::read::{corruption, not_a_frame};
use super::scan::Scanner;
use crate::checksum;
use crate::error::Result;
use crate::fs::OpenMode;
use crate::seeded::{self, Bug};
use crate::segment::Segment;
use crate::{GroupFiles, LogIndex, LogOffset, StoreError};

/// Initial buffer size for summarizing a segment, in bytes.
const STEP: usize = 1 << 20;

/// Like [`CommitLog::read_frames`], for a log that recovery has rejected, so that members with different corrupt entries can
/// repair each other. Nothing proves that the frames belong to the log: the receiver checks that with its own chain values.
pub fn read_unopened(files: &GroupFiles, from: LogOffset, max_bytes: usize) -> Result<FrameRun> {
    let size = files.meta().unwrap_or_default().segment_size.max(1);
    let base = LogOffset(from.0 - from.0 % size);
    let path = files.dir().join("commitlog").join(format!("{:020}", base.0));
    let segment = Segment::new(base, files.fs().open(&path, OpenMode::Read)?);
    let mut scanner = Scanner::new(&segment)?;
    if from > base && matches!(scanner.header(from)?, Err(NotAFrame::Nothing)) {
        return read_unopened(files, LogOffset(base.0 + size), max_bytes);
    }
    let (mut bytes, mut next) = (Vec::new(), from);
    while let Ok(header) = scanner.header(next)?
        && (next == from || header.end().0 - from.0 <= max_bytes as u64)
        && let Some(frame) = scanner.frame(&header)?
    {
        bytes.extend_from_slice(frame);
        next = header.end();
    }
    if bytes.is_empty() {
        return Err(StoreError::corrupt(&path, from.0 - base.0, "a whole frame", "none"));
    }
    clear_marks(&mut bytes);
    Ok(FrameRun { start: from, next, bytes: bytes.into() })
}

impl CommitLog {
    /// Reads flushed, contiguous frames up to `max_bytes`, but at least one. `from` is the start of a frame
    /// or the end of a segment's last frame. Blocks; verifies the frames and records corruption like
    /// [`Self::read`].
    pub fn read_frames(&self, from: LogOffset, max_bytes: usize) -> Result<FrameRun> {
        let flushed = self.flushed_end();
        let (start, end) = self.frames_at(from)?;
        let end = end.min(flushed);
        if start >= end {
            return Err(StoreError::limit("offset of a flushed frame", from.0, flushed.0));
        }
        let epoch = self.shared().tail.lock().epoch;
        let read = self.read_run(start, end, max_bytes);
        self.classify_read(start, epoch, read)
    }

    fn read_run(&self, start: LogOffset, end: LogOffset, max_bytes: usize) -> Result<FrameRun> {
        let segment = self.segment_of(start)?;
        let limit = u64::from(self.shared().config.largest_frame()).max(max_bytes as u64);
        let mut want = (end.0 - start.0).min(max_bytes as u64).max(1);
        loop {
            let mut bytes = segment.read_vec(start, want)?;
            let read = bytes.len();
            let len = whole_frames(&bytes, start, max_bytes);
            if len == 0 && want < limit.min(end.0 - start.0) {
                // The first frame alone is longer.
                want = limit.min(end.0 - start.0);
                continue;
            }
            bytes.truncate(len);
            if len == 0 {
                let found = format!("{read} bytes without one");
                return Err(corruption(&segment, start, "a whole frame", found));
            }
            let prev_crc = FrameHeader::decode(&bytes, start).map_or(0, |header| header.prev_crc);
            clear_marks(&mut bytes);
            let bytes = Bytes::from(bytes);
            super::frames::check_frames(&bytes, start, prev_crc).map_err(|error| match error {
                StoreError::Corrupt { offset, expected, found, .. } => {
                    corruption(&segment, LogOffset(offset), expected, found)
                }
                other => other,
            })?;
            return Ok(FrameRun { start, next: LogOffset(start.0 + len as u64), bytes });
        }
    }

    /// Returns the offset of the first frame at or after `from`, and the end of its segment's frames.
    fn frames_at(&self, from: LogOffset) -> Result<(LogOffset, LogOffset)> {
        let tail = self.shared().tail.lock();
        let size = self.shared().config.segment_size;
        let base = LogOffset(from.0 - from.0 % size);
        if let Some((.., end)) = tail.index.segment(base).filter(|(.., end)| from < *end) {
            return Ok((from, end));
        }
        let next = LogOffset(base.0 + size);
        let frames = tail.index.segment(next).map(|(.., end)| (next, end));
        frames.ok_or(StoreError::limit("offset of a frame", from.0, tail.end.0))
    }

    /// Returns the end of the last flushed frame.
    pub(crate) fn flushed_end(&self) -> LogOffset {
        let tail = self.shared().tail.lock();
        tail.flushed.and_then(|index| tail.index.end(index)).unwrap_or(tail.base.end)
    }

    /// Summarizes each segment, oldest first, up to the flushed entry `upto`. Blocks while verifying every
    /// frame.
    pub fn segment_summaries(&self, upto: LogIndex) -> Result<Vec<SegmentSummary>> {
        self.summaries_within(upto, &LogOffset::ALL)
    }

    /// Like [`Self::segment_summaries`], but reads only segments that overlap `range`.
    pub(crate) fn summaries_within(
        &self,
        upto: LogIndex,
        range: &Range<LogOffset>,
    ) -> Result<Vec<SegmentSummary>> {
        let config = &self.shared().config;
        let summaries = self.map_segments(upto, |base, _, last| {
            let within = base < range.end && range.start.0 < base.0 + config.segment_size;
            within.then(|| summarize(config, &self.segment_of(base)?, Some(last))).transpose()
        })?;
        Ok(summaries.into_iter().flatten().collect())
    }
}

/// Returns the length of the leading complete frames that fit in `max_bytes`, but at least the first.
fn whole_frames(bytes: &[u8], start: LogOffset, max_bytes: usize) -> usize {
    let mut len = 0;
    while let Ok(header) = FrameHeader::decode(&bytes[len..], LogOffset(start.0 + len as u64)) {
        let next = len + header.total_len() as usize;
        if next > bytes.len() || (len > 0 && next > max_bytes) {
            break;
        }
        len = next;
    }
    len
}

/// Verifies and summarizes a segment up to entry `upto`, or to its first unreadable frame for `None`.
pub(super) fn summarize(
    config: &CommitLogConfig,
    segment: &Segment,
    upto: Option<LogIndex>,
) -> Result<SegmentSummary> {
    let mut scanner = Scanner::new(segment)?;
    let mut at = segment.base;
    let mut summary: Option<SegmentSummary> = None;
    let mut pending: Vec<u8> = Vec::with_capacity(STEP);
    loop {
        if summary.as_ref().is_some_and(|summary| upto.is_some_and(|upto| summary.outline.last.index >= upto))
        {
            break;
        }
        let header = match scanner.header(at)? {
            Ok(header) => header,
            Err(error) if upto.is_some() || summary.is_none() => {
                return Err(not_a_frame(segment, at, error));
            }
            Err(_) => break,
        };
        let total = header.total_len();
        if total > u64::from(config.largest_frame()) {
            let expected = format!("a frame of at most {} bytes", config.largest_frame());
            return Err(corruption(segment, at, expected, total.to_string()));
        }
        if let Some(before) =
            summary.as_ref().map(|summary| summary.outline.chain).filter(|chain| *chain != header.prev_crc)
        {
            let expected = format!("prev_crc {before:08x}");
            return Err(corruption(segment, at, expected, format!("{:08x}", header.prev_crc)));
        }
        let Some(frame) = scanner.frame(&header)? else {
            return Err(corruption(segment, at, format!("a frame up to {}", header.end()), "fewer bytes"));
        };
        let body = &frame[super::FRAME_HEADER_LEN..][..header.body_len as usize];
        let crc = checksum::crc32c(body);
        if crc != header.body_crc && !seeded::has(Bug::ChecksumNotVerified) {
            let expected = format!("body_crc {:08x}", header.body_crc);
            return Err(corruption(segment, at, expected, format!("{crc:08x}")));
        }
        pending.clear();
        pending.extend_from_slice(frame);
        super::frame::clear_batch(&mut pending);
        let SegmentSummary { outline, digest } = summary.get_or_insert_with(|| {
            let (base, first, prev_crc) = (segment.base, header.id, header.prev_crc);
            let outline = SegmentOutline { base, first, last: first, end: at, prev_crc, chain: 0 };
            SegmentSummary { outline, digest: 0 }
        });
        *digest = checksum::crc32c_append(*digest, &pending);
        at = header.end();
        (outline.last, outline.chain, outline.end) = (header.id, header.head_crc, at);
    }
    summary.ok_or_else(|| corruption(segment, at, "a frame", "nothing"))
}
