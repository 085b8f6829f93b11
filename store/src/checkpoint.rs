//! Checkpoints of a group's state, and restart from them.
//!
//! ```text
//! <group>/state/live/               the open RocksDB; discarded on restart
//! <group>/state/cp-<C>/state/       the state exactly after entry C (20 digits)
//! <group>/state/cp-<C>/record       vote, log end and chain value (`record.rs`)
//! <group>/state/cp-<C>/files        checksums of `state`, queue ranges and kept files (`list.rs`)
//! <group>/state/cp-<C>.tmp          being created or deleted
//! ```
//!
//! Invariant: a checkpoint under its final name is immutable, and the ConsumeQueues are durable up to its
//! next offsets. It is therefore created in this order:
//!
//! 1. Write and sync the state and record in `cp-<C>.tmp`. A restart deletes a leftover `.tmp`.
//! 2. Sync the ConsumeQueues. After a crash here, they are truncated to the previous checkpoint.
//! 3. Rename to `cp-<C>` and sync `state/`. Before step 2, the queues could be shorter than C requires.
//! 4. Rename unpinned checkpoints older than the newest two to `.tmp`, then delete them.
//!
//! A restart verifies every byte of the newest checkpoint. If it is corrupt, the log is replayed from the
//! older one; if none is usable, the open fails with [`StoreError::StateDamaged`].
//!
//! RocksDB would modify a checkpoint, so it opens a clone: immutable table files are hard-linked, the rest
//! copied.

mod directory;
mod list;
mod open;
mod pin;
mod policy;
mod record;

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::commit_log::{CommitLog, Covered};
use crate::consume_queue::QueueTable;
use crate::fs::{FileSystem, OpenMode, create_dir_durably, remove_path, write_file};
use crate::group_files::VoteRecord;
use crate::kept::{KeptFiles, KeptFloor, KeptList};
use crate::state::{FrozenState, State, applied, membership};
use crate::{EntryId, StoreError};

pub(crate) use directory::{checkpoint_dir_name, discard, is_record, record_file, split_at};
use directory::{
    corrupt_state_error, list, load_checkpoint, path_of, read_record, remove_leftovers, with_tmp,
};
use list::FileList;
pub use list::QueueRange;
use open::{check_applied, open_state};
pub(crate) use open::{for_dump, open_read_only};
use pin::Pins;
pub use pin::{CheckpointPin, PinnedFile};
pub use policy::CheckpointPolicy;
pub use record::CheckpointRecord;

const LIVE: &str = "live";
const STATE: &str = "state";
const RECORD: &str = "record";
const FILES: &str = "files";
const PREFIX: &str = "cp-";
const TMP: &str = ".tmp";
const KEPT: usize = 2;

/// Storage engine of the live state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// `BTreeMap`s in memory.
    Memory,
    /// RocksDB; needs the feature `rocksdb`.
    Rocks,
}

#[derive(Clone, Copy, Debug)]
struct CheckpointInfo {
    applied: EntryId,
    record: CheckpointRecord,
}

/// A valid checkpoint on disk.
#[derive(Clone, Debug)]
struct Retained {
    newest: CheckpointInfo,
    membership: Vec<u8>,
    list: Arc<FileList>,
}

/// The state of a group and its checkpoints.
#[derive(Debug)]
pub struct StateStore {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    state: Arc<dyn State>,
    /// Oldest first; more than two only while one is pinned.
    kept: Mutex<Vec<Retained>>,
    /// The emptied buffer of the last forgotten checkpoint. Reusing it avoids a page fault per 128 queues.
    spare_ranges: Mutex<Vec<QueueRange>>,
    pins: Arc<Pins>,
    /// The newest readable record, even from a corrupt checkpoint. The log and vote must not be older.
    newest_recorded: Option<CheckpointInfo>,
    /// Why the newest checkpoint was not used.
    corruption: Option<StoreError>,
    kept_files: OnceLock<KeptFiles>,
}

impl StateStore {
    /// Opens the state at the newest checkpoint, or empty if there is none. Falls back to the older
    /// checkpoint if the newest is corrupt; [`StateStore::check`] verifies that the log still reaches back to
    /// it.
    ///
    /// Fails with [`StoreError::StateDamaged`] if all are corrupt: the purged log cannot rebuild an empty
    /// state.
    pub fn open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        families: &'static [&'static str],
        backend: Backend,
    ) -> Result<Self, StoreError> {
        create_dir_durably(fs.as_ref(), dir)?;
        remove_leftovers(fs.as_ref(), dir)?;
        let (mut newest_recorded, mut corruption, mut kept) = (None, None, Vec::new());
        for path in list(fs.as_ref(), dir)?.iter().rev() {
            if let Ok(newest) = read_record(fs.as_ref(), path) {
                newest_recorded.get_or_insert(newest);
            }
            // The older checkpoint's files are verified only if it is needed.
            match load_checkpoint(fs.as_ref(), path, kept.is_empty()) {
                Ok(checkpoint) => kept.insert(0, checkpoint),
                Err(error) if error.is_environmental() => return Err(error),
                Err(error) => {
                    tracing::error!(checkpoint = %path.display(), %error, "skipping corrupt checkpoint");
                    corruption.get_or_insert(corrupt_state_error(path, error));
                }
            }
        }
        if let (true, Some(corruption)) = (kept.is_empty(), &corruption) {
            return Err(corruption.clone());
        }
        let newest = kept.last().map(|kept| path_of(dir, kept.newest.applied));
        let state = open_state(&fs, dir, families, backend, newest.as_deref())?;
        if let (Some(path), Some(newest)) = (newest, kept.last_mut()) {
            check_applied(state.as_ref(), &path, newest.newest.applied)?;
            newest.membership = membership(state.as_ref())?.unwrap_or_default();
        }
        let (dir, kept) = (dir.to_path_buf(), Mutex::new(kept));
        let (spare_ranges, pins) = (Mutex::default(), Arc::default());
        Ok(Self {
            fs,
            dir,
            state,
            kept,
            spare_ranges,
            pins,
            newest_recorded,
            corruption,
            kept_files: OnceLock::new(),
        })
    }

    /// Opens the kept files of the group in `group`. Later checkpoints list them.
    #[doc(hidden)]
    pub fn open_kept_files(&self, group: &Path, segment_size: u64) -> Result<KeptFiles, StoreError> {
        let lists = Vec::from_iter(self.kept.lock().iter().map(|kept| kept.list.kept.clone()));
        let files = KeptFiles::open(Arc::clone(&self.fs), group, segment_size, &lists)?;
        Ok(self.kept_files.get_or_init(|| files).clone())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn kept_files(&self) -> Option<&KeptFiles> {
        self.kept_files.get()
    }

    /// Returns the floor below which every retained checkpoint has kept files instead of segments.
    #[doc(hidden)]
    #[must_use]
    pub fn thinned_floor(&self) -> Option<KeptFloor> {
        Some(self.kept.lock().first()?.list.kept.as_ref()?.floor)
    }

    /// Returns the last entry of the newest checkpoint in `dir`, if any, without opening it. Log recovery
    /// must find that entry. If the record is unreadable, the index comes from the directory name and the
    /// term is 0.
    pub fn covered(fs: &dyn FileSystem, dir: &Path) -> Result<Option<EntryId>, StoreError> {
        Ok(Self::covered_log(fs, dir)?.map(|covered| covered.last))
    }

    /// Like [`Self::covered`], but includes the log end and chain value if the record is readable.
    pub fn covered_log(fs: &dyn FileSystem, dir: &Path) -> Result<Option<Covered>, StoreError> {
        if !fs.exists(dir)? {
            return Ok(None);
        }
        let Some(newest) = list(fs, dir)?.pop() else { return Ok(None) };
        if let Ok(CheckpointInfo { applied, record }) = read_record(fs, &newest) {
            return Ok(Some(Covered { last: applied, end: Some((record.log_end, record.chain)) }));
        }
        let name = newest.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let index = name.strip_prefix(PREFIX).and_then(|digits| digits.parse().ok());
        Ok(index.map(|index| Covered { last: EntryId::new(0, index), end: None }))
    }

    /// Returns the live state.
    #[must_use]
    pub fn state(&self) -> Arc<dyn State> {
        self.state.clone()
    }

    /// Returns the last applied entry. Right after opening, that is the newest checkpoint's.
    pub fn applied(&self) -> Result<Option<EntryId>, StoreError> {
        applied(self.state.as_ref())
    }

    /// Returns the bytes last passed to [`WriteBatch::set_membership`](crate::WriteBatch::set_membership).
    pub fn membership(&self) -> Result<Option<Vec<u8>>, StoreError> {
        membership(self.state.as_ref())
    }

    /// Returns the record of the newest valid checkpoint.
    #[must_use]
    pub fn newest_record(&self) -> Option<CheckpointRecord> {
        self.kept.lock().last().map(|kept| kept.newest.record)
    }

    /// Returns the last entry of the newest valid checkpoint.
    #[must_use]
    pub fn checkpointed(&self) -> Option<EntryId> {
        self.kept.lock().last().map(|kept| kept.newest.applied)
    }

    /// Returns the last entry of the oldest retained checkpoint. A restart or transfer may need the log after
    /// it.
    #[must_use]
    pub fn oldest_kept(&self) -> Option<EntryId> {
        self.kept.lock().first().map(|kept| kept.newest.applied)
    }

    /// Returns the queue ranges at the newest checkpoint, omitting queues that never held a message.
    #[must_use]
    pub fn queue_ranges(&self) -> Vec<QueueRange> {
        self.kept.lock().last().map(|kept| kept.list.queues.clone()).unwrap_or_default()
    }

    /// Pins the newest checkpoint: none of its files is deleted until the pin is dropped.
    #[must_use]
    pub fn pin(&self) -> Option<CheckpointPin> {
        let kept = self.kept.lock();
        let Retained { newest, membership, list } = kept.last()?;
        let directory = Path::new(self.dir.file_name()?);
        let checkpoint = path_of(directory, newest.applied);
        let guard = self.pins.acquire(newest.applied.index);
        let floor =
            list.kept.as_ref().map(|kept| kept.floor.0).or_else(|| self.kept_files().map(KeptFiles::purged));
        Some(CheckpointPin::new(
            newest.applied,
            newest.record,
            membership.clone(),
            list,
            floor,
            &checkpoint,
            guard,
        ))
    }

    /// Rejects a log or vote older than the newest checkpoint record, and a gap between the state and the
    /// log.
    pub fn check(&self, log: &CommitLog, vote: Option<VoteRecord>) -> Result<(), StoreError> {
        let applied = self.checkpointed();
        let purged = log.purged().map(|purged| purged.index);
        if let Some(purged) = purged
            && applied.is_none_or(|applied| applied.index < purged)
        {
            return Err(self.corruption.clone().unwrap_or_else(|| {
                let expected = format!("a state that covers the log's purged part, up to entry {purged}");
                let found = applied.map_or("no checkpoint".to_owned(), |id| format!("the state after {id}"));
                let (checkpoint, file) = (self.dir.clone(), self.dir.clone());
                StoreError::StateDamaged { checkpoint, file, expected, found }
            }));
        }
        let newest = self.kept.lock().last().map(|kept| kept.newest);
        let newest_recorded =
            newest.into_iter().chain(self.newest_recorded).max_by_key(|newest| newest.applied.index);
        let Some(newest_recorded) = newest_recorded else { return Ok(()) };
        let path = self.path_of(newest_recorded.applied).join(RECORD);
        newest_recorded.record.check_vote(&path, vote)?;
        newest_recorded.record.check_log(&path, newest_recorded.applied, log)
    }

    /// Creates a durable checkpoint, unless nothing was applied since the last one. Must be called on the
    /// apply thread, between batches. `queues` is `None` for a group without queues.
    pub fn checkpoint<'a>(
        &self,
        queues: impl Into<Option<&'a QueueTable>>,
        record: CheckpointRecord,
    ) -> Result<(), StoreError> {
        let queues = queues.into();
        match self.begin_checkpoint(queues, record)? {
            Some(pending) => pending.finish(self, queues),
            None => Ok(()),
        }
    }

    /// Runs the part of [`StateStore::checkpoint`] that must happen between apply batches. The slower rest
    /// may run on another thread. At most one checkpoint may be pending.
    pub fn begin_checkpoint<'a>(
        &self,
        queues: impl Into<Option<&'a QueueTable>>,
        record: CheckpointRecord,
    ) -> Result<Option<PendingCheckpoint>, StoreError> {
        self.capture_checkpoint(queues, record)?.map(|captured| captured.write(self)).transpose()
    }

    /// Like [`StateStore::begin_checkpoint`], but leaves all disk I/O to the result if the state can be frozen.
    #[doc(hidden)]
    pub fn capture_checkpoint<'a>(
        &self,
        queues: impl Into<Option<&'a QueueTable>>,
        record: CheckpointRecord,
    ) -> Result<Option<CapturedCheckpoint>, StoreError> {
        let Some(applied) = self.applied()? else { return Ok(None) };
        // Replay from this checkpoint would not write a pending file.
        if self.checkpointed() == Some(applied) || self.kept_files().is_some_and(|kept| !kept.is_complete()) {
            return Ok(None);
        }
        let kept = self.kept_files().and_then(KeptFiles::list);
        let queues = AssertUnwindSafe(queues.into().inspect(|queues| queues.capture_ranges()).cloned());
        let membership = self.membership()?.unwrap_or_default();
        let (newest, path) = (CheckpointInfo { applied, record }, self.path_of(applied));
        let frozen = self.state().freeze()?;
        if frozen.is_none() {
            self.write_state(newest, |path| self.state.checkpoint(path))?;
        }
        Ok(Some(CapturedCheckpoint {
            pending: PendingCheckpoint { newest, membership, path, queues, kept },
            frozen,
        }))
    }

    /// Writes and syncs the state and the record in the temporary directory.
    fn write_state(
        &self,
        CheckpointInfo { applied, record }: CheckpointInfo,
        write: impl FnOnce(&Path) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let fs = self.fs.as_ref();
        let path = self.path_of(applied);
        if fs.exists(&path)? {
            // This checkpoint was skipped as corrupt at startup, and its entries have been replayed.
            self.remove_checkpoint(&path)?;
        }
        let tmp = with_tmp(&path);
        if fs.exists(&tmp)? {
            fs.remove_dir_all(&tmp)?;
        }
        fs.create_dir_all(&tmp)?;
        write(&tmp.join(STATE))?;
        write_file(fs, &tmp.join(RECORD), OpenMode::CreateNew, &record.encode(applied))?;
        fs.sync_dir(&tmp)
    }

    fn path_of(&self, applied: EntryId) -> PathBuf {
        path_of(&self.dir, applied)
    }

    /// Adds a checkpoint, forgets obsolete ones and returns the file lists of those retained.
    fn retain(&self, new: Retained) -> Vec<Arc<FileList>> {
        let mut kept = self.kept.lock();
        kept.push(new);
        let excess = kept.len().saturating_sub(KEPT);
        let obsolete = kept.extract_if(..excess, |old| !self.pins.is_pinned(old.newest.applied.index));
        for FileList { mut queues, .. } in obsolete.filter_map(|old| Arc::into_inner(old.list)) {
            queues.clear();
            *self.spare_ranges.lock() = queues;
        }
        kept.iter().map(|kept| Arc::clone(&kept.list)).collect()
    }

    fn remove_older(&self) -> Result<(), StoreError> {
        let kept: Vec<PathBuf> =
            self.kept.lock().iter().map(|kept| self.path_of(kept.newest.applied)).collect();
        for path in list(self.fs.as_ref(), &self.dir)?.iter().filter(|path| !kept.contains(path)) {
            self.remove_checkpoint(path)?;
        }
        Ok(())
    }

    fn remove_checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        let tmp = with_tmp(path);
        self.fs.rename(path, &tmp)?;
        // Otherwise a power cut could leave a part of it under its old name.
        self.fs.sync_dir(&self.dir)?;
        remove_path(self.fs.as_ref(), &tmp)
    }
}

/// A checkpoint whose content is fixed, but may not be written yet.
#[doc(hidden)]
#[derive(Debug)]
#[must_use = "the state may be frozen until `write` is called"]
pub struct CapturedCheckpoint {
    pending: PendingCheckpoint,
    frozen: Option<Box<dyn FrozenState>>,
}

impl CapturedCheckpoint {
    /// Makes the state durable. Any thread may call it.
    pub fn write(self, store: &StateStore) -> Result<PendingCheckpoint, StoreError> {
        if let Some(frozen) = self.frozen {
            store.write_state(self.pending.newest, move |path| frozen.checkpoint(path))?;
        }
        Ok(self.pending)
    }
}

/// A checkpoint whose state is durable but whose queues may not be synced yet.
#[derive(Debug)]
#[must_use = "the checkpoint is not valid until `finish` is called"]
pub struct PendingCheckpoint {
    newest: CheckpointInfo,
    membership: Vec<u8>,
    path: PathBuf,
    /// The table with the captured ranges.
    queues: AssertUnwindSafe<Option<QueueTable>>,
    kept: Option<Arc<KeptList>>,
}

impl PendingCheckpoint {
    /// Writes the file list, syncs the queues and commits the checkpoint. Then deletes unpinned checkpoints
    /// older than the newest two, and queue files and kept files that no retained checkpoint needs.
    pub fn finish<'a>(
        self,
        store: &StateStore,
        queues: impl Into<Option<&'a QueueTable>>,
    ) -> Result<(), StoreError> {
        let Self { newest, membership, path, queues: captured, kept } = self;
        let mut ranges = std::mem::take(&mut *store.spare_ranges.lock());
        if let Some(table) = captured.0 {
            table.copy_captured_ranges(&mut ranges);
        }
        let (queues, fs, tmp) = (queues.into(), store.fs.as_ref(), with_tmp(&path));
        let known = store.kept.lock().last().map(|kept| Arc::clone(&kept.list));
        let list = FileList { kept, ..FileList::from_dir(fs, &tmp.join(STATE), ranges, known.as_deref())? };
        list.write(fs, &tmp.join(FILES), newest.applied)?;
        fs.sync_dir(&tmp)?;
        queues.map_or(Ok(()), QueueTable::sync)?;
        fs.rename(&tmp, &path)?;
        fs.sync_dir(&store.dir)?;
        let lists = store.retain(Retained { newest, membership, list: Arc::new(list) });
        store.remove_older()?;
        if let Some(kept) = store.kept_files() {
            kept.delete_unneeded(&Vec::from_iter(lists.iter().filter_map(|list| list.kept.as_deref())))?;
        }
        queues.map_or(Ok(()), |queues| {
            queues.delete_unneeded_files(lists.iter().map(|list| list.queues.as_slice()))
        })
    }
}
