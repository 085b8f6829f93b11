//! Stops the members that a forced recovery left out.
//!
//! A member of the recovered group names its UUID when it rejects a message of the predecessor. The sender records it in
//! `raft/fenced` and stops, so that two old members cannot form a quorum later.

use std::io::IoSlice;
use std::path::PathBuf;

use mq_store::fs::OpenMode;
use mq_store::{GroupFiles, StoreError};
use tonic::Status;

use super::supersedes;
use crate::context::Context;
use crate::error::IdentityMismatch;

/// Metadata of a rejection: the UUID of the group that has replaced the sender's.
const SUCCESSOR: &str = "raftmq-successor";
const UUID_BYTES_MAX: usize = 64;

/// Adds the fence to the rejection of a message from the group `theirs`, if `own` has replaced it.
pub(crate) fn attach(mut rejection: Status, own: &str, theirs: &str) -> Status {
    if supersedes(own, theirs)
        && let Ok(value) = own.parse()
    {
        rejection.metadata_mut().insert(SUCCESSOR, value);
    }
    rejection
}

/// Returns the UUID that [`attach`] added.
pub(crate) fn successor(rejection: &Status) -> Option<&str> {
    rejection.metadata().get(SUCCESSOR)?.to_str().ok()
}

/// Stops this member for good if `successor` has replaced its group.
pub(crate) async fn enforce(cx: &Context, successor: &str) {
    if successor.len() > UUID_BYTES_MAX || !supersedes(successor, &cx.endpoint.local.uuid()) {
        return;
    }
    let (files, uuid) = (cx.files.clone(), successor.to_owned());
    if let Ok(Err(error)) = cx.runtime.spawn_blocking(move || save(&files, &uuid)).await {
        tracing::error!(group = %cx.config.group, %error, "failed to record the fence");
    }
    cx.fatal.raise_identity(error(&cx.files, successor));
}

/// Describes a fenced directory.
pub(crate) fn error(files: &GroupFiles, successor: &str) -> IdentityMismatch {
    let dir = files.dir().display();
    IdentityMismatch {
        place: format!("{dir} was fenced by a forced recovery (move it away and start with `join`)"),
        what: "group UUID",
        expected: successor.to_owned(),
        found: files.meta().unwrap_or_default().group_uuid,
    }
}

fn path(files: &GroupFiles) -> PathBuf {
    files.dir().join("raft").join("fenced")
}

fn save(files: &GroupFiles, successor: &str) -> Result<(), StoreError> {
    let (fs, path) = (files.fs(), path(files));
    let _lock = SAVING.lock();
    let temporary = path.with_extension("tmp");
    let file = fs.open(&temporary, OpenMode::Create)?;
    file.set_len(0)?;
    file.write_at(&[IoSlice::new(successor.as_bytes())], 0)?;
    file.sync_all()?;
    fs.rename(&temporary, &path)?;
    fs.sync_dir(&files.dir().join("raft"))
}

/// Several peers may report the fence at once.
static SAVING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Returns the UUID of the group that has fenced this directory.
pub(crate) fn load(files: &GroupFiles) -> Result<Option<String>, StoreError> {
    let (fs, path) = (files.fs(), path(files));
    if !fs.exists(&path)? {
        return Ok(None);
    }
    let mut bytes = [0; UUID_BYTES_MAX];
    let read = fs.open(&path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
    Ok(Some(String::from_utf8_lossy(&bytes[..read]).into_owned()))
}

pub(super) fn remove(files: &GroupFiles) -> Result<(), StoreError> {
    if files.fs().exists(&path(files))? {
        files.fs().remove_file(&path(files))?;
        files.fs().sync_dir(&files.dir().join("raft"))?;
    }
    Ok(())
}
