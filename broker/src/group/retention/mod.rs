//! Log retention. The leader periodically decides which segments to purge and proposes a new retention floor.
//! The floor is replicated, so all members retain the same messages; each then deletes its own files.

mod open_segment;
pub mod policy;
mod relocate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use mq_protocol::cluster::{RetentionCommand, RetentionResult, TimeCommand};
use mq_protocol::command;
use mq_raft::GroupStatusView;
use mq_runtime::ticks;
use mq_store::{EncodedItem, LogOffset, Term};
use tokio_util::sync::CancellationToken;

use crate::config::{DiskSection, RetentionSection};
use crate::group::disk::members::MemberMonitor;
use crate::group::{BrokerGroup, COMMIT_TIMEOUT, blocking, decode_result, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};
use policy::{PurgeOptions, PurgeReason, RetentionInput, decide};

/// How soon a changed `retention.clean_interval_ms` takes effect.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a retention pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeResult {
    /// Number of segments purged.
    pub segments: usize,
    /// The retention floor after the pass.
    pub bound: RetentionResult,
}

/// Why a pass purged nothing.
pub(crate) enum PassError {
    /// The rules keep the oldest segment, for this reason.
    Kept(&'static str),
    Failed(BrokerError),
}

impl<E: Into<BrokerError>> From<E> for PassError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

const PINNED: PassError = PassError::Kept(
    "the oldest segment holds delayed, transactional or dead-lettered messages that are still needed",
);

/// The subscriptions that other broker groups have recorded.
pub(crate) trait SubscriptionSource: Send + Sync {
    /// Records them in `group`, leaving a part of the time to the caller. Returns false if some may be missing.
    fn synchronize<'a>(
        &'a self,
        group: &'a BrokerGroup,
        term: Term,
        deadline: Instant,
    ) -> BoxFuture<'a, bool>;
}

/// Applies the retention policy to the groups that this node leads.
pub(crate) struct Retention {
    pub disk: DiskSection,
    pub members: Arc<MemberMonitor>,
    pub subscriptions: Arc<dyn SubscriptionSource>,
}

impl Retention {
    fn settings_of(group: &BrokerGroup) -> Result<RetentionSection, BrokerError> {
        let settings = group.configured_settings().retention_with(&group.stored_settings());
        settings.map_err(|detail| BrokerError::Internal { detail })
    }

    pub(crate) async fn run(self: Arc<Self>, group: Arc<BrokerGroup>, stop: CancellationToken) {
        let (mut stored, mut last_pass) = (BTreeMap::new(), Instant::now());
        let mut interval = Duration::from_millis(group.configured_settings().retention.clean_interval_ms);
        while ticks::until_stopped(interval.min(SETTINGS_POLL_INTERVAL), &stop).await {
            if let Some(log) = group.raft.log() {
                log.set_needs_space(policy::needs_space(&self.disk, group.disk.used_percent()));
            }
            let current = group.stored_settings();
            if current != stored {
                stored = current;
                Self::warn_of_overrides(&group, &stored);
                let settings = Self::settings_of(&group);
                interval =
                    settings.map_or(interval, |settings| Duration::from_millis(settings.clean_interval_ms));
            }
            // Half a tick of slack, or jitter would postpone a pass by a whole tick.
            if last_pass.elapsed() + interval.min(SETTINGS_POLL_INTERVAL) / 2 < interval {
                continue;
            }
            last_pass = Instant::now();
            let leadership = group.leadership().borrow().clone();
            if !leadership.me || !leadership.ready {
                continue;
            }
            let deadline = Instant::now() + COMMIT_TIMEOUT;
            let result = match self.run_pass(&group, leadership.term, PurgeOptions::default(), deadline).await
            {
                Ok(_) => Ok(()),
                Err(PassError::Kept(_)) => self.advance_checkpoints(&group, leadership.term, deadline).await,
                Err(PassError::Failed(error)) => Err(error),
            };
            if let Err(error) = result {
                tracing::warn!(group = group.name, %error, "retention pass failed");
            }
        }
    }

    /// Writes an entry while purged segments remain on a filling disk. A member deletes them after two checkpoints,
    /// and a group that rejects sends may write nothing else that would cause one.
    async fn advance_checkpoints(
        &self,
        group: &BrokerGroup,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let (view, status) = (&group.open()?.view, group.raft.status());
        if policy::is_filling(&self.disk, self.used_percent(group, &status))
            && self.members.any_starts_below(&status, view.floor().offset)
        {
            group.raft.propose_ignoring_capacity(term, vec![time_item(view.due_time())], deadline).await?;
        }
        Ok(())
    }

    /// Returns the highest disk usage among the reachable members.
    fn used_percent(&self, group: &BrokerGroup, status: &GroupStatusView) -> u64 {
        self.members.max_used_percent(status).max(group.disk.used_percent())
    }

    fn warn_of_overrides(group: &BrokerGroup, stored: &BTreeMap<String, String>) {
        for (key, value) in stored {
            let configured = group.configured_settings().value(key);
            if configured != *value {
                tracing::warn!(
                    group = group.name,
                    key,
                    %value,
                    %configured,
                    "a change made with updateBrokerConfig overrides this node's setting"
                );
            }
        }
    }

    /// Runs one pass as the leader of `term`. Returns once the new floor is committed and applied locally.
    pub(crate) async fn run_pass(
        &self,
        group: &BrokerGroup,
        term: Term,
        options: PurgeOptions,
        deadline: Instant,
    ) -> Result<PurgeResult, PassError> {
        let (view, used) = (&group.open()?.view, Self::settings_of(group)?);
        if view.sealed_segments().is_empty() {
            let input = self.input(group, &used, view, vec![self.sealable(group, options).await?]);
            self.select(group, term, (&used, &input), options, deadline).await?;
            group.raft.propose_in_new_segment(term, vec![time_item(input.due_time)], deadline).await?;
            tracing::info!(group = group.name, "sealed the open segment early to free disk space");
        }
        // Also after a seal, since messages may have arrived just before it.
        let input = self.input(group, &used, view, view.sealed_segments());
        let (segments, reason) = self.select(group, term, (&used, &input), options, deadline).await?;
        let count = unpin(group, term, &segments, input.log_end, deadline).await?;
        let last = *segments[..count].last().ok_or(PINNED)?;
        // Relocation takes time, during which retention may have been raised.
        if Self::settings_of(group)? != used {
            return Err(PassError::Kept("the retention settings have just changed"));
        }
        let bound = propose_floor(group, term, input.due_time, last, deadline).await?;
        if !bound.changed {
            return Err(PassError::Kept("another pass has just purged the segments"));
        }
        let (group, below, reason) = (&group.name, last.end, reason.description());
        tracing::info!(group, segments = count, %below, reason, "purged log segments");
        Ok(PurgeResult { segments: count, bound })
    }

    /// Returns the segments that the policy gives up, pinned or not.
    async fn select(
        &self,
        group: &BrokerGroup,
        term: Term,
        (used, input): (&RetentionSection, &RetentionInput),
        options: PurgeOptions,
        deadline: Instant,
    ) -> Result<(Vec<SealedSegment>, PurgeReason), PassError> {
        let view = &group.open()?.view;
        let (segments, log) = (&input.segments, &view.shared().log);
        let input = &input.clone().without_gaps(|base| log.unused_bytes(base));
        let decision = |knows_subscriptions: bool| {
            let (settings, disk, state, input) =
                (used.clone(), self.disk.clone(), view.clone(), input.clone());
            blocking(move || {
                let mut failure = None;
                let mut settled = |floor| {
                    knows_subscriptions
                        && state.settled_below(floor).unwrap_or_else(|error| {
                            failure = Some(error);
                            false
                        })
                };
                let decision = decide(&settings, &disk, &input, options, &mut settled);
                failure.map_or(Ok(decision), Err)
            })
        };
        let kept = || PassError::Kept(policy::why_kept(used, &self.disk, input, options));
        decision(true).await?.ok_or_else(kept)?;
        // A subscription that only another broker group has recorded protects messages too, or must count their loss.
        let knows_subscriptions = self.subscriptions.synchronize(group, term, deadline).await;
        let (count, reason) = decision(knows_subscriptions).await?.ok_or_else(kept)?;
        Ok((segments[..count].to_vec(), reason))
    }

    fn input(
        &self,
        group: &BrokerGroup,
        settings: &RetentionSection,
        view: &StateView,
        segments: Vec<SealedSegment>,
    ) -> RetentionInput {
        let status = group.raft.status();
        let window = Duration::from_secs(settings.wait_for_member_s);
        // Before the usage is read, because a deletion may end in between.
        let last_purge_done = group.raft.log().is_some_and(|log| log.is_freed_below(view.floor().offset));
        RetentionInput {
            due_time: group.raft.due_time().max(view.due_time()),
            segments,
            log_end: status.log_end,
            min_matched: self.members.min_matched(&status, window),
            used_percent: self.used_percent(group, &status),
            last_purge_done,
        }
    }
}

/// Relocates pinned records if that is worthwhile, and returns how many of `segments` can then be purged.
async fn unpin(
    group: &BrokerGroup,
    term: Term,
    segments: &[SealedSegment],
    log_end: LogOffset,
    deadline: Instant,
) -> Result<usize, BrokerError> {
    let view = &group.open()?.view;
    let scan = || {
        let (view, segments) = (view.clone(), segments.to_vec());
        blocking(move || {
            let mut count = segments.len();
            while count > 0 && view.is_pinned_below(segments[count - 1].end)? {
                count -= 1;
            }
            Ok((count, relocate::plan(&view, &segments[count..], log_end)?))
        })
    };
    let (count, range) = scan().await?;
    let Some(range) = range else { return Ok(count) };
    if let Err(error) = relocate::run(group, term, range, deadline).await {
        tracing::warn!(group = group.name, %error, "failed to relocate pinned records");
    }
    Ok(scan().await?.0)
}

fn time_item(due_time: u64) -> EncodedItem {
    encode_command(command::TIME, &TimeCommand { due_time })
}

/// Returns the result of a pass that purged nothing.
pub(crate) fn unchanged(view: &StateView) -> PurgeResult {
    let floor = view.floor();
    let bound = RetentionResult { changed: false, offset: floor.offset.0, index: floor.index.0 };
    PurgeResult { segments: 0, bound }
}

async fn propose_floor(
    group: &BrokerGroup,
    term: Term,
    due_time: u64,
    last: SealedSegment,
    deadline: Instant,
) -> Result<RetentionResult, BrokerError> {
    let command = RetentionCommand { offset: last.end.0, index: last.last.0 };
    let items = vec![time_item(due_time), encode_command(command::RETENTION, &command)];
    let proposed = group.raft.propose_ignoring_capacity(term, items, deadline).await?;
    let result = decode_result(proposed.results.get(1))?;
    BrokerError::from_result(&result, "retention").map_or(Ok(result.retention.unwrap_or_default()), Err)
}
