//! Opens a checkpoint as the live state, or read-only.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::directory::{list, load_checkpoint};
use super::record::CheckpointRecord;
use super::{Backend, STATE};
use crate::fs::FileSystem;
#[cfg(feature = "rocksdb")]
use crate::state::RocksState;
use crate::state::{MEMORY_FILE, MemoryState, State, applied};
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
        #[cfg(feature = "rocksdb")]
        (Backend::Rocks, newest) => open_rocks(fs, dir, families, newest),
        #[cfg(not(feature = "rocksdb"))]
        (Backend::Rocks, _) => rocksdb_unavailable(dir),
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
        let opened = load_checkpoint(fs.as_ref(), &path, true)
            .and_then(|kept| Ok((kept.newest.record, open_read_only(fs, &path, scratch, families)?)));
        match opened {
            Ok((record, state)) => return Ok((Some((path, record, state)), problems)),
            Err(error) => problems.push(error),
        }
    }
    Ok((None, problems))
}

/// Opens a checkpoint's state read-only. RocksDB may write to `scratch`.
#[cfg_attr(not(feature = "rocksdb"), expect(unused_variables, reason = "only RocksDB needs `scratch`"))]
pub(crate) fn open_read_only(
    fs: &Arc<dyn FileSystem>,
    checkpoint: &Path,
    scratch: &Path,
    families: &'static [&'static str],
) -> Result<Arc<dyn State>, StoreError> {
    let directory = checkpoint.join(STATE);
    match fs.exists(&directory.join(MEMORY_FILE))? {
        true => Ok(Arc::new(MemoryState::load(fs.clone(), families, &directory)?)),
        #[cfg(feature = "rocksdb")]
        false => Ok(Arc::new(RocksState::open_read_only(fs.clone(), families, &directory, scratch)?)),
        #[cfg(not(feature = "rocksdb"))]
        false => rocksdb_unavailable(&directory),
    }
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
    if let Some(source) = newest.map(|newest| newest.join(STATE)) {
        // Table files are immutable and can be shared. RocksDB writes to the others.
        for name in fs.read_dir(&source)? {
            let (from, to) = (source.join(&name), live.join(&name));
            if super::list::is_table(&name) { fs.hard_link(&from, &to) } else { fs.copy(&from, &to) }?;
        }
    }
    Ok(Arc::new(RocksState::open(fs.clone(), families, &live, newest.is_none())?))
}

#[cfg(not(feature = "rocksdb"))]
fn rocksdb_unavailable(dir: &Path) -> Result<Arc<dyn State>, StoreError> {
    let error =
        std::io::Error::new(std::io::ErrorKind::Unsupported, "this program was built without RocksDB");
    Err(StoreError::io("open", dir, error))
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
