//! Sequential scanning of a segment's frames.
//!
//! Unreadable blocks do not fail the scan. They become *holes* of invalid bytes, so that nearby frames are
//! found.

use std::ops::Range;

use bytes::Bytes;

use super::WRITE_BATCH_MAX;
use super::frame::{BatchNumber, FRAME_HEADER_LEN, FrameHeader, NotAFrame};
use crate::error::Result;
use crate::segment::{Segment, ZEROS};
use crate::{LogOffset, StoreError};

const WINDOW: usize = 256 << 10;
/// The kernel's minimum read size, used to retry a failed read piece by piece.
pub(super) const BLOCK: u64 = 4 << 10;
/// Filler for unreadable bytes. Nonzero, so that a hole is not mistaken for unwritten space.
const HOLE: u8 = 0xFF;

/// Reads a segment from front to back through a window.
pub(super) struct Scanner<'a> {
    pub(super) segment: &'a Segment,
    /// Offset after the file's last byte.
    pub(super) file_end: LogOffset,
    window: Vec<u8>,
    window_at: u64,
    /// Unreadable ranges in the window.
    holes: Vec<Range<u64>>,
    /// The first read error.
    failed: Option<StoreError>,
}

/// The data found after an invalid frame.
#[derive(Debug, Default)]
pub(super) struct Trailing {
    /// End of the last bytes that are not zero.
    pub(super) leftover: Option<LogOffset>,
    /// Readable frame headers.
    pub(super) frames: Vec<FrameHeader>,
}

impl Trailing {
    /// Returns a frame that cannot belong to the unfinished batch `failed`. If that batch is unknown, this is
    /// a frame that starts a batch or whose batch differs from the first one found.
    pub(super) fn later_batch(&self, failed: Option<BatchNumber>) -> Option<&FrameHeader> {
        let mut batch = failed;
        self.frames.iter().find(|frame| {
            let Some(mark) = frame.batch else { return false };
            let other = batch.is_some_and(|b| b != mark.number);
            batch.get_or_insert(mark.number);
            other || (failed.is_none() && mark.first)
        })
    }
}

impl<'a> Scanner<'a> {
    pub(super) fn new(segment: &'a Segment) -> Result<Self> {
        let file_end = segment.end()?;
        let (window, window_at) = (Vec::new(), segment.base.0);
        Ok(Self { segment, file_end, window, window_at, holes: Vec::new(), failed: None })
    }

    /// Returns up to `len` bytes at `offset`; fewer at the end of the file.
    fn bytes(&mut self, offset: LogOffset, len: usize) -> Result<&[u8]> {
        let len = (self.file_end.0.saturating_sub(offset.0)).min(len as u64) as usize;
        let inside =
            offset.0 >= self.window_at && offset.0 + len as u64 <= self.window_at + self.window.len() as u64;
        if !inside {
            let take = (self.file_end.0.saturating_sub(offset.0)).min(len.max(WINDOW) as u64) as usize;
            self.fill(offset, take)?;
        }
        let start = (offset.0 - self.window_at) as usize;
        let end = (start + len).min(self.window.len());
        Ok(&self.window[start..end])
    }

    /// Moves the window to `[offset, offset + take)`.
    fn fill(&mut self, offset: LogOffset, take: usize) -> Result<()> {
        self.holes.clear();
        self.window.resize(take, 0);
        self.window_at = offset.0;
        match self.segment.read_at(&mut self.window, offset) {
            Ok(read) => self.window.truncate(read),
            Err(error) if error.is_unreadable() => self.fill_by_blocks(offset, error)?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Fills the window block by block after a read error, recording holes.
    fn fill_by_blocks(&mut self, offset: LogOffset, cause: StoreError) -> Result<()> {
        let (base, end) = (self.segment.base.0, offset.0 + self.window.len() as u64);
        let mut at = offset.0;
        while at < end {
            let next = (base + ((at - base) / BLOCK + 1) * BLOCK).min(end);
            let range = (at - offset.0) as usize..(next - offset.0) as usize;
            let want = range.len();
            match self.segment.read_at(&mut self.window[range.clone()], LogOffset(at)) {
                Ok(read) if read < want => {
                    self.window.truncate(range.start + read);
                    return Ok(());
                }
                Ok(_) => {}
                Err(error) if error.is_unreadable() => {
                    self.window[range].fill(HOLE);
                    self.holes.push(at..next);
                    self.failed.get_or_insert_with(|| cause.clone());
                }
                Err(error) => return Err(error),
            }
            at = next;
        }
        Ok(())
    }

    /// Returns the read error if the range, which must be in the window, overlaps a hole.
    fn hole_in(&self, offset: LogOffset, len: u64) -> Option<StoreError> {
        let inside = |hole: &Range<u64>| hole.start < offset.0 + len && offset.0 < hole.end;
        if self.holes.iter().any(inside) { self.failed.clone() } else { None }
    }

    /// Returns the read error if the frame at `offset` overlaps a hole.
    pub(super) fn unreadable(&mut self, offset: LogOffset) -> Result<Option<StoreError>> {
        let header = FrameHeader::decode(self.bytes(offset, FRAME_HEADER_LEN)?, offset);
        let len = header.map_or(FRAME_HEADER_LEN as u64, |header| header.total_len());
        self.bytes(offset, len as usize)?;
        Ok(self.hole_in(offset, len))
    }

    /// Decodes the header at `offset`. A hole counts as an invalid header.
    pub(super) fn header(&mut self, offset: LogOffset) -> Result<Result<FrameHeader, NotAFrame>> {
        let header = FrameHeader::decode(self.bytes(offset, FRAME_HEADER_LEN)?, offset);
        Ok(match self.hole_in(offset, FRAME_HEADER_LEN as u64) {
            Some(error) => {
                Err(NotAFrame::Unreadable { expected: "a frame's header".into(), found: error.to_string() })
            }
            None => header,
        })
    }

    /// Like [`Self::header`], but a hole is an I/O error.
    pub(super) fn header_or_io_error(&mut self, offset: LogOffset) -> Result<Result<FrameHeader, NotAFrame>> {
        let header = self.header(offset)?;
        match self.hole_in(offset, FRAME_HEADER_LEN as u64) {
            Some(error) => Err(error),
            None => Ok(header),
        }
    }

    /// Returns the frame's body, or `None` if it is truncated or unreadable.
    pub(super) fn body(&mut self, header: &FrameHeader) -> Result<Option<Bytes>> {
        let len = header.body_len as usize;
        let start = LogOffset(header.offset.0 + FRAME_HEADER_LEN as u64);
        let body = self.bytes(start, len)?;
        let body = (body.len() == len).then(|| Bytes::copy_from_slice(body));
        Ok(body.filter(|_| self.hole_in(start, len as u64).is_none()))
    }

    /// Returns the frame with header and padding, or `None` if it is truncated or unreadable.
    pub(super) fn frame(&mut self, header: &FrameHeader) -> Result<Option<&[u8]>> {
        let len = header.total_len() as usize;
        let read = self.bytes(header.offset, len)?.len();
        if read < len || self.hole_in(header.offset, len as u64).is_some() {
            return Ok(None);
        }
        self.bytes(header.offset, len).map(Some)
    }

    /// Searches for readable headers within one maximum write batch of `from`.
    pub(super) fn after(&mut self, from: LogOffset) -> Result<Trailing> {
        let end = LogOffset(self.file_end.0.min(from.0 + WRITE_BATCH_MAX as u64));
        let mut found = Trailing::default();
        let mut at = from;
        while at < end {
            let window = self.bytes(at, WINDOW.min((end.0 - at.0) as usize))?;
            if window.is_empty() {
                break;
            }
            let len = window.len();
            // Frames start at multiples of 8, and none begins with zeros.
            let blank = window.chunks(ZEROS.len()).all(|part| part == &ZEROS[..part.len()]);
            let next = if blank { None } else { window.chunks(8).position(|c| c.iter().any(|b| *b != 0)) };
            let Some(skip) = next.map(|n| n * 8) else {
                at = LogOffset(at.0 + len as u64);
                continue;
            };
            at = LogOffset(at.0 + skip as u64);
            found.leftover = Some(LogOffset(at.0 + 8));
            if let Ok(header) = self.header(at)? {
                found.frames.push(header);
            }
            at = LogOffset(at.0 + 8);
        }
        Ok(found)
    }
}

/// Returns the offset of the first readable header after `offset`, skipping the frame there if its own header is readable.
pub(crate) fn next_frame(segment: &Segment, offset: LogOffset) -> Result<Option<LogOffset>> {
    let mut scanner = Scanner::new(segment)?;
    let from = scanner.header(offset)?.map_or(offset, |header| header.end());
    for at in (from.0..scanner.file_end.0).step_by(WRITE_BATCH_MAX) {
        if let Some(header) = scanner.after(LogOffset(at))?.frames.first() {
            return Ok(Some(header.offset));
        }
    }
    Ok(None)
}
