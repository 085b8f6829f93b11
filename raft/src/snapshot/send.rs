//! The leader's side: tells a follower that needs purged entries to fetch a snapshot.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::install_snapshot_event::End;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tonic::Status;

use super::offers::Offer;
use super::pin::Pinned;
use super::serve;
use crate::config::NodeId;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::network::convert;
use crate::network::local::Uuid;
use crate::network::peers::Peer;
use crate::types::{TypeConfig, Vote, log_id};

/// Delay after a failed transfer, because starting one scans every queue file.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

type Outcome = Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>>;

/// Makes `target` install the pinned checkpoint and waits for the result.
pub(crate) async fn send_snapshot(
    endpoint: &Arc<Endpoint>,
    target: NodeId,
    peer: Result<Arc<Peer>, String>,
    vote: Vote,
    snapshot: Pinned,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Outcome {
    let result = async {
        let result = try_send(endpoint, target, peer, vote, snapshot).await;
        if let Err(reason) = &result {
            tracing::warn!(group = %endpoint.local.group, target, %reason, "failed to send a snapshot");
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        result
    };
    tokio::select! {
        result = result => match result {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(SendError::Unreachable(reason)) => {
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
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        Self::Unreachable(status.to_string())
    }
}

async fn try_send(
    endpoint: &Arc<Endpoint>,
    target: NodeId,
    peer: Result<Arc<Peer>, String>,
    vote: Vote,
    Pinned(pin): Pinned,
) -> Result<Vote, SendError> {
    let peer = peer.map_err(SendError::Unreachable)?;
    let owner = endpoint.owner().ok_or_else(|| SendError::Broken("the group is stopping".into()))?;
    let cx = owner.context();
    let offer = serve::offer(cx, target, pin).await?;
    let installed = install(cx, target, &peer, vote, &offer).await;
    match &installed {
        Ok(_) => offer.done(),
        Err(_) => offer.expire(),
    }
    installed
}

async fn install(
    cx: &Context,
    target: NodeId,
    peer: &Peer,
    vote: Vote,
    offer: &Offer,
) -> Result<Vote, SendError> {
    let endpoint = &cx.endpoint;
    let me = cx.config.me().map_err(|error| SendError::Broken(error.to_string()))?;
    let snapshot = offer.manifest.snapshot;
    let request = wire::InstallSnapshotRequest {
        header: Some(endpoint.local.header(target)),
        vote: Some(convert::vote_to_wire(&vote)),
        last: Some(convert::log_id_to_wire(&log_id(snapshot))),
        offer: offer.number,
        raft_address: me.raft_address.clone(),
    };
    tracing::info!(group = %cx.config.group, target, %snapshot, "sending a snapshot");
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
        let vote = match end {
            None => continue,
            Some(End::Installed(vote)) => {
                tracing::info!(group = %cx.config.group, target, %snapshot, "follower installed the snapshot");
                vote
            }
            Some(End::HigherVote(vote)) => vote,
        };
        return convert::vote_from_wire(Some(vote)).map_err(|error| SendError::Broken(error.to_string()));
    }
    Err(SendError::Broken(format!("node {target} closed the stream")))
}
