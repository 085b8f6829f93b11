//! Records, per log segment, each queue's offset range and running digest, and the messages that got no
//! offset. With the log or its kept files, this is enough to rebuild any ConsumeQueue.
//!
//! ```text
//! family `rolls`     key   topic u32, incarnation u32, queue u32, segment u64        big-endian
//!                    value first u64, next u64, digest before u32, digest u32, and a `Size` unless it is zero
//! family `unplaced`  key   offset of the item's body u64; value empty
//! ```
//!
//! Invariant: a run is written when the first item frame after its segment is applied, and never changes.
//! Family `queues` holds the start of the run in the active segment.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Weak};

use mq_store::item::items;
use mq_store::kept::{KeptFiles, KeptReader};
use mq_store::{
    CommitLog, LogOffset, QueueId, QueueOffset, QueueRun, QueueSource, State, StoreError, Unit, WriteBatch,
};

use super::keys::{
    CorruptState, KeyReader, META, QUEUE_KEY_LEN, QUEUE_RANGES, QUEUES, SEGMENT, UNPLACED, queue_key,
};
use super::message;
use super::size::Size;
use super::topics::tail_of;
use super::types::MachineError;

/// Number of units emitted at once during a rebuild.
const REBUILD_BATCH: usize = 4_096;

const RUN_KEY_LEN: usize = QUEUE_KEY_LEN + 8;

fn run_key(queue: QueueId, segment: LogOffset) -> [u8; RUN_KEY_LEN] {
    let mut key = [0; RUN_KEY_LEN];
    key[..QUEUE_KEY_LEN].copy_from_slice(&queue_key(queue));
    key[QUEUE_KEY_LEN..].copy_from_slice(&segment.0.to_be_bytes());
    key
}

fn decode_run(key: &[u8], value: &[u8]) -> Option<(QueueRun, Size)> {
    let (mut key, mut value) = (KeyReader(key), KeyReader(value));
    let run = QueueRun {
        id: key.queue()?,
        segment: LogOffset(key.u64()?),
        first: QueueOffset(value.u64()?),
        next: QueueOffset(value.u64()?),
        digest_before: value.u32()?,
        digest: value.u32()?,
    };
    Some((run, Size::decode(&mut value)?))
}

/// Marks a message that got no queue offset, so that a rebuild skips it.
pub(crate) fn unplaced(item: LogOffset, batch: &mut WriteBatch) {
    batch.put(UNPLACED, &item.0.to_be_bytes(), &[]);
}

/// Writes the queue ranges of a segment when the log rolls over.
#[derive(Debug)]
pub(crate) struct SegmentQueueRanges {
    segment_size: u64,
    segment: Option<LogOffset>,
    /// Keys that are in the batch and not yet in the state.
    overlay: BTreeSet<[u8; RUN_KEY_LEN]>,
}

impl SegmentQueueRanges {
    pub(crate) fn load(state: &dyn State, segment_size: u64) -> Result<Self, MachineError> {
        let decode = |value: Vec<u8>| KeyReader(&value).u64().map(LogOffset).ok_or(CorruptState::new(META));
        let segment = state.get(META, SEGMENT)?.map(decode).transpose()?;
        Ok(Self { segment_size, segment, overlay: BTreeSet::new() })
    }

    /// Returns the segment of the newest item frame.
    pub(crate) fn segment(&self) -> LogOffset {
        self.segment.unwrap_or_default()
    }

    /// Returns the previous segment if the frame at `offset` is the first in a new one.
    pub(crate) fn begin_frame(&mut self, offset: LogOffset, batch: &mut WriteBatch) -> Option<LogOffset> {
        let segment = LogOffset(offset.0 - offset.0 % self.segment_size);
        if self.segment == Some(segment) {
            return None;
        }
        batch.put(META, SEGMENT, &segment.0.to_be_bytes());
        self.segment.replace(segment)
    }

    pub(crate) fn put(&mut self, runs: &[(QueueRun, Size)], batch: &mut WriteBatch) {
        for (QueueRun { id, segment, first, next, digest_before, digest }, size) in runs {
            let key = run_key(*id, *segment);
            let mut value = Vec::with_capacity(48);
            value.extend(first.0.to_be_bytes());
            value.extend(next.0.to_be_bytes());
            value.extend(digest_before.to_be_bytes());
            value.extend(digest.to_be_bytes());
            if size.entries > 0 {
                value.extend(size.encode());
            }
            batch.put(QUEUE_RANGES, &key, &value);
            self.overlay.insert(key);
        }
    }

    /// Clears the overlay when the batch is written.
    pub(crate) fn flushed(&mut self) {
        self.overlay.clear();
    }

    /// Drops the runs of a deleted topic incarnation.
    pub(crate) fn forget(
        &self,
        state: &dyn State,
        (topic_id, incarnation): (u32, u32),
        batch: &mut WriteBatch,
    ) -> Result<(), StoreError> {
        let first = run_key(QueueId::new(topic_id, incarnation, 0), LogOffset(0));
        let mut keys: Vec<Vec<u8>> = Vec::new();
        let same_incarnation = |key: &[u8]| key[..8] == first[..8];
        state.scan(QUEUE_RANGES, &first, None, &mut |key, _| {
            let more = same_incarnation(key);
            if more {
                keys.push(key.to_vec());
            }
            more
        })?;
        keys.extend(self.overlay.iter().filter(|key| same_incarnation(*key)).map(|key| key.to_vec()));
        keys.iter().for_each(|key| batch.delete(QUEUE_RANGES, key));
        Ok(())
    }
}

/// Drops the marks of unplaced messages below `floor`, and returns their offsets in order.
pub(crate) fn drop_unplaced(
    state: &dyn State,
    floor: LogOffset,
    batch: &mut WriteBatch,
) -> Result<Vec<LogOffset>, StoreError> {
    let dropped = unplaced_in(state, LogOffset(0)..floor)?;
    dropped.iter().for_each(|item| batch.delete(UNPLACED, &item.0.to_be_bytes()));
    Ok(dropped)
}

fn unplaced_in(state: &dyn State, range: Range<LogOffset>) -> Result<Vec<LogOffset>, StoreError> {
    let mut found = Vec::new();
    state.scan(UNPLACED, &range.start.0.to_be_bytes(), Some(&range.end.0.to_be_bytes()), &mut |key, _| {
        found.extend(KeyReader(key).u64().map(LogOffset));
        true
    })?;
    Ok(found)
}

/// Drops a queue's runs in a range of segments, and returns their size. All earlier changes must be in the store.
pub(crate) fn drop_runs(
    state: &dyn State,
    queue: QueueId,
    segments: Range<LogOffset>,
    batch: &mut WriteBatch,
) -> Result<Size, StoreError> {
    let mut dropped = Size::default();
    scan_runs(state, queue, segments, &mut |run, size| {
        batch.delete(QUEUE_RANGES, &run_key(queue, run.segment));
        dropped += size;
        true
    })?;
    Ok(dropped)
}

/// Visits a queue's closed runs in a range of segments until `visit` returns false. Returns whether it never did.
fn scan_runs(
    state: &dyn State,
    queue: QueueId,
    range: Range<LogOffset>,
    visit: &mut dyn FnMut(QueueRun, Size) -> bool,
) -> Result<bool, StoreError> {
    let mut more = Some(true);
    state.scan(
        QUEUE_RANGES,
        &run_key(queue, range.start),
        Some(&run_key(queue, range.end)),
        &mut |key, value| {
            more = decode_run(key, value).map(|(run, size)| visit(run, size));
            more == Some(true)
        },
    )?;
    more.ok_or_else(|| {
        StoreError::corrupt("state".as_ref(), 0, format!("a run of queue {queue}"), "other bytes")
    })
}

/// Reads the runs of any queue, including the one in the active segment.
pub(super) struct Runs<'a> {
    state: &'a dyn State,
    active: LogOffset,
}

impl<'a> Runs<'a> {
    pub(super) fn new(state: &'a dyn State) -> Result<Self, StoreError> {
        let active = state.get(META, SEGMENT)?.and_then(|value| KeyReader(&value).u64()).unwrap_or_default();
        Ok(Self { state, active: LogOffset(active) })
    }

    fn tail(&self, id: QueueId) -> Result<Option<(QueueRun, Size)>, StoreError> {
        Ok(self.state.get(QUEUES, &queue_key(id))?.and_then(|value| tail_of(id, &value, self.active)))
    }

    /// Visits the runs in a range of segments, oldest first, until `visit` returns false.
    pub(super) fn scan(
        &self,
        queue: QueueId,
        range: Range<LogOffset>,
        visit: &mut dyn FnMut(QueueRun, Size) -> bool,
    ) -> Result<(), StoreError> {
        if !range.is_empty()
            && scan_runs(self.state, queue, range.clone(), visit)?
            && range.contains(&self.active)
            && let Some((run, size)) = self.tail(queue)?.filter(|(run, _)| !run.is_empty())
        {
            visit(run, size);
        }
        Ok(())
    }
}

/// Source of truth for verifying and rebuilding ConsumeQueue files.
pub(crate) struct StateQueues {
    /// Weak, so that a stale reader cannot keep RocksDB open when the group is reopened.
    pub state: Weak<dyn State>,
    pub log: CommitLog,
    pub kept: KeptFiles,
    pub segment_size: u64,
}

impl fmt::Debug for StateQueues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateQueues").finish_non_exhaustive()
    }
}

impl StateQueues {
    fn state(&self) -> Result<Arc<dyn State>, StoreError> {
        self.state.upgrade().ok_or(StoreError::Stopped)
    }

    /// Returns the queue's first run at or after segment `from` that matches `filter`.
    fn first_run(
        &self,
        id: QueueId,
        from: LogOffset,
        filter: impl Fn(&QueueRun) -> bool,
    ) -> Result<Option<QueueRun>, StoreError> {
        let mut found = None;
        self.state()?.scan(QUEUE_RANGES, &run_key(id, from), None, &mut |key, value| {
            let run = decode_run(key, value).map(|(run, _)| run).filter(|run| run.id == id);
            let more = run.is_some_and(|run| !filter(&run));
            found = run.filter(|_| !more);
            more
        })?;
        Ok(found)
    }
}

impl QueueSource for StateQueues {
    fn run(&self, id: QueueId, offset: QueueOffset) -> Result<Option<QueueRun>, StoreError> {
        self.first_run(id, LogOffset(0), |run| run.next > offset)
    }

    fn first_at(&self, id: QueueId, floor: LogOffset) -> Result<Option<QueueOffset>, StoreError> {
        let segment = LogOffset(floor.0 - floor.0 % self.segment_size);
        if let Some(run) = self.first_run(id, segment, |_| true)? {
            return Ok(Some(run.first));
        }
        let tail = Runs::new(&*self.state()?)?.tail(id)?;
        Ok(tail.map(|(tail, _)| if tail.segment >= segment { tail.first } else { tail.next }))
    }

    fn make(
        &self,
        runs: &[QueueRun],
        put: &mut dyn FnMut(usize, &[Unit]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(segment) = runs.first().map(|run| run.segment) else { return Ok(()) };
        if self.kept.file(segment).is_some() || segment < self.log.physical_start() {
            return self
                .kept
                .with_reader(segment, |file| units_in(Items::Kept(file), runs, &|| {}, put))
                .map(drop);
        }
        let unplaced = unplaced_in(&*self.state()?, segment..LogOffset(segment.0 + self.segment_size))?;
        units_in(Items::Log(&self.log, &unplaced), runs, &|| {}, put)
    }
}

/// Where the items of a segment are.
#[derive(Clone, Copy)]
pub(super) enum Items<'a> {
    /// With the sorted offsets of the messages that got no queue offset.
    Log(&'a CommitLog, &'a [LogOffset]),
    /// It has no such messages.
    Kept(&'a KeptReader),
}

/// Reads all items of a segment, and passes the units of `runs[n]` to `put(n, units)` in order. Calls `step` for each message.
pub(super) fn units_in(
    source: Items<'_>,
    runs: &[QueueRun],
    step: &dyn Fn(),
    put: &mut (impl FnMut(usize, &[Unit]) -> Result<(), StoreError> + ?Sized),
) -> Result<(), StoreError> {
    let run_index: HashMap<QueueId, usize> = runs.iter().map(|run| run.id).zip(0..).collect();
    let mut remaining: Vec<u64> = runs.iter().map(|run| run.next.0.saturating_sub(run.first.0)).collect();
    let mut buffers: Vec<Vec<Unit>> = vec![Vec::new(); runs.len()];
    let mut add = |(queue, unit): (QueueId, Unit)| {
        step();
        let Some(&run_no) = run_index.get(&queue).filter(|run_no| remaining[**run_no] > 0) else {
            return Ok(());
        };
        remaining[run_no] -= 1;
        buffers[run_no].push(unit);
        if buffers[run_no].len() == REBUILD_BATCH {
            put(run_no, &buffers[run_no])?;
            buffers[run_no].clear();
        }
        Ok(())
    };
    match (source, runs.first()) {
        (Items::Kept(file), _) => {
            file.visit(&mut |offset, item| message::unit_at(offset, item).map_or(Ok(()), &mut add))?;
        }
        (Items::Log(log, unplaced), Some(QueueRun { segment, .. })) => {
            log.visit_frames(*segment, LogOffset(segment.0 + log.segment_size()), &mut |frame| {
                if frame.entry.kind != mq_store::FrameKind::Items {
                    return Ok(());
                }
                items(&frame.entry.body).try_for_each(|item| {
                    let placed = message::unit(frame.offset, &item?);
                    placed
                        .filter(|(_, unit)| unplaced.binary_search(&unit.offset).is_err())
                        .map_or(Ok(()), &mut add)
                })
            })?;
        }
        (Items::Log(..), None) => {}
    }
    buffers.iter().enumerate().filter(|(_, units)| !units.is_empty()).try_for_each(|(n, units)| put(n, units))
}
