//! Serves the manifest and the chunks of an offered snapshot.
//!
//! The manifest lists the snapshot's log segments and checkpoint files, and is streamed as a series of
//! `SnapshotPart` messages ("parts"). The receiver then fetches each segment and file in chunks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::Stream;
use mq_protocol::cluster as wire;
use mq_store::StoreError;
use tokio::sync::mpsc;
use tonic::Status;

use super::manifest::{PART_LEN, VERSION, file_to_wire, segment_to_wire};
use super::offers::{Offer, Receiver, Source};
use crate::config::NodeId;
use crate::context::{Context, Owner};
use crate::membership::codec::role_to_wire;
use crate::network::convert;
use crate::types::log_id;

/// Maximum number of manifest parts queued for sending.
const PARTS_QUEUED: usize = 2;
/// A manifest part that is not yet full is sent after this time, so that the receiver does not time out.
const PART_INTERVAL: Duration = Duration::from_millis(500);
/// An empty part is sent at this interval while one large file is read, up to `KEEP_ALIVES_MAX` times.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVES_MAX: u32 = 240;

pub(crate) fn store_status(error: &StoreError) -> Status {
    match error {
        StoreError::Limit { .. } => Status::resource_exhausted(error.to_string()),
        error => Status::unavailable(error.to_string()),
    }
}

pub(crate) fn stopping_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the group is stopping: {error}"))
}

/// Offers this member's newest checkpoint to `receiver`.
pub(crate) async fn offer_newest(cx: &Context, receiver: NodeId) -> Result<Arc<Offer>, Status> {
    let none = || Status::unavailable(format!("group {} has no checkpoint here yet", cx.config.group));
    let checkpoints = cx.endpoint.checkpoints().ok_or_else(none)?;
    let pin = checkpoints.pin().ok_or_else(none)?;
    drop(checkpoints);
    offer(cx, Receiver::Member(receiver), Arc::new(pin)).await
}

pub(crate) async fn offer(
    cx: &Context,
    receiver: Receiver,
    pin: Arc<mq_store::CheckpointPin>,
) -> Result<Arc<Offer>, Status> {
    let log =
        cx.endpoint.log().ok_or_else(|| Status::unavailable("the group is not running on this node"))?;
    let (fs, dir) = (cx.fs.clone(), cx.config.dir.clone());
    let endpoint = cx.endpoint.clone();
    let offered =
        tokio::task::spawn_blocking(move || endpoint.offers.offer(receiver, pin, Source { log, fs, dir }))
            .await;
    offered.map_err(stopping_status)?.map_err(|error| store_status(&error))
}

fn head(cx: &Context, offer: &Offer) -> wire::SnapshotHead {
    let meta = cx.files.meta().unwrap_or_default();
    let role = cx.config.me().map_or_else(|_| crate::config::Role::default(), |me| me.role);
    wire::SnapshotHead {
        offer: offer.number,
        last: Some(convert::log_id_to_wire(&log_id(offer.manifest.snapshot))),
        log_end: offer.manifest.log_end.0,
        chain: offer.manifest.chain,
        role: role_to_wire(role),
        segment_size: meta.segment_size,
        frame_limit: meta.frame_limit,
        version: VERSION,
    }
}

/// Streams the manifest while the file checksums are computed.
pub(crate) fn manifest(
    owner: &Arc<dyn Owner>,
    offer: Arc<Offer>,
    header: wire::RaftHeader,
) -> impl Stream<Item = Result<wire::SnapshotPart, Status>> + Send + 'static {
    let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
    let first = wire::SnapshotPart {
        header: Some(header),
        head: Some(head(owner.context(), &offer)),
        ..wire::SnapshotPart::default()
    };
    let (owner, renewing, number) = (owner.clone(), owner.clone(), offer.number);
    tokio::task::spawn_blocking(move || {
        // An error here means that the receiver is gone.
        if sender.blocking_send(Ok(first)).is_ok() {
            send_parts(&owner, &offer, &sender);
        }
    });
    with_keep_alives(receiver, KEEP_ALIVE_INTERVAL, move || {
        renewing.context().endpoint.offers.get(number).is_some()
    })
}

/// Fills the pauses between parts with empty ones, for as long as `renew` succeeds. Then it ends with an error.
fn with_keep_alives(
    parts: mpsc::Receiver<Result<wire::SnapshotPart, Status>>,
    interval: Duration,
    renew: impl Fn() -> bool + Send + 'static,
) -> impl Stream<Item = Result<wire::SnapshotPart, Status>> + Send + 'static {
    futures::stream::unfold(Some((parts, renew, 0)), move |state| async move {
        let (mut parts, renew, sent) = state?;
        match tokio::time::timeout(interval, parts.recv()).await {
            Ok(part) => Some((part?, Some((parts, renew, 0)))),
            Err(_) if sent < KEEP_ALIVES_MAX && renew() => {
                Some((Ok(wire::SnapshotPart::default()), Some((parts, renew, sent + 1))))
            }
            Err(_) => {
                let waited = interval * (sent + 1);
                let text = format!("the snapshot expired after {waited:?} spent on the checksum of one file");
                Some((Err(Status::unavailable(text)), None))
            }
        }
    })
}

fn send_parts(
    owner: &Arc<dyn Owner>,
    offer: &Offer,
    sender: &mpsc::Sender<Result<wire::SnapshotPart, Status>>,
) {
    for batch in offer.manifest.segments.chunks(PART_LEN) {
        let segments = batch.iter().map(segment_to_wire).collect();
        let part = wire::SnapshotPart { segments, ..wire::SnapshotPart::default() };
        if sender.blocking_send(Ok(part)).is_err() {
            return;
        }
    }
    let (mut part, mut last_sent) = (wire::SnapshotPart::default(), Instant::now());
    for file in offer.files() {
        let kept = || owner.context().endpoint.kept_files();
        let is_kept_file = file.as_ref().is_err_and(|error| kept().is_some_and(|kept| kept.report(error)));
        if let (Err(corruption @ StoreError::StateDamaged { .. }), false) = (&file, is_kept_file) {
            super::recover::restart_on_corrupt_checkpoint(owner, corruption);
        }
        let file = file.map_err(|error| store_status(&error)).and_then(|file| {
            file_to_wire(&file).ok_or_else(|| Status::internal(format!("path {}", file.path.display())))
        });
        match file {
            Ok(file) => part.files.push(file),
            Err(status) => return drop(sender.blocking_send(Err(status))),
        }
        if part.files.len() >= PART_LEN || last_sent.elapsed() >= PART_INTERVAL {
            let offered = owner.context().endpoint.offers.get(offer.number).is_some();
            if !offered || sender.blocking_send(Ok(std::mem::take(&mut part))).is_err() {
                return;
            }
            last_sent = Instant::now();
        }
    }
    part.complete = true;
    drop(sender.blocking_send(Ok(part)));
}

/// Returns the chunk at byte `offset` of `target`: a segment or file, identified by its position in the
/// manifest. Without a `target`, only renews the offer.
pub(crate) async fn chunk(
    cx: &Context,
    offer_number: u64,
    target: Option<wire::fetch_snapshot_request::Part>,
    offset: u64,
) -> Result<bytes::Bytes, Status> {
    use wire::fetch_snapshot_request::Part as Target;
    let expired = || Status::failed_precondition(format!("snapshot offer {offer_number} has expired"));
    let offer = cx.endpoint.offers.get(offer_number).ok_or_else(expired)?;
    let Some(target) = target else { return Ok(bytes::Bytes::new()) };
    let receiver = offer.receiver;
    let read = tokio::task::spawn_blocking(move || match target {
        Target::Segment(position) => offer.segment(position as usize, offset),
        Target::File(position) => offer.file(position as usize, offset),
    });
    let bytes = read.await.map_err(stopping_status)?.map_err(|error| store_status(&error))?;
    cx.endpoint.offers.throttle(receiver, bytes.len()).await;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_slow_checksum_keeps_the_receiver_waiting_but_not_for_ever() {
        let (sender, receiver) = mpsc::channel(1);
        let mut parts = std::pin::pin!(with_keep_alives(receiver, Duration::from_millis(1), || true));
        assert!(parts.next().await.is_some_and(|part| part.is_ok_and(|part| !part.complete)));
        sender.send(Ok(wire::SnapshotPart { complete: true, ..Default::default() })).await.expect("sent");
        assert!(parts.next().await.is_some_and(|part| part.is_ok_and(|part| part.complete)));
        let rest: Vec<_> = parts.collect().await;
        assert_eq!(rest.iter().position(Result::is_err), Some(KEEP_ALIVES_MAX as usize));
        assert_eq!(rest.len(), KEEP_ALIVES_MAX as usize + 1);
    }
}
