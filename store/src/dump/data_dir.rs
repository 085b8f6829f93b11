//! All groups of a stopped node's data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Describe, Line, Wanted, dump};
use crate::{FileSystem, StoreError};

/// A request to dump a data directory.
#[derive(Clone, Debug)]
pub struct DataDirDump {
    /// The data directory.
    pub data: PathBuf,
    /// The groups to dump; all if empty.
    pub groups: Vec<String>,
    /// The parts to dump.
    pub wanted: Wanted,
}

/// Why a directory cannot be dumped.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// A running node holds the lock.
    #[error("{0}; stop the node first")]
    Running(StoreError),
    /// A read failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// No matching group exists.
    #[error("{} holds no group{}", data.display(), if named.is_empty() { String::new() } else { format!(" of {named:?}") })]
    Nothing {
        /// The directory.
        data: PathBuf,
        /// The requested groups that were not found.
        named: Vec<String>,
    },
}

impl DataDirDump {
    /// Dumps the directory line by line without modifying it.
    ///
    /// # Errors
    /// Fails if the directory is locked or unreadable. Corruption is reported in the output instead.
    pub fn run(
        &self,
        fs: &Arc<dyn FileSystem>,
        describe: &dyn Describe,
        emit: &mut dyn FnMut(Line) -> Result<(), StoreError>,
    ) -> Result<(), DumpError> {
        let lock = self.data.join("LOCK");
        let _held = match fs.exists(&lock)? {
            true => Some(fs.lock(&lock).map_err(DumpError::Running)?),
            false => None,
        };
        let groups = find_groups(fs.as_ref(), &self.data, &self.groups)?;
        let scratch = tempfile::tempdir().map_err(|e| StoreError::io("create", "a directory".as_ref(), e))?;
        for (name, path) in groups {
            emit(Line::new("group").with("name", name).with("path", path.display().to_string()))?;
            dump(fs, &path, scratch.path(), &self.wanted, describe, emit)?;
        }
        Ok(())
    }
}

/// Returns the names and directories of the given groups, or of all if none is given.
pub(crate) fn find_groups(
    fs: &dyn FileSystem,
    data: &Path,
    groups: &[String],
) -> Result<Vec<(String, PathBuf)>, DumpError> {
    let named = |name: &String| groups.is_empty() || groups.contains(name);
    let is_group = |path: &Path| fs.exists(&path.join("commitlog")).unwrap_or(false);
    let found: Vec<_> = fs
        .read_dir(data)?
        .into_iter()
        .filter(named)
        .map(|name| (name.clone(), data.join(name)))
        .filter(|(_, path)| is_group(path))
        .collect();
    let mut missing = groups.to_vec();
    missing.retain(|wanted| found.iter().all(|(name, _)| name != wanted));
    if found.is_empty() || !missing.is_empty() {
        return Err(DumpError::Nothing { data: data.to_path_buf(), named: missing });
    }
    Ok(found)
}

#[doc(hidden)]
#[deprecated(note = "use `DataDirDump`")]
pub type Folder = DataDirDump;
