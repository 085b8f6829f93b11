//! `raft/vote`, `raft/meta` and `raft/accepted-loss`, each stored in two [`slot`]s. They differ between replicas, so
//! they are not in the log.

mod meta;
mod slot;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Buf;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::StoreError;
use crate::error::Result;
use crate::fs::{FileSystem, create_dir_durably};
use meta::{DecodeError, get_flag};
use slot::TwoSlots;

pub use meta::{CorruptRange, GroupMeta, Intent, LostTail};

/// Holds a term as a little-endian `u64`. The file exists only after an operator has accepted data loss.
const ACCEPTED_LOSS: &str = "raft/accepted-loss";

/// A Raft vote: whom this member voted for in which term.
///
/// ```text
///  term u64 · node u64 · committed u8 · store u32        little-endian
///  store = crc32c of the store id in `raft/meta`, to reject a vote copied from another store
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VoteRecord {
    /// The term.
    pub term: u64,
    /// The candidate.
    pub node: u64,
    /// The candidate is known to have won.
    pub committed: bool,
}

impl VoteRecord {
    fn encode(self, store: u32) -> Vec<u8> {
        let mut out = self.term.to_le_bytes().to_vec();
        out.extend_from_slice(&self.node.to_le_bytes());
        out.push(u8::from(self.committed));
        out.extend_from_slice(&store.to_le_bytes());
        out
    }

    /// Decodes the vote and its store checksum.
    fn decode(mut buf: &[u8]) -> Result<(Self, u32), DecodeError> {
        let vote =
            Self { term: buf.try_get_u64_le()?, node: buf.try_get_u64_le()?, committed: get_flag(&mut buf)? };
        Ok((vote, buf.try_get_u32_le()?))
    }
}

/// A persisted record. Writers hold `slots` during I/O; readers use `value` and never wait for the disk.
#[derive(Debug)]
struct Persisted<T> {
    slots: Mutex<TwoSlots>,
    value: RwLock<Option<T>>,
}

impl<T> Persisted<T> {
    fn new(slots: TwoSlots, value: Option<T>) -> Self {
        Self { slots: Mutex::new(slots), value: RwLock::new(value) }
    }
}

/// Vote and meta of one group.
#[derive(Debug)]
pub struct GroupFiles {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    vote: Persisted<VoteRecord>,
    meta: Persisted<GroupMeta>,
    meta_failure: OnceLock<StoreError>,
    /// Held during a repair or snapshot install, which modify log files directly.
    lock_files: Mutex<()>,
}

/// Reads the meta and vote of the group in `dir` without modifying it.
pub(crate) fn peek(
    fs: &dyn FileSystem,
    dir: &Path,
) -> (Result<Option<GroupMeta>>, Result<Option<VoteRecord>>) {
    let (meta, vote) = (dir.join("raft").join("meta"), dir.join("raft").join("vote"));
    let found_meta = slot::peek(fs, &meta).and_then(|payload| decoded(payload, &meta, GroupMeta::decode));
    let found_vote = slot::peek(fs, &vote).and_then(|payload| decoded(payload, &vote, VoteRecord::decode));
    (found_meta, found_vote.map(|vote| vote.map(|(vote, _)| vote)))
}

impl GroupFiles {
    /// Opens or creates the files of the group in `dir`. The loaded values are durable.
    pub fn open(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<Self> {
        create_dir_durably(&*fs, dir)?;
        let raft = dir.join("raft");
        create_dir_durably(&*fs, &raft)?;
        let (vote_path, meta_path) = (raft.join("vote"), raft.join("meta"));
        let (vote_slots, vote) = TwoSlots::open(&*fs, &vote_path)?;
        let (meta_slots, meta) = TwoSlots::open(&*fs, &meta_path)?;
        fs.sync_dir(&raft)?;
        let vote = decoded(vote, &vote_path, VoteRecord::decode)?;
        let meta = decoded(meta, &meta_path, GroupMeta::decode)?;
        if let (Some((_, found)), Some(meta)) = (vote, &meta)
            && found != store_checksum(meta)
        {
            return Err(StoreError::Identity {
                path: vote_path,
                what: "checksum of the store id",
                expected: format!("{:08x}, as in {}", store_checksum(meta), meta_path.display()),
                found: format!("{found:08x}"),
            });
        }
        let vote = vote.map(|(vote, _)| vote);
        Ok(Self {
            fs,
            dir: dir.to_path_buf(),
            vote: Persisted::new(vote_slots, vote),
            meta: Persisted::new(meta_slots, meta),
            meta_failure: OnceLock::new(),
            lock_files: Mutex::default(),
        })
    }

    /// Returns the file layer.
    #[must_use]
    pub fn fs(&self) -> &Arc<dyn FileSystem> {
        &self.fs
    }

    /// Takes the lock that serializes repairs and snapshot installs.
    pub(crate) fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.lock_files.lock()
    }

    /// Returns the group's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the file of the meta record.
    #[must_use]
    pub fn meta_path(&self) -> PathBuf {
        self.dir.join("raft").join("meta")
    }

    /// Returns an unused path for the corrupt log data from `offset` on. The same disk block can fail more than once.
    pub(crate) fn quarantine_path(&self, offset: crate::LogOffset) -> Result<PathBuf> {
        let name = format!("corrupt-{:020}", offset.0);
        let (mut path, mut number) = (self.dir.join("raft").join(&name), 1);
        while self.fs.exists(&path)? {
            number += 1;
            path.set_file_name(format!("{name}-{number}"));
        }
        Ok(path)
    }

    /// Returns the last meta that was saved. Never waits for the disk.
    #[must_use]
    pub fn meta(&self) -> Option<GroupMeta> {
        self.meta.value.read().clone()
    }

    /// Returns the last entry that is durably purged. Never waits for the disk.
    #[must_use]
    pub fn purged(&self) -> Option<crate::EntryId> {
        self.meta.value.read().as_ref().and_then(|meta| meta.purged)
    }

    /// Returns the log ranges recorded as corrupt. Never waits for the disk.
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        self.meta.value.read().as_ref().map(|meta| meta.damage.clone()).unwrap_or_default()
    }

    /// Durably replaces the meta record. Only valid before the log is opened; afterwards use
    /// [`Self::update_meta`].
    pub fn save_meta(&self, meta: &GroupMeta) -> Result<()> {
        let mut slots = self.meta.slots.lock();
        self.write_meta(&mut slots, meta.clone())
    }

    /// Durably updates the meta record, starting from the default if there is none.
    pub fn update_meta(&self, change: impl FnOnce(&mut GroupMeta)) -> Result<()> {
        let mut slots = self.meta.slots.lock();
        let mut meta = self.meta().unwrap_or_default();
        change(&mut meta);
        self.write_meta(&mut slots, meta)
    }

    /// Returns the I/O error that has left the meta record on the disk unknown. Every later update fails with it.
    #[doc(hidden)]
    #[must_use]
    pub fn meta_failure(&self) -> Option<&StoreError> {
        self.meta_failure.get()
    }

    fn write_meta(&self, slots: &mut TwoSlots, meta: GroupMeta) -> Result<()> {
        self.meta_failure().cloned().map_or(Ok(()), Err)?;
        slots.write(&meta.encode()?).inspect_err(|error| {
            if matches!(error, StoreError::Io { .. }) {
                self.meta_failure.get_or_init(|| error.clone());
            }
        })?;
        *self.meta.value.write() = Some(meta);
        Ok(())
    }

    /// Returns the last vote that was saved. Never waits for the disk.
    #[must_use]
    pub fn vote(&self) -> Option<VoteRecord> {
        *self.vote.value.read()
    }

    /// Durably records that an operator has accepted the loss of entries up to `term`. The recorded term never falls.
    #[doc(hidden)]
    pub fn save_accepted_loss(&self, term: u64) -> Result<()> {
        // Serializes concurrent calls.
        let _vote = self.vote.slots.lock();
        let term = term.max(self.load_accepted_loss()?.unwrap_or(0));
        TwoSlots::open(&*self.fs, &self.dir.join(ACCEPTED_LOSS))?.0.write(&term.to_le_bytes())?;
        self.fs.sync_dir(&self.dir.join("raft"))
    }

    /// Reads the term that [`Self::save_accepted_loss`] has recorded.
    #[doc(hidden)]
    pub fn load_accepted_loss(&self) -> Result<Option<u64>> {
        let path = self.dir.join(ACCEPTED_LOSS);
        decoded(slot::peek(&*self.fs, &path)?, &path, |mut bytes| Ok(bytes.try_get_u64_le()?))
    }

    /// Durably saves the vote in both slots.
    pub(crate) fn save_vote(&self, vote: VoteRecord) -> Result<()> {
        let store = self.meta.value.read().as_ref().map_or(0, store_checksum);
        self.vote.slots.lock().write(&vote.encode(store))?;
        *self.vote.value.write() = Some(vote);
        Ok(())
    }
}

/// Returns the checksum that ties a vote to its store.
fn store_checksum(meta: &GroupMeta) -> u32 {
    crc32c::crc32c(meta.store_id.as_bytes())
}

fn decoded<T>(
    payload: Option<Vec<u8>>,
    path: &Path,
    decode: fn(&[u8]) -> Result<T, DecodeError>,
) -> Result<Option<T>> {
    let corrupt = |error: DecodeError| {
        StoreError::corrupt(path, 0, "a record of a supported version", error.to_string())
    };
    payload.map(|bytes| decode(&bytes).map_err(corrupt)).transpose()
}
