//! A pass below feature level 13, where only a prefix of the log can go, with all of its queue entries.

use mq_protocol::cluster::RetentionCommand;
use mq_protocol::command;

use super::holders::{self, Settled};
use super::policy::{self, PurgeOptions, PurgeReason, RetentionInput};
use super::{
    LAGGING_MEMBER, NO_SPACE_YET, NOT_DELETED, NOT_EXPIRED, Pass, PassError, PurgeResult, Retention,
    SEAL_BYTES_MIN, UNKNOWN_SUBSCRIPTIONS, relocate,
};
use crate::config::{RetentionSection, WhenFull};
use crate::group::{BrokerGroup, blocking, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};

/// The segments that the policy would purge, pinned or not.
struct Selection {
    count: usize,
    reason: PurgeReason,
    /// Under disk pressure, unless some subscriptions are unknown.
    settled: Option<Settled>,
}

fn needed_by(holder: &str) -> PassError {
    PassError::Blocked(format!(
        "the oldest segment is still needed: {holder}. After `mqadmin feature-level raise`, it keeps no other messages"
    ))
}

/// Explains that pinned records keep the `oldest` segment.
async fn pinned(group: &BrokerGroup, oldest: SealedSegment) -> PassError {
    let describe = async {
        let view = group.open()?.view.clone();
        blocking(move || holders::describe_pins(&view, oldest.base..oldest.end)).await
    };
    describe.await.map_or_else(PassError::Failed, |holder| needed_by(&holder))
}

async fn settled(view: &StateView, segments: &[SealedSegment]) -> Result<Settled, BrokerError> {
    let (view, segments) = (view.clone(), segments.to_vec());
    blocking(move || holders::settled(&view, &segments)).await
}

impl Retention {
    /// Returns the settings for all topics. Dead letters cannot be kept longer than the others.
    fn common_settings(group: &BrokerGroup) -> Result<RetentionSection, BrokerError> {
        let mut used = Self::settings_of(group)?;
        used.file_reserved_s = used.file_reserved_s.max(group.settings().dead_letter_reserved_s);
        Ok(used)
    }

    pub(super) async fn purge(&self, pass: Pass<'_>) -> Result<(PurgeResult, Option<String>), PassError> {
        let group = pass.group;
        let (view, used) = (&group.open()?.view, Self::common_settings(group)?);
        if view.sealed_segments().is_empty() {
            // Pinned records are copied to the disk that is nearly full. The copies alone never cause another seal.
            let (open, state, limit) = (self.sealable(pass)?, view.clone(), SEAL_BYTES_MIN / 2);
            if blocking(move || relocate::live_bytes(&state, open.base..open.end, limit)).await? > limit {
                return Err(pinned(group, open).await);
            }
            let input = self.input(group, &used, view, vec![open]);
            self.select(pass, &used, &input).await?;
            pass.seal(input.due_time).await?;
        }
        // Also after a seal, since messages may have arrived just before it.
        let input = self.input(group, &used, view, view.sealed_segments());
        let Selection { count, reason, settled: found } = self.select(pass, &used, &input).await?;
        let segments = &input.segments[..self.unpin(pass, &input, count).await?];
        // Relocation takes time, during which retention may have been raised or a group rewound.
        if Self::common_settings(group)? != used {
            return Err(PassError::Kept("the retention settings have just changed"));
        }
        if segments.len() > self.decide(pass, &used, &input, 0).map_or(0, |(count, _)| count)
            && let Some(holder) = settled(view, segments).await?.holder
        {
            return Err(needed_by(&holder));
        }
        let last = segments[segments.len() - 1];
        let item =
            encode_command(command::RETENTION, &RetentionCommand { offset: last.end.0, index: last.last.0 });
        let bound = pass.raise_floor(input.due_time, item).await?;
        if !bound.changed {
            return Err(PassError::Kept("another pass has just purged the segments"));
        }
        tracing::info!(group = group.name, segments = segments.len(), below = %last.end, reason = reason.description(), "purged log segments");
        let holder = found.and_then(|settled| settled.holder).filter(|_| used.when_full == WhenFull::Refuse);
        Ok((PurgeResult { segments: segments.len(), bound }, holder))
    }

    /// Relocates pinned records if they hold back a large part of the log. Returns how many of the first `count` segments can then
    /// be purged, at least one.
    async fn unpin(&self, pass: Pass<'_>, input: &RetentionInput, count: usize) -> Result<usize, PassError> {
        let view = &pass.group.open()?.view;
        let unpinned = || {
            let (view, segments) = (view.clone(), input.segments[..count].to_vec());
            blocking(move || relocate::unpinned(&view, &segments))
        };
        let mut free = unpinned().await?;
        let is_under_pressure = policy::is_under_pressure(&self.disk, input.used_percent);
        if is_under_pressure && !input.last_purge_done {
            return if free > 0 { Ok(free) } else { Err(PassError::Kept(NO_SPACE_YET)) };
        }
        let (state, rest, budget) =
            (view.clone(), input.segments[free..count].to_vec(), self.copy_budget(pass.group, view));
        let log_end = (!is_under_pressure).then_some(input.log_end);
        let mut relocated = Ok(true);
        if let Some(range) = blocking(move || relocate::plan(&state, &rest, log_end, budget)).await? {
            relocated = relocate::run(pass, range).await;
            free = unpinned().await?;
        }
        match relocated {
            _ if free > 0 => Ok(free),
            Ok(true) => Err(pinned(pass.group, input.segments[0]).await),
            Ok(false) => Err(PassError::Unfinished("pinned records are still being copied")),
            Err(error) => Err(error.into()),
        }
    }

    /// Applies the policy, given that nobody needs the first `settled` segments.
    fn decide(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        settled: usize,
    ) -> Option<(usize, PurgeReason)> {
        let log = pass.group.raft.log()?;
        let below = input.segments[..settled].last().map(|segment| segment.end);
        let input = input.clone().without_gaps(|base| log.unused_bytes(base));
        policy::decide(used, &self.disk, &input, pass.options, &mut |end| Some(end) <= below)
    }

    async fn select(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
    ) -> Result<Selection, PassError> {
        let view = &pass.group.open()?.view;
        let applies = policy::is_under_pressure(&self.disk, input.used_percent) && input.last_purge_done;
        let selection = async |knows_subscriptions: bool| {
            let settled = match applies && knows_subscriptions {
                true => Some(settled(view, &input.segments).await?),
                false => None,
            };
            match self.decide(pass, used, input, settled.as_ref().map_or(0, |settled| settled.count)) {
                Some((count, reason)) => Ok(Selection { count, reason, settled }),
                None => Err(self.why_kept(pass, used, input, settled)),
            }
        };
        selection(true).await?;
        // A subscription that only another broker group has recorded protects messages too, or must count their loss.
        selection(self.subscriptions.synchronize(pass.group, pass.term, pass.deadline()).await).await
    }

    /// Explains why the policy keeps the oldest segment.
    fn why_kept(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        settled: Option<Settled>,
    ) -> PassError {
        let past_members = Pass { options: PurgeOptions { past_members: true, ..pass.options }, ..pass };
        if self
            .decide(past_members, used, input, settled.as_ref().map_or(0, |settled| settled.count))
            .is_some()
        {
            PassError::Blocked(LAGGING_MEMBER.to_owned())
        } else if !input.last_purge_done {
            PassError::Kept(NOT_DELETED)
        } else if !policy::is_under_pressure(&self.disk, input.used_percent) {
            PassError::Kept(NOT_EXPIRED)
        } else if let Some(Settled { holder, .. }) = settled {
            holder.map_or(PassError::Kept("another pass has just purged the segments"), |holder| {
                needed_by(&holder)
            })
        } else {
            PassError::Blocked(UNKNOWN_SUBSCRIPTIONS.to_owned())
        }
    }
}
