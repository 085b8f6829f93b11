//! An in-memory file system that simulates process crashes and power loss.
//!
//! It models the disk and the page cache separately. [`CrashingFs::power_cut`] keeps a seeded random subset
//! of the unsynced 512-byte sectors (each in any version since the last sync), file lengths and directory
//! changes. [`CrashingFs::kill`] only invalidates handles: unsynced writes stay in the page cache.

mod disk;

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use self::disk::{Disk, Node};
use super::{File, FileSystem, HeldLock, OpenMode, Space};
use crate::StoreError;
use crate::error::Result;

/// An injected failure, by operation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Fails only the nth mutating operation, counted from 0. It has no effect.
    Once(u64),
    /// Like `Once`, but a failed file sync marks dirty pages clean, as Linux does. Later syncs skip them.
    LostSync(u64),
    /// Fails the nth and all later mutating operations. The nth, if a write, still reaches the page cache.
    ForEver(u64),
    /// Fails only the nth read operation (open, read or listing, counted separately) with EIO.
    Read(u64),
    /// Fails the nth and all later read operations.
    ReadForEver(u64),
}

/// Size of a bad block.
const BLOCK: u64 = 4 << 10;

/// One process's view of the disk. Clones are the same process.
#[derive(Clone, Debug)]
pub struct CrashingFs {
    state: Arc<Mutex<State>>,
    generation: u64,
}

/// Observes the operations of a [`CrashingFs`], by the name of their system call.
#[doc(hidden)]
pub trait Interceptor: Send + Sync + std::fmt::Debug {
    /// Runs before each operation. It may block.
    fn before(&self, op: &'static str, path: &Path);

    /// Learns that a change of the disk has hit an injected failure. It must not block.
    fn failed(&self, op: &'static str, path: &Path);
}

impl Default for CrashingFs {
    fn default() -> Self {
        Self::new()
    }
}

impl CrashingFs {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self { state: Arc::new(Mutex::new(State::default())), generation: 0 }
    }

    /// Kills the process, invalidating its handles. Returns the next process's view.
    #[must_use]
    pub fn kill(&self) -> Self {
        self.next_process(&mut self.state.lock())
    }

    fn next_process(&self, state: &mut State) -> Self {
        state.generation += 1;
        state.disk.close_all();
        state.failure = None;
        state.interceptor = None;
        state.release();
        Self { state: Arc::clone(&self.state), generation: state.generation }
    }

    /// Kills the process and discards unsynced data as chosen by `seed`. Returns the next process's view.
    #[must_use]
    pub fn power_cut(&self, seed: u64) -> Self {
        // Under one lock: a sync in between would succeed for bytes that are gone.
        let mut state = self.state.lock();
        state.disk.power_cut(seed);
        self.next_process(&mut state)
    }

    /// Sets the size of the disk, and how much of it other programs use. Writes beyond the rest fail with `ENOSPC`.
    #[doc(hidden)]
    pub fn set_capacity(&self, size: u64, foreign: u64) {
        let mut state = self.state.lock();
        (state.disk.capacity, state.foreign_bytes) = (Some(size - foreign), foreign);
    }

    /// Sets the interceptor of the current process.
    #[doc(hidden)]
    pub fn intercept(&self, interceptor: Arc<dyn Interceptor>) {
        self.state.lock().interceptor = Some(interceptor);
    }

    fn begin(&self, op: &'static str, path: &Path) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if let Some(interceptor) = state.interceptor.clone() {
            MutexGuard::unlocked(&mut state, || interceptor.before(op, path));
        }
        state
    }

    /// Blocks all syncs until [`Self::release`], or until the process is killed, which fails them.
    pub fn stall(&self) {
        self.state.lock().stalled = true;
    }

    /// Ends a stall.
    pub fn release(&self) {
        self.state.lock().release();
    }

    /// Returns the number of syncs currently blocked by a stall.
    #[must_use]
    pub fn stalled_syncs(&self) -> usize {
        self.state.lock().stalled_syncs
    }

    /// Returns a copy of the disk and its cache, so that one history can end in several ways.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state.lock();
        let copy = State { disk: state.disk.clone(), bad: state.bad.clone(), ..State::default() };
        Self { state: Arc::new(Mutex::new(copy)), generation: 0 }
    }

    /// Injects a failure and resets the operation counters.
    pub fn fail(&self, failure: Failure) {
        let mut state = self.state.lock();
        (state.calls, state.reads, state.failure) = (0, 0, Some(failure));
    }

    /// Returns the number of mutating operations since the last [`Self::fail`].
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.state.lock().calls
    }

    /// Returns the number of read operations since the last [`Self::fail`].
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.state.lock().reads
    }

    /// Flips a bit of a file, on the disk and in the cache.
    pub fn flip_bit(&self, path: &Path, byte: u64, bit: u8) {
        self.state.lock().disk.flip_bit(path, byte, bit);
    }

    /// Makes the 4 KiB block containing `byte` unreadable until it is overwritten entirely.
    pub fn break_block(&self, path: &Path, byte: u64) {
        let mut state = self.state.lock();
        if let Some(Node::File(inode)) = state.disk.find(path) {
            state.bad.insert((inode, byte / BLOCK));
        }
    }

    fn read<T>(
        &self,
        op: &'static str,
        path: &Path,
        operation: impl FnOnce(&Disk) -> io::Result<T>,
    ) -> Result<T> {
        let mut state = self.begin(op, path);
        state
            .alive(self.generation)
            .and_then(|()| state.fails_read())
            .and_then(|()| operation(&state.disk))
            .map_err(|e| StoreError::io(op, path, e))
    }

    /// Makes all blocks readable again.
    pub fn repair_blocks(&self) {
        self.state.lock().bad.clear();
    }

    fn has_bad(&self, inode: usize, from: u64, to: u64) -> bool {
        from < to
            && self.state.lock().bad.range((inode, from / BLOCK)..=(inode, (to - 1) / BLOCK)).next().is_some()
    }

    /// Simulates a write to bad blocks: a full overwrite repairs one, a partial one fails reading the rest.
    fn write_bad(&self, inode: usize, from: u64, to: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        // After the file's end there is nothing to read.
        let to_end = to >= state.disk.len(inode);
        let whole = from.div_ceil(BLOCK)..if to_end { to.div_ceil(BLOCK) } else { to / BLOCK };
        state.bad.retain(|(owner, block)| *owner != inode || !whole.contains(block));
        drop(state);
        if from < to && self.has_bad(inode, from, to) {
            Err(io::Error::from_raw_os_error(EIO))
        } else {
            Ok(())
        }
    }

    fn change<T>(
        &self,
        op: &'static str,
        path: &Path,
        operation: impl FnOnce(&mut Disk) -> io::Result<T>,
    ) -> Result<T> {
        let mut state = self.begin(op, path);
        while state.stalled && state.generation == self.generation && op.ends_with("sync") {
            let ended = Arc::clone(&state.stall_ended);
            state.stalled_syncs += 1;
            ended.wait(&mut state);
            state.stalled_syncs -= 1;
        }
        state
            .alive(self.generation)
            .and_then(|()| match state.fails(op == "pwritev") {
                None => operation(&mut state.disk),
                Some(effect) => {
                    if effect == Effect::All {
                        let _ = operation(&mut state.disk);
                    }
                    if let Some(interceptor) = &state.interceptor {
                        interceptor.failed(op, path);
                    }
                    Err(io::Error::other("injected failure"))
                }
            })
            .map_err(|e| StoreError::io(op, path, e))
    }
}

impl FileSystem for CrashingFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let found = self.read("open", path, |disk| Ok(disk.find(path)))?;
        let error = |kind: io::ErrorKind| Err(StoreError::io("open", path, kind.into()));
        let inode = match (found, mode) {
            (Some(Node::File(_)), OpenMode::CreateNew | OpenMode::CreatePrivate) => {
                return error(io::ErrorKind::AlreadyExists);
            }
            (Some(Node::File(inode)), _) => inode,
            (Some(Node::Dir(_)), _) => return error(io::ErrorKind::IsADirectory),
            (None, OpenMode::Read | OpenMode::ReadWrite) => return error(io::ErrorKind::NotFound),
            (None, OpenMode::Create | OpenMode::CreateNew | OpenMode::CreatePrivate) => {
                self.change("open", path, |disk| disk.create_file(path))?
            }
        };
        let _handle = self.state.lock().disk.open(inode);
        Ok(Arc::new(CrashingFile { fs: self.clone(), path: path.to_path_buf(), inode, _handle }))
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        let missing: Vec<&Path> = self.read("mkdir", path, |disk| {
            Ok(path.ancestors().take_while(|p| disk.find(p).is_none()).collect())
        })?;
        for directory in missing.into_iter().rev() {
            self.change("mkdir", directory, |disk| disk.create_dir(directory))?;
        }
        Ok(())
    }

    fn read_dir(&self, path: &Path) -> Result<Vec<String>> {
        self.read("readdir", path, |disk| disk.names(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.change("rename", from, |disk| disk.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.change("unlink", path, |disk| disk.remove(path, false))
    }

    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        self.change("rmdir", path, |disk| disk.remove(path, true))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<()> {
        self.change("link", from, |disk| disk.link(from, to))
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        self.change("copy", from, |disk| disk.copy(from, to))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.change("directory fsync", path, |disk| disk.sync_dir(path))
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let mut state = self.state.lock();
        let Some(capacity) = state.disk.capacity else { return Space::measure(path) };
        let (size, used) = (capacity + state.foreign_bytes, state.disk.reclaim() + state.foreign_bytes);
        Ok(Space { size, used, available: size.saturating_sub(used) })
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.read("stat", path, |disk| Ok(disk.find(path).is_some()))
    }

    fn len(&self, path: &Path) -> Result<u64> {
        self.read("stat", path, |disk| match disk.find(path) {
            Some(Node::File(inode)) => Ok(disk.len(inode)),
            _ => Err(io::ErrorKind::NotFound.into()),
        })
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn HeldLock>> {
        self.open(path, OpenMode::Create)?;
        let mut state = self.state.lock();
        let generation = state.generation;
        if state.locks.iter().any(|(locked, owner)| locked == path && *owner == generation) {
            return Err(StoreError::Locked { path: path.to_path_buf() });
        }
        state.locks.push((path.to_path_buf(), generation));
        Ok(Box::new(CrashingLock { fs: self.clone(), path: path.to_path_buf() }))
    }
}

const EIO: i32 = 5;

/// State shared by all simulated processes on one disk.
#[derive(Debug, Default)]
struct State {
    disk: Disk,
    foreign_bytes: u64,
    /// Number of processes killed so far. Handles of an earlier generation fail.
    generation: u64,
    calls: u64,
    reads: u64,
    failure: Option<Failure>,
    /// Blocks that cannot be read, by inode and number.
    bad: BTreeSet<(usize, u64)>,
    locks: Vec<(PathBuf, u64)>,
    /// Syncs wait while this is set.
    stalled: bool,
    stalled_syncs: usize,
    stall_ended: Arc<Condvar>,
    interceptor: Option<Arc<dyn Interceptor>>,
}

/// The effect of a failing operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Nothing,
    All,
}

impl State {
    fn release(&mut self) {
        self.stalled = false;
        self.stall_ended.notify_all();
    }

    fn alive(&self, generation: u64) -> io::Result<()> {
        if generation == self.generation { Ok(()) } else { Err(io::Error::other("this process is dead")) }
    }

    fn fails_read(&mut self) -> io::Result<()> {
        let operation = self.reads;
        self.reads += 1;
        match self.failure {
            Some(Failure::Read(at)) if at == operation => Err(io::Error::from_raw_os_error(EIO)),
            Some(Failure::ReadForEver(at)) if at <= operation => Err(io::Error::from_raw_os_error(EIO)),
            _ => Ok(()),
        }
    }

    fn fails(&mut self, write: bool) -> Option<Effect> {
        let operation = self.calls;
        self.calls += 1;
        match self.failure {
            Some(Failure::Once(at) | Failure::LostSync(at)) if at == operation => Some(Effect::Nothing),
            Some(Failure::ForEver(at)) if at == operation && write => Some(Effect::All),
            Some(Failure::ForEver(at)) if at <= operation => Some(Effect::Nothing),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct CrashingFile {
    fs: CrashingFs,
    path: PathBuf,
    inode: usize,
    _handle: Arc<()>,
}

impl File for CrashingFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
        let len: u64 = parts.iter().map(|part| part.len() as u64).sum();
        self.fs
            .write_bad(self.inode, offset, offset + len)
            .map_err(|e| StoreError::io("pwritev", &self.path, e))?;
        self.fs.change("pwritev", &self.path, |disk| {
            disk.allocate(self.inode, offset + len)?;
            let mut at = offset;
            for part in parts {
                disk.write(self.inode, part, at);
                at += part.len() as u64;
            }
            Ok(())
        })
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let bad = self.fs.has_bad(self.inode, offset, offset + buf.len() as u64);
        self.fs.read("pread", &self.path, |disk| match bad {
            true => Err(io::Error::from_raw_os_error(EIO)),
            false => Ok(disk.read(self.inode, buf, offset)),
        })
    }

    fn sync_data(&self) -> Result<()> {
        let synced = self.fs.change("fdatasync", &self.path, |disk| {
            disk.sync(self.inode);
            Ok(())
        });
        let mut state = self.fs.state.lock();
        if synced.is_err() && matches!(state.failure, Some(Failure::LostSync(at)) if at + 1 == state.calls) {
            state.disk.lose_sync(self.inode);
        }
        synced
    }

    fn sync_all(&self) -> Result<()> {
        self.sync_data()
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.fs.change("ftruncate", &self.path, |disk| {
            disk.allocate(self.inode, len)?;
            disk.set_len(self.inode, len);
            Ok(())
        })
    }

    fn len(&self) -> Result<u64> {
        self.fs.read("fstat", &self.path, |disk| Ok(disk.len(self.inode)))
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

#[derive(Debug)]
struct CrashingLock {
    fs: CrashingFs,
    path: PathBuf,
}

impl HeldLock for CrashingLock {}

impl Drop for CrashingLock {
    fn drop(&mut self) {
        let mut state = self.fs.state.lock();
        state.locks.retain(|(path, generation)| *path != self.path || *generation != self.fs.generation);
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;

    fn write(fs: &CrashingFs, path: &Path, bytes: &[u8]) -> Arc<dyn File> {
        let file = fs.open(path, OpenMode::Create).expect("opens");
        file.write_at(&[IoSlice::new(bytes)], 0).expect("writes");
        file
    }

    fn content(fs: &CrashingFs, path: &Path) -> Option<Vec<u8>> {
        let file = fs.open(path, OpenMode::Read).ok()?;
        let mut bytes = vec![0; file.len().expect("has a length") as usize];
        file.read_at(&mut bytes, 0).expect("reads");
        Some(bytes)
    }

    #[test]
    fn power_loss_may_drop_unsynced_data_but_kill_does_not() {
        let (dir, path) = (Path::new("/d"), Path::new("/d/f"));
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..2_000 {
            let fs = CrashingFs::new();
            fs.create_dir_all(dir).expect("creates");
            fs.sync_dir(Path::new("/")).expect("syncs");
            write(&fs, path, &[1; 1024]).sync_data().expect("syncs");
            fs.sync_dir(dir).expect("syncs");
            write(&fs, path, &[2; 1536]);
            let other = write(&fs, Path::new("/d/new"), b"x");
            other.sync_all().expect("syncs");
            let next = fs.kill();
            assert_eq!(content(&next, path), Some(vec![2; 1536]));
            assert!(other.sync_data().is_err(), "the process is dead");
            let cut = next.power_cut(seed);
            let left = content(&cut, path).expect("its name was synced");
            assert!(left.len() == 1024 || left.len() == 1536);
            let sectors: Vec<u8> = left.chunks(512).map(|s| s[0]).collect();
            assert!(left.chunks(512).all(|s| s.iter().all(|b| *b == s[0])), "sectors are whole");
            seen.insert((sectors, content(&cut, Path::new("/d/new")).is_some()));
        }
        for new in [false, true] {
            for first in [[1, 1], [1, 2], [2, 1], [2, 2]] {
                for length in [vec![], vec![0], vec![2]] {
                    let sectors = [first.to_vec(), length].concat();
                    assert!(
                        seen.contains(&(sectors.clone(), new)),
                        "{sectors:?} {new} never occurred: {seen:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn renames_and_removals_may_be_undone_until_the_directory_is_synced() {
        let (a, b) = (Path::new("/a"), Path::new("/b"));
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..50 {
            let fs = CrashingFs::new();
            write(&fs, a, b"a").sync_data().expect("syncs");
            fs.sync_dir(Path::new("/")).expect("syncs");
            fs.rename(a, b).expect("renames");
            let cut = fs.power_cut(seed);
            seen.insert((content(&cut, a).is_some(), content(&cut, b).is_some()));
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [(false, true), (true, false)]);
    }

    #[test]
    fn directory_contents_survive_under_either_name() {
        let (a, b) = (Path::new("/a"), Path::new("/b"));
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..50 {
            let fs = CrashingFs::new();
            fs.create_dir_all(a).expect("creates");
            write(&fs, &a.join("f"), b"f").sync_data().expect("syncs");
            fs.sync_dir(a).expect("syncs");
            fs.sync_dir(Path::new("/")).expect("syncs");
            fs.rename(a, b).expect("renames");
            let cut = fs.power_cut(seed);
            seen.insert((content(&cut, &a.join("f")).is_some(), content(&cut, &b.join("f")).is_some()));
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [(false, true), (true, false)]);
    }

    #[test]
    fn lost_sync_leaves_data_only_in_the_page_cache() {
        let path = Path::new("/f");
        let fs = CrashingFs::new();
        let file = write(&fs, path, b"old");
        file.sync_data().expect("syncs");
        fs.sync_dir(Path::new("/")).expect("syncs");
        file.write_at(&[IoSlice::new(b"new")], 0).expect("writes");
        fs.fail(Failure::LostSync(0));
        assert!(file.sync_data().is_err() && file.sync_data().is_ok());
        assert_eq!(content(&fs.kill(), path), Some(b"new".to_vec()));
        assert_eq!(content(&fs.power_cut(1), path), Some(b"old".to_vec()));
    }

    #[test]
    fn injected_failure_is_transient_or_permanent() {
        let path = Path::new("/f");
        let fs = CrashingFs::new();
        let file = write(&fs, path, b"old");
        fs.fail(Failure::Once(1));
        assert!(file.sync_data().is_ok());
        assert!(file.write_at(&[IoSlice::new(b"new")], 0).is_err());
        assert_eq!(content(&fs, path), Some(b"old".to_vec()));
        assert!(file.write_at(&[IoSlice::new(b"new")], 0).is_ok());
        fs.fail(Failure::ForEver(0));
        assert!(file.sync_data().is_err() && file.sync_data().is_err());
    }

    #[test]
    fn a_deleted_file_takes_space_until_it_is_closed_and_can_return_until_that_is_synced() {
        let (fs, [old, new]) = (CrashingFs::new(), ["/old", "/new"].map(Path::new));
        fs.set_capacity(150, 50);
        crate::fs::replace_file(&fs, old, &[7; 60]).expect("fits");
        let write = || crate::fs::write_file(&fs, new, OpenMode::Create, &[1; 60]);
        let open = fs.open(old, OpenMode::Read).expect("opens");
        fs.remove_file(old).expect("removes");
        assert!(write().is_err_and(|error| error.is_no_space()));
        drop(open);
        write().expect("fits");
        assert_eq!(fs.space(new).expect("measures"), Space { size: 150, used: 110, available: 40 });
        assert_eq!((0..20).find_map(|seed| fs.fork().power_cut(seed).len(old).ok()), Some(60));
    }
}
