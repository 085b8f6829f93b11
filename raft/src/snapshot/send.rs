//! The leader's side: a follower needs entries that are purged, so it is told to fetch a snapshot.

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
use crate::network::convert;
use crate::network::endpoint::Endpoint;
use crate::network::local::Uuid;
use crate::network::peers::Peer;
use crate::types::{TypeConfig, Vote, log_id};

/// A transfer that failed is not tried again at once: opening one costs a look at every queue file.
const PAUSE: Duration = Duration::from_secs(1);

type Outcome = Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>>;

/// Lets `target` install the pinned checkpoint; returns when it has, or why not.
pub(crate) async fn ship(
    endpoint: &Arc<Endpoint>,
    target: NodeId,
    peer: Result<Arc<Peer>, String>,
    vote: Vote,
    snapshot: Pinned,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Outcome {
    let shipped = async {
        let shipped = try_ship(endpoint, target, peer, vote, snapshot).await;
        if let Err(why) = &shipped {
            tracing::warn!(group = %endpoint.local.group, target, "snapshot not shipped: {why}");
            tokio::time::sleep(PAUSE).await;
        }
        shipped
    };
    tokio::select! {
        shipped = shipped => match shipped {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(Failed::Unreachable(why)) => {
                Err(StreamingError::Unreachable(Unreachable::from_string(why)))
            }
            Err(Failed::Broken(why)) => Err(StreamingError::Network(NetworkError::from_string(why))),
        },
        closed = cancel => Err(StreamingError::Closed(closed)),
    }
}

#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Broken(String),
}

impl From<Status> for Failed {
    fn from(status: Status) -> Self {
        Self::Unreachable(status.to_string())
    }
}

async fn try_ship(
    endpoint: &Arc<Endpoint>,
    target: NodeId,
    peer: Result<Arc<Peer>, String>,
    vote: Vote,
    Pinned(pin): Pinned,
) -> Result<Vote, Failed> {
    let peer = peer.map_err(Failed::Unreachable)?;
    let owner = endpoint.owner().ok_or_else(|| Failed::Broken("the group is stopping".into()))?;
    let cx = owner.context();
    let offer = serve::offer(cx, target, pin).await?;
    let installed = install(cx, target, &peer, vote, &offer).await;
    match &installed {
        Ok(_) => offer.done(),
        Err(_) => offer.give_up(),
    }
    installed
}

async fn install(
    cx: &Context,
    target: NodeId,
    peer: &Peer,
    vote: Vote,
    offer: &Offer,
) -> Result<Vote, Failed> {
    let endpoint = &cx.endpoint;
    let me = cx.config.me().map_err(|error| Failed::Broken(error.to_string()))?;
    let snapshot = offer.manifest.snapshot;
    let request = wire::InstallSnapshotRequest {
        header: Some(endpoint.local.header(target)),
        vote: Some(convert::vote_to_wire(&vote)),
        last: Some(convert::log_id_to_wire(&log_id(snapshot))),
        offer: offer.number,
        raft_address: me.raft_address.clone(),
    };
    tracing::info!(group = %cx.config.group, target, %snapshot, "shipping a snapshot");
    let mut bulk = peer.bulk();
    let opened = async {
        endpoint.faults.pass(target).await;
        bulk.install_snapshot(request).await
    };
    let (silence, progress) = (cx.config.timers.transfer_silence, cx.transfers.begin(false, target));
    let silent = |_| Failed::Broken(format!("node {target} was silent for {silence:?}"));
    let mut events = tokio::time::timeout(silence, opened).await.map_err(silent)??.into_inner();
    while let Some(event) = tokio::time::timeout(silence, events.next()).await.map_err(silent)? {
        let wire::InstallSnapshotEvent { header, bytes, of, end } = event?;
        progress.told(bytes, of);
        let checked = endpoint.local.check_answer(header.as_ref(), target, Uuid::Equal);
        checked.map_err(|mismatch| Failed::Unreachable(mismatch.to_string()))?;
        let vote = match end {
            None => continue,
            Some(End::Installed(vote)) => {
                tracing::info!(group = %cx.config.group, target, %snapshot, "snapshot installed there");
                vote
            }
            Some(End::HigherVote(vote)) => vote,
        };
        return convert::vote_from_wire(Some(vote)).map_err(|error| Failed::Broken(error.to_string()));
    }
    Err(Failed::Broken(format!("node {target} ended the call")))
}
