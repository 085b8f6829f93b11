//! Runs of frames exchanged between members, and their verification on receipt.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::WRITE_BATCH_MAX;
use super::entry::PlacedEntry;
use super::frame::{BatchMark, BatchNumber, FRAME_HEADER_LEN, FrameHeader, clear_batch, set_batch};
use super::outline::SegmentOutline;
use crate::checksum;
use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode};
use crate::{EntryId, LogOffset, StoreError};

/// Consecutive frames of one segment, with node-local fields zeroed so that they match on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameRun {
    /// Offset of the first frame.
    pub start: LogOffset,
    /// The frames.
    pub bytes: Bytes,
    /// Offset after the last frame: where the next run is read from.
    pub next: LogOffset,
}

/// Checksum of a segment or of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSummary {
    /// The frames covered.
    pub outline: SegmentOutline,
    /// crc32c over the frames with their node-local fields zero.
    pub digest: u32,
}

pub(super) fn invalid_frame(
    at: LogOffset,
    expected: impl Into<String>,
    found: impl Into<String>,
) -> StoreError {
    StoreError::corrupt("frames of another member".as_ref(), at.0, expected, found)
}

/// Decodes received frames and verifies headers, bodies, increasing indexes, contiguous offsets from `start`
/// and the chain from `prev_crc`.
pub fn check_frames(bytes: &Bytes, start: LogOffset, prev_crc: u32) -> Result<Vec<PlacedEntry>> {
    decode_frames(bytes, start, prev_crc, None)
}

/// Like [`check_frames`]; with a segment size, runs of several segments may follow each other.
pub(super) fn decode_frames(
    bytes: &Bytes,
    start: LogOffset,
    prev_crc: u32,
    segment_size: Option<u64>,
) -> Result<Vec<PlacedEntry>> {
    let mut found: Vec<PlacedEntry> = Vec::new();
    let (mut at, mut offset, mut chain) = (0, start, prev_crc);
    while at < bytes.len() {
        let rest = &bytes[at..];
        let mut header = FrameHeader::decode(rest, offset);
        if let (Err(_), Some(size)) = (&header, segment_size) {
            header = FrameHeader::decode(rest, LogOffset(offset.0.next_multiple_of(size)));
        }
        let header = header.map_err(|error| {
            let (expected, found) = error.describe();
            invalid_frame(offset, expected, found)
        })?;
        let invalid = |expected: String, found: String| Err(invalid_frame(header.offset, expected, found));
        let len = header.total_len() as usize;
        if len > rest.len() {
            return invalid(format!("a frame of {len} bytes"), rest.len().to_string());
        }
        if header.prev_crc != chain {
            return invalid(format!("prev_crc {chain:08x}"), format!("{:08x}", header.prev_crc));
        }
        if let Some(last) = found.last().filter(|last| last.entry.index >= header.id.index) {
            return invalid(format!("an index above {}", last.entry.index), header.id.index.to_string());
        }
        let body_end = FRAME_HEADER_LEN + header.body_len as usize;
        let body = bytes.slice(at + FRAME_HEADER_LEN..at + body_end);
        let crc = checksum::crc32c(&body);
        if crc != header.body_crc {
            return invalid(format!("body_crc {:08x}", header.body_crc), format!("{crc:08x}"));
        }
        if rest[body_end..len].iter().any(|b| *b != 0) {
            return invalid("padding of zeros".into(), "nonzero bytes".into());
        }
        at += len;
        (offset, chain) = (header.end(), header.head_crc);
        found.push(header.placed_entry(body));
    }
    Ok(found)
}

/// Sets the node-local fields of verified frames, as one write batch.
pub(super) fn mark_batch(bytes: &mut [u8], frames: &[PlacedEntry], number: BatchNumber) {
    let mut at = 0;
    for (i, frame) in frames.iter().enumerate() {
        set_batch(&mut bytes[at..], BatchMark { number, first: i == 0 }, frame.head_crc);
        at += super::frame::frame_len(frame.entry.body.len()) as usize;
    }
}

/// Zeroes the node-local fields of complete frames.
pub(super) fn clear_marks(bytes: &mut [u8]) {
    let mut at = 0;
    while at < bytes.len() {
        clear_batch(&mut bytes[at..]);
        at += (&bytes[at..]).get_u32_le() as usize;
    }
}

/// Verifies runs of frames and writes them to a staged segment. Not durable until [`SegmentWriter::sync`].
#[derive(Debug)]
pub struct SegmentWriter {
    file: Arc<dyn File>,
    path: PathBuf,
    base: LogOffset,
    end: LogOffset,
    chain: u32,
    last: Option<EntryId>,
    number: BatchNumber,
}

impl SegmentWriter {
    /// Opens the segment at `base`, whose first frame has `prev_crc`. Resumes after any valid frames already
    /// in the file, which are verified again, and truncates the rest.
    pub fn open(fs: &dyn FileSystem, path: &Path, base: LogOffset, prev_crc: u32) -> Result<Self> {
        let file = fs.open(path, OpenMode::Create)?;
        let (path, number) = (path.to_path_buf(), BatchNumber::default());
        let mut writer = Self { file, path, base, end: base, chain: prev_crc, last: None, number };
        writer.resume()?;
        Ok(writer)
    }

    fn resume(&mut self) -> Result<()> {
        let segment = crate::segment::Segment::new(self.base, Arc::clone(&self.file));
        let mut scanner = super::scan::Scanner::new(&segment)?;
        while let Ok(header) = scanner.header(self.end)? {
            let body = scanner.body(&header)?;
            let intact = header.prev_crc == self.chain
                && header.batch.is_some()
                && header.end() <= LogOffset(scanner.file_end.0)
                && body.is_some_and(|body| checksum::crc32c(&body) == header.body_crc);
            if !intact {
                break;
            }
            (self.end, self.chain, self.last) = (header.end(), header.head_crc, Some(header.id));
            self.number = header.batch.map_or(self.number, |mark| mark.number);
        }
        self.file.set_len(self.end.0 - self.base.0)
    }

    /// Returns the end of the last frame written, where the next run must start.
    #[must_use]
    pub const fn end(&self) -> LogOffset {
        self.end
    }

    /// Returns the head_crc of the last frame written.
    #[must_use]
    pub const fn chain(&self) -> u32 {
        self.chain
    }

    /// Returns the last entry written.
    #[must_use]
    pub const fn last(&self) -> Option<EntryId> {
        self.last
    }

    /// Verifies and appends a run. Writes nothing if verification fails.
    pub fn write(&mut self, bytes: &Bytes) -> Result<()> {
        if bytes.len() > WRITE_BATCH_MAX {
            let (value, limit) = (bytes.len() as u64, WRITE_BATCH_MAX as u64);
            return Err(StoreError::Limit { what: "bytes of a run of frames", value, limit });
        }
        let frames = check_frames(bytes, self.end, self.chain)?;
        let Some(last) = frames.last() else { return Ok(()) };
        if let (Some(before), Some(first)) = (self.last, frames.first())
            && first.entry.index <= before.index
        {
            let found = first.entry.index.to_string();
            return Err(invalid_frame(self.end, format!("an index above {before}"), found));
        }
        let number = self.number.next();
        let mut marked = bytes.to_vec();
        mark_batch(&mut marked, &frames, number);
        self.file.write_at(&[IoSlice::new(&marked)], self.end.0 - self.base.0)?;
        self.number = number;
        (self.chain, self.last) = (last.head_crc, Some(last.entry.id()));
        self.end = LogOffset(self.end.0 + bytes.len() as u64);
        Ok(())
    }

    /// Syncs the file, but not its directory entry.
    pub fn sync(&self) -> Result<()> {
        self.file.sync_all()
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}
