//! File system abstraction. All file I/O except RocksDB's goes through it, so that tests can record
//! operations, inject errors and simulate power loss.
//!
//! Data survives a power loss only after [`File::sync_data`] or [`File::sync_all`]; a directory entry only
//! after [`FileSystem::sync_dir`] on its parent. A process crash loses no completed write.

#[cfg(target_os = "linux")]
mod bulk_sync;
#[cfg(any(test, feature = "testkit"))]
mod crashing;
#[cfg(target_os = "linux")]
mod mapped;
mod os;
#[cfg(any(test, feature = "testkit"))]
mod recording;
#[cfg(any(test, feature = "testkit"))]
pub mod replaced;

use std::fmt::Debug;
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use crate::error::Result;

#[cfg(any(test, feature = "testkit"))]
pub use crashing::{CrashingFs, Failure, Interceptor};
pub use os::OsFileSystem;
#[cfg(any(test, feature = "testkit"))]
pub use recording::{Event, Journal, Op, RecordingFs};

/// See [`FileSystem::bulk_sync`].
#[doc(hidden)]
pub type BulkSync = Box<dyn Fn() -> Result<()> + Send + Sync>;

/// The size of a file system and its use, in bytes.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    pub size: u64,
    pub used: u64,
    /// Excludes the blocks that are reserved for root.
    pub available: u64,
}

impl Space {
    fn measure(path: &Path) -> std::io::Result<Self> {
        let stats = rustix::fs::statvfs(path)?;
        let [size, used, available] =
            [stats.f_blocks, stats.f_blocks.saturating_sub(stats.f_bfree), stats.f_bavail]
                .map(|blocks| blocks.saturating_mul(stats.f_frsize));
        Ok(Self { size, used, available })
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Reading; the file must exist.
    Read,
    /// Reading and writing; the file must exist.
    ReadWrite,
    /// Reading and writing; the file must not exist and is created empty.
    CreateNew,
    /// Like [`Self::CreateNew`], and only the owner has access to the file.
    CreatePrivate,
    /// Reading and writing; created empty if it does not exist, else kept as it is.
    Create,
}

/// An open file. All I/O is positional, so a handle can be shared.
pub trait File: Send + Sync + Debug {
    /// Writes all of `parts` at `offset`, extending the file if needed. On error, any part may have been
    /// written.
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()>;

    /// Reads until `buf` is full or the file ends; returns the number of bytes read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;

    /// Like [`File::read_at`], but never blocks: returns a short read or an error if the data may not be
    /// cached.
    fn read_cached(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let _ = (buf, offset);
        Err(crate::StoreError::io("preadv2", self.path(), std::io::ErrorKind::Unsupported.into()))
    }

    /// Makes all earlier writes and the file's length durable (fdatasync).
    fn sync_data(&self) -> Result<()>;

    /// Like [`File::sync_data`], including all metadata (fsync). The name needs [`FileSystem::sync_dir`].
    fn sync_all(&self) -> Result<()>;

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> Result<()>;

    /// Returns the length in bytes.
    fn len(&self) -> Result<u64>;

    /// Returns whether the file has no bytes.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Returns whether the file is known to have no name in any directory.
    #[doc(hidden)]
    fn is_unlinked(&self) -> bool {
        false
    }

    /// Returns the path it was opened with.
    fn path(&self) -> &Path;
}

/// A file lock, released on drop or process exit.
pub trait HeldLock: Send + Sync + Debug {}

/// Files and directories by path.
pub trait FileSystem: Send + Sync + Debug {
    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>>;

    /// Maps a file that is never written again, for reading. The map needs no file descriptor. Returns `None` if mapping
    /// is not possible, in which case the caller opens the file.
    fn map(&self, path: &Path) -> Option<Arc<dyn File>> {
        let _ = path;
        None
    }

    /// Creates a directory and its missing ancestors. They are durable after `sync_dir` on each parent.
    fn create_dir_all(&self, path: &Path) -> Result<()>;

    /// Returns the sorted names in a directory.
    fn read_dir(&self, path: &Path) -> Result<Vec<String>>;

    /// Renames, replacing a file of the new name.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> Result<()>;

    /// Removes a directory with everything in it.
    fn remove_dir_all(&self, path: &Path) -> Result<()>;

    /// Creates a hard link.
    fn hard_link(&self, from: &Path, to: &Path) -> Result<()>;

    /// Copies a file's bytes to a new file, replacing one of that name. Not synced.
    fn copy(&self, from: &Path, to: &Path) -> Result<()>;

    /// Makes earlier creations, renames and deletions in a directory durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;

    /// Returns a function that makes all files and directories below `dir` durable at once, or `None` if they must be synced
    /// one by one. It reports the write errors that have occurred since this call.
    #[doc(hidden)]
    fn bulk_sync(&self, dir: &Path) -> Option<BulkSync> {
        let _ = dir;
        None
    }

    /// Measures the file system that contains `path`.
    #[doc(hidden)]
    fn space(&self, path: &Path) -> std::io::Result<Space> {
        Space::measure(path)
    }

    /// Returns whether a file or directory of that name exists.
    fn exists(&self, path: &Path) -> Result<bool>;

    /// Returns the length of a file. Fails for a directory.
    fn len(&self, path: &Path) -> Result<u64>;

    /// Creates the file if needed and takes the system's exclusive lock on it, without waiting;
    /// [`crate::StoreError::Locked`] if another process holds it.
    fn lock(&self, path: &Path) -> Result<Box<dyn HeldLock>>;
}

/// Durably creates `path` and its missing ancestors.
///
/// Each level is synced before the next is created, so a crash can leave only the deepest existing directory
/// unsynced. That one is synced again here.
pub fn create_dir_durably(fs: &dyn FileSystem, path: &Path) -> Result<()> {
    let mut missing: Vec<&Path> = Vec::new();
    let mut deepest = Some(path);
    while let Some(at) = deepest.filter(|at| !at.as_os_str().is_empty()) {
        if fs.exists(at)? {
            break;
        }
        missing.push(at);
        deepest = at.parent();
    }
    if let Some(above) = deepest.and_then(parent) {
        fs.sync_dir(above)?;
    }
    for at in missing.into_iter().rev() {
        fs.create_dir_all(at)?;
        if let Some(above) = parent(at) {
            fs.sync_dir(above)?;
        }
    }
    Ok(())
}

/// Writes and syncs a whole file, but not its directory entry. [`OpenMode::Create`] replaces old contents.
#[doc(hidden)]
pub fn write_file(fs: &dyn FileSystem, path: &Path, mode: OpenMode, bytes: &[u8]) -> Result<()> {
    write_file_with(fs, path, mode, |file| file.write_at(&[IoSlice::new(bytes)], 0))
}

pub(crate) fn write_file_with<T>(
    fs: &dyn FileSystem,
    path: &Path,
    mode: OpenMode,
    write: impl FnOnce(&dyn File) -> Result<T>,
) -> Result<T> {
    let file = fs.open(path, mode)?;
    if mode == OpenMode::Create {
        file.set_len(0)?;
    }
    let written = write(&*file)?;
    file.sync_all()?;
    Ok(written)
}

/// Creates or replaces a file atomically and durably. The temporary file is `path` with the extension `tmp`.
#[doc(hidden)]
pub fn replace_file(fs: &dyn FileSystem, path: &Path, bytes: &[u8]) -> Result<()> {
    let write = |file: &dyn File| file.write_at(&[IoSlice::new(bytes)], 0);
    replace_file_with(fs, path, &path.with_extension("tmp"), OpenMode::Create, write)
}

/// Like [`replace_file`], but `write` fills the empty file `temporary`, which must be in the directory of `path`.
///
/// An error or a crash can leave `temporary` behind. Each call writes all data again, so a failed sync is never retried.
#[doc(hidden)]
pub fn replace_file_with<T>(
    fs: &dyn FileSystem,
    path: &Path,
    temporary: &Path,
    mode: OpenMode,
    write: impl FnOnce(&dyn File) -> Result<T>,
) -> Result<T> {
    let written = write_file_with(fs, temporary, mode, write)?;
    fs.rename(temporary, path)?;
    fs.sync_dir(parent(path).unwrap_or(Path::new(".")))?;
    Ok(written)
}

/// Deletes a directory tree or a file.
pub(crate) fn remove_path(fs: &dyn FileSystem, path: &Path) -> Result<()> {
    if fs.read_dir(path).is_ok() { fs.remove_dir_all(path) } else { fs.remove_file(path) }
}

/// Returns the parent directory, or `.` for a bare name.
fn parent(path: &Path) -> Option<&Path> {
    path.parent().map(|above| if above.as_os_str().is_empty() { Path::new(".") } else { above })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(fs: &dyn FileSystem, path: &Path) -> Vec<u8> {
        let mut bytes = vec![0; 64];
        let read = fs.open(path, OpenMode::Read).expect("opens").read_at(&mut bytes, 0).expect("reads");
        bytes[..read].to_vec()
    }

    #[test]
    fn replaced_file_is_old_or_new_after_any_failure() {
        let path = Path::new("/file");
        // The steps are truncate, write, sync, rename and sync the directory; later ones inject nothing.
        for (step, seed) in (0..8).flat_map(|step| (0..20).map(move |seed| (step, seed))) {
            let fs = CrashingFs::new();
            replace_file(&fs, path, b"old").expect("creates");
            write_file(&fs, Path::new("/file.tmp"), OpenMode::Create, b"left by a crash").expect("writes");
            fs.fail(Failure::LostSync(step));
            let replaced = replace_file(&fs, path, b"new");
            assert_eq!(replaced.is_err(), fs.calls() > step, "no operation is retried");
            let found = content(&fs.power_cut(seed), path);
            assert!(found == b"new" || (replaced.is_err() && found == b"old"), "step {step}: {found:?}");
        }
    }
}
