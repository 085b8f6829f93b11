//! The leader's side: tells a follower that needs purged entries to fetch a snapshot.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use mq_node::health::Task;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::install_snapshot_event::End;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tonic::Status;

use super::pin::Pinned;
use super::{offers, serve};
use crate::config::NodeId;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::network::convert;
use crate::network::local::Uuid;
use crate::network::peers::Peer;
use crate::types::{Raft, TypeConfig, Vote, log_id};

/// Delay after a failed transfer, because starting one scans every queue file.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Longest delay of a witness's replication by [`skip_ahead`].
const SKIP_TIMEOUT: Duration = Duration::from_secs(3);

type Outcome = Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>>;

/// The member that needs a snapshot.
pub(crate) struct Receiver {
    pub id: NodeId,
    pub peer: Result<Arc<Peer>, String>,
    pub is_witness: bool,
}

/// Lets a witness whose log end is not known yet continue after the newest checkpoint, if the data members have that.
/// A new witness would otherwise receive the whole log, only to delete it. After a failure it does.
pub(crate) async fn skip_ahead(endpoint: &Arc<Endpoint>, witness: Receiver, vote: Vote) {
    let Some(raft) = endpoint.raft().filter(|_| !endpoint.is_witness) else { return };
    let matched =
        raft.metrics().borrow_watched().replication.as_ref().and_then(|all| *all.get(&witness.id)?);
    let pin = endpoint.checkpoints().filter(|_| matched.is_none()).and_then(|store| store.pin());
    if let Some(pin) = pin.filter(|pin| Some(pin.applied.index.0) <= endpoint.replicated_index()) {
        let sent = try_send(endpoint, witness, vote, Pinned(Arc::new(pin)));
        drop(tokio::time::timeout(SKIP_TIMEOUT, sent).await);
    }
}

/// Makes `receiver` install the pinned checkpoint and waits for the result.
pub(crate) async fn send_snapshot(
    endpoint: &Arc<Endpoint>,
    receiver: Receiver,
    vote: Vote,
    snapshot: Pinned,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Outcome {
    let result = async {
        let target = receiver.id;
        let result = try_send(endpoint, receiver, vote, snapshot).await;
        // Another health check reports a member that cannot be reached.
        let failure = result.as_ref().err().filter(|error| !matches!(error, SendError::Unreachable(_)));
        endpoint.tasks.record_for(Task::auxiliary("send a snapshot to member"), &target.to_string(), failure);
        if let Err(reason) = &result {
            tracing::warn!(group = %endpoint.local.group, target, %reason, "failed to send a snapshot");
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        result
    };
    tokio::select! {
        result = result => match result {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(SendError::Unreachable(reason) | SendError::NoSpace(reason)) => {
                Err(StreamingError::Unreachable(Unreachable::from_string(reason)))
            }
            Err(SendError::Broken(reason)) => Err(StreamingError::Network(NetworkError::from_string(reason))),
        },
        closed = cancel => Err(StreamingError::Closed(closed)),
    }
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Broken(String),
    #[error("{0}; free or enlarge that member's disk")]
    NoSpace(String),
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        match status.code() {
            tonic::Code::ResourceExhausted => Self::NoSpace(status.message().to_owned()),
            _ => Self::Unreachable(status.to_string()),
        }
    }
}

async fn try_send(
    endpoint: &Arc<Endpoint>,
    Receiver { id: target, peer, is_witness }: Receiver,
    vote: Vote,
    Pinned(pin): Pinned,
) -> Result<Vote, SendError> {
    if endpoint.is_witness {
        return Err(SendError::Broken("a witness has no snapshot; waiting for a data member to lead".into()));
    }
    let peer = peer.map_err(SendError::Unreachable)?;
    let owner = endpoint.owner().ok_or_else(|| SendError::Broken("the group is stopping".into()))?;
    let cx = owner.context();
    let me = cx.config.me().map_err(|error| SendError::Broken(error.to_string()))?;
    let (snapshot, group) = (pin.applied, &endpoint.local.group);
    let request = wire::InstallSnapshotRequest {
        header: Some(endpoint.local.header(target)),
        vote: Some(convert::vote_to_wire(&vote)),
        last: Some(convert::log_id_to_wire(&log_id(snapshot))),
        raft_address: me.raft_address.clone(),
        ..wire::InstallSnapshotRequest::default()
    };
    if is_witness {
        // A voter that lacks an entry did not help to commit it. Until its promotion is committed, it may lack entries
        // that only the witness it replaces has.
        let is_voter = endpoint.raft().is_some_and(|raft| is_committed_voter(&raft, target));
        if !is_voter && Some(snapshot.index.0) > endpoint.replicated_index() {
            return Err(SendError::Broken(format!("too few data members have entry {snapshot}")));
        }
        let membership = pin.membership.clone().into();
        return install(cx, target, &peer, wire::InstallSnapshotRequest { membership, ..request }).await;
    }
    let offer = serve::offer(cx, offers::Receiver::Member(target), pin).await.map_err(|status| {
        match status.code() {
            // Other transfers are running.
            tonic::Code::ResourceExhausted => status.into(),
            _ => SendError::Broken(status.message().to_owned()),
        }
    })?;
    tracing::info!(%group, target, %snapshot, "sending a snapshot");
    let request = wire::InstallSnapshotRequest { offer: offer.number, ..request };
    let installed = install(cx, target, &peer, request).await;
    match &installed {
        Ok(theirs) => {
            if *theirs == vote {
                tracing::info!(%group, target, %snapshot, "follower installed the snapshot");
            }
            offer.done();
        }
        Err(_) => offer.expire(),
    }
    installed
}

fn is_committed_voter(raft: &Raft, member: NodeId) -> bool {
    raft.metrics().borrow_watched().committed_membership_config.voter_ids().any(|id| id == member)
}

async fn install(
    cx: &Context,
    target: NodeId,
    peer: &Peer,
    request: wire::InstallSnapshotRequest,
) -> Result<Vote, SendError> {
    let endpoint = &cx.endpoint;
    let mut bulk = peer.bulk();
    let opened = async {
        endpoint.faults.wait_for_link(target).await;
        bulk.install_snapshot(request).await
    };
    let (timeout, progress) = (cx.config.timers.transfer_silence, cx.transfers.begin(false, target));
    let timed_out = |_| SendError::Broken(format!("node {target} did not respond for {timeout:?}"));
    let mut events = tokio::time::timeout(timeout, opened).await.map_err(timed_out)??.into_inner();
    while let Some(event) = tokio::time::timeout(timeout, events.next()).await.map_err(timed_out)? {
        let wire::InstallSnapshotEvent { header, bytes, of, end } = event?;
        progress.set(bytes, of);
        let checked = endpoint.local.check_response(header.as_ref(), target, Uuid::Equal);
        checked.map_err(|mismatch| SendError::Unreachable(mismatch.to_string()))?;
        let Some(End::Installed(vote) | End::HigherVote(vote)) = end else { continue };
        return convert::vote_from_wire(Some(vote)).map_err(|error| SendError::Broken(error.to_string()));
    }
    Err(SendError::Broken(format!("node {target} closed the stream")))
}
