//! Restricts a data directory to one process with an OS lock on its `LOCK` file.

use std::path::{Path, PathBuf};

use crate::error::Result;
use crate::fs::{FileSystem, HeldLock, create_dir_durably};

/// Exclusive lock on a data directory, released on drop or process exit.
#[derive(Debug)]
pub struct DataLock {
    path: PathBuf,
    #[expect(dead_code, reason = "held, not used")]
    held: Box<dyn HeldLock>,
}

impl DataLock {
    /// The file that marks a data directory while a backup is restored into it.
    pub const RESTORING: &str = "RESTORING";

    /// Creates the directory if needed and locks it; [`crate::StoreError::Locked`] if another process has it. Rejects a
    /// partly restored directory, whose groups may be missing or still have the identity of their source.
    pub fn acquire(fs: &dyn FileSystem, data_dir: &Path) -> Result<Self> {
        let lock = Self::acquire_for_restore(fs, data_dir)?;
        if fs.exists(&data_dir.join(Self::RESTORING))? {
            return Err(crate::StoreError::Identity {
                path: data_dir.to_path_buf(),
                what: "content",
                expected: "a complete one; repeat the restore command".to_owned(),
                found: "an unfinished restore".to_owned(),
            });
        }
        Ok(lock)
    }

    /// Like [`Self::acquire`], but accepts a partly restored directory.
    pub fn acquire_for_restore(fs: &dyn FileSystem, data_dir: &Path) -> Result<Self> {
        create_dir_durably(fs, data_dir)?;
        let path = data_dir.join("LOCK");
        let held = fs.lock(&path)?;
        Ok(Self { path, held })
    }

    /// Returns the lock file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}
