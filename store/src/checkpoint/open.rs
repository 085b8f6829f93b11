//! Opens a checkpoint as the live state, or read-only.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::directory::{list, load_checkpoint};
use super::record::CheckpointRecord;
use super::{Backend, STATE};
use crate::fs::FileSystem;
use crate::state::{MemoryState, State, applied};
use crate::{EntryId, StoreError};

pub(super) fn open_state(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    families: &'static [&'static str],
    backend: Backend,
    newest: Option<&Path>,
) -> Result<Arc<dyn State>, StoreError> {
    match (backend, newest) {
        (Backend::Memory, None) => Ok(Arc::new(MemoryState::new(fs.clone(), families))),
        (Backend::Memory, Some(newest)) => {
            Ok(Arc::new(MemoryState::load(fs.clone(), families, &newest.join(STATE))?))
        }
        (Backend::Rocks, newest) => open_rocks(fs, dir, families, newest),
    }
}

/// Opens the newest intact checkpoint read-only, and returns the errors of newer ones. RocksDB may write to
/// `scratch`.
#[expect(clippy::type_complexity, reason = "path, record and state of one checkpoint")]
pub(crate) fn for_dump(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    scratch: &Path,
    families: &'static [&'static str],
) -> Result<(Option<(PathBuf, CheckpointRecord, Arc<dyn State>)>, Vec<StoreError>), StoreError> {
    let mut problems = Vec::new();
    if !fs.exists(dir)? {
        return Ok((None, problems));
    }
    for path in list(fs.as_ref(), dir)?.into_iter().rev() {
        let opened = load_checkpoint(fs.as_ref(), &path, true).and_then(|kept| {
            let directory = path.join(STATE);
            let state: Arc<dyn State> = if fs.exists(&directory.join(crate::state::MEMORY_FILE))? {
                Arc::new(MemoryState::load(fs.clone(), families, &directory)?)
            } else {
                open_rocks_read_only(fs, &directory, families, scratch)?
            };
            Ok((kept.newest.record, state))
        });
        match opened {
            Ok((record, state)) => return Ok((Some((path, record, state)), problems)),
            Err(error) => problems.push(error),
        }
    }
    Ok((None, problems))
}

#[cfg(feature = "rocksdb")]
fn open_rocks_read_only(
    fs: &Arc<dyn FileSystem>,
    directory: &Path,
    families: &'static [&'static str],
    scratch: &Path,
) -> Result<Arc<dyn State>, StoreError> {
    Ok(Arc::new(crate::state::RocksState::open_read_only(fs.clone(), families, directory, scratch)?))
}

#[cfg(not(feature = "rocksdb"))]
fn open_rocks_read_only(
    _fs: &Arc<dyn FileSystem>,
    directory: &Path,
    _families: &'static [&'static str],
    _scratch: &Path,
) -> Result<Arc<dyn State>, StoreError> {
    let error =
        std::io::Error::new(std::io::ErrorKind::Unsupported, "this program was built without RocksDB");
    Err(StoreError::io("open", directory, error))
}

#[cfg(feature = "rocksdb")]
fn open_rocks(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    families: &'static [&'static str],
    newest: Option<&Path>,
) -> Result<Arc<dyn State>, StoreError> {
    let live = dir.join(super::LIVE);
    fs.create_dir_all(&live)?;
    if let Some(newest) = newest {
        clone_dir(fs.as_ref(), &newest.join(STATE), &live)?;
    }
    Ok(Arc::new(crate::state::RocksState::open(fs.clone(), families, &live, newest.is_none())?))
}

#[cfg(not(feature = "rocksdb"))]
fn open_rocks(
    _fs: &Arc<dyn FileSystem>,
    dir: &Path,
    _families: &'static [&'static str],
    _newest: Option<&Path>,
) -> Result<Arc<dyn State>, StoreError> {
    let error =
        std::io::Error::new(std::io::ErrorKind::Unsupported, "this program was built without RocksDB");
    Err(StoreError::io("open", dir, error))
}

/// Links table and blob files, which never change, and copies the rest, which the opened RocksDB writes to.
#[cfg(feature = "rocksdb")]
fn clone_dir(fs: &dyn FileSystem, from: &Path, to: &Path) -> Result<(), StoreError> {
    for name in fs.read_dir(from)? {
        let (from, to) = (from.join(&name), to.join(&name));
        match Path::new(&name).extension().and_then(|ext| ext.to_str()) {
            Some("sst" | "blob") => fs.hard_link(&from, &to)?,
            _ => fs.copy(&from, &to)?,
        }
    }
    Ok(())
}

/// Checks that the state's applied entry matches the checkpoint record.
pub(super) fn check_applied(
    state: &dyn State,
    checkpoint: &Path,
    recorded: EntryId,
) -> Result<(), StoreError> {
    let actual = applied(state)?;
    if actual == Some(recorded) {
        return Ok(());
    }
    let (checkpoint, file) = (checkpoint.to_path_buf(), checkpoint.join(STATE));
    let (expected, found) = (format!("the state after {recorded}"), format!("{actual:?}"));
    Err(StoreError::StateDamaged { checkpoint, file, expected, found })
}
