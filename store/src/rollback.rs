//! The operator's last resort for corruption that no member can repair: discards a stopped member's log from the corrupt
//! entry on, together with the checkpoints that include it. The next start rebuilds state and queues from the remaining log.

#[cfg(feature = "dump-command")]
pub mod command;

use std::io::IoSlice;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::commit_log::flush_marker::FlushMarker;
use crate::fs::{OpenMode, create_dir_durably};
use crate::segment::{Segment, Segments};
use crate::{
    CommitLogConfig, FileSystem, GroupFiles, LogOffset, Result, StateStore, StoreError, checkpoint,
    commit_log,
};

const COPY_BYTES: usize = 1 << 20;

/// Why a log cannot be rolled back.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RollbackError {
    /// The directory cannot be read, or has a fault that a rollback does not remove.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Neither recovery nor an earlier read has found corruption.
    #[error(
        "found no corrupt entry that needs this command; start the node, and use mqadmin acceptDataLoss if it waits"
    )]
    NotCorrupt,
    /// The state before the corrupt entry cannot be rebuilt.
    #[error(
        "the state before the corrupt entry at log offset {0} cannot be rebuilt: no checkpoint is that old and the start \
         of the log is deleted or corrupt; replace this member or restore a backup"
    )]
    NoEarlierState(LogOffset),
}

/// A rollback that has been checked and not yet applied.
#[derive(Debug)]
pub struct Rollback {
    files: GroupFiles,
    segments: Segments,
    offset: LogOffset,
    /// The checkpoints to remove, newest first.
    checkpoints: Vec<PathBuf>,
}

impl Rollback {
    /// Finds where to truncate the log of the group in `dir`, without changing it. The caller holds the
    /// [`DataLock`](crate::DataLock).
    pub fn plan(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<Self, RollbackError> {
        let files = GroupFiles::open(Arc::clone(&fs), dir)?;
        // The files of an interrupted truncation or snapshot install are not a log until a start has finished it.
        let meta = files.meta().filter(|meta| meta.intent.is_none()).ok_or(RollbackError::NotCorrupt)?;
        let config = CommitLogConfig::for_group(&meta);
        let segments = Segments::open(Arc::clone(&fs), dir.join("commitlog"), &config, meta.physical_start)?;
        let state = dir.join("state");
        let covered = StateStore::covered_log(&*fs, &state)?;
        let offset = commit_log::inspect(&files, &config, &segments, covered)?
            // The last range loses the least. An earlier one need not keep the group from running.
            .or_else(|| Some(meta.damage.last()?.offset))
            .ok_or(RollbackError::NotCorrupt)?;
        let (base, checkpoints) = checkpoint::split_at(&*fs, &state, offset)?;
        // The first entry is the initial membership.
        if offset == LogOffset(0) || base < files.purged() {
            return Err(RollbackError::NoEarlierState(offset));
        }
        Ok(Self { files, segments, offset, checkpoints })
    }

    /// Returns the offset of the first entry that is discarded.
    #[must_use]
    pub fn offset(&self) -> LogOffset {
        self.offset
    }

    /// Discards the entries and returns the directory that keeps the original segments. After a crash at any step the member
    /// still reports the corruption or the lost entries, and the operator repeats the override.
    pub fn apply(self) -> Result<PathBuf> {
        let Self { files, segments, offset, checkpoints } = self;
        let (fs, segment_size) = (files.fs(), files.meta().unwrap_or_default().segment_size);
        let saved = files.quarantine_path(offset)?;
        create_dir_durably(&**fs, &saved)?;
        for segment in segments.all().iter().filter(|segment| segment.base.0 + segment_size > offset.0) {
            fs.hard_link(segment.file.path(), &saved.join(format!("{:020}", segment.base.0)))?;
        }
        fs.sync_dir(&saved)?;
        // Copied before anything is removed, because it can fail for lack of space.
        let shortened = saved.join("shortened.tmp");
        let last = segments.containing(offset).filter(|segment| segment.base < offset);
        if let Some(last) = &last {
            copy_prefix(&**fs, last, offset, &shortened)?;
        }
        files.save_accepted_loss(files.vote().map_or(0, |vote| vote.term))?;
        checkpoint::discard(&**fs, &files.dir().join("state"), &checkpoints)?;
        // Before the truncation: a later repair of these ranges would overwrite new entries.
        files.update_meta(|meta| meta.damage.retain(|range| range.end() <= offset))?;
        segments.remove_from(offset)?;
        if let Some(last) = &last {
            fs.rename(&shortened, last.file.path())?;
            segments.sync_dir()?;
        }
        FlushMarker::open(&files)?.0.reset(None)?;
        files.update_meta(|meta| meta.lost_tail = None)?;
        Ok(saved)
    }
}

/// Copies the part of `segment` before `end` to a new file, durably.
fn copy_prefix(fs: &dyn FileSystem, segment: &Segment, end: LogOffset, to: &Path) -> Result<()> {
    let file = fs.open(to, OpenMode::CreateNew)?;
    for at in (segment.base.0..end.0).step_by(COPY_BYTES) {
        let mut bytes = vec![0; (end.0 - at).min(COPY_BYTES as u64) as usize];
        segment.read_at(&mut bytes, LogOffset(at))?;
        file.write_at(&[IoSlice::new(&bytes)], at - segment.base.0)?;
    }
    file.sync_all()
}

/// Checks that this user owns the directory. Files of another user would keep the server from starting.
#[doc(hidden)]
pub fn check_owner(data: &Path) -> Result<(), String> {
    let owner = data.metadata().map_err(|error| format!("{}: {error}", data.display()))?.uid();
    match rustix::process::geteuid().as_raw() {
        user if user == owner => Ok(()),
        user => Err(format!(
            "{} belongs to user {owner}, not {user}; run this command as its owner",
            data.display()
        )),
    }
}
