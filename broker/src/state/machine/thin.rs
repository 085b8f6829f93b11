//! Applies `thin` commands: raises the floor, and captures what the kept files must hold.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::cluster::{ItemResult, RetentionResult, ThinCommand};
use mq_store::{LogOffset, State, StoreError, WriteBatch};

use super::resources::not_a_boundary;
use super::{Effects, Machine};
use crate::state::kept_writer::Contents;
use crate::state::pins::{RecordPin, for_each_pinned};
use crate::state::queue_ranges;
use crate::state::retention::Counts;
use crate::state::survivors::Survivors;
use crate::state::trims::Trims;
use crate::state::types::{FrameHead, ItemId, MachineError};
use crate::state::view::Shared;

/// The `thin` commands of one frame. They share a generation, so they take effect as one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Thin {
    head: FrameHead,
    segments: BTreeSet<LogOffset>,
    expired_below: LogOffset,
    horizon: LogOffset,
}

impl Machine {
    /// Raises the floor. The rest takes effect after the frame, in [`Self::capture`].
    pub(super) fn thin(
        &self,
        command: ThinCommand,
        head: FrameHead,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> ItemResult {
        let (mut retained, floor) = (self.retained.write(), command.floor.unwrap_or_default());
        let Ok(passed) = retained.thin(&floor, batch) else { return not_a_boundary(&floor) };
        let rewritten =
            command.rewrite.into_iter().map(LogOffset).filter(|base| retained.counts(*base).is_some());
        let segments = Vec::from_iter(passed.into_iter().chain(rewritten));
        let (none, floor) = (LogOffset(0), retained.floor());
        let result =
            RetentionResult { changed: !segments.is_empty(), offset: floor.offset.0, index: floor.index.0 };
        let thin = effects.thin.get_or_insert(Thin {
            head,
            segments: BTreeSet::new(),
            expired_below: none,
            horizon: none,
        });
        thin.segments.extend(segments);
        thin.expired_below = thin.expired_below.max(LogOffset(command.expired_below));
        thin.horizon = thin.horizon.max(LogOffset(command.horizon)).max(floor.offset);
        ItemResult { retention: Some(result), ..ItemResult::default() }
    }

    /// Drops the pins that have ended in the thinned segments, and returns what survives of each. All changes up to the command
    /// must be in the store.
    pub(crate) fn capture(
        &mut self,
        thin: &Thin,
        (shared, state): (&Shared, &dyn State),
        batch: &mut WriteBatch,
    ) -> Result<BTreeMap<LogOffset, Contents>, MachineError> {
        let (contents, expired) = survivors_of(thin, (shared, state), batch)?;
        self.forget_expired(expired, batch)?;
        let mut retained = self.retained.write();
        for (segment, Contents { runs, pinned, .. }) in &contents {
            let entries = runs.iter().map(|run| run.next.0 - run.first.0).sum();
            retained.keep(*segment, Counts { entries, pinned: pinned.len() as u64 }, batch);
        }
        let (before, start) = (retained.start(), retained.update_start());
        retained.released.drop_below(start, |queue| self.topics.range(queue).is_some(), batch);
        drop(retained);
        if self.passes_recovery(before..start) {
            let mut deliveries = self.deliveries.lock();
            deliveries.record_recovery_purge(thin.head.store_time, batch);
            deliveries.date_recovery_purge(thin.head, batch);
        }
        Ok(contents)
    }
}

/// Also returns the expired transactions whose records go.
fn survivors_of(
    thin: &Thin,
    (shared, state): (&Shared, &dyn State),
    batch: &mut WriteBatch,
) -> Result<(BTreeMap<LogOffset, Contents>, Vec<ItemId>), StoreError> {
    let (applied, size, mut expired) = (Trims::default(), shared.log.segment_size(), Vec::new());
    let survivors = Survivors::new((shared, state), &applied, thin.expired_below, thin.horizon);
    let floor = shared.retained.read().floor().offset;
    let unplaced = queue_ranges::drop_unplaced(state, floor, batch)?;
    let mut all = BTreeMap::new();
    for &segment in &thin.segments {
        let (range, mut contents) = (segment..LogOffset(segment.0 + size), Contents::default());
        let [from, to] = [range.start, range.end].map(|bound| unplaced.partition_point(|item| *item < bound));
        contents.unplaced = unplaced[from..to].to_vec();
        for_each_pinned(state, range, &mut |pins| {
            let mut ended = Vec::<&RecordPin>::new();
            for pin in pins {
                ended.extend((!survivors.is_held(pin)?).then_some(pin));
            }
            let is_held = ended.len() < pins.len();
            contents.pinned.extend(is_held.then_some(pins[0].offset));
            for pin in ended {
                pin.delete(!is_held, batch);
                expired.extend(pin.expired());
            }
            Ok(())
        })?;
        all.insert(segment, contents);
    }
    if let Some((first, last)) = thin.segments.first().zip(thin.segments.last()) {
        survivors.for_each_run(*first..LogOffset(last.0 + size), |run, _| {
            all.entry(run.segment).and_modify(|contents| contents.runs.push(run));
            Ok(())
        })?;
    }
    Ok((all, expired))
}
