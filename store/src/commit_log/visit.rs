//! Access by physical offset, including purged frames that are still on disk.

use super::entry::{ItemRead, PlacedEntry};
use super::frame::{FRAME_HEADER_LEN, FrameHeader};
use super::frames::check_frames;
use super::handle::CommitLog;
use super::read::ReadHint;
use crate::error::Result;
use crate::item::ITEM_HEADER_LEN;
use crate::{LogOffset, StoreError};

/// Bytes read at once.
const STEP: usize = 1 << 20;

impl CommitLog {
    /// Verifies and visits the flushed frames that start in `from..to`, and returns the end of the last one.
    /// `from` must be the start of a frame or segment. Blocks.
    pub fn visit_frames(
        &self,
        from: LogOffset,
        to: LogOffset,
        visit: &mut dyn FnMut(&PlacedEntry) -> Result<()>,
    ) -> Result<LogOffset> {
        let end = to.min(self.flushed_end());
        let mut at = from;
        while at < end {
            let run = self.read_frames(at, STEP)?;
            if run.start >= end {
                break;
            }
            let prev_crc = FrameHeader::decode(&run.bytes, run.start).map_or(0, |header| header.prev_crc);
            for frame in check_frames(&run.bytes, run.start, prev_crc)? {
                if frame.offset >= end {
                    return Ok(at);
                }
                visit(&frame)?;
                at = LogOffset(frame.offset.0 + frame.entry.frame_len());
            }
            at = run.next;
        }
        Ok(at)
    }

    /// Like [`Self::visit_frames`], but takes the frames from memory if the first one is still there.
    pub(crate) fn visit_recent_frames(
        &self,
        from: LogOffset,
        to: LogOffset,
        visit: &mut dyn FnMut(&PlacedEntry) -> Result<()>,
    ) -> Result<LogOffset> {
        let end = to.min(self.flushed_end());
        let frames = self.shared().tail.lock().ring.starting_in(from, end);
        let Some(last) = frames.last() else { return self.visit_frames(from, to, visit) };
        frames.iter().try_for_each(visit)?;
        Ok(LogOffset(last.offset.0 + last.entry.frame_len()))
    }

    /// Returns the chain value of the frame at `offset`. The offset may be wrong, so a failure is not
    /// recorded as corruption.
    pub fn chain_at(&self, offset: LogOffset) -> Result<u32> {
        self.read_header(offset).map(|header| header.head_crc)
    }

    /// Like [`Self::read_item`], for untrusted offsets: returns `None` instead of recording corruption if no
    /// item starts there. The offset must be before the applied end. Blocks.
    pub fn item_at(&self, body_offset: LogOffset) -> Result<Option<ItemRead>> {
        if let Some(item) = self.read_item_hot(body_offset) {
            return Ok(Some(item));
        }
        let first = self.physical_start().0 + (FRAME_HEADER_LEN + ITEM_HEADER_LEN) as u64;
        if body_offset.0 < first || body_offset >= self.flushed_end() || !body_offset.0.is_multiple_of(8) {
            return Ok(None);
        }
        let (at, epoch) =
            (LogOffset(body_offset.0 - ITEM_HEADER_LEN as u64), self.shared().tail.lock().epoch);
        match self
            .segment_of(at)
            .and_then(|segment| self.read_item_at(&segment, at, &mut ReadHint::default()))
        {
            Err(StoreError::Corrupt { .. }) => Ok(None),
            // Unlike a wrong offset, a read error is a disk fault.
            unreadable => self.classify_read(at, epoch, unreadable.map(Some)),
        }
    }
}
