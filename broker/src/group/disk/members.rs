//! Room on the disks of the other members, as they tell it: whether a majority can still take messages, who could lead
//! instead of a node whose disk is full, and who was seen lately.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mq_protocol::cluster::GetStatusResponse;
use mq_raft::{GroupState, GroupStatusView};
use mq_store::{LogIndex, LogOffset};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio_util::sync::CancellationToken;

use crate::group::{BrokerGroup, Groups};

/// Pause between two rounds of questions.
const EVERY: Duration = Duration::from_secs(1);
/// A member has this long to answer.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// What was told longer ago says nothing about room any more.
const FRESH: Duration = Duration::from_secs(5);
/// Pause after leadership was to move and did not.
const TRANSFER_PAUSE: Duration = Duration::from_secs(10);
/// A transfer may take this long.
const TRANSFER_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct Told {
    at: Instant,
    used_percent: u64,
    refuse_percent: u64,
    closed: bool,
}

/// What other nodes told last, by API address. Bounded by the members of the groups.
#[derive(Debug)]
pub struct MembersRoom {
    began: Instant,
    told: Mutex<FxHashMap<String, Told>>,
    /// When a member last said that it takes part in a broker group: by group and API address. Bounded as `told` is.
    took_part: Mutex<FxHashMap<(String, String), Instant>>,
    /// The last entry that it has applied, likewise.
    applied: Mutex<FxHashMap<(String, String), LogIndex>>,
}

impl Default for MembersRoom {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            told: Mutex::default(),
            took_part: Mutex::default(),
            applied: Mutex::default(),
        }
    }
}

impl MembersRoom {
    /// Whether the node took part in the broker group within that time: one whose group has stopped, with damage mostly,
    /// may go on answering for others, and one whose disk is full takes no entries.
    /// What was before this process began is not known: assumed.
    pub fn seen_within(&self, group: &str, api_address: &str, within: Duration) -> bool {
        let key = (group.to_owned(), api_address.to_owned());
        self.took_part.lock().get(&key).unwrap_or(&self.began).elapsed() < within
    }

    /// The last entry that a member said it has applied. Of one that takes no entries a new leader learns it in no other way.
    pub fn applied(&self, group: &str, api_address: &str) -> LogIndex {
        self.applied.lock().get(&(group.to_owned(), api_address.to_owned())).copied().unwrap_or(LogIndex(0))
    }

    fn fresh(&self, api_address: &str) -> Option<Told> {
        self.told.lock().get(api_address).copied().filter(|told| told.at.elapsed() < FRESH)
    }

    /// Use of the fullest disk among the other members that answer, in percent.
    pub fn fullest(&self, status: &GroupStatusView) -> u64 {
        let others = status.members.iter().filter(|member| member.id != status.node_id);
        others
            .filter_map(|member| self.fresh(&member.api_address))
            .map(|told| told.used_percent)
            .max()
            .unwrap_or(0)
    }

    /// How many voters with room (as `is_short` judges what they told) are missing for a majority. Who does not answer counts as
    /// having room: whether it can be reached is Raft's matter.
    fn missing(&self, status: &GroupStatusView, me_short: bool, is_short: fn(Told) -> bool) -> u64 {
        let voters = || status.members.iter().filter(|member| member.voter);
        let full = voters().filter(|member| match member.id == status.node_id {
            true => me_short,
            false => self.fresh(&member.api_address).is_some_and(is_short),
        });
        full.count().saturating_sub(voters().count().saturating_sub(1) / 2) as u64
    }

    /// The member with the most room that has all of the log.
    fn with_room(&self, status: &GroupStatusView) -> Option<u64> {
        let current = status.members.iter().filter(|member| {
            member.id != status.node_id && member.voter && member.matched >= status.committed
        });
        let room = current.filter_map(|member| {
            let told = self.fresh(&member.api_address).filter(|told| !told.is_full())?;
            Some((told.used_percent, member.id))
        });
        room.min().map(|(_, id)| id)
    }

    /// Asks all other members of the groups, and acts on what they say, until stopped.
    pub async fn watch<F: Future<Output = Option<GetStatusResponse>>>(
        self: Arc<Self>,
        groups: Arc<Groups>,
        fetch_status: impl Fn(String, Duration) -> F,
        stop: CancellationToken,
    ) {
        let mut moved: FxHashMap<String, Instant> = FxHashMap::default();
        while tokio::time::timeout(EVERY, stop.cancelled()).await.is_err() {
            let statuses: Vec<_> = groups.iter().map(|group| (group, group.raft.status())).collect();
            let others: FxHashSet<String> = (statuses.iter())
                .flat_map(|(_, status)| status.members.iter().filter(|member| member.id != status.node_id))
                .map(|member| member.api_address.clone())
                .collect();
            self.told.lock().retain(|address, _| others.contains(address));
            self.took_part.lock().retain(|(_, address), _| others.contains(address));
            self.applied.lock().retain(|(_, address), _| others.contains(address));
            let asked = others
                .into_iter()
                .map(|address| self.ask(fetch_status(address.clone(), ANSWER_MAX), address, &groups));
            tokio::select! {
                _ = futures::future::join_all(asked) => {}
                () = stop.cancelled() => return,
            }
            for (group, status) in statuses {
                let full = group.disk.is_full();
                let closed = self.missing(&status, group.disk.is_closed(), |told| told.closed);
                group.disk_of_majority.told(self.missing(&status, full, Told::is_full), closed, &group.name);
                let waits = moved.get(&group.name).is_some_and(|at| at.elapsed() < TRANSFER_PAUSE);
                if full && status.leader_ready && !waits && self.hand_over(group, &status).await {
                    moved.insert(group.name.clone(), Instant::now());
                }
            }
        }
    }

    async fn ask(
        &self,
        status: impl Future<Output = Option<GetStatusResponse>>,
        address: String,
        groups: &Groups,
    ) {
        let Some(answer) = status.await else { return };
        let told = Told {
            at: Instant::now(),
            used_percent: answer.disk_used_percent,
            refuse_percent: answer.disk_refuse_percent,
            closed: answer.disk_closed,
        };
        for there in answer.groups {
            let Some(group) = groups.named(&there.group) else { continue };
            if group.disk.is_closed() && there.group_uuid == group.raft.uuid() {
                follow_bound(group, LogOffset(there.log_start));
            }
            let applied = LogIndex(there.applied_index);
            let before = self.applied.lock().insert((there.group.clone(), address.clone()), applied);
            if there.state == GroupState::Leader.as_str() {
                group
                    .keeps_up
                    .store(group.raft.status().applied >= before.or(Some(applied)), Ordering::Relaxed);
            }
            if there.state != GroupState::Stopped.as_str() && !told.closed {
                self.took_part.lock().insert((there.group, address.clone()), told.at);
            }
        }
        self.told.lock().insert(address, told);
    }

    /// Leadership of a node whose disk is full goes to one with room, if there is one.
    async fn hand_over(&self, group: &BrokerGroup, status: &GroupStatusView) -> bool {
        let Some(target) = self.with_room(status) else { return false };
        let (name, used_percent) = (&group.name, group.disk.used_percent());
        tracing::warn!(group = name, used_percent, target, "disk nearly full: handing over leadership");
        if let Err(error) = group.raft.transfer_leadership(Some(target), Instant::now() + TRANSFER_MAX).await
        {
            tracing::warn!(group = name, target, %error, "leadership stays on the node with the full disk");
        }
        true
    }
}

/// A member without room takes no entries, so not the bound either that would make room. But a bound is committed before
/// any member's log begins there: what another one has given up may go here, as far as it is applied.
fn follow_bound(group: &BrokerGroup, log_start: LogOffset) {
    let Ok(open) = group.open() else { return };
    if let Some(last) = open.view.sealed_segments().iter().rfind(|segment| segment.end <= log_start) {
        group.raft.retention_floor().raise(last.last, last.end);
    }
}

impl Told {
    fn is_full(self) -> bool {
        self.refuse_percent > 0 && self.used_percent >= self.refuse_percent
    }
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

    fn room(told: &[(&str, u64)]) -> MembersRoom {
        let room = MembersRoom::default();
        for (address, used_percent) in told {
            let told =
                Told { at: Instant::now(), used_percent: *used_percent, refuse_percent: 90, closed: false };
            room.told.lock().insert((*address).to_owned(), told);
        }
        room
    }

    #[test]
    fn sends_need_room_on_a_majority() {
        let full = |told: &[(&str, u64)], me| room(told).missing(&status(), me, Told::is_full) > 0;
        assert!(!full(&[], true), "who does not answer is not known to be full");
        assert!(!full(&[("n2", 95)], false));
        assert!(full(&[("n2", 95)], true));
        assert!(full(&[("n2", 90), ("n3", 99)], false));
        assert!(!full(&[("n2", 89), ("n3", 99)], false));
        assert!(
            MembersRoom::default().missing(&GroupStatusView::default(), true, Told::is_full) == 0,
            "no members yet"
        );
    }

    #[test]
    fn leadership_goes_to_the_most_room_among_those_that_are_current() {
        assert_eq!(room(&[("n2", 80), ("n3", 50)]).with_room(&status()), Some(3));
        assert_eq!(room(&[("n2", 80), ("n3", 95)]).with_room(&status()), Some(2));
        assert_eq!(room(&[("n2", 92)]).with_room(&status()), None);
        let mut behind = status();
        behind.members[2].matched = Some(LogIndex(9));
        assert_eq!(room(&[("n2", 80), ("n3", 50)]).with_room(&behind), Some(2));
        behind.members[1].voter = false;
        assert_eq!(room(&[("n2", 80), ("n3", 50)]).with_room(&behind), None);
    }

    #[test]
    fn who_never_answered_counts_as_seen_when_this_process_began() {
        let room = room(&[("n2", 10)]);
        assert!(
            room.seen_within("g", "n3", Duration::from_secs(60))
                && room.seen_within("g", "n2", Duration::from_secs(60))
        );
        assert!(!room.seen_within("g", "n3", Duration::ZERO));
        assert_eq!(room.fullest(&status()), 10);
    }
}
