//! Pins that keep a checkpoint alive while it is copied to another member.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::list::FileList;
use super::{CheckpointRecord, FILES, RECORD, STATE};
use crate::consume_queue::pinned_files;
use crate::{EntryId, LogIndex};

/// Pin counts by checkpoint index.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<BTreeMap<LogIndex, usize>>);

impl Pins {
    pub fn acquire(self: &Arc<Self>, index: LogIndex) -> PinGuard {
        *self.0.lock().entry(index).or_default() += 1;
        PinGuard { pins: Arc::clone(self), index }
    }

    pub fn is_pinned(&self, index: LogIndex) -> bool {
        self.0.lock().contains_key(&index)
    }
}

#[derive(Debug)]
pub(super) struct PinGuard {
    pins: Arc<Pins>,
    index: LogIndex,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        let mut pins = self.pins.0.lock();
        if let Some(count) = pins.get_mut(&self.index) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&self.index);
            }
        }
    }
}

/// A file of a pinned checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedFile {
    /// Path relative to the group directory.
    pub path: PathBuf,
    /// Valid length in bytes; a ConsumeQueue file may be longer.
    pub len: u64,
    /// Checksum of these bytes, where the checkpoint lists one.
    pub crc: Option<u32>,
}

/// Prevents deletion of a checkpoint until dropped.
#[derive(Debug)]
pub struct CheckpointPin {
    /// The checkpoint's last entry.
    pub applied: EntryId,
    /// The encoded membership as of that entry.
    pub membership: Vec<u8>,
    /// Vote, log end and chain value.
    pub record: CheckpointRecord,
    /// The checkpoint's own files, the ConsumeQueue files up to its last entry, and its kept files.
    pub files: Vec<PinnedFile>,
    /// The checkpoint needs the log from here on.
    pub(crate) floor: Option<crate::LogOffset>,
    _guard: PinGuard,
}

impl CheckpointPin {
    pub(super) fn new(
        applied: EntryId,
        record: CheckpointRecord,
        membership: Vec<u8>,
        list: &FileList,
        floor: Option<crate::LogOffset>,
        checkpoint: &Path,
        guard: PinGuard,
    ) -> Self {
        let encoded_file = |name: &str, bytes: &[u8]| PinnedFile {
            path: checkpoint.join(name),
            len: bytes.len() as u64,
            crc: Some(crc32c::crc32c(bytes)),
        };
        let mut files =
            vec![encoded_file(RECORD, &record.encode(applied)), encoded_file(FILES, &list.encode(applied))];
        files.extend(list.files.iter().map(|file| PinnedFile {
            path: checkpoint.join(STATE).join(&file.name),
            len: file.len,
            crc: Some(file.crc),
        }));
        files.extend(pinned_files(&list.queues).map(|(path, len)| PinnedFile { path, len, crc: None }));
        files.extend(list.kept.iter().flat_map(|kept| &kept.files).map(|file| PinnedFile {
            path: Path::new(crate::kept::DIR).join(file.name.to_string()),
            len: file.len,
            crc: Some(file.crc),
        }));
        Self { applied, membership, record, files, floor, _guard: guard }
    }

    /// Returns the files to send to another member: all but the record, which contains this member's vote.
    #[must_use]
    pub fn shipped(&self) -> &[PinnedFile] {
        // The record comes first.
        self.files.get(1..).unwrap_or_default()
    }
}
