//! Polls the status of the other members to learn whether a quorum has free space, which member can take over
//! from a leader with a full disk, and which members were recently active.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::{FutureExt as _, join_all};
use mq_protocol::cluster::GetStatusResponse;
use mq_raft::{GroupState, GroupStatusView, MemberView};
use mq_runtime::ticks;
use mq_store::seeded::ThinBug;
use mq_store::{LogIndex, LogOffset};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio_util::sync::CancellationToken;

use super::footprint::Footprint;
use crate::group::{BrokerGroup, Groups};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const REPORT_TTL: Duration = Duration::from_secs(5);
const TRANSFER_BACKOFF: Duration = Duration::from_secs(10);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Stands for this node among the API addresses.
const OWN: &str = "";

#[derive(Clone, Copy, Debug)]
struct DiskReport {
    received_at: Instant,
    used_percent: u64,
    refuse_percent: u64,
    exhausted: bool,
    /// Release 0.1.2 and earlier do not report it.
    free_bytes: Option<u64>,
}

impl DiskReport {
    fn is_above_watermark(self) -> bool {
        self.refuse_percent > 0 && self.used_percent >= self.refuse_percent
    }

    /// Members do not report their size, so this gives a lower bound. Their usage is rounded up, and their free bytes may include
    /// `headroom_bytes` that count as used.
    fn fill(self, headroom_bytes: u64) -> DiskFill {
        let free = self.free_bytes.unwrap_or(0).saturating_sub(headroom_bytes);
        let size = free.saturating_mul(100) / (101 - self.used_percent.min(100));
        DiskFill { used_percent: self.used_percent, size }
    }
}

/// How full a disk is, and its size in bytes. The fuller disk is the greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DiskFill {
    pub used_percent: u64,
    pub size: u64,
}

#[derive(Clone, Copy, Debug)]
struct MemberProgress {
    applied: LogIndex,
    log_end: LogOffset,
    footprint: Footprint,
    /// Whether it belongs to this node's incarnation of the group, and runs.
    is_peer: bool,
    active_at: Instant,
}

/// What a member has yet to delete. It changes when the deletion makes progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Undeleted {
    /// Purged segments, from this offset on.
    Segments(LogOffset),
    /// Replaced kept files, which are among this many bytes.
    KeptFiles(u64),
}

impl Undeleted {
    /// Segments come first. `with_replaced` has the bytes of a member's kept files, if they include replaced ones.
    pub(crate) fn of(log_start: LogOffset, floor: LogOffset, with_replaced: Option<u64>) -> Option<Self> {
        if log_start < floor { Some(Self::Segments(log_start)) } else { with_replaced.map(Self::KeptFiles) }
    }
}

/// The disk of a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberDisk<'a> {
    pub node: &'a str,
    pub used_percent: u64,
    pub undeleted: Option<Undeleted>,
    /// Whether `used_percent` may still fall because of its latest deletion.
    pub is_shrinking: bool,
}

/// The latest status of the other members. Entries are removed when a node is no longer a member.
#[derive(Debug)]
pub struct MemberMonitor {
    started_at: Instant,
    /// Keyed by API address.
    disks: Mutex<FxHashMap<String, DiskReport>>,
    /// Keyed by group and API address. The entries under [`OWN`] have only a footprint.
    progress: Mutex<FxHashMap<(String, String), MemberProgress>>,
}

#[doc(hidden)]
#[deprecated(note = "use `MemberMonitor`")]
pub type MembersRoom = MemberMonitor;

#[doc(hidden)]
impl MemberMonitor {
    #[deprecated(note = "internal to the broker")]
    pub fn fullest(&self, status: &GroupStatusView) -> u64 {
        let others = status.members.iter().filter(|member| member.id != status.node_id);
        others.filter_map(|member| Some(self.fresh_report(member)?.used_percent)).max().unwrap_or(0)
    }
}

impl Default for MemberMonitor {
    fn default() -> Self {
        Self { started_at: Instant::now(), disks: Mutex::default(), progress: Mutex::default() }
    }
}

/// Leaves out witnesses: they report no disk usage, and need no purged entries to catch up.
fn peers(status: &GroupStatusView) -> impl Iterator<Item = &MemberView> {
    status.data_members().filter(|member| member.id != status.node_id)
}

fn own_footprint(group: &BrokerGroup, previous: Footprint) -> Footprint {
    let log_start = group.raft.log().map(|log| log.physical_start()).unwrap_or_default();
    previous.updated(
        log_start,
        group.open().map_or(0, |open| open.view.kept_bytes()),
        group.disk.free_bytes(),
    )
}

impl MemberMonitor {
    /// Returns the last log index that every other member active within `window` has.
    ///
    /// A member is inactive while its group is stopped or its disk is exhausted, even if its node responds.
    /// One that has never reported counts as active when this process started.
    pub(crate) fn min_matched(&self, status: &GroupStatusView, window: Duration) -> LogIndex {
        let active = peers(status).filter_map(|member| {
            let progress = self.progress(&status.group, &member.api_address);
            // A new leader has no match index for a member that accepts no entries.
            (progress.active_at.elapsed() < window).then(|| member.matched.unwrap_or(progress.applied))
        });
        active.min().unwrap_or(LogIndex(u64::MAX))
    }

    /// Returns the disks of the reachable members, given the floor and the bytes of kept files that they should have.
    pub(crate) fn disks<'a>(
        &'a self,
        status: &'a GroupStatusView,
        floor: LogOffset,
        kept_bytes: u64,
    ) -> impl Iterator<Item = MemberDisk<'a>> {
        self.reachable(status).map(move |(member, report, MemberProgress { footprint, .. })| {
            let with_replaced = Some(footprint.kept_bytes).filter(|bytes| *bytes > kept_bytes);
            let undeleted = Undeleted::of(footprint.log_start, floor, with_replaced);
            let is_shrinking = footprint.is_shrinking;
            MemberDisk { node: &member.node, used_percent: report.used_percent, undeleted, is_shrinking }
        })
    }

    /// Returns [`MemberDisk::is_shrinking`] for this node's member.
    pub(crate) fn is_shrinking(&self, group: &BrokerGroup) -> bool {
        let polled = self.progress.lock().get(&(group.name.clone(), OWN.to_owned())).map(|own| own.footprint);
        polled.is_some_and(|polled| polled.is_shrinking || own_footprint(group, polled).is_shrinking)
    }

    fn record_own(&self, group: &BrokerGroup) {
        let previous = self.progress(&group.name, OWN);
        let (key, footprint) =
            ((group.name.clone(), OWN.to_owned()), own_footprint(group, previous.footprint));
        self.progress.lock().entry(key).and_modify(|own| own.footprint = footprint).or_insert(previous);
    }

    fn reachable<'a>(
        &'a self,
        status: &'a GroupStatusView,
    ) -> impl Iterator<Item = (&'a MemberView, DiskReport, MemberProgress)> + 'a {
        let reports = peers(status).filter_map(|member| {
            Some((member, self.fresh_report(member)?, self.progress(&status.group, &member.api_address)))
        });
        reports.filter(|(_, _, progress)| progress.is_peer)
    }

    /// Purges the applied segments that other members have already purged, or whose kept files this one has. A member with an
    /// exhausted disk cannot append the entry that would free space, one that has been absent may lack the space for a snapshot, and
    /// one that replays many thinnings takes no checkpoint between them.
    fn follow_retention_floor(&self, group: &BrokerGroup, status: &GroupStatusView) {
        let others = Vec::from_iter(self.reachable(status));
        let lacks_snapshot_space = others.iter().any(|(_, disk, other)| {
            other.footprint.log_start > status.log_end
                && disk.used_percent + group.disk.used_percent() >= group.disk.refuse_percent()
        });
        let Ok(open) = group.open() else { return };
        if !(group.disk.is_exhausted()
            || lacks_snapshot_space
            || open.view.shared().records.kept.lacks_space())
        {
            return;
        }
        let footprints = others.iter().map(|(_, _, other)| other.footprint);
        let below = safe_start(footprints.map(|other| (other.log_start, other.kept_bytes)))
            .max(open.view.shared().records.kept.written_below());
        let (sealed, floor) = (open.view.sealed_segments(), open.view.floor());
        match sealed.iter().rfind(|segment| segment.end <= below) {
            Some(last) => group.raft.retention_floor().raise(last.last, last.end),
            // It has thinned these segments, but cannot write the files or checkpoints after which they would go.
            None if below.min(floor.offset) > status.log_start => {
                group.raft.retention_floor().raise(floor.index, below.min(floor.offset))
            }
            None => {}
        }
    }

    fn progress(&self, group: &str, api_address: &str) -> MemberProgress {
        let progress = self.progress.lock().get(&(group.to_owned(), api_address.to_owned())).copied();
        progress.unwrap_or(MemberProgress {
            applied: LogIndex(0),
            log_end: LogOffset(0),
            footprint: Footprint::default(),
            is_peer: false,
            active_at: self.started_at,
        })
    }

    fn fresh_report(&self, member: &MemberView) -> Option<DiskReport> {
        let report = self.disks.lock().get(&member.api_address).copied();
        report.filter(|report| report.received_at.elapsed() < REPORT_TTL)
    }

    /// Returns the fullest disk among the other members that run the group. No purge frees the disk of a stopped one.
    pub(crate) fn fullest_disk(&self, status: &GroupStatusView, headroom_bytes: u64) -> DiskFill {
        self.reachable(status).map(|(_, report, _)| report.fill(headroom_bytes)).max().unwrap_or_default()
    }

    /// Returns the least free space among the other members that will apply the next entry, once they have `kept_bytes` too. A member
    /// that does not report it is taken to have a disk of `size` bytes.
    pub(crate) fn min_free_bytes(&self, status: &GroupStatusView, size: u64, kept_bytes: u64) -> Option<u64> {
        let free = |(_, report, progress): (_, DiskReport, MemberProgress)| {
            let free = report.free_bytes.unwrap_or(size / 100 * 100_u64.saturating_sub(report.used_percent));
            free.saturating_sub(kept_bytes.saturating_sub(progress.footprint.kept_bytes))
        };
        let members = self.reachable(status);
        members
            .filter(|(_, report, progress)| !report.exhausted && progress.log_end >= status.log_start)
            .map(free)
            .min()
    }

    /// Returns how many voters that are not full are missing for a quorum. An unreachable voter counts as not
    /// full, since Raft handles reachability.
    fn quorum_shortfall(
        &self,
        status: &GroupStatusView,
        local_full: bool,
        is_full: fn(DiskReport) -> bool,
    ) -> u64 {
        let voters = || status.members.iter().filter(|member| member.voter);
        let full = voters().filter(|member| match member.id == status.node_id {
            true => local_full,
            false => self.fresh_report(member).is_some_and(is_full),
        });
        full.count().saturating_sub(voters().count().saturating_sub(1) / 2) as u64
    }

    /// Returns the caught-up voter with the lowest disk usage, provided that it is below its watermark.
    fn transfer_target(&self, status: &GroupStatusView) -> Option<u64> {
        let caught_up = peers(status).filter(|member| member.voter && member.matched >= status.committed);
        let candidates = caught_up.filter_map(|member| {
            let report = self.fresh_report(member).filter(|report| !report.is_above_watermark())?;
            Some((report.used_percent, member.id))
        });
        candidates.min().map(|(_, id)| id)
    }

    /// Polls the other members, updates each group's quorum capacity and moves leadership off a full disk.
    pub(crate) async fn run<F: Future<Output = Option<GetStatusResponse>>>(
        self: Arc<Self>,
        groups: Arc<Groups>,
        fetch_status: impl Fn(String, Duration) -> F,
        stop: CancellationToken,
    ) {
        let mut last_transfer: FxHashMap<String, Instant> = FxHashMap::default();
        while ticks::until_stopped(POLL_INTERVAL, &stop).await {
            let statuses: Vec<_> = groups.iter().map(|group| (group, group.raft.status())).collect();
            let mut addresses: FxHashSet<String> = FxHashSet::default();
            for (_, status) in &statuses {
                addresses.extend(peers(status).map(|member| member.api_address.clone()));
            }
            self.disks.lock().retain(|address, _| addresses.contains(address));
            self.progress.lock().retain(|(_, address), _| address == OWN || addresses.contains(address));
            let polls = addresses.into_iter().map(|address| {
                fetch_status(address.clone(), STATUS_TIMEOUT)
                    .map(|status| status.map(|status| self.record(address, status, &groups)))
            });
            if stop.run_until_cancelled(join_all(polls)).await.is_none() {
                return;
            }
            for (group, status) in statuses {
                self.record_own(group);
                self.follow_retention_floor(group, &status);
                let full = group.disk.is_above_watermark();
                let shortfall = self.quorum_shortfall(&status, full, DiskReport::is_above_watermark);
                let exhausted =
                    self.quorum_shortfall(&status, group.disk.is_exhausted(), |disk| disk.exhausted);
                group.quorum_capacity.update(shortfall, exhausted, &group.name);
                let backing_off =
                    last_transfer.get(&group.name).is_some_and(|at| at.elapsed() < TRANSFER_BACKOFF);
                if full
                    && status.leader_ready
                    && !backing_off
                    && self.transfer_leadership(group, &status).await
                {
                    last_transfer.insert(group.name.clone(), Instant::now());
                }
            }
        }
    }

    fn record(&self, address: String, status: GetStatusResponse, groups: &Groups) {
        let report = DiskReport {
            received_at: Instant::now(),
            used_percent: status.disk_used_percent,
            refuse_percent: status.disk_refuse_percent,
            exhausted: status.disk_closed,
            free_bytes: status.disk_free_bytes,
        };
        for remote in status.groups {
            let Some(group) = groups.named(&remote.group) else { continue };
            let MemberProgress { footprint, active_at, .. } = self.progress(&remote.group, &address);
            let (applied, is_running) =
                (LogIndex(remote.applied_index), remote.state != GroupState::Stopped.as_str());
            let progress = MemberProgress {
                applied,
                log_end: LogOffset(remote.log_end),
                footprint: footprint.updated(
                    LogOffset(remote.log_start),
                    remote.kept_bytes,
                    report.free_bytes,
                ),
                is_peer: is_running && remote.group_uuid == group.raft.uuid(),
                active_at: if is_running && !report.exhausted { report.received_at } else { active_at },
            };
            let previous = self.progress.lock().insert((remote.group, address.clone()), progress);
            if remote.state == GroupState::Leader.as_str() {
                let previous = previous.map_or(applied, |previous| previous.applied);
                group.caught_up.store(group.raft.status().applied >= Some(previous), Ordering::Relaxed);
            }
        }
        self.disks.lock().insert(address, report);
    }

    /// Tries to transfer leadership to a member with free space. Returns false if there is none.
    async fn transfer_leadership(&self, group: &BrokerGroup, status: &GroupStatusView) -> bool {
        let Some(target) = self.transfer_target(status) else { return false };
        let (name, used_percent) = (&group.name, group.disk.used_percent());
        tracing::warn!(group = name, used_percent, target, "disk nearly full: transferring leadership");
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        if let Err(error) = group.raft.transfer_leadership(Some(target), deadline).await {
            tracing::warn!(group = name, target, %error, "failed to transfer leadership off a full disk");
        }
        true
    }
}

/// Returns the offset below which a member may delete segments without having thinned them, given each other member's log start and
/// bytes of kept files. Members purge only below a committed floor. If there are kept files, the member will have to fetch them, so
/// two others must have them.
fn safe_start(others: impl Iterator<Item = (LogOffset, u64)>) -> LogOffset {
    let mut others = Vec::from_iter(others);
    others.sort_unstable_by_key(|(start, _)| std::cmp::Reverse(*start));
    let suffices = |(before, (_, kept_bytes)): &(usize, (LogOffset, u64))| {
        *before > 0 || *kept_bytes == 0 || ThinBug::OneCopySuffices.is_enabled()
    };
    others.into_iter().enumerate().find(suffices).map_or(LogOffset(0), |(_, (start, _))| start)
}

#[cfg(test)]
mod tests {
    use mq_raft::MemberView;

    use super::*;

    fn status() -> GroupStatusView {
        let member = |id: u64| MemberView {
            id,
            api_address: format!("n{id}"),
            voter: true,
            matched: Some(LogIndex(10)),
            ..MemberView::default()
        };
        GroupStatusView {
            node_id: 1,
            members: (1..=3).map(member).collect(),
            committed: Some(LogIndex(10)),
            ..GroupStatusView::default()
        }
    }

    fn monitor(usage: &[(&str, u64)]) -> MemberMonitor {
        let monitor = MemberMonitor::default();
        for &(address, used_percent) in usage {
            let report = DiskReport {
                received_at: Instant::now(),
                used_percent,
                refuse_percent: 90,
                exhausted: false,
                free_bytes: None,
            };
            monitor.disks.lock().insert(address.to_owned(), report);
        }
        monitor
    }

    #[test]
    fn segments_with_kept_files_are_deleted_early_only_if_two_others_have_them() {
        mq_store::seeded::admit().expect("a valid MQ_BUG");
        let start = |others: &[(u64, u64)]| {
            safe_start(others.iter().map(|(start, kept)| (LogOffset(*start), *kept))).0
        };
        assert_eq!([start(&[]), start(&[(9, 0)]), start(&[(9, 1)])], [0, 9, 0]);
        assert_eq!([start(&[(5, 1), (9, 1)]), start(&[(5, 1), (9, 0)]), start(&[(0, 0), (9, 1)])], [5, 9, 0]);
    }

    #[test]
    fn a_member_that_needs_a_snapshot_does_not_limit_the_copies() {
        let monitor = monitor(&[("n2", 40), ("n3", 70)]);
        for (address, log_end, kept_bytes) in [("n2", 900, 50), ("n3", 100, 30)] {
            let (log_end, unknown) = (LogOffset(log_end), monitor.progress("", address));
            let footprint = unknown.footprint.updated(LogOffset(0), kept_bytes, None);
            let progress = MemberProgress { log_end, footprint, is_peer: true, ..unknown };
            monitor.progress.lock().insert((String::new(), address.to_owned()), progress);
        }
        let free = |start| {
            monitor.min_free_bytes(&GroupStatusView { log_start: LogOffset(start), ..status() }, 100, 50)
        };
        assert_eq!(
            [free(100), free(200)],
            [Some(10), Some(60)],
            "it must write 20 bytes unless it gets a snapshot"
        );
    }

    #[test]
    fn the_disk_of_a_stopped_member_causes_no_purge() {
        let monitor = monitor(&[("n2", 40), ("n3", 95)]);
        for (address, is_peer) in [("n2", true), ("n3", false)] {
            let progress = MemberProgress { is_peer, ..monitor.progress("", address) };
            monitor.progress.lock().insert((String::new(), address.to_owned()), progress);
        }
        assert_eq!(monitor.fullest_disk(&status(), 0).used_percent, 40);
        #[expect(deprecated, reason = "it keeps its released behaviour")]
        let of_all = monitor.fullest(&status());
        assert_eq!(of_all, 95);
    }

    #[test]
    fn the_size_of_the_fullest_disk_is_never_overestimated() {
        let monitor = monitor(&[]);
        let report = |address: &str, used_percent, free_bytes| {
            let received_at = Instant::now();
            let report =
                DiskReport { received_at, used_percent, refuse_percent: 90, exhausted: false, free_bytes };
            monitor.disks.lock().insert(address.to_owned(), report);
            let progress = MemberProgress { is_peer: true, ..monitor.progress("", address) };
            monitor.progress.lock().insert((String::new(), address.to_owned()), progress);
            monitor.fullest_disk(&status(), 50).size
        };
        report("n2", 10, Some(900_050));
        // A disk of 1,000 bytes, with 50 of headroom.
        let sizes = [(86, Some(199)), (86, Some(190)), (100, Some(59)), (100, Some(0)), (86, None)];
        assert_eq!(sizes.map(|(used, free)| report("n3", used, free)), [993, 933, 900, 0, 0]);
    }

    #[test]
    fn sends_need_free_space_on_a_quorum() {
        let is_full = DiskReport::is_above_watermark;
        let full =
            |usage: &[(&str, u64)], local| monitor(usage).quorum_shortfall(&status(), local, is_full) > 0;
        assert!(!full(&[], true), "unreachable members do not count as full");
        assert!(!full(&[("n2", 95)], false));
        assert!(full(&[("n2", 95)], true));
        assert!(full(&[("n2", 90), ("n3", 99)], false));
        assert!(!full(&[("n2", 89), ("n3", 99)], false));
        assert!(
            MemberMonitor::default().quorum_shortfall(&GroupStatusView::default(), true, is_full) == 0,
            "no members yet"
        );
    }

    #[test]
    fn transfer_target_is_the_caught_up_voter_with_the_lowest_usage() {
        assert_eq!(monitor(&[("n2", 80), ("n3", 50)]).transfer_target(&status()), Some(3));
        assert_eq!(monitor(&[("n2", 80), ("n3", 95)]).transfer_target(&status()), Some(2));
        assert_eq!(monitor(&[("n2", 92)]).transfer_target(&status()), None);
        let mut behind = status();
        behind.members[2].matched = Some(LogIndex(9));
        assert_eq!(monitor(&[("n2", 80), ("n3", 50)]).transfer_target(&behind), Some(2));
        behind.members[1].voter = false;
        assert_eq!(monitor(&[("n2", 80), ("n3", 50)]).transfer_target(&behind), None);
    }

    #[test]
    fn member_without_a_report_counts_as_active_at_startup() {
        let monitor = monitor(&[("n2", 10)]);
        let active_within = |address, window| monitor.progress("g", address).active_at.elapsed() < window;
        assert!(active_within("n3", Duration::from_secs(60)) && active_within("n2", Duration::from_secs(60)));
        assert!(!active_within("n3", Duration::ZERO));
        assert_eq!(monitor.min_matched(&status(), Duration::from_secs(60)), LogIndex(10));
        assert_eq!(monitor.min_matched(&status(), Duration::ZERO), LogIndex(u64::MAX));
    }
}
