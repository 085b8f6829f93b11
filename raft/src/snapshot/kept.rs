//! Repairs kept files from other members, and serves them. The member keeps running, and reads of such a file fail meanwhile.

use std::time::Duration;

use bytes::Bytes;
use mq_node::health::Task;
use mq_protocol::cluster as wire;
use mq_runtime::ticks;
use mq_store::kept::{KeptFiles, KeptName};
use mq_store::{LogIndex, LogOffset, StoreError};
use tonic::Status;

use super::fetch::{Sender, send_request};
use super::offers::Receiver;
use super::serve::{stopping_status, store_status};
use crate::config::NodeId;
use crate::context::{Context, Peer};
use crate::endpoint::Endpoint;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const REPAIR: Task = Task::essential("repair a kept file");

/// Runs as long as this Raft instance.
pub(crate) async fn repair(cx: &Context, kept: Option<KeptFiles>) {
    let Some(kept) = kept else { return };
    loop {
        let (mut from, mut failure) = (LogOffset(0), None);
        while let Some((name, cause)) = kept.next_repair(from) {
            if let Err(responses) = repair_from_peers(cx, &kept, name).await {
                failure.get_or_insert(format!(
                    "no other member has supplied {name} ({responses}); start one that has it, or delete the topics \
                     whose messages cannot be read. The cause: {cause}"
                ));
            }
            from = LogOffset(name.segment.0 + 1);
        }
        cx.endpoint.tasks.record(REPAIR, None, failure);
        ticks::next(POLL_INTERVAL).await;
    }
}

/// Returns each member's response if none supplies the file.
async fn repair_from_peers(cx: &Context, kept: &KeptFiles, name: KeptName) -> Result<(), String> {
    let mut failures = Vec::new();
    for member in cx.peers() {
        match fetch(cx, kept, name, &member).await {
            Ok(()) => {
                tracing::info!(group = %cx.config.group, %name, from = member.node, "repaired a kept file");
                return Ok(());
            }
            Err(error) => failures.push(format!("{}: {error}", member.node)),
        }
    }
    Err(if failures.is_empty() { "the group has none".to_owned() } else { failures.join("; ") })
}

async fn fetch(cx: &Context, kept: &KeptFiles, name: KeptName, member: &Peer) -> Result<(), String> {
    let sender = Sender { id: member.id, peer: cx.endpoint.peers.get(&member.raft_address)?, offer: 0 };
    let kept_file = Some(wire::KeptFileName { segment: name.segment.0, generation: name.generation.0 });
    let chunk = async |offset| {
        cx.endpoint.check_capacity().map_err(|status| status.message().to_owned())?;
        let request = wire::FetchSnapshotRequest { kept_file, offset, ..Default::default() };
        send_request(cx, &sender, request).await.map_err(|error| error.to_string())
    };
    let (mut data, kept) = (chunk(0).await?, kept.clone());
    let mut copy = blocking(move || kept.receive(name)).await?;
    while !data.is_empty() {
        copy = blocking(move || copy.write(&data).map(|()| copy)).await?;
        data = chunk(copy.position()).await?;
    }
    blocking(move || copy.finish()).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or(Err(StoreError::Stopped))
        .map_err(|error| error.to_string())
}

/// Returns a chunk of a kept file for another member, at the rate of snapshots.
pub(crate) async fn chunk(
    endpoint: &Endpoint,
    receiver: NodeId,
    wire::KeptFileName { segment, generation }: wire::KeptFileName,
    offset: u64,
) -> Result<Bytes, Status> {
    let kept =
        endpoint.kept_files().ok_or_else(|| Status::unavailable("the group has no data on this node now"))?;
    let name = KeptName { segment: LogOffset(segment), generation: LogIndex(generation) };
    let read = tokio::task::spawn_blocking(move || kept.chunk(name, offset)).await;
    let bytes = read.map_err(stopping_status)?.map_err(|error| store_status(&error))?;
    endpoint.offers.throttle(Receiver::Member(receiver), bytes.len()).await;
    Ok(bytes.into())
}
