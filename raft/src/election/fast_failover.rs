//! Fast failover after the leader's process dies.
//!
//! Each member holds one stream open to every peer on the control connection. A peer counts as dead only if that stream ends
//! and reconnecting fails with `ECONNREFUSED`; a broken connection alone may be a network fault and is left to the election
//! timers.
//!
//! When a follower finds its leader dead, it polls the other voters. If a majority of *all* voters observed the same, the
//! one with the longest log starts an election that bypasses the leader lease. A false positive costs an election but not
//! safety: the lease only prevents disruption.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster as wire;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::config::NodeId;
use crate::endpoint::Endpoint;
use crate::network::convert;
use crate::network::local::Uuid;
use crate::types::{LogId, Members, Node, Raft, Vote};

const CONFIRMATION_TTL: Duration = Duration::from_millis(100);
/// Time that a polled voter waits to detect the failure itself.
const DETECTION_GRACE: Duration = Duration::from_millis(50);
/// Delay between successive candidates.
const CANDIDATE_DELAY: Duration = Duration::from_millis(50);
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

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
    if !endpoint.may_campaign() {
        return Err("the local log is corrupt or incomplete, or this node is stopping");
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
    if let Some(last) = endpoint.faults.replayed_gone_response(member) {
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
        endpoint.faults.record_gone_response(member, last);
    }
    gone.then_some((member, last))
}

/// Watches the members of the newest membership for as long as Raft runs.
pub(crate) async fn watch_members(endpoint: Arc<Endpoint>, raft: Raft, mut changes: watch::Receiver<()>) {
    let (mut tasks, mut watched) = (JoinSet::new(), BTreeMap::<NodeId, (String, AbortHandle)>::new());
    loop {
        let server = raft.server_metrics().borrow_watched().clone();
        let members = server.membership_config.membership();
        let now: BTreeMap<_, _> = members
            .nodes()
            .filter(|(id, _)| **id != endpoint.local.me())
            .map(|(id, node)| (*id, node.raft_address.clone()))
            .collect();
        watched.retain(|id, (address, task)| {
            let stays = now.get(id) == Some(address);
            if !stays {
                task.abort();
            }
            stays
        });
        for (id, address) in now {
            watched.entry(id).or_insert_with(|| {
                let task = watch_member(endpoint.clone(), id, address.clone());
                (address, tasks.spawn(task))
            });
        }
        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Watches one member until the group closes.
async fn watch_member(endpoint: Arc<Endpoint>, member: NodeId, address: String) {
    let mut backoff = MIN_BACKOFF;
    loop {
        let watched = async {
            match hold_stream(&endpoint, member, &address).await {
                // An established stream ended: check whether the process is dead.
                Ok(()) => {
                    backoff = MIN_BACKOFF;
                    if is_port_closed(&address).await {
                        endpoint.presence.mark_down(member);
                    }
                }
                Err(error) => {
                    tracing::debug!(group = %endpoint.local.group, member, error, "failed to open the liveness stream");
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
            }
            tokio::time::sleep(backoff).await;
        };
        tokio::select! {
            () = watched => {}
            () = endpoint.closed() => return,
        }
    }
}

/// Holds the liveness stream open. Returns `Ok` if it was established and then ended.
async fn hold_stream(endpoint: &Endpoint, member: NodeId, address: &str) -> Result<(), String> {
    let request = wire::HoldRequest { header: Some(endpoint.local.header(member)) };
    let opened = async {
        endpoint.faults.wait_for_link(member).await;
        let peer = endpoint.peers.get(address)?;
        let mut control = peer.control();
        let mut events = control.hold(request).await.map_err(|e| e.to_string())?.into_inner();
        let first =
            events.message().await.map_err(|e| e.to_string())?.ok_or("the stream ended immediately")?;
        endpoint
            .local
            .check_response(first.header.as_ref(), member, Uuid::Equal)
            .map_err(|e| e.to_string())?;
        // Opens the links before this member leads.
        peer.heartbeat_link();
        peer.append_link();
        Ok::<_, String>(events)
    };
    let mut events = tokio::time::timeout(OPEN_TIMEOUT, opened)
        .await
        .map_err(|_| format!("timed out after {OPEN_TIMEOUT:?}"))??;
    endpoint.presence.mark_up(member);
    if let Some(raft) = endpoint.raft() {
        // Retry a returning member immediately instead of after its backoff.
        raft.trigger().reset_backoff([member]).await.ok();
    }
    while let Ok(Some(wire::HoldEvent { header: _ })) = events.message().await {}
    Ok(())
}

/// Returns whether the port is closed. Retries, because a dying process may close its connections before its
/// listener.
async fn is_port_closed(address: &str) -> bool {
    for backoff in [0, 5, 10, 20, 30] {
        tokio::time::sleep(Duration::from_millis(backoff)).await;
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Ok(Err(_) | Ok(_)) => {}
            Err(_) => return false,
        }
    }
    false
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
