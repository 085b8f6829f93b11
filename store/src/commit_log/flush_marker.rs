//! `raft/flushed`: the last entry that is known to have been synced.
//!
//! ```text
//!  term u64 · index u64 · end offset u64 · crc32c u32 of the store id and these fields        little-endian
//! ```
//!
//! The log writer overwrites the marker after each sync of the log and before it acknowledges the batch. It does not sync
//! the marker, so the marker is exact after a process crash and a lower bound after a power cut. Either way, a log that ends
//! below it has lost synced entries, even if they left no trace. A missing, unreadable or invalid marker proves nothing.

use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::frame::FrameHeader;
use crate::error::Result;
use crate::fs::{File, OpenMode};
use crate::group_files::GroupFiles;
use crate::{EntryId, LogOffset};

const FIELDS_LEN: usize = 24;
const LEN: usize = FIELDS_LEN + 4;

/// An entry and the offset at which its frame ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryEnd {
    pub(crate) id: EntryId,
    pub(crate) end: LogOffset,
}

impl From<&FrameHeader> for EntryEnd {
    fn from(header: &FrameHeader) -> Self {
        Self { id: header.id, end: header.end() }
    }
}

/// The open marker file of one log.
pub(crate) struct FlushMarker {
    file: Arc<dyn File>,
    /// Checksum of the store id: the marker of another store is invalid here.
    seed: u32,
}

impl FlushMarker {
    /// Opens or creates the file and returns the entry that it marks.
    pub(crate) fn open(files: &GroupFiles) -> Result<(Self, Option<EntryEnd>)> {
        let (fs, dir) = (files.fs(), files.dir().join("raft"));
        let path = dir.join("flushed");
        let seed = crc32c::crc32c(files.meta().unwrap_or_default().store_id.as_bytes());
        let mut marker = Self { file: fs.open(&path, OpenMode::Create)?, seed };
        let marked = match marker.read() {
            Err(error) if error.is_unreadable() => {
                tracing::warn!(%error, "replacing the unreadable flush marker");
                fs.remove_file(&path)?;
                marker.file = fs.open(&path, OpenMode::Create)?;
                None
            }
            marked => marked?,
        };
        fs.sync_dir(&dir)?;
        Ok((marker, marked))
    }

    fn read(&self) -> Result<Option<EntryEnd>> {
        let mut bytes = [0; LEN];
        self.file.read_at(&mut bytes, 0)?;
        let mut fields = &bytes[..];
        let id = EntryId::new(fields.get_u64_le(), fields.get_u64_le());
        let marked = EntryEnd { id, end: LogOffset(fields.get_u64_le()) };
        Ok((marked.end > LogOffset(0) && self.encode(marked) == bytes).then_some(marked))
    }

    /// Records that the log is synced up to `last`.
    pub(crate) fn advance(&self, last: EntryEnd) -> Result<()> {
        self.file.write_at(&[IoSlice::new(&self.encode(last))], 0)
    }

    /// Replaces the marker durably, so that a higher one cannot reappear after a power cut.
    pub(crate) fn reset(&self, last: Option<EntryEnd>) -> Result<()> {
        let bytes = last.map_or([0; LEN], |last| self.encode(last));
        self.file.write_at(&[IoSlice::new(&bytes)], 0)?;
        self.file.sync_data()
    }

    fn encode(&self, EntryEnd { id, end }: EntryEnd) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        let mut fields = &mut bytes[..];
        for field in [id.term.0, id.index.0, end.0] {
            fields.put_u64_le(field);
        }
        let crc = crc32c::crc32c_append(self.seed, &bytes[..FIELDS_LEN]);
        bytes[FIELDS_LEN..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }
}
