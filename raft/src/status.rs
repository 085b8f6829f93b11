//! Builds a group's status from Raft's metrics, the log and the bootstrap state.

use mq_store::commit_log::CommitLog;
use mq_store::{LogIndex, Term};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::config::{GroupConfig, LATER_IDS};
use crate::endpoint::Endpoint;
use crate::types::{LogId, Node, Raft, entry_id};
use crate::view::{GroupState, GroupStatusView, Leadership, MemberView};

/// Returns the status while Raft is not running.
pub(crate) fn waiting(config: &GroupConfig, endpoint: &Endpoint) -> GroupStatusView {
    let to_be_added = config.join || endpoint.local.me() > LATER_IDS;
    let listed = config.members.iter().filter(|_| !to_be_added);
    let members = listed.map(|m| MemberView {
        id: m.id,
        node: m.node.clone(),
        raft_address: m.raft_address.clone(),
        api_address: m.api_address.clone(),
        client_address: m.client_address.clone(),
        role: m.role,
        voter: false,
        matched: None,
        in_flight_bytes: 0,
    });
    GroupStatusView {
        group: config.group.clone(),
        group_uuid: endpoint.local.uuid().to_string(),
        node_id: endpoint.local.me(),
        state: GroupState::Waiting,
        waiting_for: endpoint.bootstrap.waiting_for(),
        members: members.collect(),
        feature_level: endpoint.local.feature_level(),
        max_feature_level: endpoint.local.max_feature_level,
        ..GroupStatusView::default()
    }
}

/// Returns the status while Raft is running.
pub(crate) fn running(
    config: &GroupConfig,
    endpoint: &Endpoint,
    raft: &Raft,
    log: &CommitLog,
    leadership: &Leadership,
) -> GroupStatusView {
    // Clone immediately: holding the borrow would block the Raft core.
    let metrics = raft.metrics().borrow_watched().clone();
    let index = |id: &LogId| LogIndex(id.index);
    let membership = metrics.membership_config.membership();
    let unformed = metrics.last_log_index.is_none();
    let state = match metrics.state {
        _ if unformed => GroupState::Waiting,
        ServerState::Learner => GroupState::Learner,
        ServerState::Follower => GroupState::Follower,
        ServerState::Candidate => GroupState::Candidate,
        ServerState::Leader => GroupState::Leader,
        ServerState::Shutdown => GroupState::Stopped,
    };
    let voters: Vec<_> = membership.voter_ids().collect();
    let members = membership.nodes().map(|(id, node)| {
        let Node { node, raft_address, api_address, client_address, role, .. } = node.clone();
        let matched = metrics.replication.as_ref().and_then(|r| r.get(id)).and_then(|m| m.as_ref());
        let voter = voters.contains(id);
        let id = *id;
        MemberView {
            id,
            node,
            raft_address,
            api_address,
            client_address,
            role,
            voter,
            matched: matched.map(index),
            in_flight_bytes: endpoint.in_flight_bytes(id),
        }
    });
    let empty = waiting(config, endpoint);
    let members: Vec<_> = members.collect();
    GroupStatusView {
        waiting_for: endpoint
            .vote_guard
            .waiting_for()
            .or(unformed.then_some(empty.waiting_for))
            .unwrap_or_default(),
        members: if members.is_empty() { empty.members } else { members },
        state,
        term: Term(metrics.vote.leader_id.term),
        leader: leadership.leader.clone(),
        leader_ready: leadership.ready,
        last: metrics.last_log_index.map(LogIndex),
        committed: metrics.local_committed.as_ref().map(index),
        applied: metrics.last_applied.as_ref().map(|id| entry_id(id).index),
        flushed: log.watermark().flushed().map(|id| id.index),
        log_start: log.physical_start(),
        log_end: log.end(),
        feature_level: crate::membership::feature_level::committed(raft),
        ..empty
    }
}
