//! Linearizable reads (ReadIndex) on the leader and on followers.

use std::time::Instant;

use mq_protocol::cluster as wire;
use mq_store::LogIndex;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;

use crate::context::Context;
use crate::error::ReadError;
use crate::network::local::Uuid;
use crate::types::{LogId, Raft};

/// Waits until every write acknowledged before this call is applied locally.
pub(crate) async fn read_barrier(cx: &Context, deadline: Instant) -> Result<LogIndex, ReadError> {
    if cx.stopped() {
        return Err(ReadError::Stopped);
    }
    let Some(running) = cx.running() else { return Err(ReadError::NotLeader { leader: None }) };
    let barrier = async {
        let index = if cx.leadership.borrow().me {
            LogIndex(read_index(cx, &running.raft).await?.index)
        } else {
            request_read_index(cx, &running.raft).await?
        };
        let applied = |at: Option<u64>| at >= Some(index.0);
        let mut data = running.raft.data_metrics();
        while !applied(data.borrow_watched().last_applied.map(|id| id.index)) {
            data.changed().await.map_err(|_| ReadError::Stopped)?;
        }
        Ok(index)
    };
    tokio::time::timeout_at(deadline.into(), barrier).await.unwrap_or(Err(ReadError::Deadline))
}

async fn request_read_index(cx: &Context, raft: &Raft) -> Result<LogIndex, ReadError> {
    use wire::read_index_response::Outcome;
    let Some(leader) = cx.leadership.borrow().leader.clone() else {
        return Err(ReadError::NotLeader { leader: None });
    };
    let not_leader = || ReadError::NotLeader { leader: Some(leader.clone()) };
    let address = {
        let server = raft.server_metrics();
        let server = server.borrow_watched();
        let node = server.membership_config.membership().get_node(&leader.id);
        node.map(|node| node.raft_address.clone()).ok_or_else(not_leader)?
    };
    let endpoint = &cx.endpoint;
    let request = wire::ReadIndexRequest { header: Some(endpoint.local.header(leader.id)) };
    let mut control = endpoint.peers.get(&address).map_err(|_| not_leader())?.control();
    endpoint.faults.wait_for_link(leader.id).await;
    let response = control.read_index(request).await.map_err(|_| not_leader())?.into_inner();
    let outcome = response.outcome();
    let wire::ReadIndexResponse { header, outcome: _, read } = response;
    endpoint.local.check_response(header.as_ref(), leader.id, Uuid::Equal).map_err(|_| not_leader())?;
    match (outcome, read) {
        (Outcome::Confirmed, Some(read)) => Ok(LogIndex(read.index)),
        (Outcome::NoQuorum, _) => Err(ReadError::NoQuorum),
        _ => Err(not_leader()),
    }
}

/// Returns the entry that a read must wait for, once a quorum has confirmed that this node leads.
pub(crate) async fn read_index(cx: &Context, raft: &Raft) -> Result<LogId, ReadError> {
    match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
        Ok(confirmed) => Ok(*confirmed.read_log_id().log_id()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
            Err(ReadError::NotLeader { leader: cx.leadership.borrow().leader.clone() })
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoQuorum),
        Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
    }
}
