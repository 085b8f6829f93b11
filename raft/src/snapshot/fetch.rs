//! The receiver's side: a manifest, then what is missing here, chunk by chunk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::fetch_snapshot_request::Part as WirePart;
use mq_store::commit_log::CommitLog;
use mq_store::snapshot::{Manifest, Part, PartWriter, Staging, remove_staging};
use mq_store::{EntryId, StoreError};

use super::manifest::Incoming;
use super::progress::Progress;
use crate::config::NodeId;
use crate::context::Context;
use crate::network::local::Uuid;
use crate::network::peers::Peer;

/// Bytes of one answer that are taken.
const CHUNK_MAX: usize = 8 << 20;

/// Why a snapshot did not come.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// The sender, or the way to it: another one may have it, or this one later.
    #[error("{0}")]
    Peer(String),
    /// The own disk has no room for it: what was staged is gone.
    #[error("{0}")]
    Room(String),
    /// The own disk failed: final.
    #[error(transparent)]
    Here(StoreError),
}

fn peer_error(error: impl std::fmt::Display) -> FetchError {
    FetchError::Peer(error.to_string())
}

/// Whom a snapshot comes from.
pub(crate) struct Sender {
    pub id: NodeId,
    pub peer: Arc<Peer>,
    /// What the leader has announced; 0: whatever is the newest there.
    pub offer: u64,
}

/// Tells a blocking call that nobody waits for it any more.
#[derive(Default)]
struct Cancel(Arc<AtomicBool>);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Fetches until everything is here and synced. `wanted` says whether that snapshot is of use. Cancelled by being dropped;
/// goes on where it stopped.
pub(crate) async fn fetch(
    cx: &Context,
    sender: &Sender,
    own: &CommitLog,
    progress: &Progress,
    wanted: impl FnOnce(EntryId) -> Result<(), String>,
) -> Result<Staging, FetchError> {
    let (offer, manifest) = open(cx, sender).await?;
    wanted(manifest.snapshot).map_err(FetchError::Peer)?;
    let (snapshot, bytes) = (manifest.snapshot, manifest.bytes());
    let cancel = Cancel::default();
    let (files, own, cancelled) = (cx.files.clone(), own.clone(), cancel.0.clone());
    // It reads all that is here already, which takes as long as the log is.
    let prepared = tokio::select! {
        prepared = blocking(move || Staging::prepare(&files, manifest, &own, &cancelled)) => prepared,
        never = keep_offered(cx, sender, offer) => match never {},
    };
    let staging = clean_if_failed(cx, prepared)?;
    let missing = staging.missing().to_vec();
    let lacking = missing.iter().map(|part| bytes_of(staging.manifest(), *part)).sum();
    progress.expect(lacking);
    tracing::info!(
        group = %cx.config.group, from = sender.id, %snapshot, bytes, lacking, parts = missing.len(), "fetching a snapshot"
    );
    let staging = Arc::new(staging);
    for missing in missing {
        let done = part(cx, sender, offer, &staging, missing, progress).await;
        clean_if_failed(cx, done)?;
    }
    Arc::into_inner(staging).ok_or_else(|| peer_error("a chunk is still being written"))
}

/// A failed write or sync leaves pages that may not be on the disk: what was staged is never looked at again. Nor does it
/// stay on a disk that is full.
fn clean_if_failed<T>(cx: &Context, result: Result<T, FetchError>) -> Result<T, FetchError> {
    if let Err(FetchError::Here(_) | FetchError::Room(_)) = &result
        && let Err(error) = remove_staging(&cx.files)
    {
        tracing::error!(group = %cx.config.group, "staged snapshot not removed: {error}");
    }
    result
}

/// The blocking part of a transfer: only calls to the system are this member's fault.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, FetchError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) if error.is_no_space() => Err(FetchError::Room(error.to_string())),
        Ok(Err(error @ StoreError::Io { .. })) => Err(FetchError::Here(error)),
        Ok(Err(error)) => Err(peer_error(error)),
        Err(error) => Err(peer_error(error)),
    }
}

async fn open(cx: &Context, sender: &Sender) -> Result<(u64, Manifest), FetchError> {
    let endpoint = &cx.endpoint;
    let header = Some(endpoint.local.header(sender.id));
    let request = wire::OpenSnapshotRequest { header, offer: sender.offer };
    let mut bulk = sender.peer.bulk();
    let opened = async {
        endpoint.faults.pass(sender.id).await;
        bulk.open_snapshot(request).await
    };
    let silence = cx.config.timers.transfer_silence;
    let silent = |_| peer_error(format!("no manifest within {silence:?}"));
    let opened = tokio::time::timeout(silence, opened).await.map_err(silent)?;
    let mut parts = opened.map_err(peer_error)?.into_inner();
    let (mut incoming, mut first) = (Incoming::default(), true);
    loop {
        let part = tokio::time::timeout(silence, parts.next()).await.map_err(silent)?;
        let part = part.ok_or_else(|| peer_error("the manifest ends early"))?.map_err(peer_error)?;
        if std::mem::take(&mut first) {
            let checked = endpoint.local.check_answer(part.header.as_ref(), sender.id, Uuid::Equal);
            checked.map_err(peer_error)?;
        }
        if incoming.take(part).map_err(peer_error)? {
            break;
        }
    }
    let meta = cx.files.meta().unwrap_or_default();
    incoming.finish(meta.segment_size, meta.frame_limit).map_err(peer_error)
}

/// Tells the sender again and again that its offer is still needed. One that is gone is noticed by the first chunk.
async fn keep_offered(cx: &Context, sender: &Sender, offer: u64) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(cx.config.timers.offer_unused / 10).await;
        ask(cx, sender, offer, None, 0).await.ok();
    }
}

async fn ask(
    cx: &Context,
    sender: &Sender,
    offer: u64,
    part: Option<WirePart>,
    offset: u64,
) -> Result<Bytes, FetchError> {
    let endpoint = &cx.endpoint;
    let header = Some(endpoint.local.header(sender.id));
    let request = wire::FetchSnapshotRequest { header, offer, part, offset };
    let mut bulk = sender.peer.bulk();
    let call = async {
        endpoint.faults.pass(sender.id).await;
        bulk.fetch_snapshot(request).await
    };
    let silence = cx.config.timers.transfer_silence;
    let answer = tokio::time::timeout(silence, call).await;
    let answer = answer.map_err(|_| peer_error(format!("no byte for {silence:?}")))?;
    let wire::FetchSnapshotResponse { header, data, crc } = answer.map_err(peer_error)?.into_inner();
    endpoint.local.check_answer(header.as_ref(), sender.id, Uuid::Equal).map_err(peer_error)?;
    let found = crc32c::crc32c(&data);
    if found != crc {
        return Err(peer_error(format!("a chunk with crc32c {found:08x}, expected {crc:08x}")));
    }
    Ok(data)
}

async fn chunk(
    cx: &Context,
    sender: &Sender,
    offer: u64,
    part: WirePart,
    offset: u64,
) -> Result<Bytes, FetchError> {
    cx.endpoint.check_room().map_err(|status| FetchError::Room(status.message().to_owned()))?;
    let data = ask(cx, sender, offer, Some(part), offset).await?;
    if data.is_empty() || data.len() > CHUNK_MAX {
        return Err(peer_error(format!("a chunk of {} bytes, the limit is {CHUNK_MAX}", data.len())));
    }
    Ok(data)
}

fn bytes_of(manifest: &Manifest, part: Part) -> u64 {
    match part {
        Part::Segment(at) => manifest.segments[at].end.0 - manifest.segments[at].base.0,
        Part::File(at) => manifest.files[at].len,
    }
}

/// What is still lacking of one part, appended to what is here.
async fn complete<W: PartWriter>(
    cx: &Context,
    sender: &Sender,
    (offer, wire): (u64, WirePart),
    progress: &Progress,
    mut writer: W,
    end: u64,
) -> Result<W, FetchError> {
    while writer.at() < end {
        let data = chunk(cx, sender, offer, wire, writer.at()).await?;
        if data.len() as u64 > end - writer.at() {
            return Err(peer_error(format!("a chunk of {} bytes behind the end of its part", data.len())));
        }
        progress.add(data.len() as u64);
        writer = blocking(move || writer.write(&data).map(|()| writer)).await?;
    }
    Ok(writer)
}

async fn part(
    cx: &Context,
    sender: &Sender,
    offer: u64,
    staging: &Arc<Staging>,
    part: Part,
    progress: &Progress,
) -> Result<(), FetchError> {
    let (opening, staged) = (staging.clone(), staging.clone());
    match part {
        Part::Segment(at) => {
            let end = staging.manifest().segments[at].end.0;
            let writer = blocking(move || opening.segment(at)).await?;
            let wire = (offer, WirePart::Segment(at as u32));
            let writer = complete(cx, sender, wire, progress, writer, end).await?;
            blocking(move || staged.finish_segment(at, &writer)).await
        }
        Part::File(at) => {
            let end = staging.manifest().files[at].len;
            let writer = blocking(move || opening.file(at)).await?;
            let wire = (offer, WirePart::File(at as u32));
            let writer = complete(cx, sender, wire, progress, writer, end).await?;
            blocking(move || staged.finish_file(at, &writer)).await
        }
    }
}
