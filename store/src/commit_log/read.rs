//! Reads entries by index and items by physical offset, from the ring or from disk.

use bytes::Bytes;

use super::entry::{ItemRead, PlacedEntry};
use super::frame::{FRAME_HEADER_LEN, FrameHeader, NotAFrame};
use super::handle::CommitLog;
use super::scan::Scanner;
use crate::checksum;
use crate::error::Result;
use crate::item::{ITEM_HEADER_LEN, ItemHeader, item_crc, padded};
use crate::log_index::{MARK_BYTES, Span};
use crate::seeded::{self, Bug};
use crate::segment::Segment;
use crate::{LogIndex, LogOffset, StoreError};

/// Body bytes read along with an item's header. Longer items need a second read.
const ITEM_READ_AHEAD: usize = 4 << 10;
const HINTED_READ_AHEAD_MAX: usize = 64 << 10;

/// What the previous read of a series suggests about the next: an item of similar size, often in the same frame.
#[derive(Debug)]
pub struct ReadHint {
    body_len: usize,
    frame: Option<FrameHeader>,
}

impl Default for ReadHint {
    fn default() -> Self {
        Self { body_len: ITEM_READ_AHEAD, frame: None }
    }
}

impl CommitLog {
    /// Reads contiguous entries in `[from, to_exclusive)` up to `max_bytes`, but at least one. Short reads
    /// are normal. Fails with [`StoreError::Missing`] if `from` is not in the log. Entries evicted from the
    /// ring are read from disk and verified, which blocks.
    pub fn read(&self, from: LogIndex, to_exclusive: LogIndex, max_bytes: usize) -> Result<Vec<PlacedEntry>> {
        let shared = self.shared();
        let (span, epoch) = {
            let tail = shared.tail.lock();
            if from >= to_exclusive {
                return Ok(Vec::new());
            }
            if tail.index.id(from).is_none() || tail.purged.is_some_and(|p| from <= p.index) {
                return Err(tail.missing(from));
            }
            let to = match tail.ring.first() {
                Some(cached) if from >= cached => {
                    return Ok(tail.ring.range(from, to_exclusive, max_bytes as u64));
                }
                Some(cached) => to_exclusive.min(cached),
                None => to_exclusive,
            };
            let Some(span) = tail.index.span(from, to, max_bytes as u64) else {
                return Err(tail.missing(from));
            };
            (span, tail.epoch)
        };
        let result = self.read_span(&span, max_bytes);
        if result.is_err() {
            // A concurrent truncation is not corruption.
            let tail = shared.tail.lock();
            if tail.epoch != epoch || tail.index.id(from).is_none() {
                return Err(tail.missing(from));
            }
        }
        self.classify_read(span.start, epoch, result)
    }

    /// Returns the offsets of the frames in `at..end`.
    pub(super) fn offsets(&self, at: LogOffset, end: LogOffset) -> Result<Vec<LogOffset>> {
        let segment = self.segment_of(at)?;
        let mut scanner = Scanner::new(&segment)?;
        let (mut at, mut found) = (at, Vec::new());
        while at < end {
            let header = scanner.header(at)?.map_err(|error| not_a_frame(&segment, at, error))?;
            found.push(at);
            at = header.end();
        }
        Ok(found)
    }

    fn read_span(&self, span: &Span, max_bytes: usize) -> Result<Vec<PlacedEntry>> {
        let segment = self.segment_of(span.start)?;
        let all = span.end.0 - span.start.0;
        let frames = span.frames as usize;
        if span.exact {
            let bytes = read_bytes(&segment, span.start, all)?;
            return frames_in(&segment, &bytes, span.start, frames, true);
        }
        let bytes = read_bytes(&segment, span.start, all.min(MARK_BYTES + max_bytes as u64))?;
        let mut at = 0;
        for _ in 0..span.skip {
            let offset = LogOffset(span.start.0 + at as u64);
            at += decode_header(&segment, &bytes[at.min(bytes.len())..], offset)?.total_len() as usize;
        }
        let start = LogOffset(span.start.0 + at as u64);
        let bytes = bytes.slice(at.min(bytes.len())..bytes.len().min(at.saturating_add(max_bytes)));
        // The first frame is returned even if it exceeds `max_bytes`.
        let first = FrameHeader::decode(&bytes, start).map_or(FRAME_HEADER_LEN as u64, |h| h.total_len());
        if first > bytes.len() as u64 {
            let header = self.read_header(start)?;
            let bytes = read_bytes(&segment, start, header.total_len())?;
            return frames_in(&segment, &bytes, start, 1, true);
        }
        frames_in(&segment, &bytes, start, frames, false)
    }

    /// Reads the item whose body starts at `body_offset`, verifying its CRC and frame header. Blocks if the
    /// frame is not in the ring. The entry must be applied, so that it cannot be truncated.
    pub fn read_item(&self, body_offset: LogOffset) -> Result<ItemRead> {
        if let Some(item) = self.item_in_ring(body_offset) {
            return item;
        }
        let end = self.end();
        if body_offset >= end || body_offset.0 < (FRAME_HEADER_LEN + ITEM_HEADER_LEN) as u64 {
            return Err(StoreError::limit("offset of an item", body_offset.0, end.0.saturating_sub(1)));
        }
        let at = LogOffset(body_offset.0 - ITEM_HEADER_LEN as u64);
        let (start, epoch) = (self.physical_start(), self.shared().tail.lock().epoch);
        if at < start {
            let what = "offset of an item below the log's first frame";
            return Err(StoreError::limit(what, body_offset.0, start.0));
        }
        let read =
            self.segment_of(at).and_then(|segment| self.read_item_at(&segment, at, &mut ReadHint::default()));
        self.classify_read(at, epoch, read)
    }

    pub(super) fn read_item_at(
        &self,
        segment: &Segment,
        at: LogOffset,
        hint: &mut ReadHint,
    ) -> Result<ItemRead> {
        let (header, bytes) =
            read_item_bytes(segment, at, hint.body_len, u64::from(self.shared().config.largest_frame()))?;
        hint.body_len = (header.len as usize * 9 / 8).min(HINTED_READ_AHEAD_MAX);
        let position = u64::from(header.position);
        if position < FRAME_HEADER_LEN as u64 || position > at.0 - segment.base.0 {
            let expected = "an item position inside of the segment";
            return Err(corruption(segment, at, expected, position.to_string()));
        }
        let frame_at = LogOffset(at.0 - position);
        if self.corrupt_ranges().iter().any(|range| range.offset <= frame_at && frame_at < range.end()) {
            return Err(corruption(segment, at, "an item of an intact frame", "a frame recorded as corrupt"));
        }
        let frame = match &mut hint.frame {
            Some(frame) if frame.offset == frame_at => frame,
            other => other.insert(header_in(segment, frame_at)?),
        };
        let frame_len = u64::from(frame.body_len) + FRAME_HEADER_LEN as u64;
        if position + padded(ITEM_HEADER_LEN + header.len as usize) as u64 > frame_len {
            let expected = format!("an item inside of the frame at {}", frame.offset);
            return Err(corruption(segment, at, expected, format!("{} bytes at {position}", header.len)));
        }
        Ok(item_read(header, bytes, frame))
    }

    /// Like [`Self::read_item`], but never blocks. Returns `None` unless the item is intact in the ring or
    /// page cache.
    #[must_use]
    pub fn read_item_hot(&self, body_offset: LogOffset) -> Option<ItemRead> {
        self.read_next_item_hot(body_offset, &mut ReadHint::default())
    }

    /// Like [`Self::read_item_hot`], for a series of reads that share `hint`.
    #[must_use]
    pub fn read_next_item_hot(&self, body_offset: LogOffset, hint: &mut ReadHint) -> Option<ItemRead> {
        if let Some(item) = self.item_in_ring(body_offset) {
            return item.ok();
        }
        let at = LogOffset(body_offset.0.checked_sub(ITEM_HEADER_LEN as u64)?);
        if body_offset >= self.end() || at < self.physical_start() {
            return None;
        }
        let segment = self.segment_of(at).ok()?.cached();
        self.read_item_at(&segment, at, hint).ok()
    }

    fn item_in_ring(&self, body_offset: LogOffset) -> Option<Result<ItemRead>> {
        let entry = {
            let tail = self.shared().tail.lock();
            tail.ring.containing(body_offset)?.clone()
        };
        let position = (body_offset.0 - entry.offset.0).checked_sub(ITEM_HEADER_LEN as u64)?;
        let start = (position as usize).checked_sub(FRAME_HEADER_LEN)?;
        let rest = entry.entry.body.slice(start..);
        let header = ItemHeader::decode(rest.first_chunk()?);
        let invalid = |expected: String, found: String| {
            let at = body_offset.0 - ITEM_HEADER_LEN as u64;
            Some(Err(StoreError::corrupt("the tail ring".as_ref(), at, expected, found)))
        };
        if rest.len() - ITEM_HEADER_LEN < header.len as usize || u64::from(header.position) != position {
            return invalid(format!("an item at position {position}"), format!("{header:?}"));
        }
        let crc = item_crc(&rest, header.len as usize);
        if crc != header.crc {
            return invalid(format!("item crc {:08x}", header.crc), format!("{crc:08x}"));
        }
        Some(Ok(ItemRead {
            kind: header.kind,
            flags: header.flags,
            version: header.version,
            body: rest.slice(ITEM_HEADER_LEN..ITEM_HEADER_LEN + header.len as usize),
            frame_offset: entry.offset,
            term: entry.entry.term,
            index: entry.entry.index,
            store_time: entry.entry.store_time,
            lease_time: entry.entry.lease_time,
        }))
    }

    /// Reads and validates the header at `offset` from disk.
    pub(super) fn read_header(&self, offset: LogOffset) -> Result<FrameHeader> {
        header_in(&self.segment_of(offset)?, offset)
    }

    pub(super) fn segment_of(&self, offset: LogOffset) -> Result<Segment> {
        let shared = self.shared();
        shared.segments.containing(offset).ok_or_else(|| {
            let base = LogOffset(offset.0 - offset.0 % shared.config.segment_size);
            let path = shared.segments.path(base);
            StoreError::corrupt(&path, offset.0 - base.0, "a segment of the log", "no file")
        })
    }
}

fn read_bytes(segment: &Segment, start: LogOffset, len: u64) -> Result<Bytes> {
    segment.read_vec(start, len).map(Bytes::from)
}

/// Decodes `frames` frames read from `start`. Unless `exact`, stops at an incomplete frame after the first.
fn frames_in(
    segment: &Segment,
    bytes: &Bytes,
    start: LogOffset,
    frames: usize,
    exact: bool,
) -> Result<Vec<PlacedEntry>> {
    let mut found = Vec::new();
    let mut at = 0;
    while found.len() < frames {
        let offset = LogOffset(start.0 + at as u64);
        let left = bytes.len().saturating_sub(at);
        // The next read resumes after the last complete frame.
        let may_end = !exact && !found.is_empty();
        if may_end && left < FRAME_HEADER_LEN {
            break;
        }
        let header = decode_header(segment, &bytes[at.min(bytes.len())..], offset)?;
        let body_at = at + FRAME_HEADER_LEN;
        let body_end = body_at + header.body_len as usize;
        if body_end > bytes.len() {
            if may_end {
                break;
            }
            let expected = format!("a frame up to {}", header.end());
            return Err(corruption(segment, offset, expected, format!("{left} bytes")));
        }
        let body = bytes.slice(body_at..body_end);
        let crc = checksum::crc32c(&body);
        if crc != header.body_crc && !seeded::has(Bug::ChecksumNotVerified) {
            let expected = format!("body_crc {:08x}", header.body_crc);
            return Err(corruption(segment, offset, expected, format!("{crc:08x}")));
        }
        at += header.total_len() as usize;
        found.push(header.placed_entry(body));
    }
    Ok(found)
}

fn header_in(segment: &Segment, offset: LogOffset) -> Result<FrameHeader> {
    let mut bytes = [0; FRAME_HEADER_LEN];
    let read = segment.read_at(&mut bytes, offset)?;
    decode_header(segment, &bytes[..read], offset)
}

/// Reads the item at `at` and verifies its CRC. The returned bytes include the header.
fn read_item_bytes(
    segment: &Segment,
    at: LogOffset,
    read_ahead: usize,
    limit: u64,
) -> Result<(ItemHeader, Bytes)> {
    let mut bytes = vec![0; ITEM_HEADER_LEN + read_ahead];
    let mut read = segment.read_at(&mut bytes, at)?;
    let Some(header) = bytes[..read].first_chunk().map(ItemHeader::decode) else {
        return Err(corruption(segment, at, "an item header of 16 bytes", format!("{read} bytes")));
    };
    let len = ITEM_HEADER_LEN + header.len as usize;
    if len as u64 > limit {
        return Err(corruption(segment, at, format!("an item of at most {limit} bytes"), len.to_string()));
    }
    if len > bytes.len() {
        bytes.resize(len, 0);
        read += segment.read_at(&mut bytes[read..], LogOffset(at.0 + read as u64))?;
    }
    if read < len {
        return Err(corruption(segment, at, format!("an item of {len} bytes"), format!("{read} bytes")));
    }
    let crc = item_crc(&bytes, header.len as usize);
    if crc != header.crc && !seeded::has(Bug::ChecksumNotVerified) {
        return Err(corruption(segment, at, format!("item crc {:08x}", header.crc), format!("{crc:08x}")));
    }
    Ok((header, Bytes::from(bytes)))
}

fn item_read(header: ItemHeader, bytes: Bytes, frame: &FrameHeader) -> ItemRead {
    ItemRead {
        kind: header.kind,
        flags: header.flags,
        version: header.version,
        body: bytes.slice(ITEM_HEADER_LEN..ITEM_HEADER_LEN + header.len as usize),
        frame_offset: frame.offset,
        term: frame.id.term,
        index: frame.id.index,
        store_time: frame.store_time,
        lease_time: frame.lease_time,
    }
}

fn decode_header(segment: &Segment, bytes: &[u8], offset: LogOffset) -> Result<FrameHeader> {
    FrameHeader::decode(bytes, offset).map_err(|error| not_a_frame(segment, offset, error))
}

pub(super) fn not_a_frame(segment: &Segment, offset: LogOffset, error: NotAFrame) -> StoreError {
    let (expected, found) = error.describe();
    corruption(segment, offset, expected, found)
}

pub(super) fn corruption(
    segment: &Segment,
    at: LogOffset,
    expected: impl Into<String>,
    found: impl Into<String>,
) -> StoreError {
    StoreError::corrupt(segment.file.path(), at.0 - segment.base.0, expected, found)
}
