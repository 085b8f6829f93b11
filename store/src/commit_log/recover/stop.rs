//! Where the frames end that recovery accepts: a torn tail, or damage.

use super::Recovery;
use crate::commit_log::flush_marker::EntryEnd;
use crate::commit_log::frame::{FRAME_HEADER_LEN, FrameHeader, NotAFrame};
use crate::commit_log::scan::Scanner;
use crate::error::Result;
use crate::segment::{Segment, Segments};
use crate::{EntryId, LogOffset, StoreError};

/// Why a segment's frames end where they end.
pub(super) struct Stop {
    pub(super) at: LogOffset,
    /// Header of the frame there, if it is readable.
    pub(super) header: Option<FrameHeader>,
    /// Where to look for what stands behind.
    pub(super) behind: LogOffset,
    /// head_crc of the last frame that was accepted.
    pub(super) chain: u32,
    /// The frame there is broken, not a whole one of another history.
    pub(super) broken: bool,
    /// The disk cannot read what stands there. No crash does that: it may have been a whole, confirmed frame.
    pub(super) lost: Option<StoreError>,
    pub(super) expected: String,
    pub(super) found: String,
}

/// The bytes of the last write batch that follow the accepted frames.
#[derive(Default)]
pub(super) struct Remains {
    /// Some are in the segment in which the accepted frames end.
    pub(super) in_last_segment: bool,
    /// The frames whose headers are readable.
    pub(super) frames: Vec<EntryEnd>,
    /// End of the last bytes that are not zero.
    pub(super) end: LogOffset,
}

impl Stop {
    pub(super) fn unreadable(at: LogOffset, why: NotAFrame, chain: u32) -> Self {
        let (expected, found) = match why {
            NotAFrame::Nothing => ("a frame".into(), "nothing".into()),
            NotAFrame::Unreadable { expected, found } => (expected, found),
        };
        Self { at, header: None, behind: at, chain, broken: true, lost: None, expected, found }
    }

    /// A segment of which no frame is accepted must begin as a crash leaves one. Its first header lies in one sector: that is
    /// there, or zeros. Anything else may stand in the place of any number of confirmed batches.
    pub(super) fn check_unused(&self, segments: &[Segment]) -> Result<()> {
        for segment in segments.iter().filter(|segment| segment.base >= self.at) {
            let mut scanner = Scanner::new(segment)?;
            let has_header = scanner.file_end.0 >= segment.base.0 + FRAME_HEADER_LEN as u64;
            if let Err(NotAFrame::Unreadable { expected, found }) = scanner.certain_header(segment.base)?
                && has_header
            {
                return Err(StoreError::corrupt(segment.file.path(), 0, expected, found));
            }
        }
        Ok(())
    }

    /// Damage in front of the readable frame `next`: fetched from another member, if the failure is a broken frame.
    fn before(&self, segment: &Segment, next: &FrameHeader, behind: &str) -> StoreError {
        if !self.broken {
            return self.damage(segment, behind);
        }
        StoreError::Damaged {
            path: segment.file.path().to_path_buf(),
            from: self.at,
            to: next.offset,
            chain_before: self.chain,
            chain_after: next.prev_crc,
            expected: self.expected.clone(),
            found: format!("{}, with {behind} behind it", self.found),
        }
    }

    fn damage(&self, segment: &Segment, behind: &str) -> StoreError {
        StoreError::corrupt(
            segment.file.path(),
            self.at.0 - segment.base.0,
            self.expected.clone(),
            format!("{}, with {behind} behind it", self.found),
        )
    }
}

impl Recovery<'_> {
    /// Torn tail (what is left of it) or damage.
    pub(super) fn judge(&self, segment: &Segment, stop: &Stop, later: &[Segment]) -> Result<Remains> {
        let behind = Scanner::new(segment)?.behind(stop.behind)?;
        let later_frame =
            behind.later_batch(stop.header.and_then(|header| header.batch).map(|mark| mark.number));
        if let Some(frame) = later_frame.or(behind.frames.first().filter(|_| stop.lost.is_some())) {
            let what = format!("a later batch at {}", frame.offset);
            return Err(stop.before(segment, behind.frames.first().unwrap_or(frame), &what));
        }
        let torn = stop.behind > stop.at || behind.leftover.is_some();
        let mut remains = Remains {
            in_last_segment: torn,
            frames: stop.header.iter().chain(&behind.frames).map(EntryEnd::from).collect(),
            end: behind.leftover.unwrap_or_default(),
        };
        for (at, next) in later.iter().enumerate() {
            let mut scanner = Scanner::new(next)?;
            if let Ok(header) = scanner.header(next.base)? {
                let what = format!("the first frame of segment {}", next.base);
                return Err(stop.before(segment, behind.frames.first().unwrap_or(&header), &what));
            }
            // The unfinished batch may be the first of the next segment; then this one was synced before, so it is whole.
            let inside = scanner.behind(next.base)?;
            let impossible = inside.later_batch(None).or_else(|| {
                let alone = at == 0 && !torn;
                inside.frames.first().filter(|_| !alone)
            });
            if let Some(frame) = impossible {
                let what = format!("a frame at {}", frame.offset);
                return Err(stop.before(segment, behind.frames.first().unwrap_or(frame), &what));
            }
            remains.frames.extend(inside.frames.iter().map(EntryEnd::from));
            remains.end = inside.leftover.unwrap_or(remains.end);
        }
        Ok(remains)
    }

    fn ends_below_checkpoint(&self) -> Option<EntryId> {
        let end = self.tail.index.last().map(|l| l.index).max(self.tail.purged.map(|p| p.index));
        self.checkpointed.filter(|c| end.is_none_or(|end| end < c.index))
    }

    /// A log that ends below its checkpoint has lost confirmed entries. The checkpoint's record says where they end and with
    /// which chain value, so another member's frames can be proven.
    pub(super) fn check_checkpoint(&self, segment: &Segment, stop: &Stop) -> Result<()> {
        let Some(c) = self.ends_below_checkpoint() else { return Ok(()) };
        let what = format!("a checkpoint at entry {c}");
        match self.covered_end.filter(|(end, _)| stop.broken && *end > stop.at) {
            Some((end, chain_after)) => Err(StoreError::Damaged {
                path: segment.file.path().to_path_buf(),
                from: stop.at,
                to: end,
                chain_before: stop.chain,
                chain_after,
                expected: stop.expected.clone(),
                found: format!("{}, with {what} behind it", stop.found),
            }),
            None => Err(stop.damage(segment, &what)),
        }
    }

    pub(super) fn check_empty(&self, segments: &Segments) -> Result<()> {
        match self.ends_below_checkpoint() {
            Some(c) => Err(StoreError::corrupt(
                segments.dir(),
                0,
                format!("entries up to {c}, which a checkpoint covers"),
                "no segment",
            )),
            None => Ok(()),
        }
    }
}
