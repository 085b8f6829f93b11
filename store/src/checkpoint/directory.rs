//! Naming, listing and verification of checkpoint directories.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::list::FileList;
use super::record::CheckpointRecord;
use super::{CheckpointInfo, FILES, LIVE, PREFIX, RECORD, Retained, STATE, TMP};
use crate::fs::{FileSystem, remove_path};
use crate::state::read_all;
use crate::{EntryId, LogOffset, StoreError};

pub(super) fn with_tmp(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TMP);
    name.into()
}

/// Deletes interrupted checkpoints and the previous process's live state.
pub(super) fn remove_leftovers(fs: &dyn FileSystem, dir: &Path) -> Result<(), StoreError> {
    let names = fs.read_dir(dir)?;
    if names.iter().any(|name| name.ends_with(TMP)) {
        // The previous process may not have synced the rename.
        fs.sync_dir(dir)?;
    }
    for name in names.iter().filter(|name| *name == LIVE || name.ends_with(TMP)) {
        remove_path(fs, &dir.join(name))?;
    }
    Ok(())
}

pub(super) fn path_of(dir: &Path, applied: EntryId) -> PathBuf {
    dir.join(checkpoint_dir_name(applied))
}

pub(crate) fn checkpoint_dir_name(applied: EntryId) -> String {
    format!("{PREFIX}{:020}", applied.index.0)
}

/// Returns whether `path`, relative to the group directory, is a checkpoint record.
pub(crate) fn is_record(path: &Path) -> bool {
    path.starts_with("state")
        && path.file_name().is_some_and(|name| name == RECORD)
        && path.components().count() == 3
}

/// Returns the path, relative to the group directory, and the contents of a checkpoint's record file.
pub(crate) fn record_file(applied: EntryId, record: &CheckpointRecord) -> (PathBuf, Vec<u8>) {
    let path = Path::new("state").join(checkpoint_dir_name(applied)).join(RECORD);
    (path, record.encode(applied).to_vec())
}

/// Loads a checkpoint's record and file list. With `verify_files`, also verifies every state file.
pub(super) fn load_checkpoint(
    fs: &dyn FileSystem,
    checkpoint: &Path,
    verify_files: bool,
) -> Result<Retained, StoreError> {
    let newest = read_record(fs, checkpoint)?;
    let path = checkpoint.join(FILES);
    let list = FileList::decode(&path, &read_all(fs, &path)?, newest.applied)?;
    if verify_files {
        list.check(fs, &checkpoint.join(STATE))?;
    }
    Ok(Retained { newest, membership: Vec::new(), list: Arc::new(list) })
}

pub(super) fn corrupt_state_error(checkpoint: &Path, error: StoreError) -> StoreError {
    let checkpoint = checkpoint.to_path_buf();
    match error {
        StoreError::Corrupt { path: file, offset: _, expected, found } => {
            StoreError::StateDamaged { checkpoint, file, expected, found }
        }
        StoreError::Io { op, path: file, source } => {
            let (expected, found) = ("a readable file".to_owned(), format!("{op}: {source}"));
            StoreError::StateDamaged { checkpoint, file, expected, found }
        }
        other => other,
    }
}

/// Lists the committed checkpoints, oldest first.
pub(super) fn list(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    for name in fs.read_dir(dir)? {
        let index = name.strip_prefix(PREFIX).and_then(|digits| digits.parse().ok());
        if let Some(index) = index {
            found.push((index, dir.join(&name)));
        }
    }
    found.sort_unstable();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Reads the record and checks that it matches the directory name.
pub(super) fn read_record(fs: &dyn FileSystem, checkpoint: &Path) -> Result<CheckpointInfo, StoreError> {
    let path = checkpoint.join(RECORD);
    let bytes = read_all(fs, &path).map_err(|error| match error.is_not_found() {
        true => StoreError::corrupt(&path, 0, "a checkpoint record", "no file"),
        false => error,
    })?;
    let (applied, record) = CheckpointRecord::decode(&path, &bytes)?;
    let name = checkpoint_dir_name(applied);
    if checkpoint.file_name().is_none_or(|found| found != name.as_str()) {
        return Err(StoreError::corrupt(&path, 16, format!("the record of {}", checkpoint.display()), name));
    }
    Ok(CheckpointInfo { applied, record })
}

/// Returns the last entry of the newest intact checkpoint that ends at or before `offset`, and the later checkpoints,
/// newest first.
pub(crate) fn split_at(
    fs: &dyn FileSystem,
    dir: &Path,
    offset: LogOffset,
) -> Result<(Option<EntryId>, Vec<PathBuf>), StoreError> {
    let mut later = Vec::new();
    let all = if fs.exists(dir)? { list(fs, dir)? } else { Vec::new() };
    for path in all.into_iter().rev() {
        match load_checkpoint(fs, &path, true) {
            Ok(Retained { newest, .. }) if newest.record.log_end <= offset => {
                return Ok((Some(newest.applied), later));
            }
            _ => later.push(path),
        }
    }
    Ok((None, later))
}

/// Invalidates checkpoints in `dir`, durably and in the given order. The next start deletes their files.
pub(crate) fn discard(fs: &dyn FileSystem, dir: &Path, checkpoints: &[PathBuf]) -> Result<(), StoreError> {
    for path in checkpoints {
        remove_leftovers(fs, dir)?;
        fs.rename(path, &with_tmp(path))?;
        fs.sync_dir(dir)?;
    }
    Ok(())
}
