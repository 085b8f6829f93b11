//! The `/readyz` and `/restartz` checks. A broker is ready when each of its groups is in contact with a quorum, and may
//! restart when each has a quorum without it.
//!
//! A retired group does not count, nor does a new one until it has formed: either would stall the rolling restart that
//! removes or adds it.

use std::sync::Arc;

use mq_raft::{GroupState, GroupStatusView, Quorum, Witnesses};
use serde::Serialize;

use crate::group::{BrokerGroup, Groups};

/// The response body of `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Readiness {
    /// Whether all groups in service are serving and the broker is not shutting down.
    pub ready: bool,
    /// One entry per group.
    pub groups: Vec<GroupReadiness>,
}

impl Readiness {
    /// A broker that requires credentials serves no client until it has loaded the users.
    pub(crate) fn unless_lacking_users(self, guard: &mq_auth::Guard) -> Self {
        self.unless_waiting_for(guard.lacks_users().then_some("the users and rules from the name servers"))
    }

    pub(crate) fn unless_waiting_for(mut self, reason: Option<&str>) -> Self {
        if let Some(reason) = reason {
            self.ready = false;
            for group in self.groups.iter_mut().filter(|group| group.waiting_for.is_empty()) {
                reason.clone_into(&mut group.waiting_for);
            }
        }
        self
    }
}

/// The readiness of one broker group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GroupReadiness {
    /// RocketMQ's `brokerName`.
    pub group: String,
    /// `waiting`, `follower`, `candidate`, `leader` or `stopped`; on a gateway, `remote`.
    pub state: &'static str,
    /// The leader's node name, if known.
    pub leader: Option<String>,
    /// The reason the group is not serving, or empty if it is.
    pub waiting_for: String,
}

/// Reports the groups that are still starting or have failed to start.
pub(crate) fn absent(groups: &Groups) -> impl Iterator<Item = GroupReadiness> {
    groups.absent().map(|(name, reason)| GroupReadiness {
        group: name.to_owned(),
        state: if reason.is_some() { "stopped" } else { "waiting" },
        leader: None,
        waiting_for: reason.unwrap_or("log recovery, or repair from other members").to_owned(),
    })
}

/// A gateway is ready once it knows a leader of each group. It stays so during an outage of the name servers or of a
/// group, which replacing the gateway would not end.
pub(crate) fn gateway_readiness(
    names: &[String],
    leader: impl Fn(&str) -> Option<String>,
    stopping: bool,
) -> Readiness {
    let group = |name: &String| {
        let leader = leader(name);
        let waiting_for =
            if leader.is_some() { "" } else { "the name servers to list this group" }.to_owned();
        GroupReadiness { group: name.clone(), state: "remote", leader, waiting_for }
    };
    let groups: Vec<_> = names.iter().map(group).collect();
    Readiness { ready: !stopping && groups.iter().all(|group| group.leader.is_some()), groups }
}

/// A broker without data is ready while its witnesses are in contact with their quorums.
pub(crate) fn witness_readiness(witnesses: &mq_raft::Witnesses, stopping: bool) -> Readiness {
    let group = |witness: &mq_raft::RaftGroup| {
        let status = witness.status();
        let (leader, waiting_for) =
            (status.confirmed_leader(), status.not_ready().unwrap_or_default().to_owned());
        GroupReadiness { state: status.state.as_str(), group: status.group, leader, waiting_for }
    };
    let groups: Vec<_> = witnesses.all().iter().map(group).collect();
    let ready = !stopping && !groups.is_empty() && groups.iter().all(|group| group.waiting_for.is_empty());
    Readiness { ready, groups }
}

#[doc(hidden)]
pub fn readiness(groups: &Groups, stopping: bool) -> Readiness {
    let started = groups.iter().map(|group| {
        let status = group.raft.status();
        let leader = status.confirmed_leader();
        let opening = group.open().is_err().then_some("the state to be opened");
        let waiting_for = status.not_ready().or(opening).unwrap_or_default().to_owned();
        (
            counts(group, &status),
            GroupReadiness { group: group.name.clone(), state: status.state.as_str(), leader, waiting_for },
        )
    });
    let groups: Vec<_> = started.chain(absent(groups).map(|group| (true, group))).collect();
    let mut counted = groups.iter().filter(|(counts, _)| *counts).peekable();
    let ready =
        !stopping && counted.peek().is_some() && counted.all(|(_, group)| group.waiting_for.is_empty());
    Readiness { ready, groups: groups.into_iter().map(|(_, group)| group).collect() }
}

fn counts(group: &BrokerGroup, status: &GroupStatusView) -> bool {
    let forming =
        group.was_added() && status.quorum == Quorum::Pending && status.state != GroupState::Stopped;
    !forming && !group.is_retired()
}

/// The check behind `/restartz`.
#[derive(Clone)]
pub struct RestartCheck {
    pub(crate) groups: Arc<Groups>,
    pub(crate) witnesses: Arc<Witnesses>,
    pub(crate) tls: mq_node::tls::Tls,
}

impl std::fmt::Debug for RestartCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestartCheck").finish_non_exhaustive()
    }
}

impl RestartCheck {
    /// Returns the reason if some group might lose its quorum when this broker stops, or if it has no usable
    /// certificate to start with.
    pub async fn run(self) -> Result<(), String> {
        mq_node::health::check_restart(&self.tls)?;
        if let Some(GroupReadiness { group, state, waiting_for, .. }) = absent(&self.groups).next() {
            return Err(format!("{group} is {state} on this node: {waiting_for}"));
        }
        let counted = self.groups.iter().filter(|group| counts(group, &group.raft.status()));
        let groups = counted.map(|group| group.raft.clone()).collect();
        mq_raft::RaftGroup::check_restart(groups, &self.witnesses).await
    }
}
