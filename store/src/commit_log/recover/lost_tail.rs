//! Determines which entries the log may have lost at its end, and records that before recovery removes the evidence.

use super::Recovery;
use super::stop::{ScanEnd, TornTail};
use crate::commit_log::WRITE_BATCH_MAX;
use crate::commit_log::flush_marker::EntryEnd;
use crate::commit_log::frame::FRAME_HEADER_LEN;
use crate::error::Result;
use crate::fs::replace_file;
use crate::group_files::{GroupFiles, LostTail};
use crate::segment::Segment;
use crate::{EntryId, LogOffset};

/// The unit that a disk writes atomically.
const SECTOR: u64 = 512;

impl Recovery<'_> {
    fn last_accepted(&self) -> Option<EntryId> {
        self.tail.index.last().max(self.tail.purged)
    }

    /// Returns the entry at `stop` if it was written completely and then corrupted.
    ///
    /// The log only writes over zeros, so a torn frame either extends past the end of the file or has a
    /// sector of zeros.
    pub(super) fn corrupt_entry(&self, segment: &Segment, stop: &ScanEnd) -> Result<Option<EntryId>> {
        // The part that failed its check: the body if the header is readable, else the header.
        let (at, len) = match stop.header {
            Some(header) => (stop.after, u64::from(header.body_len)),
            None => (stop.at, FRAME_HEADER_LEN as u64),
        };
        let bytes = read(segment, at, len)?;
        let first_sector = (SECTOR - (at.0 - segment.base.0) % SECTOR) as usize;
        let (first, rest) = bytes.split_at(first_sector.min(bytes.len()));
        let mut sectors = [first, rest].into_iter().flat_map(|part| part.chunks(SECTOR as usize));
        if (bytes.len() as u64) < len || sectors.any(|sector| sector.iter().all(|byte| *byte == 0)) {
            return Ok(None);
        }
        let next = self.last_accepted().map(|last| EntryId::new(last.term.0, last.index.0 + 1));
        Ok(Some(stop.header.map(|header| header.id).or(next).unwrap_or_default()))
    }

    /// Returns the bounds of the loss, or `None` if nothing indicates that the log was longer.
    pub(super) fn lost_tail(
        &self,
        files: &GroupFiles,
        torn_tail: &TornTail,
        corrupt: Option<EntryId>,
        marked: Option<EntryEnd>,
    ) -> Option<LostTail> {
        let last = self.last_accepted();
        // A snapshot may have replaced the log that the marker describes.
        let marked =
            marked.filter(|marked| last.is_none_or(|last| marked.id > last && marked.id.index > last.index));
        let known = torn_tail.frames.iter().copied().chain(marked);
        let known_end = known.clone().map(|entry| entry.end).fold(self.tail.end, Ord::max);
        let mut upto = known.map(|entry| entry.id).max().max(last);
        if torn_tail.end > known_end {
            // Bytes without a readable header: assume the shortest frames, from the latest term this member has seen.
            let entries = (torn_tail.end.0 - known_end.0).div_ceil(FRAME_HEADER_LEN as u64);
            let before = upto.unwrap_or_default();
            let term = files.vote().map_or(0, |vote| vote.term).max(before.term.0);
            upto = Some(EntryId::new(term, before.index.0.saturating_add(entries)));
        }
        let synced = marked.map(|marked| marked.id).max(corrupt);
        upto.filter(|upto| Some(*upto) > last).map(|upto| LostTail { upto, synced })
    }
}

/// Adds `lost` to `raft/meta`, durably. An earlier loss that is still unresolved stays covered.
pub(super) fn record(files: &GroupFiles, lost: LostTail) -> Result<()> {
    let (dir, corrupt) = (files.dir().display(), lost.synced.is_some());
    tracing::warn!(%dir, upto = %lost.upto, corrupt, "entries at the end of the log are incomplete or missing; truncating");
    files.update_meta(|meta| {
        let earlier = meta.lost_tail.unwrap_or(lost);
        meta.lost_tail =
            Some(LostTail { upto: lost.upto.max(earlier.upto), synced: lost.synced.max(earlier.synced) });
    })
}

/// Copies corrupt bytes to `raft/corrupt-<offset>` before they are truncated: they may be the only copy of some messages.
pub(super) fn keep_copy(files: &GroupFiles, segment: &Segment, from: LogOffset, to: LogOffset) -> Result<()> {
    if to <= from {
        return Ok(());
    }
    let path = files.quarantine_path(from)?;
    replace_file(&**files.fs(), &path, &read(segment, from, to.0 - from.0)?)?;
    tracing::warn!(path = %path.display(), "saved a copy of the corrupt end of the log");
    Ok(())
}

/// Reads `len` bytes, at most one write batch; fewer where the file ends.
fn read(segment: &Segment, at: LogOffset, len: u64) -> Result<Vec<u8>> {
    segment.read_vec(at, len.min(WRITE_BATCH_MAX as u64))
}
