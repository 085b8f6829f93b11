//! Plans a purge on a nearly full disk, where pinned records must not keep segments that are otherwise free to go.
//!
//! A pin ends in one of three ways: the floor passes its holder too, a trim drops the pointer that holds it, or its record is
//! relocated. Only relocation takes space, so a plan reaches as far into the log as it must to free twice what it copies.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use mq_store::{LogOffset, QueueId, StoreError};

use super::crossing::Sweep;
use super::holders::settled_in;
use super::relocate::{LIVE_PERCENT_MAX, RECORD_OVERHEAD, for_each_record};
use crate::state::needs::Needs;
use crate::state::{RecordPin, SealedSegment, Shared, StateView};

/// Counts for a record that does not fit a frame. It exceeds every budget, and no sum overflows.
const IMMOVABLE: u64 = 1 << 46;

/// What a plan may do.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    /// The segments that it may purge. It takes more than the first `batch` only if those free too little.
    pub segments: Vec<SealedSegment>,
    pub batch: usize,
    /// The segments whose pointers it may trim, from the floor on.
    pub trimmable: Vec<SealedSegment>,
    /// Whether it may also trim pointers that are still needed.
    pub unsettled: bool,
    /// The bytes that it may copy, and those of the largest item.
    pub budget: u64,
    pub item_bytes_max: u64,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// The number of segments to purge.
    pub count: usize,
    /// The queues to trim first, each with the end of the last segment that loses its entries.
    pub trims: BTreeMap<QueueId, LogOffset>,
}

pub(super) enum Outcome {
    Purge(Plan),
    /// Every prefix is more than half pinned.
    TooDense,
    /// Every prefix has more to copy than the budget allows. Holds the least.
    NoSpace(u64),
}

/// The bytes that purging a prefix of the segments frees, and that it must copy first.
#[derive(Clone, Copy, Debug)]
struct Prefix {
    size: u64,
    live: u64,
}

impl Prefix {
    /// Returns by how much the prefix is sparser than required.
    fn margin(self) -> Option<u64> {
        (self.size * LIVE_PERCENT_MAX / 100).checked_sub(self.live)
    }
}

/// Blocks on disk I/O.
pub(super) fn plan(view: &StateView, scope: &Scope) -> Result<Outcome, StoreError> {
    let shared = view.shared();
    let mut planner =
        Planner { view, needs: shared.needs(), shared: &shared, scope, limits: BTreeMap::new() };
    let count = match choose(&planner.prefixes()?, scope.budget) {
        Ok(count) => count,
        Err(outcome) => return Ok(outcome),
    };
    let mut trims = BTreeMap::<QueueId, LogOffset>::new();
    for_each_record(view, scope.segments[0].base..scope.segments[count - 1].end, |pins| {
        for pin in pins {
            if let Some((queue, below)) = planner.trim_for(pin)? {
                trims.entry(queue).and_modify(|highest| *highest = below.max(*highest)).or_insert(below);
            }
        }
        Ok(true)
    })?;
    Ok(Outcome::Purge(Plan { count, trims }))
}

/// Returns the length of the prefix with the greatest gain. If its copies exceed the budget, returns the longest step towards it.
fn choose(prefixes: &[Prefix], budget: u64) -> Result<usize, Outcome> {
    let margins = prefixes.iter().enumerate().filter_map(|(index, prefix)| Some((prefix.margin()?, index)));
    let steps = &prefixes[..=margins.max().ok_or(Outcome::TooDense)?.1];
    let least = || Outcome::NoSpace(steps.iter().map(|step| step.live).min().unwrap_or_default());
    Ok(steps.iter().rposition(|step| step.live <= budget).ok_or_else(least)? + 1)
}

struct Planner<'a> {
    view: &'a StateView,
    shared: &'a Shared,
    needs: Needs<'a>,
    scope: &'a Scope,
    /// How many of the trimmable segments each queue may lose.
    limits: BTreeMap<QueueId, usize>,
}

impl Planner<'_> {
    /// Measures ever longer prefixes, until the batch is covered and one is sparse enough, or none can be.
    fn prefixes(&mut self) -> Result<Vec<Prefix>, StoreError> {
        let Scope { segments, batch, .. } = self.scope;
        let size_of = |segment: &SealedSegment| {
            segment.end.0 - segment.base.0 - self.shared.log.unused_bytes(segment.base)
        };
        let sizes: Vec<u64> = segments.iter().map(size_of).collect();
        let all = sizes.iter().sum();
        let (mut sweep, mut prefixes, mut size, mut found) =
            (Sweep::new(self.view, segments), Vec::new(), 0, false);
        for added in sizes {
            size += added;
            let prefix = Prefix { size, live: sweep.advance(|pins| self.copy_for(pins))? };
            prefixes.push(prefix);
            found |= prefix.margin().is_some();
            if found && prefixes.len() >= *batch
                || (Prefix { size: all, live: sweep.held_from_beyond() }).margin().is_none()
            {
                break;
            }
        }
        Ok(prefixes)
    }

    /// Returns the last holder of a record that no trim removes, and the cost of the record's copy.
    fn copy_for(&mut self, pins: &[RecordPin]) -> Result<Option<(LogOffset, u64)>, StoreError> {
        for pin in pins.iter().rev() {
            if self.trim_for(pin)?.is_none() {
                let bytes = u64::from(pin.size) + RECORD_OVERHEAD;
                return Ok(Some((
                    pin.holder(),
                    if bytes <= self.scope.item_bytes_max { bytes } else { IMMOVABLE },
                )));
            }
        }
        Ok(None)
    }

    /// Returns the trim that would end a pin, if the scope allows it.
    fn trim_for(&mut self, pin: &RecordPin) -> Result<Option<(QueueId, LogOffset)>, StoreError> {
        let Some((queue, pointer)) = pin.pointer() else { return Ok(None) };
        let trimmable = &self.scope.trimmable[..];
        let limit = match self.limits.entry(queue) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                *unknown.insert(match self.shared.topic_of(queue).filter(|_| !self.scope.unsettled) {
                    Some(topic) => settled_in(self.shared, &self.needs, &topic, queue, trimmable)?.0,
                    None => trimmable.len(),
                })
            }
        };
        let allowed = &trimmable[..limit];
        Ok(allowed
            .get(allowed.partition_point(|segment| segment.end <= pointer))
            .map(|segment| (queue, segment.end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among segments of 100 bytes, given the live bytes of each prefix.
    fn chosen(live: &[u64], budget: u64) -> Result<usize, Option<u64>> {
        let prefixes: Vec<_> =
            (1..).zip(live).map(|(count, live)| Prefix { size: count * 100, live: *live }).collect();
        choose(&prefixes, budget).map_err(|outcome| match outcome {
            Outcome::NoSpace(bytes) => Some(bytes),
            _ => None,
        })
    }

    #[test]
    fn the_prefix_with_the_greatest_gain_is_purged() {
        assert_eq!(chosen(&[1, 1, 1], 9), Ok(3));
        assert_eq!(chosen(&[0, 0, 100], 900), Ok(2), "the third is not worth its copy");
        assert_eq!(chosen(&[100, 200, 0], 0), Ok(3), "the holders go too");
        assert_eq!(chosen(&[60, 120, 180], 900), Err(None));
    }

    #[test]
    fn a_dense_prefix_is_copied_in_steps_that_fit_the_budget() {
        let live = [100, 200, 300, 300, 300, 300];
        assert_eq!(
            [300, 299, 100, 99].map(|budget| chosen(&live, budget)),
            [Ok(6), Ok(2), Ok(1), Err(Some(100))]
        );
    }
}
