//! Classifies the end of the valid frames as a torn tail or corruption.

use super::Recovery;
use crate::commit_log::flush_marker::EntryEnd;
use crate::commit_log::frame::{FRAME_HEADER_LEN, FrameHeader, NotAFrame};
use crate::commit_log::scan::Scanner;
use crate::error::Result;
use crate::segment::{Segment, Segments};
use crate::{EntryId, LogOffset, StoreError};

/// Where and why the scan of a segment stopped.
pub(super) struct ScanEnd {
    pub(super) at: LogOffset,
    /// Header of the frame there, if it is readable.
    pub(super) header: Option<FrameHeader>,
    /// Where to start searching for later frames.
    pub(super) after: LogOffset,
    /// head_crc of the last frame that was accepted.
    pub(super) chain: u32,
    /// The frame is corrupt, as opposed to an intact frame from a different log.
    pub(super) repairable: bool,
    /// The read error at this offset. No crash causes one, so the frame may have been acknowledged.
    pub(super) read_error: Option<StoreError>,
    pub(super) expected: String,
    pub(super) found: String,
}

/// The bytes of the last write batch that follow the accepted frames.
#[derive(Default)]
pub(super) struct TornTail {
    /// Whether any are in the segment where the accepted frames end.
    pub(super) in_last_segment: bool,
    /// The frames whose headers are readable.
    pub(super) frames: Vec<EntryEnd>,
    /// End of the last bytes that are not zero.
    pub(super) end: LogOffset,
}

impl ScanEnd {
    pub(super) fn unreadable(at: LogOffset, error: NotAFrame, chain: u32) -> Self {
        let (expected, found) = error.describe();
        Self { at, header: None, after: at, chain, repairable: true, read_error: None, expected, found }
    }

    /// Checks that each segment without accepted frames starts with a valid header or zeros. That header fits
    /// in one sector, so a crash leaves nothing else; other bytes may have replaced acknowledged batches.
    pub(super) fn check_unused(&self, segments: &[Segment]) -> Result<()> {
        for segment in segments.iter().filter(|segment| segment.base >= self.at) {
            let mut scanner = Scanner::new(segment)?;
            let has_header = scanner.file_end.0 >= segment.base.0 + FRAME_HEADER_LEN as u64;
            if let Err(NotAFrame::Unreadable { expected, found }) =
                scanner.header_or_io_error(segment.base)?
                && has_header
            {
                return Err(StoreError::corrupt(segment.file.path(), 0, expected, found));
            }
        }
        Ok(())
    }

    /// Builds the error for corruption that ends at `to`, where the chain value is `chain_after`.
    fn corrupt_until(
        &self,
        segment: &Segment,
        to: LogOffset,
        chain_after: u32,
        evidence: &str,
    ) -> StoreError {
        if !self.repairable {
            return self.corruption(segment, evidence);
        }
        StoreError::Damaged {
            path: segment.file.path().to_path_buf(),
            from: self.at,
            to,
            chain_before: self.chain,
            chain_after,
            expected: self.expected.clone(),
            found: format!("{}, followed by {evidence}", self.found),
        }
    }

    fn corruption(&self, segment: &Segment, evidence: &str) -> StoreError {
        let found = format!("{}, followed by {evidence}", self.found);
        crate::commit_log::read::corruption(segment, self.at, &self.expected, found)
    }
}

impl Recovery<'_> {
    /// Returns the remains of a torn tail, or an error if the log is corrupt.
    pub(super) fn classify_tail(
        &self,
        segment: &Segment,
        stop: &ScanEnd,
        later: &[Segment],
    ) -> Result<TornTail> {
        let after = Scanner::new(segment)?.after(stop.after)?;
        let corrupt_before = |frame: &FrameHeader, evidence: String| {
            let next = after.frames.first().unwrap_or(frame);
            Err(stop.corrupt_until(segment, next.offset, next.prev_crc, &evidence))
        };
        let later_frame =
            after.later_batch(stop.header.and_then(|header| header.batch).map(|mark| mark.number));
        if let Some(frame) = later_frame.or(after.frames.first().filter(|_| stop.read_error.is_some())) {
            return corrupt_before(frame, format!("a later batch at {}", frame.offset));
        }
        let torn = stop.after > stop.at || after.leftover.is_some();
        let mut torn_tail = TornTail {
            in_last_segment: torn,
            frames: stop.header.iter().chain(&after.frames).map(EntryEnd::from).collect(),
            end: after.leftover.unwrap_or_default(),
        };
        for (at, next) in later.iter().enumerate() {
            let mut scanner = Scanner::new(next)?;
            if let Ok(header) = scanner.header(next.base)? {
                return corrupt_before(&header, format!("the first frame of segment {}", next.base));
            }
            // The unfinished batch may start the next segment, but then this one was synced and cannot be
            // torn.
            let inside = scanner.after(next.base)?;
            let impossible = inside.later_batch(None).or_else(|| {
                let alone = at == 0 && !torn;
                inside.frames.first().filter(|_| !alone)
            });
            if let Some(frame) = impossible {
                return corrupt_before(frame, format!("a frame at {}", frame.offset));
            }
            torn_tail.frames.extend(inside.frames.iter().map(EntryEnd::from));
            torn_tail.end = inside.leftover.unwrap_or(torn_tail.end);
        }
        Ok(torn_tail)
    }

    fn ends_below_checkpoint(&self) -> Option<EntryId> {
        let end = self.tail.index.last().map(|l| l.index).max(self.tail.purged.map(|p| p.index));
        // Purged frames still hold messages, and the next frame continues their offsets and chain.
        let lacks_frames = self.covered_end.is_some_and(|(end, _)| self.tail.end < end);
        self.checkpointed.filter(|c| lacks_frames || end.is_none_or(|end| end < c.index))
    }

    /// Fails if the log ends before its checkpoint, which means that acknowledged entries were lost. The
    /// checkpoint record provides the end offset and chain value needed to verify a repair.
    pub(super) fn check_checkpoint(&self, segment: &Segment, stop: &ScanEnd) -> Result<()> {
        let Some(c) = self.ends_below_checkpoint() else { return Ok(()) };
        let evidence = format!("a checkpoint at entry {c}");
        match self.covered_end.filter(|(end, _)| *end > stop.at) {
            Some((end, chain)) => Err(stop.corrupt_until(segment, end, chain, &evidence)),
            None => Err(stop.corruption(segment, &evidence)),
        }
    }

    pub(super) fn check_empty(&self, segments: &Segments) -> Result<()> {
        let Some(c) = self.ends_below_checkpoint() else { return Ok(()) };
        let expected = format!("entries up to {c}, which a checkpoint covers");
        Err(StoreError::corrupt(segments.dir(), 0, expected, "no segment"))
    }
}
