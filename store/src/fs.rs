//! File system abstraction. All file I/O except RocksDB's goes through it, so that tests can record
//! operations, inject errors and simulate power loss.
//!
//! Data survives a power loss only after [`File::sync_data`] or [`File::sync_all`]; a directory entry only
//! after [`FileSystem::sync_dir`] on its parent. A process crash loses no completed write.

#[cfg(any(test, feature = "testkit"))]
mod crashing;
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
pub use crashing::{CrashingFs, Failure};
pub use os::OsFileSystem;
#[cfg(any(test, feature = "testkit"))]
pub use recording::{Event, Journal, Op, RecordingFs};

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Reading; the file must exist.
    Read,
    /// Reading and writing; the file must exist.
    ReadWrite,
    /// Reading and writing; the file must not exist and is created empty.
    CreateNew,
    /// Reading and writing; created empty if it does not exist, else kept as it is.
    Create,
}

/// An open file. Positions are always explicit, so that a handle can be shared.
pub trait File: Send + Sync + Debug {
    /// Writes all of `parts` one after the other from `offset` on, extending the file where needed. Partial writes and
    /// the system's limit on the number of parts are handled inside. On an error any part may have been written.
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()>;

    /// Reads until `buf` is full or the file ends; returns the number of bytes read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;

    /// Like [`File::read_at`], but never blocks: returns a short read or an error if the data may not be
    /// cached.
    fn read_cached(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let _ = (buf, offset);
        Err(crate::StoreError::io("preadv2", self.path(), std::io::ErrorKind::Unsupported.into()))
    }

    /// fdatasync: on return all bytes written before, and the file's length, survive a power cut.
    fn sync_data(&self) -> Result<()>;

    /// fsync: like [`File::sync_data`], with all metadata of the file. Not its name: see [`FileSystem::sync_dir`].
    fn sync_all(&self) -> Result<()>;

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> Result<()>;

    /// Length in bytes.
    fn len(&self) -> Result<u64>;

    /// Returns whether the file has no bytes.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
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

    /// Creates a directory and its missing ancestors. They are durable after `sync_dir` on each parent.
    fn create_dir_all(&self, path: &Path) -> Result<()>;

    /// Names in the directory, sorted.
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

    /// fsync of a directory: creations, renames and removals in it so far survive a power cut.
    fn sync_dir(&self, path: &Path) -> Result<()>;

    /// Returns whether a file or directory of that name exists.
    fn exists(&self, path: &Path) -> Result<bool>;

    /// Length of a file; a directory has none, which is an error.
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

/// Returns the parent directory, or `.` for a bare name.
fn parent(path: &Path) -> Option<&Path> {
    path.parent().map(|above| if above.as_os_str().is_empty() { Path::new(".") } else { above })
}
