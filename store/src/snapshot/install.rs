//! Atomic snapshot installation, using an intent that recovery rolls forward.
//!
//! ```text
//!  <group>/commitlog       <group>/commitlog.new       complete, everything in it synced
//!  <group>/consumequeue    <group>/consumequeue.new    (neither: a group without queues)
//!  <group>/state           <group>/state.new
//!  <group>/kept            <group>/kept.new            (only if the snapshot has kept files)
//!
//!  X.old removed ──► intent synced ──► per directory: X → X.old, synced, X.new → X, synced ──► meta synced, without intent
//!  ──► X.old removed
//! ```
//!
//! Invariant: the group is unchanged until the intent is synced. After that, recovery repeats the same steps,
//! each of which can tell from the names whether it is done. All names share one parent, so each rename
//! changes one directory.
//!
//! The vote is preserved. The leader's vote must be saved first, because the checkpoint record contains a
//! vote. Any retained log tail after the snapshot is hard-linked into the staged log.

use std::path::PathBuf;

use crate::error::Result;
use crate::group_files::{GroupFiles, GroupMeta, Intent};
use crate::kept::DIR as KEPT;
use crate::{EntryId, LogOffset, StoreError};

/// Directories of a group that a snapshot replaces as a whole.
const DIRS: [&str; 4] = ["commitlog", "consumequeue", "state", KEPT];
/// Absent in a group without queues.
const QUEUES: &str = "consumequeue";
/// Suffix of a staged directory.
pub(super) const STAGED: &str = ".new";

/// The log boundaries of a staged snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Install {
    /// S: the last entry that the staged state holds.
    pub snapshot: EntryId,
    /// Where the oldest staged segment begins.
    pub physical_start: LogOffset,
    /// prev_crc of the frame there.
    pub chain_start: u32,
}

/// The current, staged and replaced paths of a directory.
struct Paths {
    current: PathBuf,
    new: PathBuf,
    old: PathBuf,
}

fn paths(files: &GroupFiles, name: &str) -> Paths {
    let with_suffix = |ending: &str| files.dir().join(format!("{name}{ending}"));
    Paths { current: with_suffix(""), new: with_suffix(STAGED), old: with_suffix(".old") }
}

/// Durably replaces the log, queues and state of a closed group with the staged ones.
///
/// # Errors
/// Changes nothing if the snapshot precedes the purged entry, a directory is not staged or another intent is
/// open. After an I/O error, [`finish_install`] completes the install if the intent was written.
pub fn install(files: &GroupFiles, install: Install) -> Result<()> {
    let _guard = files.lock_files();
    check(files, &files.meta().unwrap_or_default(), install)?;
    remove_replaced(files)?;
    files.update_meta(|meta| meta.intent = Some(Intent::Install(install)))?;
    finish(files)
}

/// Completes an interrupted install and deletes the replaced directories. Must run before anything else in
/// the group is opened; [`CommitLog::open`](crate::CommitLog::open) also calls it.
///
/// # Errors
/// Fails on an I/O error, or if a directory exists neither staged nor installed.
pub fn finish_install(files: &GroupFiles) -> Result<()> {
    let _guard = files.lock_files();
    finish(files)
}

fn finish(files: &GroupFiles) -> Result<()> {
    if let Some(Intent::Install(install)) = files.meta().and_then(|meta| meta.intent) {
        for name in DIRS {
            swap(files, name)?;
        }
        files.update_meta(|meta| {
            let later = meta.purged.filter(|purged| purged.index > install.snapshot.index);
            meta.purged = later.or(Some(install.snapshot));
            meta.physical_start = install.physical_start;
            meta.chain_start = install.chain_start;
            // The corrupt ranges were in the old files.
            meta.damage = Vec::new();
            meta.intent = None;
        })?;
        tracing::info!(snapshot = %install.snapshot, dir = %files.dir().display(), "snapshot installed");
    } else {
        // Directories staged without an intent are discarded, and the transfer restarts.
        remove_all(files, |paths| paths.new)?;
    }
    remove_replaced(files)
}

fn check(files: &GroupFiles, meta: &GroupMeta, install: Install) -> Result<()> {
    if let Some(intent) = meta.intent {
        return Err(StoreError::corrupt(&files.meta_path(), 0, "no open intent", format!("{intent:?}")));
    }
    if let Some(purged) = meta.purged.filter(|purged| purged.index > install.snapshot.index) {
        let (what, limit) =
            ("index of the purged entry, which a snapshot must cover,", install.snapshot.index.0);
        return Err(StoreError::Limit { what, value: purged.index.0, limit });
    }
    if install.physical_start.0.checked_rem(meta.segment_size) != Some(0) {
        let (what, value) = ("physical start, a multiple of the segment size,", install.physical_start.0);
        return Err(StoreError::Limit { what, value, limit: meta.segment_size });
    }
    let fs = files.fs();
    for name in DIRS {
        let Paths { current, new, old: _ } = paths(files, name);
        let needed = name != KEPT && (name != QUEUES || fs.exists(&current)?);
        if needed && !fs.exists(&new)? {
            return Err(StoreError::corrupt(&new, 0, "a staged directory", "none"));
        }
    }
    Ok(())
}

fn swap(files: &GroupFiles, name: &str) -> Result<()> {
    let (fs, Paths { current, new, old }) = (files.fs(), paths(files, name));
    if fs.exists(&new)? {
        if fs.exists(&current)? {
            fs.rename(&current, &old)?;
            fs.sync_dir(files.dir())?;
        }
        fs.rename(&new, &current)?;
    } else if ![QUEUES, KEPT].contains(&name) && !fs.exists(&current)? {
        return Err(StoreError::corrupt(&current, 0, "an installed or staged directory", "none"));
    }
    // Sync even without a rename: a crashed process may have left one unsynced.
    fs.sync_dir(files.dir())
}

fn remove_replaced(files: &GroupFiles) -> Result<()> {
    remove_all(files, |paths| paths.old)
}

fn remove_all(files: &GroupFiles, select: impl Fn(Paths) -> PathBuf) -> Result<()> {
    let fs = files.fs();
    let mut removed = false;
    for name in DIRS {
        let path = select(paths(files, name));
        if fs.exists(&path)? {
            fs.remove_dir_all(&path)?;
            removed = true;
        }
    }
    if removed { fs.sync_dir(files.dir()) } else { Ok(()) }
}
