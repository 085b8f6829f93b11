//! Fast failover after the leader's process dies.
//!
//! When a follower's control connection to the leader closes and reconnecting fails with `ECONNREFUSED`, it
//! polls the other voters. If a majority of *all* voters observed the same, the one with the longest log
//! starts an election that bypasses the leader lease. A false positive costs an election but not safety: the
//! lease only prevents disruption.

use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster as wire;
use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use crate::config::NodeId;
use crate::network::convert;
use crate::network::endpoint::Endpoint;
use crate::network::local::Uuid;
use crate::types::{LogId, Members, Node, Raft, Vote};

const CONFIRMATION_TTL: Duration = Duration::from_millis(100);
/// Time that a polled voter waits to detect the failure itself.
const DETECTION_GRACE: Duration = Duration::from_millis(50);
/// Delay between successive candidates.
const CANDIDATE_DELAY: Duration = Duration::from_millis(50);

/// Returns whether this voter also saw the leader of `vote` die, and its last log id.
pub(crate) async fn confirm_leader_down(
    endpoint: &Endpoint,
    raft: &Raft,
    vote: Vote,
) -> (bool, Option<LogId>) {
    let leader = vote.leader_id.voted_for;
    let same = |raft: &Raft| current(raft).vote == vote;
    let gone = leader != endpoint.local.me()
        && same(raft)
        && endpoint.presence.wait_down(leader, CONFIRMATION_TTL, DETECTION_GRACE).await
        && same(raft);
    (gone, endpoint.last())
}

/// Attempts a fast election whenever a peer's process dies.
pub(crate) async fn watch(endpoint: Arc<Endpoint>, raft: Raft) {
    let mut changes = endpoint.presence.changes();
    while changes.changed().await.is_ok() {
        let gone = *changes.borrow_and_update();
        if let Some(gone) = gone
            && let Err(reason) = try_campaign(&endpoint, &raft, gone).await
        {
            tracing::debug!(group = %endpoint.local.group, peer = gone, reason, "peer is down; skipping fast election");
        }
    }
}

struct ElectionState {
    vote: Vote,
    leader: Option<NodeId>,
    members: Members,
}

fn current(raft: &Raft) -> ElectionState {
    use openraft::async_runtime::watch::WatchReceiver;
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    ElectionState {
        vote: metrics.vote,
        leader: metrics.current_leader,
        members: metrics.membership_config.membership().clone(),
    }
}

async fn try_campaign(endpoint: &Arc<Endpoint>, raft: &Raft, gone: NodeId) -> Result<(), &'static str> {
    let ElectionState { vote, leader, members } = current(raft);
    let me = endpoint.local.me();
    let voters: Vec<_> = members.voter_ids().collect();
    if leader != Some(gone) || !vote.committed || vote.leader_id.voted_for != gone {
        return Err("it was not the leader");
    }
    if !voters.contains(&me) {
        return Err("this node is not a voter");
    }
    if !endpoint.log_is_intact() {
        return Err("the local log is corrupt or incomplete");
    }
    let last = endpoint.last();
    let others = members.nodes().filter(|(id, _)| voters.contains(id) && **id != me && **id != gone);
    let requests = others.map(|(id, node)| request_confirmation(endpoint, *id, node, vote, last));
    let responses = futures::future::join_all(requests).await;
    let confirmed_at = Instant::now();
    let mut confirmations: Vec<_> = responses.into_iter().flatten().collect();
    confirmations.push((me, last));
    if confirmations.len() <= voters.len() / 2 {
        return Err("no quorum confirmed the failure");
    }
    tokio::time::sleep(CANDIDATE_DELAY * rank(&confirmations, me)).await;
    if confirmed_at.elapsed() > CONFIRMATION_TTL {
        return Err("the confirmations expired");
    }
    if current(raft).vote != vote {
        return Err("the vote changed");
    }
    tracing::info!(group = %endpoint.local.group, leader = gone, %vote, "leader is down; starting an election");
    match raft.handle_transfer_leader(TransferLeaderRequest::new(vote, me, last)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("the vote changed, or the log was not flushed in time"),
        Err(_) => Err("raft stopped"),
    }
}

/// Returns this node's position among the candidates: longest log first, then lowest id.
fn rank(confirmations: &[(NodeId, Option<LogId>)], me: NodeId) -> u32 {
    let mut order: Vec<_> = confirmations.iter().collect();
    order.sort_by(|(a, a_last), (b, b_last)| b_last.cmp(a_last).then(a.cmp(b)));
    order
        .iter()
        .position(|(id, _)| *id == me)
        .map_or(0, |position| u32::try_from(position).unwrap_or(u32::MAX))
}

/// Returns the member and its last log id if it confirms the failure in time.
async fn request_confirmation(
    endpoint: &Endpoint,
    member: NodeId,
    node: &Node,
    vote: Vote,
    last: Option<LogId>,
) -> Option<(NodeId, Option<LogId>)> {
    #[cfg(feature = "testkit")]
    if let Some(last) = endpoint.faults.repeated_gone(member) {
        return Some((member, last));
    }
    let request = wire::LeaderGoneRequest {
        header: Some(endpoint.local.header(member)),
        vote: Some(convert::vote_to_wire(&vote)),
        last: last.as_ref().map(convert::log_id_to_wire),
    };
    let rpc = async {
        endpoint.faults.wait_for_link(member).await;
        endpoint.peers.get(&node.raft_address).ok()?.control().leader_gone(request).await.ok()
    };
    let response = tokio::time::timeout(DETECTION_GRACE + CANDIDATE_DELAY, rpc).await.ok()??.into_inner();
    let wire::LeaderGoneResponse { header, gone, last } = response;
    endpoint.local.check_response(header.as_ref(), member, Uuid::Equal).ok()?;
    let last = last.as_ref().map(convert::log_id_from_wire);
    #[cfg(feature = "testkit")]
    if gone {
        endpoint.faults.remember_gone(member, last);
    }
    gone.then_some((member, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_rank_by_log_length_then_id() {
        let at = |term, index| Some(LogId::new_term_index(term, index));
        let confirmations = [(3, at(2, 9)), (1, at(2, 8)), (2, at(2, 9)), (4, None)];
        assert_eq!([2, 3, 1, 4].map(|id| rank(&confirmations, id)), [0, 1, 2, 3]);
    }
}
