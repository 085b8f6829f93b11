//! Descriptions of segments derived from frame headers alone.

use super::entry::FrameKind;
use super::export::summarize;
use super::frame::FrameHeader;
use super::frames::SegmentSummary;
use super::handle::CommitLog;
use super::scan::Scanner;
use crate::error::Result;
use crate::{EntryId, LogIndex, LogOffset};

/// A frame of items and its times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameTimes {
    /// Its entry.
    pub id: EntryId,
    /// Offset of its first byte.
    pub offset: LogOffset,
    /// Its store time.
    pub store_time: u64,
    /// Its lease time.
    pub lease_time: u64,
}

/// Boundaries of a segment or of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentOutline {
    /// Where the segment begins.
    pub base: LogOffset,
    /// Its first entry.
    pub first: EntryId,
    /// Its last entry.
    pub last: EntryId,
    /// Offset after the last entry's frame.
    pub end: LogOffset,
    /// head_crc of the frame before the segment.
    pub prev_crc: u32,
    /// head_crc of the last frame, which covers every earlier frame.
    pub chain: u32,
}

impl CommitLog {
    /// Returns the last items frame on disk at or before `upto` (any for `None`), even if purged. May read
    /// the header of every later frame.
    pub fn last_items(&self, upto: Option<LogIndex>) -> Result<Option<FrameTimes>> {
        let ends = {
            let tail = self.shared().tail.lock();
            tail.index.first().zip(tail.index.last())
        };
        let Some((first, last)) = ends else { return Ok(None) };
        let from = upto.map_or(last.index, |upto| upto.min(last.index));
        for index in (first.index.0..=from.0).rev() {
            let found = self.header_of(LogIndex(index))?;
            let Some((FrameKind::Items, times)) = found else { continue };
            return Ok(Some(times));
        }
        Ok(None)
    }

    fn header_of(&self, index: LogIndex) -> Result<Option<(FrameKind, FrameTimes)>> {
        let (known, near, epoch) = {
            let tail = self.shared().tail.lock();
            if let Some(placed) = tail.ring.get(index) {
                let (entry, offset) = (&placed.entry, placed.offset);
                let (store_time, lease_time) = (entry.store_time, entry.lease_time);
                let times = FrameTimes { id: entry.id(), offset, store_time, lease_time };
                return Ok(Some((entry.kind, times)));
            }
            if tail.index.id(index).is_none() {
                return Ok(None);
            }
            let known = tail.index.start(index);
            let near = known.or_else(|| tail.index.unknown_from(index).map(|(_, near, _)| near));
            (known, near.unwrap_or(tail.base.end), tail.epoch)
        };
        let header = self.stored_header(index, known);
        let header = self.classify_read(near, epoch, header)?;
        let FrameHeader { id, offset, store_time, lease_time, kind, .. } = header;
        Ok(Some((kind, FrameTimes { id, offset, store_time, lease_time })))
    }

    /// Reads an entry's header from disk, scanning from the nearest indexed entry if its offset is unknown.
    fn stored_header(&self, index: LogIndex, known: Option<LogOffset>) -> Result<FrameHeader> {
        if let Some(offset) = known {
            return self.read_header(offset);
        }
        let (mut at, mut offset, missing) = {
            let tail = self.shared().tail.lock();
            let missing = tail.missing(index);
            match tail.index.start(index).map(|offset| (index, offset)) {
                Some((at, offset)) => (at, offset, missing),
                None => match tail.index.unknown_from(index) {
                    Some((at, offset, _)) => (at, offset, missing),
                    None => return Err(missing),
                },
            }
        };
        let segment = self.segment_of(offset)?;
        let mut scanner = Scanner::new(&segment)?;
        loop {
            let header = scanner.header(offset)?;
            let header = header.map_err(|error| super::read::not_a_frame(&segment, offset, error))?;
            if at >= index {
                return if header.id.index == index { Ok(header) } else { Err(missing) };
            }
            (at, offset) = (LogIndex(at.0 + 1), header.end());
        }
    }

    /// Outlines each segment, oldest first, up to the flushed entry `upto`. Reads two headers per segment.
    pub fn outline(&self, upto: LogIndex) -> Result<Vec<SegmentOutline>> {
        self.map_segments(upto, |base, first, last| self.outline_of(base, first, last))
    }

    /// Calls `describe` with the base, first entry and last index of each segment up to `upto`, oldest first.
    pub(super) fn map_segments<T>(
        &self,
        upto: LogIndex,
        describe: impl Fn(LogOffset, EntryId, LogIndex) -> Result<T>,
    ) -> Result<Vec<T>> {
        let (bases, epoch) = {
            let tail = self.shared().tail.lock();
            if tail.flushed.is_none_or(|flushed| flushed < upto) || tail.index.id(upto).is_none() {
                return Err(tail.missing(upto));
            }
            (tail.index.bases(), tail.epoch)
        };
        let mut all = Vec::with_capacity(bases.len());
        for base in bases {
            let known = self.shared().tail.lock().index.segment(base);
            let Some((first, last, _)) = known else { continue };
            if first.index > upto {
                break;
            }
            let result = describe(base, first, last.index.min(upto));
            all.push(self.classify_read(base, epoch, result)?);
        }
        Ok(all)
    }

    fn outline_of(&self, base: LogOffset, first: EntryId, last: LogIndex) -> Result<SegmentOutline> {
        let newest = self.shared().tail.lock().index.start(last);
        let (begin, newest) = (self.read_header(base)?, self.stored_header(last, newest)?);
        let (prev_crc, chain, end) = (begin.prev_crc, newest.head_crc, newest.end());
        Ok(SegmentOutline { base, first, last: newest.id, end, prev_crc, chain })
    }

    /// Returns the id and head_crc of the frame at `index` if it is on disk, even if purged.
    pub(crate) fn chain_of(&self, index: LogIndex) -> Result<Option<(EntryId, u32)>> {
        let (known, present) = {
            let tail = self.shared().tail.lock();
            (tail.index.start(index), tail.index.id(index).is_some())
        };
        if !present {
            return Ok(None);
        }
        let header = self.stored_header(index, known)?;
        Ok(Some((header.id, header.head_crc)))
    }

    /// Returns whether a local checkpoint covers the entry.
    pub(crate) fn covers(&self, index: LogIndex) -> bool {
        self.shared().tail.lock().checkpointed.is_some_and(|covered| covered >= index)
    }

    /// Returns the base offsets of all segments, oldest first.
    pub(crate) fn segment_bases(&self) -> Vec<LogOffset> {
        self.shared().tail.lock().index.bases()
    }

    /// Verifies and summarizes the segment at `base` up to `upto`; `None` unless that entry is in it and
    /// flushed.
    pub(crate) fn summary_of(&self, base: LogOffset, upto: LogIndex) -> Result<Option<SegmentSummary>> {
        {
            let tail = self.shared().tail.lock();
            let present = tail
                .index
                .segment(base)
                .is_some_and(|(first, last, _)| (first.index..=last.index).contains(&upto));
            if !present || tail.flushed.is_none_or(|flushed| flushed < upto) {
                return Ok(None);
            }
        }
        let segment = self.segment_of(base)?;
        summarize(&self.shared().config, &segment, Some(upto)).map(Some)
    }
}
