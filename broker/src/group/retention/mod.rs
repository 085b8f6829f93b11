//! Log retention. The leader periodically decides which segments to purge and proposes a new retention floor.
//! The floor is replicated, so all members retain the same messages; each then deletes its own files.

mod crossing;
mod holders;
mod open_segment;
pub mod policy;
mod pressure;
mod relocate;
mod unpin;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use mq_node::health::Task;
use mq_protocol::cluster::{RetentionCommand, RetentionResult, TimeCommand};
use mq_protocol::command;
use mq_protocol::health::{Check, Finding};
use mq_raft::{GroupStatusView, Proposed};
use mq_runtime::ticks;
use mq_store::{EncodedItem, LogOffset, Term};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::holders::Settled;
use crate::config::{BrokerConfig, DiskSection, RetentionSection, WhenFull};
use crate::group::disk::members::MemberMonitor;
use crate::group::{BrokerGroup, COMMIT_TIMEOUT, blocking, decode_result, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};
use policy::{PurgeOptions, PurgeReason, RetentionInput, decide};

/// How soon a changed `retention.clean_interval_ms` takes effect.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long purged segments may stay on a nearly full disk before that is reported.
const DELETION_TIMEOUT: Duration = Duration::from_secs(300);

const PURGE: Task = Task::essential("purge its log");

/// The result of a retention pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeResult {
    /// Number of segments purged.
    pub segments: usize,
    /// The retention floor after the pass.
    pub bound: RetentionResult,
}

/// Why a pass purged nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PassError {
    /// The rules keep the oldest segment, for a reason that needs no operator.
    #[error("{0}")]
    Kept(&'static str),
    /// Something needs the oldest segment. Holds the cause and its remedy.
    #[error("{0}")]
    Blocked(String),
    #[error("pinned records are still being copied")]
    Relocating,
    #[error("{0}")]
    Failed(BrokerError),
}

impl From<BrokerError> for PassError {
    fn from(error: BrokerError) -> Self {
        Self::Failed(error)
    }
}

fn needed_by(holder: &str) -> PassError {
    PassError::Blocked(format!("the oldest segment is still needed: {holder}"))
}

/// Explains that pinned records keep the `oldest` segment.
async fn pinned(group: &BrokerGroup, oldest: SealedSegment) -> PassError {
    let describe = async {
        let view = group.open()?.view.clone();
        blocking(move || holders::describe_pins(&view, oldest.base..oldest.end)).await
    };
    describe.await.map_or_else(PassError::Failed, |holder| needed_by(&holder))
}

/// One pass of the leader of `term`.
#[derive(Clone, Copy)]
pub(crate) struct Pass<'a> {
    pub group: &'a BrokerGroup,
    pub term: Term,
    pub options: PurgeOptions,
    /// That of an administrator's request. Otherwise each step has its own, because scans take longer as the log grows.
    pub deadline: Option<Instant>,
}

impl Pass<'_> {
    fn deadline(self) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + COMMIT_TIMEOUT)
    }

    async fn propose(self, items: Vec<EncodedItem>) -> Result<Proposed, BrokerError> {
        Ok(self.group.raft.propose_ignoring_capacity(self.term, items, self.deadline()).await?)
    }

    async fn seal(self, due_time: u64) -> Result<(), BrokerError> {
        self.group.raft.propose_in_new_segment(self.term, vec![time_item(due_time)], self.deadline()).await?;
        tracing::info!(group = self.group.name, "sealed the open segment early to free disk space");
        Ok(())
    }
}

/// The segments that the policy gives up, pinned or not.
struct Selection {
    count: usize,
    reason: PurgeReason,
    /// Under disk pressure, unless some subscriptions are unknown.
    settled: Option<Settled>,
}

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
    disk: DiskSection,
    /// The number of broker groups that share the disk.
    groups: u64,
    pub members: Arc<MemberMonitor>,
    subscriptions: Arc<dyn SubscriptionSource>,
    /// What kept the last pass of each group from freeing a nearly full disk.
    blocked: Mutex<BTreeMap<String, (Term, String)>>,
    /// The purged part of each group's log that this node was last seen to have, and since when.
    undeleted: Mutex<BTreeMap<String, (Range<LogOffset>, Instant)>>,
}

impl Retention {
    pub(crate) fn new(config: &BrokerConfig, subscriptions: Arc<dyn SubscriptionSource>) -> Self {
        Self {
            disk: config.disk.clone(),
            groups: config.data_groups().count().max(1) as u64,
            members: Arc::default(),
            subscriptions,
            blocked: Mutex::default(),
            undeleted: Mutex::default(),
        }
    }

    fn settings_of(group: &BrokerGroup) -> Result<RetentionSection, BrokerError> {
        let settings = group.configured_settings().retention_with(&group.stored_settings());
        settings.map_err(|detail| BrokerError::Internal { detail })
    }

    /// Returns what keeps this leader from freeing a nearly full disk.
    pub(crate) fn finding(&self, group: &BrokerGroup) -> Option<Finding> {
        let ((term, cause), status) = (self.blocked.lock().get(&group.name).cloned()?, group.raft.status());
        let (name, used) = (&group.name, self.used_percent(group, &status));
        (status.leader_ready && status.term == term && policy::is_under_pressure(&self.disk, used)).then(
            || {
                Check::Cleaning
                    .because(format!("{name} cannot free a disk that is {used}% full, because {cause}"))
            },
        )
    }

    pub(crate) async fn run(self: Arc<Self>, group: Arc<BrokerGroup>, stop: CancellationToken) {
        let (mut stored, mut last_pass) = (BTreeMap::new(), Some(Instant::now()));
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
            if last_pass.is_some_and(|at| at.elapsed() + interval.min(SETTINGS_POLL_INTERVAL) / 2 < interval)
            {
                continue;
            }
            last_pass = Some(Instant::now());
            let leadership = group.leadership().borrow().clone();
            if !leadership.me || !leadership.ready {
                continue;
            }
            let pass = Pass {
                group: &group,
                term: leadership.term,
                options: PurgeOptions::default(),
                deadline: None,
            };
            let result = match stop.run_until_cancelled(self.run_pass(pass)).await {
                None | Some(Ok(_)) => Ok(()),
                Some(Err(PassError::Relocating)) => {
                    last_pass = None;
                    Ok(())
                }
                Some(Err(PassError::Kept(_) | PassError::Blocked(_))) => self.advance_checkpoints(pass).await,
                Some(Err(PassError::Failed(error))) => Err(error),
            };
            group.record_task(PURGE, pass.term, &result);
        }
    }

    /// Writes an entry while purged segments remain on a filling disk. A member deletes them after two checkpoints,
    /// and a group that rejects sends may write nothing else that would cause one.
    async fn advance_checkpoints(&self, pass: Pass<'_>) -> Result<(), BrokerError> {
        let (view, status) = (&pass.group.open()?.view, pass.group.raft.status());
        if policy::is_filling(&self.disk, self.used_percent(pass.group, &status))
            && self.members.any_starts_below(&status, view.floor().offset)
        {
            pass.propose(vec![time_item(view.due_time())]).await?;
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

    /// Runs one pass. Returns once the new floor is committed and applied locally, and under disk pressure also who holds
    /// the rest of the log.
    pub(crate) async fn run_pass(&self, pass: Pass<'_>) -> Result<(PurgeResult, Option<String>), PassError> {
        let result = self.purge(pass).await;
        match &result {
            Err(PassError::Blocked(cause)) => {
                self.blocked.lock().insert(pass.group.name.clone(), (pass.term, cause.clone()))
            }
            _ => self.blocked.lock().remove(&pass.group.name),
        };
        result
    }

    async fn purge(&self, pass: Pass<'_>) -> Result<(PurgeResult, Option<String>), PassError> {
        let group = pass.group;
        let (view, used) = (&group.open()?.view, Self::settings_of(group)?);
        if view.sealed_segments().is_empty() {
            let input = self.input(group, &used, view, vec![self.sealable(group, pass.options).await?]);
            self.select(pass, &used, &input).await?;
            pass.seal(input.due_time).await?;
        }
        // Also after a seal, since messages may have arrived just before it.
        let input = self.input(group, &used, view, view.sealed_segments());
        let selection = self.select(pass, &used, &input).await?;
        let is_under_pressure = policy::is_under_pressure(&self.disk, input.used_percent);
        let crossing = match is_under_pressure && input.last_purge_done {
            true => self.unpin_under_pressure(pass, &used, &input, &selection).await?,
            false => {
                let selected = &input.segments[..selection.count];
                unpin::when_worthwhile(pass, selected, input.log_end, !is_under_pressure).await?
            }
        };
        if crossing.is_empty() {
            let reason =
                "the files of the previous purge are not deleted yet, and pinned records must be copied";
            return Err(self.waiting_for_deletion(group, reason));
        }
        let (count, bound) = self.purge_in_steps(pass, &used, &input, &crossing).await?;
        let last = input.segments[count - 1];
        let reason = if count > selection.count { PurgeReason::Disk } else { selection.reason };
        tracing::info!(group = group.name, segments = count, below = %last.end, reason = reason.description(), "purged log segments");
        let holder = selection.settled.and_then(|settled| settled.holder);
        Ok((PurgeResult { segments: count, bound }, holder.filter(|_| used.when_full == WhenFull::Refuse)))
    }

    /// Purges the oldest segments, one for each entry of `crossing`, or as many as the steps before a failure cover. Returns their
    /// number and the floor.
    async fn purge_in_steps(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        crossing: &[u64],
    ) -> Result<(usize, RetentionResult), PassError> {
        // The files of earlier steps outlast the copies of later ones.
        let may_copy = !policy::is_filling(&self.disk, input.used_percent);
        let (mut done, mut bound) = (0, RetentionResult::default());
        for step in unpin::steps(&input.segments, crossing, may_copy) {
            // The last step needs no such copies, so a record that cannot be copied only makes a step longer.
            if step < crossing.len()
                && may_copy
                && let Err(error) = unpin::before_pause(pass, &input.segments[done..step]).await
            {
                tracing::warn!(group = pass.group.name, %error, "failed to relocate pinned records; the purge takes a longer step");
                continue;
            }
            match self.raise_floor(pass, used, input, done..step).await {
                Ok(raised) => (done, bound) = (step, raised),
                Err(error) if done == 0 => return Err(error),
                // If the cause lasts, the next pass reports it.
                Err(error) => {
                    tracing::info!(group = pass.group.name, %error, "stopped a purge early");
                    break;
                }
            }
        }
        Ok((done, bound))
    }

    /// Purges the segments with these indexes, after all earlier ones.
    async fn raise_floor(
        &self,
        pass: Pass<'_>,
        used: &RetentionSection,
        input: &RetentionInput,
        step: Range<usize>,
    ) -> Result<RetentionResult, PassError> {
        // Relocation takes time, during which retention may have been raised or a group rewound.
        if Self::settings_of(pass.group)? != *used {
            return Err(PassError::Kept("the retention settings have just changed"));
        }
        let by_other_rules = self.decide(pass, used, input, 0).map_or(0, |(count, _)| count);
        if step.end > by_other_rules
            && used.when_full == WhenFull::Refuse
            && let Some(holder) =
                settled(&pass.group.open()?.view, &input.segments[step.clone()]).await?.holder
        {
            return Err(needed_by(&holder));
        }
        match propose_floor(pass, input.due_time, input.segments[step.end - 1]).await? {
            bound if bound.changed => Ok(bound),
            _ => Err(PassError::Kept("another pass has just purged the segments")),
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
        decide(used, &self.disk, &input, pass.options, &mut |end| Some(end) <= below)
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
        let blocked = |cause: &str| PassError::Blocked(cause.to_owned());
        if self
            .decide(past_members, used, input, settled.as_ref().map_or(0, |settled| settled.count))
            .is_some()
        {
            blocked(
                "a lagging member needs the oldest segment; start or replace it, or purge anyway with \
                 `mqadmin deleteExpiredCommitLog --past-members`",
            )
        } else if !input.last_purge_done {
            let reason =
                "the files of the previous purge are not deleted yet, and no further segment has expired";
            self.waiting_for_deletion(pass.group, reason)
        } else if !policy::is_under_pressure(&self.disk, input.used_percent) {
            PassError::Kept("the oldest segment has messages younger than retention.file_reserved_s")
        } else if let Some(Settled { holder, .. }) = settled {
            holder.map_or(PassError::Kept("another pass has just purged the segments"), |holder| {
                needed_by(&holder)
            })
        } else {
            blocked(
                "the subscriptions of a broker group that shares a topic cannot be read, so no segment counts as consumed; \
                 start that group, which the broker's log names, and the name servers",
            )
        }
    }

    /// Explains a wait for the deletion of purged segments, with `reason` unless that is overdue.
    fn waiting_for_deletion(&self, group: &BrokerGroup, reason: &'static str) -> PassError {
        let overdue = "the purged segments are not deleted; a running backup or snapshot transfer keeps them until it ends";
        if self.is_deletion_overdue(group) {
            PassError::Blocked(overdue.to_owned())
        } else {
            PassError::Kept(reason)
        }
    }

    /// Returns whether this node has made no progress for too long in deleting the purged segments.
    fn is_deletion_overdue(&self, group: &BrokerGroup) -> bool {
        let Ok(open) = group.open() else { return false };
        let (purged, mut all) =
            (group.raft.status().log_start..open.view.floor().offset, self.undeleted.lock());
        let seen = all.remove(&group.name).filter(|(seen, _)| *seen == purged);
        let since = seen.map_or_else(Instant::now, |(_, since)| since);
        all.insert(group.name.clone(), (purged, since));
        since.elapsed() >= DELETION_TIMEOUT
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

async fn settled(view: &StateView, segments: &[SealedSegment]) -> Result<Settled, BrokerError> {
    let (view, segments) = (view.clone(), segments.to_vec());
    blocking(move || holders::settled(&view, &segments)).await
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
    pass: Pass<'_>,
    due_time: u64,
    last: SealedSegment,
) -> Result<RetentionResult, BrokerError> {
    let command = RetentionCommand { offset: last.end.0, index: last.last.0 };
    let proposed =
        pass.propose(vec![time_item(due_time), encode_command(command::RETENTION, &command)]).await?;
    let result = decode_result(proposed.results.get(1))?;
    BrokerError::from_result(&result, "retention").map_or(Ok(result.retention.unwrap_or_default()), Err)
}
