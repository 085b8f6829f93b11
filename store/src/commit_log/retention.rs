//! Deletion of the oldest segments.

use std::sync::atomic::Ordering;

use super::frame::FrameHeader;
use super::handle::CommitLog;
use crate::error::Result;
use crate::segment::reclaim;
use crate::{LogIndex, LogOffset, StoreError};

impl CommitLog {
    /// Returns the offset of the oldest segment. Nothing before it is readable.
    #[must_use]
    pub fn physical_start(&self) -> LogOffset {
        LogOffset(self.shared().physical_start.load(Ordering::Acquire))
    }

    /// Returns the range of offsets that a segment covers.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_size(&self) -> u64 {
        self.shared().config.segment_size
    }

    /// Returns the size up to which items may share a frame.
    #[doc(hidden)]
    #[must_use]
    pub fn frame_limit(&self) -> u32 {
        self.shared().config.frame_limit
    }

    /// Returns how many offsets an early seal has left unused in the sealed segment at `base`. Does no I/O.
    #[doc(hidden)]
    #[must_use]
    pub fn unused_bytes(&self, base: LogOffset) -> u64 {
        let segment = self.shared().tail.lock().index.segment(base);
        let gap = segment.map_or(0, |(_, _, end)| (base.0 + self.segment_size()).saturating_sub(end.0));
        // A segment that had no room for the next frame counts as full.
        if gap < u64::from(self.shared().config.frame_limit) { 0 } else { gap }
    }

    /// Returns the log's size without [`Self::unused_bytes`]. Does no I/O.
    #[doc(hidden)]
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let (start, end, size) = (self.physical_start().0, self.end().0, self.segment_size());
        let unused = (start / size..end / size).map(|number| self.unused_bytes(LogOffset(number * size)));
        end.saturating_sub(start + unused.sum::<u64>())
    }

    /// Returns where the log would start after [`Self::drop_below`], or `None` if nothing can be deleted.
    /// Does no I/O.
    #[must_use]
    pub fn droppable_below(&self, floor: LogOffset) -> Option<LogOffset> {
        let shared = self.shared();
        let size = shared.config.segment_size;
        let purged = shared.files.purged()?;
        let end_of_purged = {
            let tail = shared.tail.lock();
            match tail.index.first() {
                // The index starts after the purged entries, so everything older can be deleted.
                Some(first) if first.index > purged.index => tail.base.end,
                None => tail.base.end,
                Some(_) => {
                    // The next entry may start a new segment. Use its offset only if it cannot be truncated.
                    let next =
                        Some(LogIndex(purged.index.0 + 1)).filter(|next| tail.checkpointed >= Some(*next));
                    let next = next.and_then(|next| tail.index.start(next));
                    next.or_else(|| tail.index.end_or_below(purged.index)).unwrap_or(tail.base.end)
                }
            }
        };
        let highest = floor.min(end_of_purged);
        let mut start = LogOffset(highest.0 - highest.0 % size);
        while start > self.physical_start() && shared.segments.starting_at(start).is_none() {
            start = LogOffset(start.0 - size);
        }
        (start > self.physical_start()).then_some(start)
    }

    /// Deletes the segments that end at or before `floor` and hold only durably purged entries. The new start
    /// is persisted first, so a restart finishes an interrupted deletion. Blocks, for up to half a minute per GiB.
    pub fn drop_below(&self, floor: LogOffset) -> Result<()> {
        let shared = self.shared();
        let _guard = shared.deletion_lock.lock();
        if shared.tail.lock().stopping {
            return Err(StoreError::Stopped);
        }
        let Some(start) = self.droppable_below(floor) else { return Ok(()) };
        // The segment may exist before its first frame is flushed.
        let Some(FrameHeader { prev_crc: chain, .. }) = self.header_at(start)? else { return Ok(()) };
        shared.files.update_meta(|meta| {
            (meta.physical_start, meta.chain_start) = (start, chain);
            meta.damage.retain(|range| range.end() > start);
        })?;
        shared.physical_start.store(start.0, Ordering::Release);
        {
            let mut tail = shared.tail.lock();
            tail.index.drop_below(start);
            if tail.base.end < start {
                tail.base = super::tail::Base { end: start, chain };
            }
        }
        let stopping = || shared.tail.lock().stopping;
        let hurry = || shared.needs_space.load(Ordering::Relaxed) || stopping();
        shared.segments.remove_below(start, reclaim::paced(|| self.end(), hurry), stopping)?;
        super::sealed::remove(&shared.files, start)
    }

    /// Returns whether the space of all segments below `floor` has been freed.
    #[doc(hidden)]
    #[must_use]
    pub fn is_freed_below(&self, floor: LogOffset) -> bool {
        self.physical_start() >= floor && !self.shared().deletion_lock.is_locked()
    }

    /// While set, [`Self::drop_below`] frees space at once, even though that can stall the disk.
    #[doc(hidden)]
    pub fn set_needs_space(&self, needs_space: bool) {
        self.shared().needs_space.store(needs_space, Ordering::Relaxed);
    }

    fn header_at(&self, start: LogOffset) -> Result<Option<FrameHeader>> {
        let Some(segment) = self.shared().segments.starting_at(start) else { return Ok(None) };
        if self.flushed_end() <= start {
            return Ok(None);
        }
        let epoch = self.shared().tail.lock().epoch;
        let mut scanner = super::scan::Scanner::new(&segment)?;
        let header = scanner.header(start)?.map_err(|error| super::read::not_a_frame(&segment, start, error));
        self.classify_read(start, epoch, header.map(Some))
    }
}
