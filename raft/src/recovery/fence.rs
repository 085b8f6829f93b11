//! Stops the members that a forced recovery left out.
//!
//! A member of the recovered group names its UUID when it rejects a message of the predecessor. The sender records it in
//! `raft/fenced` and stops, so that two old members cannot form a quorum later.

use mq_store::{GroupFiles, StoreError};
use tonic::Status;

use super::lineage::are_rivals;
use super::{marker, supersedes};
use crate::context::Context;
use crate::error::IdentityMismatch;

const FILE: &str = "fenced";
/// Metadata of a rejection: the UUID of the rejecting group, which a forced recovery has separated from the sender's.
const RIVAL: &str = "raftmq-rival";
const UUID_BYTES_MAX: usize = 64;

/// Adds `own` to the rejection of a message from the group `theirs`, if the two are rivals.
pub(crate) fn attach(mut rejection: Status, own: &str, theirs: &str) -> Status {
    if are_rivals(own, theirs)
        && let Ok(value) = own.parse()
    {
        rejection.metadata_mut().insert(RIVAL, value);
    }
    rejection
}

/// Returns the UUID that [`attach`] added.
pub(crate) fn rival(rejection: &Status) -> Option<&str> {
    rejection.metadata().get(RIVAL)?.to_str().ok()
}

/// Stops this member for good if `successor` has replaced its group.
pub(crate) async fn enforce(cx: &Context, successor: &str) {
    if successor.len() > UUID_BYTES_MAX || !supersedes(successor, &cx.endpoint.local.uuid()) {
        return;
    }
    let (files, uuid) = (cx.files.clone(), successor.to_owned());
    if let Ok(Err(error)) = cx.runtime.spawn_blocking(move || marker::save(&files, FILE, &uuid)).await {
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

/// Returns the UUID of the group that has fenced this directory.
pub(crate) fn load(files: &GroupFiles) -> Result<Option<String>, StoreError> {
    marker::load(files, FILE)
}

pub(super) fn remove(files: &GroupFiles) -> Result<(), StoreError> {
    marker::remove(files, FILE)
}
