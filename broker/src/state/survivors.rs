//! Finds the runs and pinned records that outlast their segments. The leader measures them, and apply captures them for the
//! kept files, so a change of what survives needs a feature level.
//!
//! Invariant: a new pointer or pin comes only from a live entry or pin. What does not survive is therefore never needed again.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mq_store::kept::ITEM_OVERHEAD;
use mq_store::{LogOffset, QueueId, QueueRun, State, StoreError, Unit};

use super::pins::{RecordPin, for_each_pinned};
use super::queue_ranges::Runs;
use super::retention::Counts;
use super::size::Size;
use super::trims::Trims;
use super::view::Shared;

/// The units by which a run without a size is estimated.
const SAMPLE: u64 = 1_024;

/// What survives of one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Needed {
    pub counts: Counts,
    /// About the size of its kept file. A record that is both in a run and pinned counts twice.
    pub bytes: u64,
    /// The part of that for pending messages, and one of them.
    pub pending: (u64, Option<RecordPin>),
}

/// The state as it will be after `trims`. All methods block on disk I/O.
pub(crate) struct Survivors<'a> {
    shared: &'a Shared,
    state: &'a dyn State,
    trims: &'a Trims,
    /// See `ThinCommand`.
    expired_below: LogOffset,
    horizon: LogOffset,
    /// The segments below `horizon` that have runs.
    with_runs: OnceCell<BTreeSet<LogOffset>>,
}

impl<'a> Survivors<'a> {
    pub(crate) fn new(
        (shared, state): (&'a Shared, &'a dyn State),
        trims: &'a Trims,
        expired_below: LogOffset,
        horizon: LogOffset,
    ) -> Self {
        Self { shared, state, trims, expired_below, horizon, with_runs: OnceCell::new() }
    }

    /// Visits the runs in a range of segments. `visit` may read the state.
    pub(super) fn for_each_run(
        &self,
        range: Range<LogOffset>,
        mut visit: impl FnMut(QueueRun, Size) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let (runs, topics, mut found) =
            (Runs::new(self.state)?, self.shared.catalog.read().topics(), Vec::new());
        for (queue, ..) in topics.iter().flat_map(|topic| self.shared.filled_queues(topic)) {
            runs.scan(queue, range.start.max(self.first_entry(queue))..range.end, &mut |run, size| {
                found.push((run, size));
                true
            })?;
            found.drain(..).try_for_each(|(run, size)| visit(run, size))?;
        }
        Ok(())
    }

    /// Returns the physical offset below which a queue has no entry.
    fn first_entry(&self, queue: QueueId) -> LogOffset {
        let (retained, planned) = (self.shared.retained.read(), self.trims.queues.get(&queue));
        retained
            .released
            .trimmed_below(queue)
            .max(retained.start())
            .max(planned.map_or(LogOffset(0), |trim| trim.segments.end))
    }

    /// Returns whether a pin keeps its record.
    pub(super) fn is_held(&self, pin: &RecordPin) -> Result<bool, StoreError> {
        let holder = pin.holder();
        if pin.expired().is_some() {
            return Ok(pin.offset >= self.expired_below);
        } else if let Some((queue, _)) = pin.pointer() {
            return Ok(self.shared.topic_of(queue).is_some() && holder >= self.first_entry(queue));
        } else if pin.is_pending() || holder >= self.horizon {
            return Ok(true);
        }
        if self.with_runs.get().is_none() {
            let mut segments = BTreeSet::new();
            self.for_each_run(LogOffset(0)..self.horizon, |run, _| {
                segments.insert(run.segment);
                Ok(())
            })?;
            self.with_runs.get_or_init(|| segments);
        }
        Ok(self.with_runs.get().is_some_and(|segments| segments.contains(&self.segment_of(holder))))
    }

    fn segment_of(&self, offset: LogOffset) -> LogOffset {
        LogOffset(offset.0 - offset.0 % self.shared.log.segment_size())
    }

    /// Measures the segments below the horizon in which something survives.
    pub(crate) fn measure(&self) -> Result<BTreeMap<LogOffset, Needed>, StoreError> {
        let mut all = BTreeMap::<_, Needed>::new();
        self.for_each_run(LogOffset(0)..self.horizon, |run, size| {
            let (needed, entries) = (all.entry(run.segment).or_default(), run.next.0 - run.first.0);
            needed.counts.entries += entries;
            needed.bytes += if size.entries == entries { size.kept } else { self.estimate(&run)? };
            Ok(())
        })?;
        for_each_pinned(self.state, LogOffset(0)..self.horizon, &mut |pins| {
            for pin in pins.iter().rev() {
                if self.is_held(pin)? {
                    let (needed, bytes) =
                        (all.entry(self.segment_of(pin.offset)).or_default(), Size::kept_record(pin.size));
                    needed.counts.pinned += 1;
                    needed.bytes += bytes;
                    if pin.is_pending() {
                        needed.pending = (needed.pending.0 + bytes, Some(*pin));
                    }
                    break;
                }
            }
            Ok(())
        })?;
        Ok(all)
    }

    /// Estimates a run from below feature level 13 by its first units. That of a pointer has the size of its target, so an item is
    /// also taken to end before the next one.
    fn estimate(&self, run: &QueueRun) -> Result<u64, StoreError> {
        let entries = run.next.0 - run.first.0;
        let units = match self.shared.queues.read(run.id, run.first, entries.min(SAMPLE) as usize) {
            // It was trimmed meanwhile.
            Err(StoreError::BelowMinimum { .. }) => Vec::new(),
            units => units?,
        };
        let ends = units.iter().skip(1).map(|unit| unit.offset.0).chain([u64::MAX]);
        let size = |(unit, end): (&Unit, u64)| {
            Size::kept_record(unit.size).min((end - unit.offset.0).saturating_add(ITEM_OVERHEAD))
        };
        let sampled: u64 = units.iter().zip(ends).map(size).sum();
        Ok((sampled * entries).checked_div(units.len() as u64).unwrap_or(0))
    }
}
