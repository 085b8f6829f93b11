//! Frees the selected segments of their pins, by trims and relocation, and decides how many of them can then be purged.

use std::time::{Duration, Instant};

use mq_protocol::cluster::{QueueRef, TrimCommand};
use mq_protocol::{command, feature_level};
use mq_store::{LogOffset, QueueId};

use super::policy::{self, RetentionInput};
use super::pressure::{self, Outcome, Plan, Scope};
use super::{Pass, PassError, Retention, Selection, crossing, open_segment, pinned, relocate};
use crate::config::{RetentionSection, WhenFull};
use crate::group::{blocking, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};

/// How long a pass relocates before it plans again, unless planning took longer.
const RELOCATION_TIME: Duration = Duration::from_millis(2_500);
const TRIMS_AT_ONCE: usize = 4_096;
/// The segments that one command purges, if pins allow. Apply deletes rows for each of their queues and pins, while requests wait.
const STEP_SEGMENTS: usize = 10;
/// The share of a step that may be copied only so that a purge can pause after it.
const STEP_COPY_PERCENT: u64 = 10;

/// Returns when a pass that has planned since `started` stops relocating. A request keeps half of its time for the purge.
fn relocation_end(pass: Pass<'_>, started: Instant) -> Instant {
    let (now, time) = (Instant::now(), RELOCATION_TIME.max(started.elapsed()));
    now + pass.deadline.map_or(time, |deadline| time.min(deadline.saturating_duration_since(now) / 2))
}

/// Relocates pinned records only if they hold back a large part of the log. Returns the [crossing bytes](crossing::bytes) of the
/// `segments` that can be purged, which are none only without `may_copy`. Copies have no budget, so a nearly full disk allows none.
pub(super) async fn when_worthwhile(
    pass: Pass<'_>,
    segments: &[SealedSegment],
    log_end: LogOffset,
    may_copy: bool,
) -> Result<Vec<u64>, PassError> {
    let (view, started) = (&pass.group.open()?.view, Instant::now());
    let mut free = unpinned(view, segments).await?;
    if !may_copy {
        return Ok(free);
    }
    let (state, rest) = (view.clone(), segments[free.len()..].to_vec());
    let mut relocated = Ok(true);
    if let Some(range) = blocking(move || relocate::plan(&state, &rest, log_end)).await? {
        relocated = relocate::run(pass, range, relocation_end(pass, started)).await;
        free = unpinned(view, segments).await?;
    }
    match relocated {
        _ if !free.is_empty() => Ok(free),
        Ok(true) => Err(pinned(pass.group, segments[0]).await),
        Ok(false) => Err(PassError::Relocating),
        Err(error) => Err(error.into()),
    }
}

/// Returns the crossing bytes of the longest prefix of `segments` that no later holder pins.
async fn unpinned(view: &StateView, segments: &[SealedSegment]) -> Result<Vec<u64>, BrokerError> {
    let (view, segments) = (view.clone(), segments.to_vec());
    let mut bytes = blocking(move || crossing::bytes(&view, &segments)).await?;
    bytes.truncate(bytes.iter().rposition(|bytes| *bytes == 0).map_or(0, |index| index + 1));
    Ok(bytes)
}

/// Divides the purge of the oldest segments, one for each entry of `crossing`. Returns the number of purged segments after each step.
pub(super) fn steps(segments: &[SealedSegment], crossing: &[u64], may_copy: bool) -> Vec<usize> {
    let mut steps = Vec::new();
    for (count, bytes) in (1..crossing.len()).zip(crossing) {
        let step = &segments[steps.last().copied().unwrap_or(0)..count];
        let size = step[step.len() - 1].end.0 - step[0].base.0;
        if step.len() >= STEP_SEGMENTS && *bytes <= u64::from(may_copy) * size * STEP_COPY_PERCENT / 100 {
            steps.push(count);
        }
    }
    steps.push(crossing.len());
    steps
}

/// Relocates the records that keep a purge from pausing after a step.
pub(super) async fn before_pause(pass: Pass<'_>, step: &[SealedSegment]) -> Result<(), BrokerError> {
    let range = step[0].base..step[step.len() - 1].end;
    while !relocate::run(pass, range.clone(), relocation_end(pass, Instant::now())).await? {}
    Ok(())
}

impl Retention {
    /// Looks beyond the selection as far as nobody needs the segments. Returns the crossing bytes of those that can be purged,
    /// at least one.
    pub(super) async fn unpin_under_pressure(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        selection: &Selection,
    ) -> Result<Vec<u64>, PassError> {
        let (view, started) = (&pass.group.open()?.view, Instant::now());
        let mut lacking = None;
        for scope in self.scopes(pass, used, input, selection)? {
            let (state, unsettled, budget) = (view.clone(), scope.unsettled, scope.budget);
            let Plan { count, trims } = match blocking(move || pressure::plan(&state, &scope)).await? {
                Outcome::Purge(plan) => plan,
                Outcome::TooDense => continue,
                Outcome::NoSpace(bytes) => {
                    lacking = Some((bytes, budget));
                    continue;
                }
            };
            if trims.values().max() > view.sealed_segments().last().map(|last| &last.end) {
                pass.seal(input.due_time).await?;
            }
            for trims in Vec::from_iter(trims).chunks(TRIMS_AT_ONCE) {
                relocate::write(pass, trims.iter().map(|trim| trim_item(*trim, unsettled)).collect()).await?;
            }
            let (state, start, end) = (view.clone(), input.segments[0].base, input.segments[count - 1].end);
            // Apply has rejected a trim if its queue has become needed. Copying instead could exceed the budget.
            if blocking(move || relocate::live_bytes(&state, start..end, budget)).await? > budget {
                return Err(PassError::Kept("messages have just become needed again"));
            }
            if !relocate::run(pass, start..end, relocation_end(pass, started)).await? {
                return Err(PassError::Relocating);
            }
            let free = unpinned(view, &input.segments[..count]).await?;
            if free.len() < count {
                return Err(pinned(pass.group, input.segments[0]).await);
            }
            return Ok(free);
        }
        Err(match lacking {
            Some((bytes, budget)) => PassError::Blocked(format!(
                "the oldest segment has {} KiB of pinned records, and only {} KiB of the free space may be used to copy them; \
                 free some space or enlarge the disk",
                bytes.div_ceil(1 << 10),
                budget >> 10
            )),
            None => pinned(pass.group, input.segments[0]).await,
        })
    }

    /// Returns what to try, from the least to the most destructive.
    fn scopes(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        selection: &Selection,
    ) -> Result<Vec<Scope>, BrokerError> {
        let (group, status) = (pass.group, pass.group.raft.status());
        let replicated = &input.segments[..policy::replicated(input, pass.options)];
        let settled = selection.settled.as_ref().map(|settled| settled.count.min(replicated.len()));
        let free = [group.disk.free_bytes(), self.members.min_free_bytes(&status, group.disk.size())];
        let can_trim = status.feature_level >= feature_level::TRIM;
        let sealed = Scope {
            segments: replicated[..selection.count.max(settled.unwrap_or(0))].to_vec(),
            batch: selection.count,
            trimmable: if can_trim && settled.is_some() { input.segments.clone() } else { Vec::new() },
            unsettled: false,
            budget: free.into_iter().flatten().min().unwrap_or(0) / 2 / self.groups,
            item_bytes_max: group.raft.proposal_limit() as u64,
        };
        let view = &group.open()?.view;
        let open =
            input.segments.last().filter(|_| can_trim).map(|last| open_segment::as_sealed(view, last.end));
        let all = open.map_or_else(Vec::new, |open| [&input.segments[..], &[open]].concat());
        let with_open =
            (!sealed.trimmable.is_empty()).then(|| Scope { trimmable: all.clone(), ..sealed.clone() });
        let deleting = (used.when_full == WhenFull::Delete).then(|| {
            let further =
                Scope { segments: replicated.to_vec(), ..with_open.as_ref().unwrap_or(&sealed).clone() };
            [further.clone(), Scope { trimmable: all, unsettled: true, ..further }]
        });
        Ok([sealed].into_iter().chain(with_open).chain(deleting.into_iter().flatten()).collect())
    }
}

fn trim_item((queue, below): (QueueId, LogOffset), unsettled: bool) -> mq_store::EncodedItem {
    let QueueId { topic_id, incarnation, queue } = queue;
    let queue = Some(QueueRef { topic_id, incarnation, queue });
    encode_command(command::TRIM, &TrimCommand { queue, below: below.0, unsettled })
}
