//! The log writer thread (group commit). It writes all queued frames with one pwritev, syncs them with one
//! fdatasync and runs the callbacks in order. Batches grow with the load, so no timer is needed.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::commit_log::Shared;
use crate::commit_log::flush_marker::{EntryEnd, FlushMarker};
use crate::commit_log::frame::{BatchMark, BatchNumber, FRAME_HEADER_LEN, set_batch};
use crate::commit_log::sealed::Sealer;
use crate::commit_log::tail::{Job, QueuedFrame, Truncation, Work};
use crate::commit_log::{FlushCallback, FlushedWatermark};
use crate::error::Result;
use crate::group_files::Intent;
use crate::item::padded;
use crate::seeded::{self, Bug};
use crate::segment::Segment;
use crate::zero_ahead::ZeroAhead;
use crate::{EntryId, LogOffset, StoreError};

/// Target duration of a batch. A much longer one would look like a stalled disk.
const BATCH_TIME: Duration = Duration::from_millis(500);
/// Lower bound of the adaptive batch limit.
const MIN_BATCH_LIMIT: u64 = 1 << 20;
/// Smaller batches are not used to estimate disk throughput.
const MIN_SAMPLE_BYTES: u64 = 256 << 10;

/// Capacity of the header buffer that is retained between batches.
const HEADER_BUFFER_BYTES: usize = 256 << 10;

/// An append waiting for the batch with its last frame to be flushed.
struct Waiter {
    last: EntryId,
    epoch: u64,
    bytes: u64,
    done: FlushCallback,
}

/// Contiguous frames of one segment that are written and synced together.
#[derive(Default)]
struct Batch {
    frames: Vec<QueuedFrame>,
    bytes: u64,
    waiting: Vec<Waiter>,
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    sealer: Sealer,
    /// Full segments that the flushed watermark may not cover yet, because an append continues in a later segment.
    full: Vec<LogOffset>,
    marker: FlushMarker,
    ahead: ZeroAhead,
    number: BatchNumber,
    /// Moving average of the bytes that the disk can write in [`BATCH_TIME`].
    batch_budget: u64,
    open: Option<Segment>,
    batch: Batch,
    /// The batch's headers, each preceded by the previous frame's padding.
    headers: Vec<u8>,
    /// Jobs taken from the queue but not yet processed.
    taken: VecDeque<Job>,
    /// When the current job was queued.
    current: Option<Instant>,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, last: BatchNumber, sealer: Sealer, marker: FlushMarker) -> Self {
        let (fs, config) = (Arc::clone(shared.files.fs()), &shared.config);
        let ahead = ZeroAhead::new(fs, config.zero_ahead_bytes, config.segment_size);
        Self {
            shared,
            sealer,
            full: Vec::new(),
            marker,
            ahead,
            number: last,
            batch_budget: 4 * MIN_BATCH_LIMIT,
            open: None,
            batch: Batch::default(),
            headers: Vec::new(),
            taken: VecDeque::new(),
            current: None,
        }
    }

    pub(crate) fn run(mut self) {
        while self.take() {
            if let Err(error) = self.process_jobs() {
                tracing::error!(%error, "log writer failed; rejecting all further writes");
                self.end(error);
                return;
            }
        }
        self.end(StoreError::Stopped);
    }

    /// Waits for jobs. Returns false once the log is stopping and the queue is empty.
    fn take(&mut self) -> bool {
        let mut tail = self.shared.tail.lock();
        tail.writing_since = None;
        while tail.queue.is_empty() {
            if tail.stopping {
                return false;
            }
            self.shared.work.wait(&mut tail);
        }
        std::mem::swap(&mut self.taken, &mut tail.queue);
        tail.writing_since = self.taken.front().map(|job| job.queued_at);
        true
    }

    fn process_jobs(&mut self) -> Result<()> {
        while let Some(Job { work, queued_at, done }) = self.taken.pop_front() {
            self.current = Some(queued_at);
            match work {
                Work::Append { frames, last, epoch, bytes } => {
                    self.add_to_batch(frames, Waiter { last, epoch, bytes, done })?;
                }
                other => {
                    // Flush earlier appends first to preserve order.
                    if let Err(error) = self.flush().and_then(|()| self.execute(&other)) {
                        self.batch.waiting.push(Waiter {
                            last: EntryId::default(),
                            epoch: 0,
                            bytes: 0,
                            done,
                        });
                        return Err(error);
                    }
                    done(Ok(()));
                    self.shared.tail.lock().writing_since = self.taken.front().map(|job| job.queued_at);
                }
            }
        }
        self.current = None;
        self.flush()
    }

    /// Adds frames to the batch, flushing it where the segment ends or the limit is reached.
    fn add_to_batch(&mut self, frames: Vec<QueuedFrame>, waiting: Waiter) -> Result<()> {
        let size = self.shared.config.segment_size;
        let mut frames = frames.into_iter();
        let mut result = Ok(());
        for frame in frames.by_ref() {
            let new_segment =
                self.batch.frames.first().is_some_and(|f| f.offset.0 / size != frame.offset.0 / size);
            if new_segment || self.batch.bytes + frame.len() > self.batch_limit() {
                result = self.flush();
                if result.is_err() {
                    break;
                }
            }
            self.batch.bytes += frame.len();
            self.batch.frames.push(frame);
        }
        self.batch.waiting.push(waiting);
        result
    }

    /// Returns the batch size limit in bytes, which is lower on a slow disk.
    fn batch_limit(&self) -> u64 {
        self.batch_budget.max(MIN_BATCH_LIMIT).min(self.shared.config.write_batch_bytes as u64)
    }

    fn record_throughput(&mut self, bytes: u64, time: Duration) {
        if bytes >= MIN_SAMPLE_BYTES {
            let batch_budget = u128::from(bytes) * BATCH_TIME.as_nanos() / time.as_nanos().max(1);
            let batch_budget = u64::try_from(batch_budget).unwrap_or(u64::MAX);
            self.batch_budget = self.batch_budget / 2 + batch_budget / 2;
        }
    }

    /// Writes and syncs the batch, then runs its callbacks.
    fn flush(&mut self) -> Result<()> {
        let Some(last) = self.batch.frames.last().map(|frame| frame.id) else { return Ok(()) };
        let segment = self.segment()?;
        self.number = self.number.next();
        let (start, bytes) = (self.batch.frames[0].offset, self.batch.bytes);
        let end = LogOffset(start.0 + bytes);
        self.ahead.claim(segment.base, start, end)?;
        let started = Instant::now();
        self.write(&segment)?;
        #[cfg(any(test, feature = "testkit"))]
        if self.shared.report_before_sync.load(std::sync::atomic::Ordering::Relaxed) {
            self.complete_batch();
            return segment.file.sync_data();
        }
        self.sync(&segment)?;
        let time = started.elapsed();
        self.record_throughput(bytes, time);
        self.shared.sync_times.lock().record(time);
        self.ahead.check()?;
        self.marker.advance(EntryEnd { id: last, end })?;
        self.complete_batch();
        self.ahead.wrote(&segment, bytes, end);
        Ok(())
    }

    fn sync(&self, segment: &Segment) -> Result<()> {
        if seeded::skips_sync(&self.shared) {
            return Ok(());
        }
        match segment.file.sync_data() {
            Err(_) if seeded::has(Bug::FailedSyncRetried) => segment.file.sync_all(),
            synced => synced,
        }
    }

    fn write(&mut self, segment: &Segment) -> Result<()> {
        let frames = &self.batch.frames;
        self.headers.clear();
        let mut pads = Vec::with_capacity(frames.len() + 1);
        let mut pad = 0;
        for (at, frame) in frames.iter().enumerate() {
            self.headers.resize(self.headers.len() + pad, 0);
            let start = self.headers.len();
            self.headers.extend_from_slice(&frame.header);
            let mark = BatchMark { number: self.number, first: at == 0 };
            set_batch(&mut self.headers[start..], mark, frame.head_crc);
            pads.push(pad);
            pad = padded(frame.body.len()) - frame.body.len();
        }
        self.headers.resize(self.headers.len() + pad, 0);
        let mut parts = Vec::with_capacity(2 * frames.len() + 1);
        let mut rest = &self.headers[..];
        for (frame, pad) in frames.iter().zip(&pads) {
            let (head, remaining) = rest.split_at(pad + FRAME_HEADER_LEN);
            rest = remaining;
            parts.push(IoSlice::new(head));
            if !frame.body.is_empty() {
                parts.push(IoSlice::new(&frame.body));
            }
        }
        if !rest.is_empty() {
            parts.push(IoSlice::new(rest));
        }
        segment.file.write_at(&parts, frames[0].offset.0 - segment.base.0)
    }

    /// Completes a flushed batch: raises the watermark, frees memory and runs the callbacks.
    fn complete_batch(&mut self) {
        let Batch { frames, waiting, .. } = std::mem::take(&mut self.batch);
        drop(frames);
        self.headers.clear();
        self.headers.shrink_to(HEADER_BUFFER_BYTES);
        let bytes: u64 = waiting.iter().map(|waiter| waiter.bytes).sum();
        {
            // Hold the lock so that a waiter woken by the watermark sees a matching tail.
            let mut tail = self.shared.tail.lock();
            // A truncation ends a batch, so all of it is of one epoch.
            if let Some(last) = waiting.last() {
                self.shared.watermark.raise(last.last, last.epoch);
            }
            tail.unflushed_bytes -= bytes;
            tail.flushed = self.shared.watermark.flushed().map(|id| id.index);
            let flushed = tail.flushed;
            tail.ring.trim(flushed);
            tail.writing_since = self.current;
        }
        if !waiting.is_empty() {
            self.full.drain(..).for_each(|base| self.sealer.seal(base));
        }
        for waiter in waiting {
            (waiter.done)(Ok(()));
        }
    }

    /// Returns the batch's segment, creating it durably if needed.
    fn segment(&mut self) -> Result<Segment> {
        let offset = self.batch.frames[0].offset;
        let base = LogOffset(offset.0 - offset.0 % self.shared.config.segment_size);
        if let Some(open) = self.open.as_ref().filter(|s| s.base == base) {
            return Ok(open.clone());
        }
        let segments = &self.shared.segments;
        let segment = match segments.starting_at(base) {
            Some(segment) => segment,
            None => segments.create(base)?,
        };
        if offset == base {
            self.full.extend(base.0.checked_sub(self.shared.config.segment_size).map(LogOffset));
        }
        self.open = Some(segment.clone());
        Ok(segment)
    }

    fn execute(&mut self, work: &Work) -> Result<()> {
        match work {
            Work::Vote(vote) => self.shared.files.save_vote(*vote),
            Work::Truncate { cut, epoch } => {
                if !seeded::has(Bug::TruncationInMemory) {
                    self.truncate(*cut)?;
                }
                self.shared.watermark.truncation_done(*epoch);
                Ok(())
            }
            Work::Purge(upto) => {
                self.shared.files.update_meta(|meta| {
                    if meta.purged.is_none_or(|p| p.index < upto.index) {
                        meta.purged = Some(*upto);
                    }
                })?;
                // Release waiters for purged entries.
                self.shared.watermark.skip_to(*upto);
                Ok(())
            }
            Work::Barrier | Work::Append { .. } => Ok(()),
        }
    }

    /// Truncates the files under a durable intent, which recovery completes after a crash.
    fn truncate(&mut self, cut: Truncation) -> Result<()> {
        let Truncation { cut, first, old_end, head_crc } = cut;
        // These entries are removed on purpose: recovery must not report them as lost.
        self.marker.reset(None)?;
        let files = &self.shared.files;
        files.update_meta(|meta| {
            meta.intent = Some(Intent::Truncate { cut, first, old_end, head_crc });
            // A read finds any remainder of a corrupt range that spans the truncation point again.
            meta.damage.retain(|range| range.end() <= cut);
        })?;
        self.open = None;
        self.ahead.reset();
        truncate_files(&self.shared.segments, cut)?;
        files.update_meta(|meta| meta.intent = None)
    }

    /// Stops the writer and fails all pending operations in order.
    fn end(&mut self, error: StoreError) {
        let queued = {
            let mut tail = self.shared.tail.lock();
            tail.stopping = true;
            if !matches!(error, StoreError::Stopped) {
                tail.failed.get_or_insert(error.clone());
            }
            std::mem::take(&mut tail.queue)
        };
        self.shared.watermark.end(error.clone());
        for waiting in std::mem::take(&mut self.batch.waiting) {
            (waiting.done)(Err(error.clone()));
        }
        for job in self.taken.drain(..).chain(queued) {
            (job.done)(Err(error.clone()));
        }
    }
}

impl Drop for Writer {
    /// Fails pending operations if the writer panics.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.end(StoreError::Stopped);
        }
    }
}

/// Durably removes everything from `cut` on: deletes later segments, newest first, then zeroes the rest.
pub(crate) fn truncate_files(segments: &crate::segment::Segments, cut: LogOffset) -> Result<()> {
    segments.remove_from(cut)?;
    if let Some(segment) = segments.containing(cut) {
        let end = segment.end()?;
        if end > cut {
            segment.zero(cut, end)?;
        }
    }
    Ok(())
}
