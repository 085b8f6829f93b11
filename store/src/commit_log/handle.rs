//! The handle of an open log.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::WRITE_BATCH_MAX;
use super::entry::{AppendEntry, CommitLogConfig, Covered, FlushCallback, PlacedEntry, RecoveryReport};
use super::recover::{Recovered, recover};
use super::sync_times::SyncTimes;
use super::tail::{Tail, Work};
use super::watermark::{FlushedWatermark, Watermark};
use crate::error::Result;
use crate::flush::Writer;
use crate::group_files::{GroupFiles, VoteRecord};
use crate::log_index::SEGMENT_SIZE_MAX;
use crate::segment::Segments;
use crate::{EntryId, LogIndex, LogOffset, StoreError};

/// State shared by the handles, the writer and readers.
pub(crate) struct Shared {
    pub(crate) config: CommitLogConfig,
    pub(crate) files: Arc<GroupFiles>,
    pub(crate) segments: Segments,
    pub(crate) tail: Mutex<Tail>,
    /// Signaled when a job is queued or the log is stopping.
    pub(crate) work: Condvar,
    pub(crate) watermark: Arc<Watermark>,
    pub(crate) sync_times: Mutex<SyncTimes>,
    /// Where the oldest segment begins.
    pub(super) physical_start: std::sync::atomic::AtomicU64,
    /// Serializes segment deletion.
    pub(super) deletion_lock: Mutex<()>,
    /// Whether segments are deleted without pauses.
    pub(super) needs_space: std::sync::atomic::AtomicBool,
    /// Serializes recording of corrupt ranges.
    pub(super) corruption_lock: Mutex<()>,
    pub(super) on_corruption: Mutex<Option<super::corruption::CorruptionCallback>>,
    /// Whether the last appended frames came from another member.
    #[cfg(feature = "seeded-bugs")]
    pub(crate) following: std::sync::atomic::AtomicBool,
    /// Injected bug: acknowledge appends before fdatasync, to show that the tests catch it.
    #[cfg(any(test, feature = "testkit"))]
    pub(crate) report_before_sync: std::sync::atomic::AtomicBool,
}

/// Stops the writer with the last handle.
struct Handle {
    shared: Arc<Shared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl Handle {
    fn stop(&self) {
        {
            let mut tail = self.shared.tail.lock();
            tail.stopping = true;
            self.shared.work.notify_all();
        }
        let Some(writer) = self.writer.lock().take() else { return };
        // A callback may own the last handle: the writer cannot wait for itself.
        if writer.thread().id() != std::thread::current().id() && writer.join().is_err() {
            tracing::error!("the log writer panicked");
        }
        // Wait for a running segment deletion; later ones are rejected. The caller now owns the files.
        drop(self.shared.deletion_lock.lock());
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.stop();
    }
}

/// An open CommitLog. Clones share it; the writer ends with the last of them.
#[derive(Clone)]
pub struct CommitLog {
    handle: Arc<Handle>,
}

impl std::fmt::Debug for CommitLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommitLog").field("dir", &self.shared().segments.dir()).finish_non_exhaustive()
    }
}

impl CommitLog {
    /// Opens and recovers the log. Every recovered entry is durable on return. Bodies up to `checkpointed`
    /// are not verified again, and a log that ends before it is corrupt.
    ///
    /// Creates the meta record from `config` if there is none (see [`GroupFiles::save_meta`]); otherwise they
    /// must match.
    pub fn open(
        files: Arc<GroupFiles>,
        config: CommitLogConfig,
        checkpointed: Option<EntryId>,
    ) -> Result<(Self, RecoveryReport)> {
        Self::open_covered(files, config, checkpointed.map(Covered::from))
    }

    /// Like [`Self::open`], with the log end and chain value from the newest checkpoint record.
    pub fn open_covered(
        files: Arc<GroupFiles>,
        config: CommitLogConfig,
        covered: Option<Covered>,
    ) -> Result<(Self, RecoveryReport)> {
        validate_config(&config)?;
        check_group_constants(&files, &config)?;
        let Recovered { segments, tail, marker, batch, unsealed, report } =
            recover(&files, &config, covered)?;
        let flushed = tail.last().or(tail.purged);
        let physical_start = files.meta().unwrap_or_default().physical_start.0;
        let shared = Arc::new(Shared {
            config,
            files,
            segments,
            tail: Mutex::new(tail),
            work: Condvar::new(),
            watermark: Arc::new(Watermark::new(flushed)),
            sync_times: Mutex::default(),
            physical_start: std::sync::atomic::AtomicU64::new(physical_start),
            deletion_lock: Mutex::new(()),
            needs_space: false.into(),
            corruption_lock: Mutex::new(()),
            on_corruption: Mutex::new(None),
            #[cfg(feature = "seeded-bugs")]
            following: false.into(),
            #[cfg(any(test, feature = "testkit"))]
            report_before_sync: std::sync::atomic::AtomicBool::new(false),
        });
        let sealer = super::sealed::Sealer::start(&shared, unsealed)?;
        let writer = Writer::new(Arc::clone(&shared), batch, sealer, marker);
        let writer = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || writer.run())
            .map_err(|e| StoreError::io("start thread for", shared.segments.dir(), e))?;
        let handle = Handle { shared, writer: Mutex::new(Some(writer)) };
        Ok((Self { handle: Arc::new(handle) }, report))
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// Appends entries without waiting for the disk. They are readable on return, and `done` is called once
    /// they are durable. On error nothing is appended and `done` is not called. An empty append acts as a
    /// flush barrier.
    ///
    /// The write queue is unbounded: callers apply backpressure using [`Self::unflushed_bytes`].
    pub fn append(&self, entries: Vec<AppendEntry>, done: FlushCallback) -> Result<()> {
        let shared = self.shared();
        let mut tail = shared.tail.lock();
        if let Some(error) = tail.rejection() {
            return Err(error);
        }
        if entries.is_empty() {
            tail.enqueue(Work::Barrier, done);
        } else {
            #[cfg(feature = "seeded-bugs")]
            shared.following.store(
                entries.iter().any(|entry| entry.expected_head_crc.is_some()),
                std::sync::atomic::Ordering::Relaxed,
            );
            tail.append(&shared.config, entries, done)?;
        }
        shared.work.notify_one();
        Ok(())
    }

    /// Saves the vote, in order with appends, and calls `done` once it is durable.
    pub fn save_vote(&self, vote: VoteRecord, done: FlushCallback) {
        self.enqueue(done, |_| Ok(Work::Vote(vote)));
    }

    /// Removes all entries after `last`, or all unpurged entries for `None`. Memory and the flushed watermark
    /// are updated on return; `done` is called once the truncation is durable. Fails if it would remove a
    /// checkpointed entry.
    pub fn truncate_after(&self, last: Option<LogIndex>, done: FlushCallback) {
        self.enqueue(done, |tail| self.truncate(tail, last));
    }

    /// Records that a checkpoint covers entries up to `upto`, which forbids truncating them. Never decreases.
    pub fn checkpointed(&self, upto: LogIndex) {
        let mut tail = self.shared().tail.lock();
        tail.checkpointed = tail.checkpointed.max(Some(upto));
    }

    /// Purges entries up to `upto` from the Raft log and calls `done` once that is durable. They stay
    /// readable by physical offset. If `upto` is past the end, the log continues after it.
    pub fn purge(&self, upto: EntryId, done: FlushCallback) {
        self.enqueue(done, |tail| {
            tail.purge(upto);
            Ok(Work::Purge(upto))
        });
    }

    fn enqueue(&self, done: FlushCallback, build: impl FnOnce(&mut Tail) -> Result<Work>) {
        let shared = self.shared();
        let mut tail = shared.tail.lock();
        let work = tail.rejection().map_or_else(|| build(&mut tail), Err);
        match work {
            Ok(work) => {
                tail.enqueue(work, done);
                shared.work.notify_one();
            }
            Err(error) => {
                drop(tail);
                done(Err(error));
            }
        }
    }

    fn truncate(&self, tail: &mut Tail, last: Option<LogIndex>) -> Result<Work> {
        let kept = last.max(tail.purged.map(|p| p.index));
        let end = tail.last().map(|l| l.index);
        if end <= kept {
            return Ok(Work::Barrier);
        }
        if tail.checkpointed > kept {
            let what = "index of the last checkpoint, which truncation must keep,";
            let checkpointed = tail.checkpointed.map_or(0, |c| c.0);
            return Err(StoreError::limit(what, checkpointed, kept.map_or(0, |k| k.0)));
        }
        let kept = kept.filter(|k| tail.index.id(*k).is_some());
        if let Some((from, at, end)) = kept.and_then(|k| tail.index.unknown_from(k)) {
            tail.index.insert_offsets(from, &self.offsets(at, end)?);
        }
        let next = kept.map_or_else(|| tail.index.first().map(|f| f.index), |k| Some(LogIndex(k.0 + 1)));
        let Some((next, first)) = next.and_then(|n| Some((n, tail.index.start(n)?))) else {
            return Ok(Work::Barrier);
        };
        let (prev_crc, head_crc) = match tail.ring.get(next) {
            Some(entry) => (entry.prev_crc, entry.head_crc),
            None => self.read_header(first).map(|header| (header.prev_crc, header.head_crc))?,
        };
        let kept_id = kept.and_then(|k| tail.index.id(k)).or(tail.purged);
        let cut = tail.truncate(kept, first, prev_crc, head_crc);
        self.shared().watermark.lower(kept_id, tail.epoch);
        Ok(Work::Truncate { cut, epoch: tail.epoch })
    }

    /// Returns the id of the entry at `index`, if the log holds it.
    #[must_use]
    pub fn entry_id(&self, index: LogIndex) -> Option<EntryId> {
        let tail = self.shared().tail.lock();
        tail.index.id(index).filter(|_| tail.purged.is_none_or(|p| index > p.index))
    }

    /// Returns the chain value of entry `id` if it is in memory, which that of the last entry always is.
    #[must_use]
    pub fn cached_head_crc(&self, id: EntryId) -> Option<u32> {
        let tail = self.shared().tail.lock();
        if tail.index.last() == Some(id) {
            return Some(tail.chain);
        }
        tail.ring.get(id.index).filter(|placed| placed.entry.term == id.term).map(|placed| placed.head_crc)
    }

    /// Returns the entry at `index` if it is in memory.
    #[must_use]
    pub fn cached(&self, index: LogIndex) -> Option<PlacedEntry> {
        self.shared().tail.lock().ring.get(index).cloned()
    }

    /// Returns the offset of an entry, or of a nearby earlier one in its segment. Does no I/O.
    #[must_use]
    pub fn offset_near(&self, index: LogIndex) -> Option<LogOffset> {
        let tail = self.shared().tail.lock();
        tail.index.id(index)?;
        tail.index.start(index).or_else(|| Some(tail.index.unknown_from(index)?.1))
    }

    /// Returns the first entry of the segment that contains `offset`.
    #[must_use]
    pub fn first_in_segment(&self, offset: LogOffset) -> Option<EntryId> {
        let base = LogOffset(offset.0 - offset.0 % self.shared().config.segment_size);
        Some(self.shared().tail.lock().index.segment(base)?.0)
    }

    /// Returns the first unpurged entry.
    #[must_use]
    pub fn first(&self) -> Option<EntryId> {
        self.shared().tail.lock().first()
    }

    /// Returns the last entry, or `None` if there is none after [`Self::purged`].
    #[must_use]
    pub fn last(&self) -> Option<EntryId> {
        self.shared().tail.lock().last()
    }

    /// Returns the last purged entry.
    #[must_use]
    pub fn purged(&self) -> Option<EntryId> {
        self.shared().tail.lock().purged
    }

    /// Returns the end of the last frame.
    #[must_use]
    pub fn end(&self) -> LogOffset {
        self.shared().tail.lock().end
    }

    /// Returns the head_crc of the last frame, which covers the whole log.
    #[must_use]
    pub fn chain_at_end(&self) -> u32 {
        self.shared().tail.lock().chain
    }

    /// Returns the number of appended bytes that are not yet durable.
    #[must_use]
    pub fn unflushed_bytes(&self) -> u64 {
        self.shared().tail.lock().unflushed_bytes
    }

    /// Returns how long the batches since the log was opened took to write and sync.
    #[must_use]
    pub fn sync_times(&self) -> SyncTimes {
        *self.shared().sync_times.lock()
    }

    /// Returns the number of entry offsets in memory: all for the active segment, a sample for the others.
    #[must_use]
    pub fn offsets_in_memory(&self) -> usize {
        self.shared().tail.lock().index.offsets()
    }

    /// Returns when the oldest unflushed operation was submitted. Used to detect a stalled disk.
    #[must_use]
    pub fn oldest_unflushed(&self) -> Option<Instant> {
        let tail = self.shared().tail.lock();
        tail.writing_since.or_else(|| tail.queue.front().map(|job| job.queued_at))
    }

    /// Returns the error that stopped the writer.
    #[must_use]
    pub fn failed(&self) -> Option<StoreError> {
        self.shared().tail.lock().failed.clone()
    }

    /// Flushes queued operations and joins the writer. Later operations are rejected.
    pub fn stop(&self) {
        self.handle.stop();
    }

    /// Returns whether [`Self::stop`] has been called.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.shared().tail.lock().stopping
    }

    /// Returns the flushed watermark.
    #[must_use]
    pub fn watermark(&self) -> Arc<dyn FlushedWatermark> {
        Arc::clone(&self.shared().watermark) as Arc<dyn FlushedWatermark>
    }

    /// Injects a bug: appends are acknowledged before fdatasync.
    #[cfg(any(test, feature = "testkit"))]
    pub fn inject_report_before_sync(&self) {
        self.shared().report_before_sync.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

/// Checks `config` against the limits of the format and of recovery.
fn validate_config(config: &CommitLogConfig) -> Result<()> {
    let CommitLogConfig { segment_size, frame_limit, write_batch_bytes, .. } = config;
    let frame_limit = u64::from(*frame_limit);
    let limits = [
        ("segment size in bytes", *segment_size, SEGMENT_SIZE_MAX),
        ("segment size in bytes modulo 8", segment_size % 8, 0),
        ("frame limit in bytes", frame_limit, *segment_size),
        ("frame limit in bytes", frame_limit, *write_batch_bytes as u64),
        ("write batch in bytes", *write_batch_bytes as u64, WRITE_BATCH_MAX as u64),
    ];
    for (what, value, limit) in limits {
        if value > limit {
            return Err(StoreError::Limit { what, value, limit });
        }
    }
    Ok(())
}

/// Persists the group's constants on first use, and checks that they match afterwards.
fn check_group_constants(files: &GroupFiles, config: &CommitLogConfig) -> Result<()> {
    let Some(meta) = files.meta() else {
        return files.update_meta(|meta| {
            meta.segment_size = config.segment_size;
            meta.frame_limit = config.frame_limit;
            meta.chain_start = config.chain_start;
        });
    };
    let mismatch =
        |what, expected, found| Err(StoreError::Identity { path: files.meta_path(), what, expected, found });
    if config.segment_size != meta.segment_size {
        return mismatch("segment size", config.segment_size.to_string(), meta.segment_size.to_string());
    }
    if config.frame_limit != meta.frame_limit {
        return mismatch("frame limit", config.frame_limit.to_string(), meta.frame_limit.to_string());
    }
    // After segments are deleted, the meta record holds the chain value at the new start instead.
    if meta.physical_start == LogOffset(0) && meta.chain_start != config.chain_start {
        let (expected, found) = (config.chain_start, meta.chain_start);
        return mismatch("chain start", format!("{expected:08x}"), format!("{found:08x}"));
    }
    Ok(())
}
