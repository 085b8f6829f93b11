//! Log retention. The leader periodically decides which messages to drop and proposes a new retention floor.
//! Both are replicated, so all members retain the same messages; each then deletes its own files.

mod holders;
mod plan;
pub mod policy;
mod purge;
mod relocate;
mod thin;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use mq_node::health::Task;
use mq_protocol::cluster::{RetentionResult, TimeCommand};
use mq_protocol::health::{Check, Finding};
use mq_protocol::{command, feature_level};
use mq_raft::{GroupStatusView, Proposed};
use mq_runtime::ticks;
use mq_store::{EncodedItem, Term};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::config::{BrokerConfig, DiskSection, RetentionSection, WhenFull};
use crate::group::disk::members::{DiskFill, MemberDisk, MemberMonitor, Undeleted};
use crate::group::{BrokerGroup, COMMIT_TIMEOUT, blocking, decode_result, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};
use policy::{PurgeOptions, RetentionInput};

/// How soon a changed `retention.clean_interval_ms` takes effect.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long purged segments may stay on a nearly full disk before that is reported.
const DELETION_TIMEOUT: Duration = Duration::from_secs(300);

/// How long an absent member holds back the cleaning of a nearly full disk, unless `retention.wait_for_member_s` is set.
const MEMBER_WAIT_UNDER_PRESSURE: Duration = Duration::from_secs(10);
/// A pass that achieves nothing in this time is followed by a pause that is `IDLE_FACTOR` times as long.
const SLOW_PASS: Duration = Duration::from_secs(1);
const IDLE_FACTOR: u32 = 10;
const IDLE_MAX: Duration = Duration::from_secs(120);
/// A group that takes less of a disk is not what fills it.
const SMALL_GROUP_PERCENT: u64 = 5;
/// A smaller open segment is not worth sealing.
const SEAL_BYTES_MIN: u64 = 4 << 20;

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
    /// The next pass can start immediately.
    #[error("{0}")]
    Unfinished(&'static str),
    #[error("{0}")]
    Failed(BrokerError),
}

impl From<BrokerError> for PassError {
    fn from(error: BrokerError) -> Self {
        Self::Failed(error)
    }
}

const LAGGING_MEMBER: &str = "a lagging member needs the oldest segment; start or replace it, or purge anyway with \
                              `mqadmin deleteExpiredCommitLog --past-members`";
const UNKNOWN_SUBSCRIPTIONS: &str = "the subscriptions of a broker group that shares a topic cannot be read, so no segment \
                                     counts as consumed; start that group, which the broker's log names, and the name servers";
const NOT_EXPIRED: &str = "the oldest segment has messages younger than retention.file_reserved_s";
const NOT_DELETED: &str =
    "the files of the previous purge are not deleted yet, and no further segment has expired";
const NO_SPACE_YET: &str =
    "the files of the previous purge are not deleted yet, and needed messages must be copied";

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

    /// Proposes a command that raises the floor, after the due time.
    async fn raise_floor(self, due_time: u64, item: EncodedItem) -> Result<RetentionResult, BrokerError> {
        let result = decode_result(self.propose(vec![time_item(due_time), item]).await?.results.get(1))?;
        BrokerError::from_result(&result, "retention").map_or(Ok(result.retention.unwrap_or_default()), Err)
    }

    async fn seal(self, due_time: u64) -> Result<(), BrokerError> {
        self.group.raft.propose_in_new_segment(self.term, vec![time_item(due_time)], self.deadline()).await?;
        tracing::info!(group = self.group.name, "sealed the open segment early to free disk space");
        Ok(())
    }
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

/// What each node was last seen to have left of a group, and since when.
type Deletions = BTreeMap<String, (Undeleted, Instant)>;

/// Applies the retention policy to the groups that this node leads.
pub(crate) struct Retention {
    node: String,
    disk: DiskSection,
    /// The number of broker groups that share the disk.
    groups: u64,
    pub members: Arc<MemberMonitor>,
    subscriptions: Arc<dyn SubscriptionSource>,
    /// What kept the last pass of each group from freeing a nearly full disk, or will keep a later one.
    blocked: Mutex<BTreeMap<String, (Term, String)>>,
    /// By group.
    deletions: Mutex<BTreeMap<String, Deletions>>,
}

impl Retention {
    pub(crate) fn new(config: &BrokerConfig, subscriptions: Arc<dyn SubscriptionSource>) -> Self {
        Self {
            disk: config.disk.clone(),
            groups: config.data_groups().count().max(1) as u64,
            members: Arc::default(),
            subscriptions,
            blocked: Mutex::default(),
            node: config.node.clone(),
            deletions: Mutex::default(),
        }
    }

    fn settings_of(group: &BrokerGroup) -> Result<RetentionSection, BrokerError> {
        let settings = group.configured_settings().retention_with(&group.stored_settings());
        settings.map_err(|detail| BrokerError::Internal { detail })
    }

    /// Returns what keeps this leader from freeing a nearly full disk, or soon will.
    pub(crate) fn finding(&self, group: &BrokerGroup) -> Option<Finding> {
        let ((term, cause), status) = (self.blocked.lock().get(&group.name).cloned()?, group.raft.status());
        let fullest = self.fullest_disk(group, &status);
        let bytes =
            status.log_end.0.saturating_sub(status.log_start.0) + group.open().ok()?.view.kept_bytes();
        (status.leader_ready && status.term == term && policy::is_filling(&self.disk, fullest.used_percent))
            .then(|| {
                Check::Cleaning.because(describe_blockage(&group.name, bytes, fullest, &self.disk, &cause))
            })
    }

    pub(crate) async fn run(self: Arc<Self>, group: Arc<BrokerGroup>, stop: CancellationToken) {
        let (mut stored, mut last_pass, mut pause) = (BTreeMap::new(), Some(Instant::now()), Duration::ZERO);
        let mut interval = Duration::from_millis(group.configured_settings().retention.clean_interval_ms);
        while ticks::until_stopped(interval.min(SETTINGS_POLL_INTERVAL), &stop).await {
            if let Some(log) = group.raft.log() {
                log.set_needs_space(policy::needs_space(&self.disk, group.disk.used_percent()));
            }
            if let Ok(open) = group.open() {
                let used = self.used_percent(&group, &group.raft.status());
                open.view
                    .shared()
                    .records
                    .kept
                    .set_about_to_reject(policy::is_about_to_reject(&self.disk, used));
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
            if last_pass.is_some_and(|at| {
                at.elapsed() + interval.min(SETTINGS_POLL_INTERVAL) / 2 < interval.max(pause)
            }) {
                continue;
            }
            let started = Instant::now();
            (last_pass, pause) = (Some(started), Duration::ZERO);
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
                Some(Err(PassError::Unfinished(_))) => {
                    last_pass = None;
                    Ok(())
                }
                Some(Err(PassError::Kept(NOT_DELETED | NO_SPACE_YET))) => {
                    self.advance_checkpoints(pass).await
                }
                Some(Err(PassError::Kept(_) | PassError::Blocked(_))) => {
                    // Measuring a long log that is mostly needed must not take a core for good.
                    if started.elapsed() >= SLOW_PASS {
                        pause = IDLE_MAX.min(started.elapsed() * IDLE_FACTOR);
                    }
                    self.advance_checkpoints(pass).await
                }
                Some(Err(PassError::Failed(error))) => Err(error),
            };
            group.record_task(PURGE, pass.term, &result);
        }
    }

    /// Writes an entry while purged files remain. A member deletes them after two checkpoints, and a group that is idle or rejects
    /// sends may write nothing else that would cause one.
    async fn advance_checkpoints(&self, pass: Pass<'_>) -> Result<(), BrokerError> {
        let (view, status) = (&pass.group.open()?.view, pass.group.raft.status());
        let is_thinned = view.shared().retained.read().is_thinned();
        if (is_thinned || policy::is_filling(&self.disk, self.used_percent(pass.group, &status)))
            && self.disks(pass.group, view, &status).any(|disk| disk.undeleted.is_some())
        {
            pass.propose(vec![time_item(view.due_time())]).await?;
        }
        Ok(())
    }

    /// Returns the disks of this member and of the reachable ones.
    fn disks<'a>(
        &'a self,
        group: &BrokerGroup,
        view: &StateView,
        status: &'a GroupStatusView,
    ) -> impl Iterator<Item = MemberDisk<'a>> + use<'a> {
        let (floor, kept_bytes) = (view.floor().offset, view.kept_bytes());
        let with_replaced = (!view.shared().records.kept.is_settled()).then_some(kept_bytes);
        let undeleted = Undeleted::of(status.log_start, floor, with_replaced);
        let is_shrinking = self.members.is_shrinking(group);
        let own =
            MemberDisk { node: &self.node, used_percent: group.disk.used_percent(), undeleted, is_shrinking };
        std::iter::once(own).chain(self.members.disks(status, floor, kept_bytes))
    }

    /// Returns the fullest disk among this member and the reachable ones.
    fn fullest_disk(&self, group: &BrokerGroup, status: &GroupStatusView) -> DiskFill {
        let own = DiskFill { used_percent: group.disk.used_percent(), size: group.disk.size() };
        self.members.fullest_disk(status, self.disk.headroom_bytes).max(own)
    }

    fn used_percent(&self, group: &BrokerGroup, status: &GroupStatusView) -> u64 {
        self.fullest_disk(group, status).used_percent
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
        let (group, status) = (pass.group, pass.group.raft.status());
        let overdue = self.overdue_deletion(group);
        let result = match status.feature_level >= feature_level::KEPT_FILES {
            true => self.thin(pass, overdue.is_some()).await,
            false => self.purge(pass).await,
        };
        let used = self.used_percent(group, &status);
        let result = match (result, &overdue) {
            (Err(PassError::Kept(NOT_DELETED | NO_SPACE_YET)), Some(cause)) => {
                Err(PassError::Blocked(cause.clone()))
            }
            (result, _) => result,
        };
        let cause = match &result {
            _ if overdue.is_some() => overdue,
            Err(PassError::Blocked(cause)) if policy::is_under_pressure(&self.disk, used) => {
                Some(cause.clone())
            }
            _ if policy::is_under_pressure(&self.disk, used) || !policy::is_filling(&self.disk, used) => None,
            _ => self.early_warning(group).await?,
        };
        match cause {
            Some(cause) => self.blocked.lock().insert(group.name.clone(), (pass.term, cause)),
            None => self.blocked.lock().remove(&group.name),
        };
        result
    }

    /// Names what holds the most, if needed messages take a quarter of the group's share of a disk.
    async fn early_warning(&self, group: &BrokerGroup) -> Result<Option<String>, BrokerError> {
        if Self::settings_of(group)?.when_full == WhenFull::Delete {
            return Ok(None);
        }
        let (view, bytes_min) = (group.open()?.view.clone(), group.disk.size() / self.groups / 4);
        blocking(move || holders::largest(&view, (0, None), bytes_min)).await
    }

    /// Returns how many bytes the members may copy before they delete anything.
    fn copy_budget(&self, group: &BrokerGroup, view: &StateView) -> u64 {
        let others = self.members.min_free_bytes(&group.raft.status(), group.disk.size(), view.kept_bytes());
        let free = [group.disk.free_bytes(), others];
        let free = free.into_iter().flatten().min().unwrap_or(0);
        // With less than the reserve, it has been released.
        free.checked_sub(self.disk.headroom_bytes).unwrap_or(free) / 2 / self.groups
    }

    /// Returns the only segment above the floor as if it were sealed, provided that purging it would relieve a disk. Only sealed
    /// segments are purged, and a small disk is full before the open one is.
    fn sealable(&self, Pass { group, options, .. }: Pass<'_>) -> Result<SealedSegment, PassError> {
        let (open, status) =
            (group.open()?.view.shared().retained.read().open_segment(), group.raft.status());
        if !policy::is_filling(&self.disk, self.used_percent(group, &status)) {
            return Err(PassError::Kept(
                "the only segment is open, and no disk has reached disk.clean_percent",
            ));
        }
        // Unless asked to, do not drop messages for a disk that something else has filled.
        let worthwhile =
            if options.any_hour { SEAL_BYTES_MIN } else { SEAL_BYTES_MIN.max(group.disk.size() / 100) };
        if status.log_end.0.saturating_sub(open.base.0) < worthwhile {
            return Err(PassError::Kept("the log is almost empty"));
        }
        if status.feature_level < feature_level::EARLY_SEAL {
            let cause = "the only segment is open; sealing it needs `mqadmin feature-level raise`";
            return Err(PassError::Blocked(cause.to_owned()));
        }
        Ok(open)
    }

    /// Names a member that has made no progress for too long in deleting what is purged, unless it is another one with enough space.
    fn overdue_deletion(&self, group: &BrokerGroup) -> Option<String> {
        let (view, status, mut all) = (&group.open().ok()?.view, group.raft.status(), self.deletions.lock());
        let (deletions, mut overdue) = (all.entry(group.name.clone()).or_default(), None);
        let mut previous = std::mem::take(deletions);
        for MemberDisk { node, used_percent, undeleted, .. } in self.disks(group, view, &status) {
            let Some(undeleted) = undeleted else { continue };
            let seen = previous.remove(node).filter(|(seen, _)| *seen == undeleted);
            let since = seen.map_or_else(Instant::now, |(_, since)| since);
            deletions.insert(node.to_owned(), (undeleted, since));
            if since.elapsed() >= DELETION_TIMEOUT
                && (node == self.node || policy::is_filling(&self.disk, used_percent))
            {
                overdue.get_or_insert(node);
            }
        }
        overdue.map(|node| {
            format!(
                "{node} has not deleted the purged segments; a running backup or snapshot transfer keeps them until it ends, and \
                 so does a member that lags or cannot write a kept file"
            )
        })
    }

    fn input(
        &self,
        group: &BrokerGroup,
        settings: &RetentionSection,
        view: &StateView,
        segments: Vec<SealedSegment>,
    ) -> RetentionInput {
        let status = group.raft.status();
        // Before the usage is read, because a deletion may end in between.
        let is_freed = group.raft.log().is_some_and(|log| log.is_freed_below(view.floor().offset))
            && view.shared().records.kept.is_settled();
        let disks = Vec::from_iter(self.disks(group, view, &status));
        // After the disks, or a deletion could count as done with the usage from before it.
        let used_percent = self.used_percent(group, &status);
        // A further purge would drop messages for nothing if every full disk still has the previous one's files. Before unconsumed ones
        // go, the usage must also show that deletion.
        let is_done = |disk: &MemberDisk<'_>| {
            disk.undeleted.is_none() && !(disk.is_shrinking && settings.when_full == WhenFull::Delete)
        };
        let mut full =
            disks.iter().filter(|disk| policy::is_under_pressure(&self.disk, disk.used_percent)).peekable();
        let last_purge_done = is_freed && (full.peek().is_none() || full.any(is_done));
        let mut window = Duration::from_secs(settings.wait_for_member_s);
        if used_percent >= self.disk.clean_forcibly_percent.min(self.disk.refuse_percent)
            && !group.sets_member_wait()
        {
            window = MEMBER_WAIT_UNDER_PRESSURE;
        }
        RetentionInput {
            due_time: group.raft.due_time().max(view.due_time()),
            segments,
            log_end: status.log_end,
            min_matched: self.members.min_matched(&status, window),
            used_percent,
            last_purge_done,
        }
    }
}

/// Describes why a group that stores `bytes` cannot free the fullest disk of its members.
fn describe_blockage(
    name: &str,
    bytes: u64,
    fullest: DiskFill,
    settings: &DiskSection,
    cause: &str,
) -> String {
    let (used, limit) = (fullest.used_percent, settings.refuse_percent);
    match policy::is_under_pressure(settings, used) {
        true if bytes < fullest.size / 100 * SMALL_GROUP_PERCENT => format!(
            "{name} has only {} on a disk that is {used}% full, so look for other broker groups or files there; it cannot free \
             more, because {cause}",
            holders::in_units(bytes)
        ),
        true => format!("{name} cannot free a disk that is {used}% full, because {cause}"),
        false => format!(
            "{name} has a disk that is {used}% full, and may reject sends at {limit}%, because {cause}"
        ),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_data_is_blamed_only_if_the_group_is_small_on_the_fullest_disk() {
        let blames = |disks: [(u64, u64); 2]| {
            let [leader, follower] =
                disks.map(|(used_percent, gib)| DiskFill { used_percent, size: gib << 30 });
            describe_blockage("g", 8 << 30, leader.max(follower), &DiskSection::default(), "c")
                .contains("other broker groups")
        };
        assert!(!blames([(1, 1_000), (88, 10)]), "the group fills the small follower");
        assert!(blames([(80, 10), (88, 1_000)]) && blames([(88, 1_000), (80, 10)]));
        assert!(!blames([(80, 1_000), (80, 1_000)]), "an early warning names only the holder");
    }
}
