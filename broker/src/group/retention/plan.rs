//! Plans a thinning. Everything here blocks on disk I/O.
//!
//! A prefix of the log or a kept file is thinned once at most half of it is needed. When nothing is left to do, a group therefore
//! has at most twice the bytes that survive.

use std::collections::BTreeMap;

use mq_protocol::cluster::{RetentionCommand, ThinCommand, TrimAllCommand};
use mq_store::{LogOffset, StoreError};

use super::policy::DISK_BATCH;
use crate::state::survivors::{Needed, Survivors};
use crate::state::trims::Trims;
use crate::state::{RecordPin, SealedSegment, StateView};

/// The segments, or their bytes in kept files, that one command thins. Apply visits their runs and pins while requests wait.
const STEP_SEGMENTS: u64 = 10;
/// The kept files that one command rewrites.
const STEP_FILES: usize = 256;
/// A kept file of this size is only ever deleted, because it takes whole blocks anyway.
const REWRITE_BYTES_MIN: u64 = 8 << 10;
/// A snapshot must be able to list them.
pub(super) const KEPT_FILES_MAX: usize = 1 << 19;

/// A segment or its kept file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub segment: SealedSegment,
    /// Its size on disk.
    pub bytes: u64,
}

/// What a group has on disk.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub view: StateView,
    pub due_time: u64,
    /// Oldest first: the kept files, and then the segments that may go.
    pub extents: Vec<Extent>,
    /// The number of kept files.
    pub kept: usize,
    pub segment_size: u64,
}

/// One segment or kept file to thin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub extent: Extent,
    /// The bytes to copy, as far as they count against the budget.
    pub needed: u64,
    /// For a kept file, the bytes of the earlier ones.
    position: u64,
}

/// What is worth thinning.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    pub rewrites: Vec<Step>,
    pub prefix: Vec<Step>,
    /// The bytes of the pending messages that were measured, and one of them.
    pub pending: (u64, Option<RecordPin>),
    expired_below: LogOffset,
    horizon: LogOffset,
}

/// The trims that a nearly full disk needs.
#[derive(Debug)]
pub(super) struct Proposal {
    pub command: TrimAllCommand,
    pub trims: Trims,
    pub plan: Plan,
}

impl Layout {
    /// Returns the end of the last extent, or the floor.
    pub(super) fn end(&self) -> LogOffset {
        self.extents[self.kept..].last().map_or(self.view.floor().offset, |last| last.segment.end)
    }

    pub(super) fn trims(&self, command: &TrimAllCommand) -> Result<Trims, StoreError> {
        let shared = self.view.shared();
        shared.with_state(|state| shared.trims(state, command, (self.due_time, self.end())))
    }

    /// Returns what is worth thinning after the `trims` of a command.
    pub(super) fn plan(&self, command: &TrimAllCommand, trims: &Trims) -> Result<Plan, StoreError> {
        let (shared, horizon) = (self.view.shared(), trims.reach.max(self.view.floor().offset));
        let expired_below =
            LogOffset(command.all_below.max(command.settled_below).max(command.expired_below)).min(horizon);
        let mut plan = Plan { expired_below, horizon, ..Plan::default() };
        if self.extents.first().is_none_or(|first| first.segment.end > horizon) {
            return Ok(plan);
        }
        let all = shared
            .with_state(|state| Survivors::new((&shared, state), trims, expired_below, horizon).measure())?;
        plan.pending = pending_of(&all);
        let needed = |extent: &Extent| all.get(&extent.segment.base).copied().unwrap_or_default();
        let mut position = 0;
        for extent in &self.extents[..self.kept] {
            let (Needed { counts, bytes, .. }, base) = (needed(extent), extent.segment.base);
            let is_sparse = 2 * bytes <= extent.bytes && extent.bytes > REWRITE_BYTES_MIN;
            let is_stuck = shared.records.kept.is_stuck(base);
            // The bytes are an estimate, so only a change of the counts shows that the next file will differ.
            if shared.retained.read().counts(base).is_some_and(|written| written != counts)
                && (bytes == 0 || is_sparse || is_stuck || shared.records.kept.needs_repair(base))
            {
                // A file that cannot be written leaves no budget for copies, and only a later generation replaces it.
                let needed = if is_stuck { 0 } else { bytes };
                plan.rewrites.push(Step { extent: *extent, needed, position });
            }
            position += extent.bytes;
        }
        let segments = self.extents[self.kept..].iter().take_while(|extent| extent.segment.end <= horizon);
        plan.prefix = segments
            .map(|extent| Step { extent: *extent, needed: needed(extent).bytes, position: 0 })
            .collect();
        plan.prefix.truncate(sparse_prefix(&plan.prefix));
        Ok(plan)
    }

    /// Applies the disk rule, on top of the other `rules`, to ever more of the oldest extents, until that frees half a segment.
    /// Otherwise returns the first attempt that frees anything, or else the last.
    pub(super) fn relieve(&self, rules: TrimAllCommand, deletes: bool) -> Result<Proposal, StoreError> {
        // What nobody needs in kept files is the oldest anyway.
        let (mut count, mut batch) =
            (if deletes { 0 } else { self.kept }, DISK_BATCH as u64 * self.segment_size);
        let end = |count: usize| self.extents[..count].last().map(|last| last.segment.end);
        let attempt = |count| self.relieve_below(rules, deletes, end(count));
        let suffices = |proposal: &Proposal| 2 * proposal.plan.gain() >= self.segment_size;
        let mut first = None;
        loop {
            let (mut too_few, mut bytes) = (count, 0);
            while count < self.extents.len() && bytes < batch {
                bytes += if count < self.kept { self.extents[count].bytes } else { self.segment_size };
                count += 1;
            }
            let mut proposal = attempt(count)?;
            if suffices(&proposal) {
                // Beyond the first batch, as few unconsumed messages as possible are dropped.
                while deletes && too_few > 0 && count - too_few > 1 {
                    let middle = too_few.midpoint(count);
                    match Some(attempt(middle)?).filter(suffices) {
                        Some(smaller) => (proposal, count) = (smaller, middle),
                        None => too_few = middle,
                    }
                }
                return Ok(proposal);
            } else if count == self.extents.len() {
                return Ok(first.unwrap_or(proposal));
            }
            first = first.or(Some(proposal).filter(|proposal| !proposal.plan.is_empty()));
            batch = batch.max(count.saturating_sub(self.kept) as u64 * self.segment_size / 2);
        }
    }

    pub(super) fn relieve_below(
        &self,
        mut command: TrimAllCommand,
        deletes: bool,
        below: Option<LogOffset>,
    ) -> Result<Proposal, StoreError> {
        let bound = if deletes { &mut command.all_below } else { &mut command.settled_below };
        *bound = below.unwrap_or_default().0.max(*bound);
        let trims = self.trims(&command)?;
        Ok(Proposal { plan: self.plan(&command, &trims)?, command, trims })
    }
}

fn pending_of(all: &BTreeMap<LogOffset, Needed>) -> (u64, Option<RecordPin>) {
    let pending = || all.values().map(|needed| needed.pending);
    (
        pending().map(|(bytes, _)| bytes).sum(),
        pending().max_by_key(|(bytes, _)| *bytes).and_then(|(_, pin)| pin),
    )
}

/// Returns the length of the prefix that is the furthest below half needed, or 0 if none is. No prefix of the rest then is.
fn sparse_prefix(segments: &[Step]) -> usize {
    let margins = segments.iter().scan(0, |margin: &mut i128, step| {
        *margin += i128::from(step.extent.bytes) - 2 * i128::from(step.needed);
        Some(*margin)
    });
    margins.zip(1..).filter(|(margin, _)| *margin >= 0).max().map_or(0, |(_, count)| count)
}

impl Plan {
    pub(super) fn is_empty(&self) -> bool {
        self.rewrites.is_empty() && self.prefix.is_empty()
    }

    /// Returns the bytes that it frees.
    pub(super) fn gain(&self) -> u64 {
        let steps = || self.rewrites.iter().chain(&self.prefix);
        steps()
            .map(|step| step.extent.bytes)
            .sum::<u64>()
            .saturating_sub(steps().map(|step| step.needed).sum())
    }

    /// Returns the least that one of its first steps copies.
    pub(super) fn smallest_copy(&self) -> u64 {
        self.rewrites.iter().chain(self.prefix.first()).map(|step| step.needed).min().unwrap_or(0)
    }

    /// Leaves out the steps whose copies exceed `budget`, or after the first copy `batch`, and those that need more than `files` new
    /// files. A later pass takes them.
    pub(super) fn limit(&mut self, (budget, batch): (u64, u64), mut files: usize) {
        let mut copied = 0;
        let mut fits = |step: &Step| {
            let fits = step.needed == 0
                || copied + step.needed <= if copied == 0 { budget } else { budget.min(batch) };
            copied += if fits { step.needed } else { 0 };
            fits
        };
        self.rewrites.retain(&mut fits);
        let mut has_file =
            |step: &Step| files.checked_sub(usize::from(step.needed > 0)).map(|left| files = left).is_some();
        let count = self.prefix.iter().take_while(|step| has_file(step) && fits(step)).count();
        self.prefix.truncate(count);
    }

    /// Returns the commands, each with the number of segments that it purges.
    pub(super) fn commands(&self, segment_size: u64) -> Vec<(ThinCommand, usize)> {
        let empty = || ThinCommand {
            expired_below: self.expired_below.0,
            horizon: self.horizon.0,
            ..ThinCommand::default()
        };
        let (mut commands, mut start) = (Vec::<(ThinCommand, usize)>::new(), 0);
        for Step { extent, position, .. } in &self.rewrites {
            // Apply also scans the runs of the files in between.
            let is_near = position + extent.bytes - start <= STEP_SEGMENTS * segment_size;
            match commands.last_mut() {
                Some((last, _)) if last.rewrite.len() < STEP_FILES && is_near => {
                    last.rewrite.push(extent.segment.base.0)
                }
                _ => {
                    start = *position;
                    commands.push((ThinCommand { rewrite: vec![extent.segment.base.0], ..empty() }, 0));
                }
            }
        }
        commands.extend(self.prefix.chunks(STEP_SEGMENTS as usize).map(|steps| {
            let last = steps[steps.len() - 1].extent.segment;
            (
                ThinCommand {
                    floor: Some(RetentionCommand { offset: last.end.0, index: last.last.0 }),
                    ..empty()
                },
                steps.len(),
            )
        }));
        commands
    }
}

#[cfg(test)]
mod tests {
    use mq_store::LogIndex;

    use super::*;

    /// Returns segments of 100 bytes, of which these are needed.
    fn steps(needed: &[u64]) -> Vec<Step> {
        let segment = |number: u64| SealedSegment {
            base: LogOffset(number * 100),
            end: LogOffset(number * 100 + 100),
            last: LogIndex(number),
            store_time: 0,
        };
        (0..)
            .zip(needed)
            .map(|(number, needed)| Step {
                extent: Extent { segment: segment(number), bytes: 100 },
                needed: *needed,
                position: number * 100,
            })
            .collect()
    }

    #[test]
    fn a_prefix_is_thinned_if_at_most_half_of_it_is_needed() {
        assert_eq!(sparse_prefix(&steps(&[1, 50, 1])), 3);
        assert_eq!(sparse_prefix(&steps(&[0, 0, 100])), 2, "the third is not worth its copy");
        assert_eq!(sparse_prefix(&steps(&[100, 100, 0, 0, 60])), 4);
        assert_eq!(sparse_prefix(&steps(&[100, 100, 0, 1])), 0);
    }

    #[test]
    fn copies_fit_the_room_and_segments_without_one_always_go() {
        let limited = |limits, files| {
            let mut plan =
                Plan { rewrites: steps(&[40, 0, 10]), prefix: steps(&[0, 100, 0, 100]), ..Plan::default() };
            plan.limit(limits, files);
            (plan.rewrites.len(), plan.prefix.len())
        };
        assert_eq!(
            [(250, 250), (249, 900), (900, 30), (10, 900), (0, 0)].map(|limits| limited(limits, 9)),
            [(3, 4), (3, 3), (2, 1), (2, 1), (1, 1)]
        );
        assert_eq!(limited((900, 900), 1), (3, 3));
    }

    #[test]
    fn commands_are_bounded_by_segments_and_files() {
        let plan = Plan { rewrites: steps(&[0; 300]), prefix: steps(&[0; 25]), ..Plan::default() };
        let sizes = |size| {
            Vec::from_iter(plan.commands(size).iter().map(|(command, count)| (command.rewrite.len(), *count)))
        };
        assert_eq!(sizes(1 << 30), [(256, 0), (44, 0), (0, 10), (0, 10), (0, 5)]);
        assert_eq!(sizes(1_500)[..3], [(150, 0), (150, 0), (0, 10)]);
    }
}
