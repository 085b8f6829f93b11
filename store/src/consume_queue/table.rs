//! All queues of a group.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashSet;

use super::files::{FileId, OpenFiles, byte_in_file, file_path};
use super::queue::{CachedRead, Queue};
use super::unit::Unit;
use super::verify::{Missing, QueueRun, QueueSource};
use super::writer::{Pending, Writer};
use super::{QueueId, truncate};
use crate::checkpoint::QueueRange;
use crate::fs::{BulkSync, FileSystem, OpenMode, create_dir_durably};
use crate::search::BlockSearch;
use crate::{LogOffset, QueueOffset, StoreError};

/// Units that one step of a search reads: about a page.
const SEARCH_UNITS: usize = 200;
/// Of this many unwritten queues, most are written so rarely that their files may have left the page cache.
const PREFETCHED_QUEUES: usize = 64;

/// Bounds of a [`QueueTable`].
#[derive(Clone, Copy, Debug)]
pub struct QueueConfig {
    /// Files held open, all queues together; at least 2.
    pub open_files: usize,
    /// Newest units held in memory, all queues together; 24 bytes each.
    pub hot_units: usize,
    /// Maximum units returned by one read.
    pub read_units: usize,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self { open_files: 256, hot_units: 256 * 1024, read_units: 32 * 1024 }
    }
}

/// The ConsumeQueues of a broker group. One thread appends and publishes, any thread reads.
///
/// Written units survive a process crash, and all published ones a power loss after [`QueueTable::sync`]. Lost units
/// are rebuilt from the log.
#[derive(Clone)]
pub struct QueueTable(pub(super) Arc<Table>);

pub(super) struct Table {
    pub fs: Arc<dyn FileSystem>,
    pub root: PathBuf,
    pub bulk_sync: Option<BulkSync>,
    pub files: OpenFiles,
    pub queues: RwLock<HashMap<QueueId, Arc<Queue>>>,
    /// Files found at open; consumed by truncation.
    pub found: Mutex<HashMap<QueueId, Vec<truncate::FoundFile>>>,
    pub writer: Mutex<Writer>,
    /// See [`QueueTable::capture_ranges`].
    captured: Mutex<BTreeMap<QueueId, (QueueOffset, QueueOffset)>>,
    config: QueueConfig,
    /// Source for verification, set by [`QueueTable::truncate_and_verify`].
    pub source: RwLock<Option<Arc<dyn QueueSource>>>,
    /// Serializes verification and rebuilding.
    pub verify_lock: Mutex<()>,
    closed: AtomicBool,
}

impl fmt::Debug for QueueTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueTable").field("root", &self.0.root).finish_non_exhaustive()
    }
}

impl QueueTable {
    /// Opens the queues in `dir`, creating it if needed. Call [`QueueTable::truncate`] before the first append.
    pub fn open(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<Self, StoreError> {
        Self::open_with(fs, dir, QueueConfig::default())
    }

    /// Like [`QueueTable::open`], with custom limits.
    pub fn open_with(fs: Arc<dyn FileSystem>, dir: &Path, config: QueueConfig) -> Result<Self, StoreError> {
        create_dir_durably(fs.as_ref(), dir)?;
        let files = OpenFiles::new(fs.clone(), dir.to_path_buf(), config.open_files);
        let found = truncate::find_queues(fs.as_ref(), dir)?;
        let queue = |found: &truncate::FoundQueue| {
            let (min, max) = found.range();
            (found.id, Arc::new(Queue::new(found.id, min, max)))
        };
        let queues = found.iter().map(queue).collect();
        let found = found.into_iter().map(|found| (found.id, found.files)).collect();
        Ok(Self(Arc::new(Table {
            bulk_sync: fs.bulk_sync(dir),
            fs,
            root: dir.to_path_buf(),
            files,
            queues: RwLock::new(queues),
            found: Mutex::new(found),
            writer: Mutex::default(),
            captured: Mutex::default(),
            config,
            source: RwLock::default(),
            verify_lock: Mutex::default(),
            closed: AtomicBool::new(false),
        })))
    }

    /// Truncates each queue to its `next` offset from the newest checkpoint, and hides unlisted queues. Fails
    /// if a queue is shorter, which means that synced data was lost.
    pub fn truncate(&self, next: &BTreeMap<QueueId, QueueOffset>) -> Result<(), StoreError> {
        truncate::truncate(&self.0, next, &BTreeMap::new())
    }

    /// Like [`QueueTable::truncate`], but also restores each minimum offset from the checkpoint's `ranges`.
    pub fn truncate_to_ranges(
        &self,
        next: &BTreeMap<QueueId, QueueOffset>,
        ranges: &[QueueRange],
    ) -> Result<(), StoreError> {
        let minimums = ranges.iter().map(|range| (range.id, range.min)).collect();
        truncate::truncate(&self.0, next, &minimums)
    }

    /// Truncates each queue to the end of its newest run, and hides queues without one. Units on disk are
    /// then verified against `source` before use; missing ones are rebuilt by [`QueueTable::rebuild`] or on
    /// read.
    ///
    /// `tails` holds the newest, possibly empty, run of each live queue. It and `ranges` come from the newest
    /// checkpoint.
    pub fn truncate_and_verify(
        &self,
        tails: &[QueueRun],
        ranges: &[QueueRange],
        source: Arc<dyn QueueSource>,
    ) -> Result<Missing, StoreError> {
        *self.0.source.write() = Some(source);
        let minimums = ranges.iter().map(|range| (range.id, range.min)).collect();
        truncate::truncate_and_verify(&self.0, tails, &minimums)
    }

    /// Stops verification and rebuilding. Call it before reopening the directory.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
        drop(self.0.verify_lock.lock());
    }

    /// Returns the queue offset of the unit with the given physical offset.
    pub fn find(&self, id: QueueId, offset: LogOffset) -> Result<Option<QueueOffset>, StoreError> {
        loop {
            match self.search(id, offset) {
                // A concurrent purge has raised the minimum.
                Err(StoreError::BelowMinimum { .. }) => {}
                found => return found,
            }
        }
    }

    fn search(&self, id: QueueId, offset: LogOffset) -> Result<Option<QueueOffset>, StoreError> {
        let (min, max) = self.range(id);
        let block_len = SEARCH_UNITS.min(self.0.config.read_units).max(1);
        let start = |block| min.0 + block * block_len as u64;
        let read = |block| self.read(id, QueueOffset(start(block)), block_len);
        // Units are sorted by physical offset. There are none if the queue is deleted concurrently.
        let block =
            BlockSearch::new((max.0 - min.0).div_ceil(block_len as u64), offset.0).finish(|block| {
                let units = read(block)?;
                Ok(units
                    .first()
                    .zip(units.last())
                    .map_or((0, u64::MAX), |(first, last)| (first.offset.0, last.offset.0)))
            })?;
        let found = read(block)?.binary_search_by_key(&offset, |unit| unit.offset);
        Ok(found.ok().map(|at| QueueOffset(start(block) + at as u64)))
    }

    /// Raises each queue's minimum to [`QueueTable::first_at`]. Must be called on the apply thread with all
    /// units published and the state written, so that the result is deterministic. Files are deleted once no
    /// retained checkpoint needs them.
    pub fn drop_below(&self, floor: LogOffset) -> Result<(), StoreError> {
        self.queues()
            .into_iter()
            .try_for_each(|id| self.first_at(id, floor).map(|min| self.raise_minimum(id, min)))
    }

    /// Like [`QueueTable::drop_below`], for one queue whose new minimum is known.
    #[doc(hidden)]
    pub fn raise_minimum(&self, id: QueueId, QueueOffset(low): QueueOffset) {
        if let Some(queue) = self.0.queue(id).filter(|queue| low > queue.range().0) {
            queue.raise(low);
            let mut writer = self.0.writer.lock();
            writer.trimmed.insert(id);
            writer.range_changed(id);
        }
    }

    /// Returns the first queue offset whose message is at or after `floor`, or the next offset if none is.
    /// With a [`QueueSource`], `floor` is rounded down to its segment. May block.
    pub fn first_at(&self, id: QueueId, floor: LogOffset) -> Result<QueueOffset, StoreError> {
        let (min, max) = self.range(id);
        if let Some(source) = self.0.source.read().clone() {
            let first = source.first_at(id, floor)?.unwrap_or_default();
            return Ok(first.clamp(min, max));
        }
        let (mut low, mut high) = (min.0, max.0);
        // Binary search: units are sorted by physical offset.
        while low < high {
            // Probe the first unit first: most queues have nothing below the floor.
            let middle = if low == min.0 && high == max.0 { low } else { low + (high - low) / 2 };
            match self.read(id, QueueOffset(middle), 1) {
                Ok(unit) => match unit.first() {
                    Some(unit) if unit.offset < floor => low = middle + 1,
                    Some(_) => high = middle,
                    None => return Err(self.0.gap_error(id, middle, max.0)),
                },
                // The minimum was raised concurrently, so the removed units were below the floor.
                Err(StoreError::BelowMinimum { minimum, .. }) => low = minimum.0,
                Err(error) => return Err(error),
            }
        }
        Ok(QueueOffset(low))
    }

    /// Records the current ranges for a checkpoint. Must be called on the apply thread, and visits only the changed queues.
    pub(crate) fn capture_ranges(&self) {
        let changed = self.0.writer.lock().uncaptured.replace(FxHashSet::default());
        let mut captured = self.0.captured.lock();
        let changed = changed.map(Vec::from_iter).unwrap_or_else(|| {
            captured.clear();
            self.queues()
        });
        for id in changed {
            match self.range(id) {
                (_, QueueOffset(0)) => captured.remove(&id),
                range => captured.insert(id, range),
            };
        }
    }

    /// Appends the last captured range of every queue that ever held a message, sorted by id.
    pub(crate) fn copy_captured_ranges(&self, ranges: &mut Vec<QueueRange>) {
        ranges.extend(self.0.captured.lock().iter().map(|(&id, &(min, next))| QueueRange { id, min, next }));
    }

    /// Buffers the unit at offset `at` until [`QueueTable::publish`]. Must be called on the apply thread.
    /// Fails unless `at` is the next offset, since a gap would shift every later message.
    pub fn append(&self, id: QueueId, at: QueueOffset, unit: Unit) -> Result<(), StoreError> {
        let mut writer = self.0.writer.lock();
        writer.ensure_healthy()?;
        if !writer.pending.contains_key(&id) {
            let queue = self.0.queue_for_append(&mut writer, id)?;
            let (_, max) = queue.range();
            writer.pending.insert(id, Pending { queue, first_offset: max, bytes: Vec::new() });
        }
        let pending = writer.pending.get_mut(&id).expect("inserted above");
        if pending.next() != at.0 {
            return Err(self.0.gap_error(id, pending.next(), at.0));
        }
        pending.bytes.extend_from_slice(&unit.encode());
        Ok(())
    }

    /// Writes the buffered units without syncing, and makes them visible.
    pub fn publish(&self) -> Result<(), StoreError> {
        self.publish_cached()?;
        self.write_published()
    }

    /// Makes the buffered units visible. They are written later, in larger batches, and at the latest by
    /// [`QueueTable::sync`].
    pub fn publish_cached(&self) -> Result<(), StoreError> {
        let mut writer = self.0.writer.lock();
        writer.ensure_healthy()?;
        let pending = std::mem::take(&mut writer.pending);
        pending.into_values().try_for_each(|batch| writer.publish(&self.0, batch, self.0.config.hot_units))
    }

    fn write_published(&self) -> Result<(), StoreError> {
        let starts = Vec::from_iter(
            self.0.writer.lock().unwritten.iter().map(|(id, pending)| (*id, pending.first_offset)),
        );
        // One queue at a time, so that the apply thread can keep appending.
        starts.iter().try_for_each(|&(id, offset)| {
            if starts.len() >= PREFETCHED_QUEUES {
                self.0.prefetch(id, offset);
            }
            self.0.writer.lock().write(&self.0, id)
        })
    }

    /// Reads at most `max` published units starting at `from`; none at or past the end. May block. Fails with
    /// [`StoreError::BelowMinimum`] below the minimum offset.
    pub fn read(&self, id: QueueId, from: QueueOffset, max: usize) -> Result<Vec<Unit>, StoreError> {
        let Some(queue) = self.0.queue(id) else { return Ok(Vec::new()) };
        match queue.read_hot(from.0, max.min(self.0.config.read_units)) {
            CachedRead::Units(units) => Ok(units),
            CachedRead::Cold { from, to, rest } => {
                self.0.verify(&queue, from, to)?;
                let mut units = self.0.read_files(id, from, to)?;
                units.extend(rest);
                Ok(units)
            }
            CachedRead::Below { min } => {
                Err(StoreError::BelowMinimum { queue: id, minimum: QueueOffset(min), found: from })
            }
        }
    }

    /// Like [`QueueTable::read`], but returns `None` instead of reading a file.
    #[must_use]
    pub fn read_hot(&self, id: QueueId, from: QueueOffset, max: usize) -> Option<Vec<Unit>> {
        let Some(queue) = self.0.queue(id) else { return Some(Vec::new()) };
        match queue.read_hot(from.0, max.min(self.0.config.read_units)) {
            CachedRead::Units(units) => Some(units),
            CachedRead::Cold { .. } | CachedRead::Below { .. } => None,
        }
    }

    /// Returns the minimum and next published offset; `(0, 0)` for a queue without messages.
    #[must_use]
    pub fn range(&self, id: QueueId) -> (QueueOffset, QueueOffset) {
        let (min, max) = self.0.queue(id).map_or((0, 0), |queue| queue.range());
        (QueueOffset(min), QueueOffset(max))
    }

    /// Returns the sorted ids of all queues that hold or held a message.
    #[must_use]
    pub fn queues(&self) -> Vec<QueueId> {
        self.0.queues.read().keys().copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Visits every published unit in order. Reads files, so it waits for the disk.
    pub fn for_each_unit(
        &self,
        id: QueueId,
        visit: &mut dyn FnMut(QueueOffset, Unit),
    ) -> Result<(), StoreError> {
        let (min, max) = self.range(id);
        let mut at = min;
        while at < max {
            let want = usize::try_from(max.0 - at.0).unwrap_or(usize::MAX);
            let units = self.read(id, at, want)?;
            if units.is_empty() {
                break; // Deleted concurrently.
            }
            for unit in units {
                visit(at, unit);
                at.0 += 1;
            }
        }
        Ok(())
    }

    /// Makes all published units durable, syncing files and then directories.
    pub fn sync(&self) -> Result<(), StoreError> {
        self.write_published()?;
        let dirty = {
            let mut writer = self.0.writer.lock();
            writer.ensure_healthy()?;
            std::mem::take(&mut writer.dirty)
        };
        // Sync outside the lock, so that the apply thread can keep appending.
        dirty.sync(&self.0).map_err(|error| self.0.writer.lock().fail(error))
    }

    /// Hides all queues of a topic incarnation permanently. Must be called on the apply thread. The files are
    /// deleted once all retained checkpoints include the removal.
    pub fn remove(&self, topic_id: u32, incarnation: u32) -> Result<(), StoreError> {
        let mut writer = self.0.writer.lock();
        writer.ensure_healthy()?;
        let mut queues = self.0.queues.write();
        let removed: BTreeSet<QueueId> = queues
            .keys()
            .chain(writer.pending.keys())
            .filter(|id| (id.topic_id, id.incarnation) == (topic_id, incarnation))
            .copied()
            .collect();
        for id in removed {
            queues.remove(&id);
            writer.pending.remove(&id);
            writer.removed.insert(id);
            writer.range_changed(id);
        }
        Ok(())
    }
}

impl Table {
    pub fn queue(&self, id: QueueId) -> Option<Arc<Queue>> {
        self.queues.read().get(&id).cloned()
    }

    fn queue_for_append(&self, writer: &mut Writer, id: QueueId) -> Result<Arc<Queue>, StoreError> {
        if let Some(queue) = self.queue(id) {
            return Ok(queue);
        }
        // A queue created after the checkpoint is hidden at restart and recreated by replay. Its files are
        // overwritten, and stale bytes after the new units are never read.
        writer.removed.remove(&id);
        let queue = Arc::new(Queue::new(id, 0, 0));
        self.queues.write().insert(id, queue.clone());
        Ok(queue)
    }

    /// Loads the inode and the page that a write at `offset` needs, so that it does not wait for the disk with the writer's
    /// lock. An error is left to that write.
    fn prefetch(&self, id: QueueId, offset: u64) {
        let path = file_path(&self.root, FileId::containing(id, offset));
        if let Some(last) = byte_in_file(offset).checked_sub(1) {
            let _ = self.fs.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut [0], last));
        }
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub fn read_exact(&self, id: FileId, start: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        let file = self.files.get(id, false)?;
        let read = file.read_at(bytes, start)?;
        if read == bytes.len() {
            return Ok(());
        }
        let (expected, found) = (start + bytes.len() as u64, start + read as u64);
        let expected = format!("{expected} bytes of published units");
        Err(StoreError::corrupt(&file_path(&self.root, id), found, expected, format!("{found} bytes")))
    }

    /// Builds the corruption error for a queue that disagrees with the log about its next offset.
    fn gap_error(&self, id: QueueId, next: u64, at: u64) -> StoreError {
        let path = file_path(&self.root, FileId::containing(id, next));
        StoreError::corrupt(&path, byte_in_file(next), format!("unit {next}"), format!("unit {at}"))
    }
}
