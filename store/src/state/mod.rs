//! The ordered key-value state that `apply` works on.
//!
//! Invariant: a [`WriteBatch`] and its applied entry are written atomically, so the state reflects exactly
//! the log up to [`applied`]. It is not durable: a restart replays the log from the newest checkpoint
//! ([`StateStore`](crate::StateStore)).
//!
//! The store adds one column family to the caller's:
//!
//! ```text
//! family `store`: "applied"    -> term u64, index u64, big-endian
//!                 "membership" -> bytes as given by the owner
//! ```

mod batch;
mod memory;
#[cfg(feature = "rocksdb")]
mod rocks;
#[cfg(feature = "rocksdb")]
mod write_cache;

pub use batch::{Change, WriteBatch};
pub use memory::MemoryState;
pub(crate) use memory::{FILE as MEMORY_FILE, read_all};
#[cfg(feature = "rocksdb")]
pub use rocks::RocksState;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{EntryId, StoreError};

/// Maximum number of open table files per state.
pub const STATE_FILES: u32 = 256;

static OPEN_FILES: AtomicU32 = AtomicU32::new(STATE_FILES);

/// Lowers the number of open table files of the states that this process opens from now on.
#[doc(hidden)]
pub fn limit_open_files(files: u32) {
    OPEN_FILES.fetch_min(files, Ordering::Relaxed);
}

/// Name of the family that belongs to the store.
pub const STORE_FAMILY: &str = "store";
pub(crate) const APPLIED: &[u8] = b"applied";
pub(crate) const MEMBERSHIP: &[u8] = b"membership";

/// Ordered keys and values in a fixed list of families.
///
/// An implementation must guarantee: keys are ordered bytewise; a write is atomic to any single
/// `get` or `scan`; a checkpoint shows exactly the writes that returned before it began.
pub trait State: Send + Sync + fmt::Debug {
    /// Returns the value of `key`.
    fn get(&self, family: usize, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Visits the keys in `from..to` (unbounded without `to`) in order, until `visit` returns false. `visit`
    /// must not call back into the state.
    fn scan(
        &self,
        family: usize,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError>;

    /// Passes a point-in-time snapshot to `read`, which does not block writes.
    fn snapshot(&self, read: &mut dyn FnMut(&dyn Rows));

    /// Applies the batch atomically. Not durable until the next checkpoint.
    fn write(&self, batch: &WriteBatch) -> Result<(), StoreError>;

    /// Writes the present state into the directory `path`, which must not exist yet, and syncs every file in it and the
    /// directory itself. Only the writing thread calls it.
    fn checkpoint(&self, path: &Path) -> Result<(), StoreError>;

    /// Keeps the present state for a checkpoint that another thread writes while this one continues, or returns `None`
    /// if only [`Self::checkpoint`] is supported. Only the writing thread calls it.
    #[doc(hidden)]
    fn freeze(self: Arc<Self>) -> Result<Option<Box<dyn FrozenState>>, StoreError> {
        Ok(None)
    }

    /// Returns the number of the caller's families, which is also the index of the store's own.
    fn families(&self) -> usize;
}

/// The result of [`State::freeze`]. Writes may wait until it is dropped.
#[doc(hidden)]
pub trait FrozenState: Send + fmt::Debug {
    /// Like [`State::checkpoint`], for the state as it was frozen.
    fn checkpoint(&self, path: &Path) -> Result<(), StoreError>;
}

/// A point-in-time snapshot of a state.
pub trait Rows {
    /// Visits all keys of a family in order, until `visit` returns false.
    fn scan(&self, family: usize, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), StoreError>;
}

/// Returns the last applied entry.
pub fn applied(state: &dyn State) -> Result<Option<EntryId>, StoreError> {
    let Some(bytes) = state.get(state.families(), APPLIED)? else { return Ok(None) };
    decode_applied(&bytes).map(Some)
}

/// Returns the last applied membership, encoded.
pub fn membership(state: &dyn State) -> Result<Option<Vec<u8>>, StoreError> {
    state.get(state.families(), MEMBERSHIP)
}

pub(crate) fn encode_applied(id: EntryId) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&id.term.0.to_be_bytes());
    bytes[8..].copy_from_slice(&id.index.0.to_be_bytes());
    bytes
}

fn decode_applied(bytes: &[u8]) -> Result<EntryId, StoreError> {
    let Ok(bytes) = <[u8; 16]>::try_from(bytes) else {
        let found = format!("{} bytes", bytes.len());
        return Err(StoreError::corrupt(Path::new(STORE_FAMILY), 0, "an applied entry of 16 bytes", found));
    };
    let number = u128::from_be_bytes(bytes);
    Ok(EntryId::new((number >> 64) as u64, number as u64))
}

/// Returns the batch's writes to the store's own family.
pub(crate) fn own_changes(batch: &WriteBatch) -> impl Iterator<Item = (&'static [u8], Vec<u8>)> {
    let applied = batch.applied().map(|id| (APPLIED, encode_applied(id).to_vec()));
    let membership = batch.membership().map(|bytes| (MEMBERSHIP, bytes.to_vec()));
    applied.into_iter().chain(membership)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_entry_round_trips() {
        let id = EntryId::new(u64::MAX - 1, 1 << 40);
        assert_eq!(decode_applied(&encode_applied(id)).expect("16 bytes"), id);
        decode_applied(b"short").expect_err("a corrupt entry is not index 0");
    }
}
