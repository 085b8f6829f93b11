//! Is this broker of use? `/readyz` says yes when every broker group of the process is in contact with a quorum,
//! else for whom or what each one waits.

use serde::Serialize;

use crate::group::Groups;

/// Answer of `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Readiness {
    /// All groups serve.
    pub ready: bool,
    /// One entry per group.
    pub groups: Vec<GroupReadiness>,
}

/// One broker group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GroupReadiness {
    /// `brokerName`.
    pub group: String,
    /// waiting, follower, candidate, leader, stopped.
    pub state: &'static str,
    /// Node that leads, when known.
    pub leader: Option<String>,
    /// Why the group does not serve; empty when it does.
    pub waiting_for: String,
}

/// The groups that are still starting or have failed to start.
pub(crate) fn absent(groups: &Groups) -> impl Iterator<Item = GroupReadiness> {
    groups.absent().map(|(name, reason)| GroupReadiness {
        group: name.to_owned(),
        state: if reason.is_some() { "stopped" } else { "waiting" },
        leader: None,
        waiting_for: reason.unwrap_or("its files, or its members to give it what they lack").to_owned(),
    })
}

/// The present answer.
pub fn readiness(groups: &Groups, stopping: bool) -> Readiness {
    let started = groups.iter().map(|group| {
        let status = group.raft.status();
        let leader = status.confirmed_leader();
        let opening = group.open().is_err().then_some("the state to be opened");
        let waiting_for = status.not_ready().or(opening).unwrap_or_default().to_owned();
        GroupReadiness { group: group.name.clone(), state: status.state.as_str(), leader, waiting_for }
    });
    let groups: Vec<_> = started.chain(absent(groups)).collect();
    let ready = !stopping && groups.iter().all(|group| group.waiting_for.is_empty());
    Readiness { ready, groups }
}
