//! Reads log items by their original physical offset, from the log or a kept file, and following relocations.

use std::fmt;
use std::sync::{Arc, Weak};

use mq_protocol::command;
use mq_protocol::message::Relocation;
use mq_store::commit_log::ReadHint;
use mq_store::kept::KeptFiles;
use mq_store::seeded::ThinBug;
use mq_store::{CommitLog, ItemRead, LogOffset, State, StoreError};

use super::corrections::Corrections;
use super::epochs::Epochs;
use super::pins::moved_to;

/// Reads log items; a relocated record appears as the original item, and store times are corrected. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RecordReader {
    log: CommitLog,
    pub kept: KeptFiles,
    /// Weak, so that a stale reader cannot keep RocksDB open when the group is reopened.
    state: Weak<dyn State>,
    pub epochs: Epochs,
    pub corrections: Corrections,
}

impl fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").finish_non_exhaustive()
    }
}

impl RecordReader {
    pub(crate) fn new(
        (log, kept): (CommitLog, KeptFiles),
        state: &Arc<dyn State>,
        epochs: Epochs,
        corrections: Corrections,
    ) -> Self {
        Self { log, kept, state: Arc::downgrade(state), epochs, corrections }
    }

    /// Returns the item if it is cached in memory at its original offset.
    pub(crate) fn read_cached(&self, original: LogOffset, hint: &mut ReadHint) -> Option<ItemRead> {
        self.log.read_next_item_hot(original, hint).map(|item| self.restore(original, item))
    }

    /// Returns the item, or `None` if it was purged. Blocks on disk I/O.
    pub(crate) fn read(&self, original: LogOffset) -> Result<Option<ItemRead>, StoreError> {
        self.find(original, |offset| self.log.read_item(offset).map(Some))
    }

    /// Like [`Self::read`], for an untrusted offset: finding no item there is not corruption.
    pub(crate) fn probe(&self, original: LogOffset) -> Result<Option<ItemRead>, StoreError> {
        self.find(original, |offset| self.log.item_at(offset))
    }

    fn find(
        &self,
        original: LogOffset,
        from_log: impl Fn(LogOffset) -> Result<Option<ItemRead>, StoreError>,
    ) -> Result<Option<ItemRead>, StoreError> {
        // The original copy is valid until it is purged.
        let mut offset = original;
        loop {
            let found = match from_log(offset) {
                // Checked afterwards, because the segment may be deleted during the read.
                Ok(None) | Err(_) if offset < self.log.physical_start() => match self.kept.read(offset) {
                    Err(_) if ThinBug::UnreadableIsPurged.is_enabled() => None,
                    kept => kept?,
                },
                found => return Ok(found?.map(|item| self.restore(original, item))),
            };
            if let Some(item) = found {
                return Ok(Some(self.restore(original, item)));
            }
            let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
            // Relocation only increases the offset, so the loop terminates.
            match moved_to(&*state, original)? {
                Some(moved) if moved > offset => offset = moved,
                _ => return Ok(None),
            }
        }
    }

    fn restore(&self, original: LogOffset, item: ItemRead) -> ItemRead {
        self.corrections.apply(original, unwrap_relocated(item))
    }
}

/// Converts a relocated record back to the original item; returns other items unchanged.
fn unwrap_relocated(item: ItemRead) -> ItemRead {
    if item.kind != command::RELOCATE {
        return item;
    }
    match Relocation::parse(&item.body) {
        Ok(Relocation { store_time, flags, body, .. }) => {
            ItemRead { kind: command::MESSAGE, flags, body, store_time, ..item }
        }
        // The caller reports the unexpected item kind.
        Err(_) => item,
    }
}
