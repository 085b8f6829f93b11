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
    /// Creates the directory if needed and locks it; [`crate::StoreError::Locked`] if another process has it.
    pub fn acquire(fs: &dyn FileSystem, data_dir: &Path) -> Result<Self> {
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
