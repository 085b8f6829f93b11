//! A pass from feature level 13: the rules trim queues, and the log is thinned wherever little of it survives.
//!
//! The two are separate commands. Apply may trim less than planned, so the leader measures again before it has anything copied.

use mq_protocol::cluster::TrimAllCommand;
use mq_protocol::command;

use super::plan::{Extent, KEPT_FILES_MAX, Layout, Plan, Proposal};
use super::policy::{self, PurgeOptions, RetentionInput};
use super::{
    LAGGING_MEMBER, NO_SPACE_YET, NOT_DELETED, NOT_EXPIRED, Pass, PassError, PurgeResult, Retention,
    UNKNOWN_SUBSCRIPTIONS, holders, time_item, unchanged,
};
use crate::config::{RetentionSection, WhenFull};
use crate::group::{blocking, encode_command};
use crate::model::BrokerError;
use crate::state::SealedSegment;
use crate::state::trims::Trims;

/// A pass copies one segment's size, but at least this much. No checkpoint is taken meanwhile.
const COPY_BYTES_MIN: u64 = 256 << 20;
/// The runs that one command drops, unless a single segment has more. Requests wait while it is applied.
const STEP_RUNS: u64 = 50_000;

/// What a pass has found when it began.
struct Situation {
    used: RetentionSection,
    dead_letter_reserved_s: u64,
    input: RetentionInput,
    /// Whether the disk rule applies now.
    is_urgent: bool,
}

impl Situation {
    /// Returns whether the disk rule drops unconsumed messages. It never does so while space is still to be freed.
    fn deletes(&self) -> bool {
        self.used.when_full == WhenFull::Delete && self.input.last_purge_done
    }
}

impl Retention {
    /// `is_overdue` says that a member has long been unable to delete what is purged.
    pub(super) async fn thin(
        &self,
        pass: Pass<'_>,
        is_overdue: bool,
    ) -> Result<(PurgeResult, Option<String>), PassError> {
        let (mut now, mut is_sealed) = (self.situation(pass, is_overdue)?, false);
        let proposal = loop {
            let proposal = self.propose_trims(pass, &now, pass.options).await?;
            if is_sealed || !self.is_worth_sealing(pass, &now, &proposal.plan).await? {
                break proposal;
            }
            pass.seal(now.input.due_time).await?;
            (now, is_sealed) = (self.situation(pass, is_overdue)?, true);
        };
        let (mut plan, knows_subscriptions) = self.trim(pass, &now, proposal).await?;
        if plan.is_empty() {
            return Err(self.why_idle(pass, &now, &plan, knows_subscriptions).await?);
        }
        let result = self.execute(pass, &now, &mut plan).await?;
        let holder = match pass.deadline.is_some() && now.is_urgent && !now.deletes() {
            true => largest_holder(pass, &plan).await?,
            false => None,
        };
        Ok((result, holder))
    }

    fn situation(&self, Pass { group, .. }: Pass<'_>, is_overdue: bool) -> Result<Situation, BrokerError> {
        let (view, used) = (&group.open()?.view, Self::settings_of(group)?);
        let input = self.input(group, &used, view, view.sealed_segments());
        // A trim of settled entries may shrink a file that does not fit, here or on another member.
        let must_shrink = is_overdue || view.shared().records.kept.lacks_space();
        let is_urgent = policy::is_under_pressure(&self.disk, input.used_percent)
            && (input.last_purge_done || must_shrink);
        Ok(Situation {
            used,
            dead_letter_reserved_s: group.settings().dead_letter_reserved_s,
            input,
            is_urgent,
        })
    }

    /// Returns what may be thinned, which can include the `open` segment, and the trims of the age and size rules.
    fn survey(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        options: PurgeOptions,
        open: Option<SealedSegment>,
    ) -> Result<(Layout, TrimAllCommand), BrokerError> {
        let (view, mut input) = (pass.group.open()?.view.clone(), now.input.clone());
        let shared = view.shared();
        let mut kept = shared.retained.read().kept_segments();
        kept.retain(|segment| now.input.segments.first().is_none_or(|first| segment.base < first.base));
        let segment_size = shared.log.segment_size();
        let file_len =
            |segment: &SealedSegment| shared.records.kept.file(segment.base).map_or(0, |file| file.len);
        let mut extents =
            Vec::from_iter(kept.iter().map(|segment| Extent { segment: *segment, bytes: file_len(segment) }));
        let in_log = |segment: &SealedSegment| Extent {
            segment: *segment,
            bytes: segment_size - shared.log.unused_bytes(segment.base),
        };
        extents.extend(input.segments.iter().chain(&open).map(in_log));
        // For the size rule, each begins as far from the end of the log as it and all later ones take on disk.
        let mut base = extents[kept.len()..]
            .last()
            .map_or(view.floor().offset, |last| last.segment.end)
            .min(input.log_end);
        input.segments = extents.iter().map(|extent| extent.segment).collect();
        for (segment, extent) in input.segments.iter_mut().zip(&extents).rev() {
            base.0 = base.0.saturating_sub(extent.bytes);
            segment.base = base;
        }
        extents.truncate(policy::replicated(&input, options));
        let end =
            |count: usize| extents[..count.min(extents.len())].last().map_or(0, |last| last.segment.end.0);
        let rules = TrimAllCommand {
            all_below: end(policy::over_size_limit(&now.used, &input)),
            settled_below: 0,
            expired_below: end(policy::expired(&now.used, &self.disk, &input, options)),
            own_retention_below: end(extents.len()),
            dead_letter_reserved_s: now.dead_letter_reserved_s,
        };
        Ok((Layout { view, due_time: input.due_time, extents, kept: kept.len(), segment_size }, rules))
    }

    /// Returns the trims of all rules. The disk rule adds none that would free nothing.
    async fn propose_trims(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        options: PurgeOptions,
    ) -> Result<Proposal, BrokerError> {
        let ((layout, rules), is_urgent, deletes) =
            (self.survey(pass, now, options, None)?, now.is_urgent, now.deletes());
        blocking(move || match is_urgent {
            true => match layout.relieve(rules, deletes)? {
                Proposal { command, plan, .. } if plan.is_empty() && command != rules => {
                    Ok(Proposal { command: rules, trims: layout.trims(&rules)?, plan })
                }
                found => Ok(found),
            },
            false => layout.relieve_below(rules, deletes, None),
        })
        .await
    }

    /// Returns whether sealing the open segment frees much more than `plan`: its pointers may pin many older records, and on a
    /// small volume it is the only segment.
    async fn is_worth_sealing(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        plan: &Plan,
    ) -> Result<bool, BrokerError> {
        let shared = pass.group.open()?.view.shared();
        let (open, half) = (shared.retained.read().open_segment(), shared.log.segment_size() / 2);
        let is_only = now.input.segments.is_empty() && self.sealable(pass).is_ok();
        if !is_only && !now.is_urgent || plan.gain() >= half || !now.input.last_purge_done {
            return Ok(false);
        }
        let ((layout, rules), deletes) = (self.survey(pass, now, pass.options, Some(open))?, now.deletes());
        let below = now.is_urgent.then(|| layout.end());
        let mut sealed = blocking(move || layout.relieve_below(rules, deletes, below)).await?.plan;
        let frees_open = sealed.prefix.pop_if(|step| step.extent.segment == open).is_some();
        Ok(is_only && frees_open || sealed.gain() >= plan.gain() + half)
    }

    /// Proposes the trims, if there are any. Returns what is then worth thinning, and whether the subscriptions of all broker groups
    /// are known.
    async fn trim(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        Proposal { mut command, mut trims, plan }: Proposal,
    ) -> Result<(Plan, bool), PassError> {
        if trims.queues.is_empty() {
            return Ok((plan, true));
        }
        // A subscription that only another broker group has recorded protects messages too, or must count their loss.
        let knows_subscriptions =
            self.subscriptions.synchronize(pass.group, pass.term, pass.deadline()).await;
        if !knows_subscriptions && std::mem::take(&mut command.settled_below) > 0 {
            let (layout, _) = self.survey(pass, now, pass.options, None)?;
            trims = blocking(move || layout.trims(&command)).await?;
        }
        for step in trims.steps(command, STEP_RUNS) {
            if Self::settings_of(pass.group)? != now.used
                || pass.group.settings().dead_letter_reserved_s != now.dead_letter_reserved_s
            {
                return Err(PassError::Kept("the retention settings have just changed"));
            }
            pass.propose(vec![time_item(now.input.due_time), encode_command(command::TRIM_ALL, &step)])
                .await?;
        }
        let queues = trims.queues.len();
        if queues > 0 {
            tracing::info!(
                group = pass.group.name,
                queues,
                ?command,
                "trimmed queues by the retention rules"
            );
        }
        let (layout, _) = self.survey(pass, now, pass.options, None)?;
        let applied = Trims { reach: trims.reach, ..Trims::default() };
        Ok((blocking(move || layout.plan(&command, &applied)).await?, knows_subscriptions))
    }

    /// Proposes as much of a plan as the members' free space allows.
    async fn execute(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        plan: &mut Plan,
    ) -> Result<PurgeResult, PassError> {
        let (group, view, least) = (pass.group, &pass.group.open()?.view, plan.smallest_copy());
        let shared = view.shared();
        let (segment_size, files) = (shared.log.segment_size(), shared.retained.read().kept_segments().len());
        let budget = if now.input.last_purge_done { self.copy_budget(group, view) } else { 0 };
        plan.limit((budget, segment_size.max(COPY_BYTES_MIN)), KEPT_FILES_MAX.saturating_sub(files));
        if plan.is_empty() {
            return Err(match now.input.last_purge_done {
                false => PassError::Kept(NO_SPACE_YET),
                true if least <= budget => PassError::Blocked(format!(
                    "it has {files} kept files, the limit; run `mqadmin topic list`, and consume or delete what holds old messages"
                )),
                true => PassError::Blocked(format!(
                    "{} KiB of needed messages must be copied first, and only {} KiB of the free space may be used for that; free \
                     some space or enlarge the disk",
                    least.div_ceil(1 << 10),
                    budget >> 10
                )),
            });
        }
        let mut result = unchanged(view);
        for (command, segments) in plan.commands(segment_size) {
            match pass.raise_floor(now.input.due_time, encode_command(command::THIN, &command)).await {
                Ok(bound) if bound.changed => {
                    result = PurgeResult { segments: result.segments + segments, bound }
                }
                Ok(_) => {}
                Err(error) if !result.bound.changed => return Err(error.into()),
                // If the cause lasts, the next pass reports it.
                Err(_) => break,
            }
        }
        if !result.bound.changed {
            return Err(PassError::Kept("another pass has just purged the segments"));
        }
        let (segments, files, below) = (result.segments, plan.rewrites.len(), result.bound.offset);
        tracing::info!(group = group.name, segments, files, below, "purged log segments and kept files");
        Ok(result)
    }

    /// Explains why nothing is worth thinning.
    async fn why_idle(
        &self,
        pass: Pass<'_>,
        now: &Situation,
        plan: &Plan,
        knows_subscriptions: bool,
    ) -> Result<PassError, BrokerError> {
        let (input, past_members) = (&now.input, PurgeOptions { past_members: true, ..pass.options });
        let is_held_back = policy::replicated(input, pass.options) < input.segments.len();
        if !knows_subscriptions && now.is_urgent && !now.deletes() {
            return Ok(PassError::Blocked(UNKNOWN_SUBSCRIPTIONS.to_owned()));
        } else if is_held_back && !self.propose_trims(pass, now, past_members).await?.plan.is_empty() {
            return Ok(PassError::Blocked(LAGGING_MEMBER.to_owned()));
        } else if !input.last_purge_done {
            return Ok(PassError::Kept(NOT_DELETED));
        }
        let has_files = pass.group.open()?.view.kept_bytes() > 0;
        let idle = match (input.segments.is_empty(), self.sealable(pass)) {
            (true, Err(error)) if !has_files || !now.is_urgent => return Ok(error),
            _ => PassError::Kept(NOT_EXPIRED),
        };
        let holder = if now.is_urgent { largest_holder(pass, plan).await? } else { None };
        Ok(holder.map_or(idle, PassError::Blocked))
    }
}

async fn largest_holder(pass: Pass<'_>, plan: &Plan) -> Result<Option<String>, BrokerError> {
    let (view, pending) = (pass.group.open()?.view.clone(), plan.pending);
    blocking(move || holders::largest(&view, pending, 0)).await
}
