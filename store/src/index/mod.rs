//! The message index, which maps keys to log offsets. Built in the background from the log, and rebuilt if
//! lost.
//!
//! ```text
//! <group>/index/<segment>              one file for each segment of the CommitLog that gets no more frames
//! <group>/index/<segment>-<from>.run   sorted runs of the newest segment; merged into one file when it is sealed
//! ```
//!
//! See [`file`] for the format. `<segment>` and `<from>` are 20-digit log offsets.
//!
//! A thread follows the applied log, extracts keys with [`IndexKeys`], buffers them and writes sorted runs.
//! Indexed entries are committed, so they are never rolled back.
//!
//! Invariants:
//! - All of the log up to [`Index::covered`] is indexed. A lookup waits for the applied offset, so it misses
//!   nothing.
//! - Each file's header holds the chain value of its last frame, which ties it to the log.
//! - Blocks are verified on read. On corruption, lookups wait while the segment's index is rebuilt.
//! - Files get their final name only when complete and synced.

pub(crate) mod file;
mod follow;
mod segments;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::commit_log::{CommitLog, PlacedEntry};
use crate::fs::{FileSystem, create_dir_durably};
use crate::{LogOffset, StoreError};

use segments::{Segments, Source};

/// The index entry for one key of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexEntry {
    /// Hash of topic and key, see [`key_hash`].
    pub hash: u64,
    /// Where the item's body begins: a multiple of 8.
    pub offset: LogOffset,
    /// When it was stored, seconds since 1970.
    pub seconds: u32,
}

/// Finds the keys of the messages in a frame.
pub trait IndexKeys: Send + Sync + std::fmt::Debug {
    /// Adds one entry for each key of each message of the frame, in the order of the messages.
    fn keys(&self, frame: &PlacedEntry, found: &mut Vec<IndexEntry>) -> Result<(), StoreError>;
}

/// Returns the FNV-1a hash of the topic id (little-endian) and the key. It is persisted and must not change.
#[must_use]
pub fn key_hash(topic_id: u32, key: &str) -> u64 {
    let bytes = topic_id.to_le_bytes().into_iter().chain(key.bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Bounds of an [`Index`].
#[derive(Clone, Copy, Debug)]
pub struct IndexConfig {
    /// Entries buffered before they are written as a run; 24 bytes each.
    pub entries: usize,
    /// Maximum log bytes not yet in a run, which a restart must rescan.
    pub log_bytes: u64,
}

impl Default for IndexConfig {
    fn default() -> Self {
        Self { entries: 64 * 1024, log_bytes: 64 << 20 }
    }
}

/// Backoff after a failure.
const RETRY: Duration = Duration::from_secs(5);

pub(crate) struct Shared {
    pub fs: Arc<dyn FileSystem>,
    pub dir: PathBuf,
    pub log: CommitLog,
    pub segment_size: u64,
    pub config: IndexConfig,
    pub keys: Arc<dyn IndexKeys>,
    pub progress: Mutex<Progress>,
    /// Signaled when `progress` changes.
    pub changed: Condvar,
    pub segments: Mutex<Segments>,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// End of the applied log.
    pub applied: LogOffset,
    /// End of the indexed log.
    pub covered: LogOffset,
    /// Segments below are not indexed.
    pub floor: LogOffset,
    pub closed: bool,
    /// Whether the thread waits for new entries without a timeout.
    pub idle: bool,
    /// The error currently stalling the index.
    pub failed: Option<StoreError>,
}

/// The index of a group. Clones share it; [`Index::close`] stops its thread.
#[derive(Clone)]
pub struct Index {
    shared: Arc<Shared>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl std::fmt::Debug for Index {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Index").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

impl Index {
    /// Opens the index in `dir` and starts indexing up to `applied`. Deletes files that do not match the log.
    pub fn open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        log: CommitLog,
        (segment_size, applied): (u64, LogOffset),
        config: IndexConfig,
        keys: Arc<dyn IndexKeys>,
    ) -> Result<Self, StoreError> {
        create_dir_durably(fs.as_ref(), dir)?;
        let progress = Progress { applied, ..Progress::default() };
        let shared = Arc::new(Shared {
            fs,
            dir: dir.to_path_buf(),
            log,
            segment_size,
            config,
            keys,
            progress: Mutex::new(progress),
            changed: Condvar::new(),
            segments: Mutex::default(),
        });
        let following = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("index".to_owned())
            .spawn(move || follow::run(&following))
            .map_err(|error| StoreError::io("start thread for", dir, error))?;
        Ok(Self { shared, thread: Arc::new(Mutex::new(Some(thread))) })
    }

    /// Advances the applied offset. Never blocks on I/O.
    pub fn follow(&self, applied: LogOffset) {
        let mut progress = self.shared.progress.lock();
        if applied > progress.applied {
            progress.applied = applied;
            if progress.idle {
                self.shared.changed.notify_all();
            }
        }
    }

    /// Returns the last applied offset passed to the index.
    #[must_use]
    pub fn applied(&self) -> LogOffset {
        self.shared.progress.lock().applied
    }

    /// Returns the offset up to which the log is indexed.
    #[must_use]
    pub fn covered(&self) -> LogOffset {
        self.shared.progress.lock().covered
    }

    /// Returns the bytes of log that are applied and not yet indexed.
    #[must_use]
    pub fn lag(&self) -> u64 {
        let progress = self.shared.progress.lock();
        progress.applied.0.saturating_sub(progress.covered.0.max(progress.floor.0))
    }

    /// Returns the error after which the index waits for its next attempt, if it does.
    #[doc(hidden)]
    #[must_use]
    pub fn failure(&self) -> Option<StoreError> {
        self.shared.progress.lock().failed.clone()
    }

    /// Visits the offsets of applied messages with `hash` stored within `seconds`, newest first, until
    /// `visit` returns false. Different keys may share a hash. Fails with [`StoreError::NotIndexed`] if the
    /// index has not caught up by `deadline`.
    pub fn find(
        &self,
        hash: u64,
        (first, last): (u32, u32),
        deadline: Instant,
        visit: &mut dyn FnMut(LogOffset) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let applied = self.shared.progress.lock().applied;
        // A retry after corruption skips the offsets already visited.
        let mut below = LogOffset(u64::MAX);
        loop {
            let sources = self.sources(applied, deadline)?;
            match self.find_in(&sources, hash, &(first..=last), &mut below, visit) {
                Ok(()) => return Ok(()),
                Err(LookupError::Failed(error)) => return Err(error),
                Err(LookupError::Corrupt(segment, error)) => {
                    tracing::warn!(%error, %segment, "index is corrupt; rebuilding it for this segment");
                    let mut progress = self.shared.progress.lock();
                    if self.shared.segments.lock().still_has(segment, &sources) {
                        progress.covered = progress.covered.min(segment);
                        self.shared.segments.lock().mark_for_rebuild(segment);
                    }
                    self.shared.changed.notify_all();
                }
            }
        }
    }

    fn find_in(
        &self,
        sources: &[Source],
        hash: u64,
        seconds: &RangeInclusive<u32>,
        below: &mut LogOffset,
        visit: &mut dyn FnMut(LogOffset) -> Result<bool, StoreError>,
    ) -> Result<(), LookupError> {
        for source in sources.iter().rev() {
            let offsets = source.offsets(self.shared.fs.as_ref(), hash, seconds);
            let offsets = offsets.map_err(|error| LookupError::Corrupt(source.segment(), error))?;
            for offset in offsets.into_iter().rev().filter(|offset| offset < below).collect::<Vec<_>>() {
                *below = offset;
                if !visit(offset).map_err(LookupError::Failed)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Waits until the index covers `applied`, and returns the sources to search.
    fn sources(&self, applied: LogOffset, deadline: Instant) -> Result<Vec<Source>, StoreError> {
        let mut progress = self.shared.progress.lock();
        if progress.covered < applied {
            self.shared.changed.notify_all();
        }
        loop {
            if progress.covered >= applied && !progress.closed {
                return Ok(self.shared.segments.lock().sources());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if progress.closed || left.is_zero() || progress.failed.is_some() {
                let error = progress.failed.as_ref().map_or_else(String::new, |error| format!(": {error}"));
                return Err(StoreError::NotIndexed { from: progress.covered, to: applied, why: error });
            }
            self.shared.changed.wait_for(&mut progress, left);
        }
    }

    /// Deletes the index of segments that end at or before `floor`.
    pub fn drop_below(&self, floor: LogOffset) {
        let mut progress = self.shared.progress.lock();
        progress.floor = progress.floor.max(LogOffset(floor.0 - floor.0 % self.shared.segment_size));
        self.shared.changed.notify_all();
    }

    /// Stops and joins the thread. Later lookups fail.
    pub fn close(&self) {
        {
            let mut progress = self.shared.progress.lock();
            progress.closed = true;
            self.shared.changed.notify_all();
        }
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the index thread panicked");
        }
    }
}

enum LookupError {
    /// An index file is corrupt.
    Corrupt(LogOffset, StoreError),
    Failed(StoreError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_hash_is_stable() {
        assert_eq!(key_hash(0, ""), 0x4d25_767f_9dce_13f5);
        assert_ne!(key_hash(1, "Aa"), key_hash(1, "BB"), "these collide in Java's hash");
        assert_ne!(key_hash(1, "k"), key_hash(2, "k"));
    }
}
