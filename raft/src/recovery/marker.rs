//! Small text files that record the state of a recovery.

use std::path::{Path, PathBuf};

use mq_store::fs::{OpenMode, replace_file};
use mq_store::{FileSystem, GroupFiles, StoreError};

const BYTES_MAX: usize = 64 << 10;

/// Several peers may report a fence at once.
static SAVING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

fn dir(files: &GroupFiles) -> PathBuf {
    files.dir().join("raft")
}

/// Replaces a group's marker atomically.
pub(super) fn save(files: &GroupFiles, name: &str, text: &str) -> Result<(), StoreError> {
    let _lock = SAVING.lock();
    replace_file(&**files.fs(), &dir(files).join(name), text.as_bytes())
}

pub(super) fn load(files: &GroupFiles, name: &str) -> Result<Option<String>, StoreError> {
    read(&**files.fs(), &dir(files).join(name))
}

pub(super) fn remove(files: &GroupFiles, name: &str) -> Result<(), StoreError> {
    let (fs, path) = (files.fs(), dir(files).join(name));
    if fs.exists(&path)? {
        fs.remove_file(&path)?;
        fs.sync_dir(&dir(files))?;
    }
    Ok(())
}

/// Returns the text of a file, if it exists.
pub(crate) fn read(fs: &dyn FileSystem, path: &Path) -> Result<Option<String>, StoreError> {
    if !fs.exists(path)? {
        return Ok(None);
    }
    let mut bytes = vec![0; BYTES_MAX];
    let read = fs.open(path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
    Ok(Some(String::from_utf8_lossy(&bytes[..read]).into_owned()))
}
