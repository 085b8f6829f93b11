//! Downloads a snapshot: the manifest, then the missing parts in chunks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt as _};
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

/// Largest accepted chunk. It has room for the largest frame.
const CHUNK_MAX: usize = 9 << 20;
/// Each queue has a file of its own, whose round trip and syncs take far longer than its bytes.
const CONCURRENT_FILES: usize = 8;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// The sender or the network failed. A retry or another member may succeed.
    #[error("{0}")]
    Peer(String),
    /// The local disk is full. The staged files have been deleted.
    #[error("{0}")]
    NoSpace(String),
    /// The local disk failed; fatal.
    #[error(transparent)]
    Local(StoreError),
}

fn peer_error(error: impl std::fmt::Display) -> FetchError {
    FetchError::Peer(error.to_string())
}

/// The member that supplies a snapshot.
pub(crate) struct Sender {
    pub id: NodeId,
    pub peer: Arc<Peer>,
    /// The offer that the leader announced, or 0 for the sender's newest checkpoint.
    pub offer: u64,
}

/// Cancels a blocking task when dropped.
#[derive(Default)]
struct Cancel(Arc<AtomicBool>);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Downloads and syncs a snapshot that `validate` accepts. Dropping the future cancels it; the next attempt
/// resumes.
pub(crate) async fn fetch(
    cx: &Context,
    sender: &Sender,
    local_log: &CommitLog,
    progress: &Progress,
    validate: impl FnOnce(EntryId) -> Result<(), String>,
) -> Result<Staging, FetchError> {
    let (offer, manifest) = open(cx, sender).await?;
    validate(manifest.snapshot).map_err(FetchError::Peer)?;
    let (snapshot, bytes) = (manifest.snapshot, manifest.bytes());
    let exclusive = tokio::select! {
        exclusive = cx.staging.clone().lock_owned() => Arc::new(exclusive),
        never = keep_offer_alive(cx, sender, offer) => match never {},
    };
    let cancel = Cancel::default();
    let transfer = Transfer { cx, sender, offer, progress, exclusive };
    let (files, local_log, cancelled) = (cx.files.clone(), local_log.clone(), cancel.0.clone());
    // Preparing reads all local data, which takes time proportional to the log size.
    let prepared = tokio::select! {
        prepared = transfer.blocking(move || Staging::prepare(&files, manifest, &local_log, &cancelled)) => prepared,
        never = keep_offer_alive(cx, sender, offer) => match never {},
    };
    let staging = clean_if_failed(cx, prepared)?;
    let missing = staging.missing().to_vec();
    let missing_bytes = missing.iter().map(|part| part_len(staging.manifest(), *part)).sum();
    progress.set_total(missing_bytes);
    tracing::info!(
        group = %cx.config.group, from = sender.id, %snapshot, bytes, missing_bytes, parts = missing.len(), "fetching a snapshot"
    );
    let staging = Arc::new(staging);
    let fetch_all = async {
        let (segments, files): (Vec<_>, Vec<_>) =
            missing.iter().partition(|part| matches!(part, Part::Segment(_)));
        for (parts, limit) in [(segments, 1), (files, CONCURRENT_FILES)] {
            let parts = futures::stream::iter(parts.into_iter().map(Ok));
            parts.try_for_each_concurrent(limit, |part| transfer.fetch_part(&staging, part)).await?;
        }
        Ok(())
    };
    let fetched = fetch_all.await;
    drop(transfer);
    // After a failure, other files may still be being written.
    let _exclusive = cx.staging.lock().await;
    if let (Err(FetchError::NoSpace(_)), Some(kept)) = (&fetched, cx.endpoint.kept_files()) {
        // The later generations were committed without this member, so two others have them unless one of those is a witness.
        let (staging, replaced) = (staging.clone(), !cx.endpoint.local.has_witness());
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || kept.discard_for(staging.manifest(), replaced)).await
        {
            tracing::warn!(group = %cx.config.group, %error, "failed to delete kept files to free space for a snapshot");
        }
    }
    clean_if_failed(cx, fetched)?;
    Arc::into_inner(staging).ok_or_else(|| peer_error("a chunk is still being written"))
}

/// Deletes the staged files after a local failure: a failed write or sync makes them unreliable, and a full
/// disk needs the space.
fn clean_if_failed<T>(cx: &Context, result: Result<T, FetchError>) -> Result<T, FetchError> {
    if let Err(FetchError::Local(_) | FetchError::NoSpace(_)) = &result
        && let Err(error) = remove_staging(&cx.files)
    {
        tracing::error!(group = %cx.config.group, %error, "failed to delete the staged snapshot");
        cx.fatal.raise_failed_sync(&error);
    }
    result
}

async fn open(cx: &Context, sender: &Sender) -> Result<(u64, Manifest), FetchError> {
    let endpoint = &cx.endpoint;
    let header = Some(endpoint.local.header(sender.id));
    let request = wire::OpenSnapshotRequest { header, offer: sender.offer };
    let mut bulk = sender.peer.bulk();
    let opened = async {
        endpoint.faults.wait_for_link(sender.id).await;
        bulk.open_snapshot(request).await
    };
    let timeout = cx.config.timers.transfer_silence;
    let timed_out = |_| peer_error(format!("no manifest within {timeout:?}"));
    let opened = tokio::time::timeout(timeout, opened).await.map_err(timed_out)?;
    let mut parts = opened.map_err(peer_error)?.into_inner();
    let (mut incoming, mut first) = (Incoming::default(), true);
    loop {
        let part = tokio::time::timeout(timeout, parts.next()).await.map_err(timed_out)?;
        let part = part.ok_or_else(|| peer_error("the manifest ends early"))?.map_err(peer_error)?;
        if std::mem::take(&mut first) {
            let checked = endpoint.local.check_response(part.header.as_ref(), sender.id, Uuid::Equal);
            checked.map_err(peer_error)?;
        }
        if incoming.push(part).map_err(peer_error)? {
            break;
        }
    }
    let meta = cx.files.meta().unwrap_or_default();
    incoming.finish(meta.segment_size, meta.frame_limit).map_err(peer_error)
}

/// Periodically renews the offer. If it has expired, the first chunk request fails.
async fn keep_offer_alive(cx: &Context, sender: &Sender, offer: u64) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(cx.config.timers.offer_unused / 10).await;
        request_chunk(cx, sender, offer, None, 0).await.ok();
    }
}

async fn request_chunk(
    cx: &Context,
    sender: &Sender,
    offer: u64,
    part: Option<WirePart>,
    offset: u64,
) -> Result<Bytes, FetchError> {
    send_request(cx, sender, wire::FetchSnapshotRequest { offer, part, offset, ..Default::default() }).await
}

/// Adds the header to a request for a chunk, and returns the verified data.
pub(super) async fn send_request(
    cx: &Context,
    sender: &Sender,
    mut request: wire::FetchSnapshotRequest,
) -> Result<Bytes, FetchError> {
    let endpoint = &cx.endpoint;
    request.header = Some(endpoint.local.header(sender.id));
    let mut bulk = sender.peer.bulk();
    let rpc = async {
        endpoint.faults.wait_for_link(sender.id).await;
        bulk.fetch_snapshot(request).await
    };
    let timeout = cx.config.timers.transfer_silence;
    let response = tokio::time::timeout(timeout, rpc).await;
    let response = response.map_err(|_| peer_error(format!("no byte for {timeout:?}")))?;
    let wire::FetchSnapshotResponse { header, data, crc } = response.map_err(peer_error)?.into_inner();
    endpoint.local.check_response(header.as_ref(), sender.id, Uuid::Equal).map_err(peer_error)?;
    let found = crc32c::crc32c(&data);
    if found != crc {
        return Err(peer_error(format!("a chunk with crc32c {found:08x}, expected {crc:08x}")));
    }
    Ok(data)
}

async fn fetch_chunk(
    cx: &Context,
    sender: &Sender,
    offer: u64,
    part: WirePart,
    offset: u64,
) -> Result<Bytes, FetchError> {
    cx.endpoint.check_capacity().map_err(|status| FetchError::NoSpace(status.message().to_owned()))?;
    let data = request_chunk(cx, sender, offer, Some(part), offset).await?;
    if data.is_empty() || data.len() > CHUNK_MAX {
        return Err(peer_error(format!("a chunk of {} bytes, the limit is {CHUNK_MAX}", data.len())));
    }
    Ok(data)
}

fn part_len(manifest: &Manifest, part: Part) -> u64 {
    match part {
        Part::Segment(at) => manifest.segments[at].end.0 - manifest.segments[at].base.0,
        Part::File(at) => manifest.files[at].len,
    }
}

/// One attempt to download an offer.
struct Transfer<'a> {
    cx: &'a Context,
    sender: &'a Sender,
    offer: u64,
    progress: &'a Progress,
    /// Blocking work holds it too, so that it has ended before the next transfer begins.
    exclusive: Arc<tokio::sync::OwnedMutexGuard<()>>,
}

impl Transfer<'_> {
    /// Runs blocking work. Only I/O errors count as local failures.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, FetchError> {
        let (exclusive, fatal) = (self.exclusive.clone(), self.cx.fatal.clone());
        let work = move || {
            let _exclusive = exclusive;
            work().inspect_err(|error| fatal.raise_failed_sync(error))
        };
        match tokio::task::spawn_blocking(work).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error)) if error.is_no_space() => Err(FetchError::NoSpace(error.to_string())),
            Ok(Err(error @ StoreError::Io { .. })) => Err(FetchError::Local(error)),
            Ok(Err(error)) => Err(peer_error(error)),
            Err(error) => Err(peer_error(error)),
        }
    }

    /// Downloads the rest of one part and appends it.
    async fn fetch_rest<W: PartWriter>(
        &self,
        wire: WirePart,
        mut writer: W,
        end: u64,
    ) -> Result<W, FetchError> {
        while writer.at() < end {
            let data = fetch_chunk(self.cx, self.sender, self.offer, wire, writer.at()).await?;
            if data.len() as u64 > end - writer.at() {
                return Err(peer_error(format!(
                    "a chunk of {} bytes extends past the end of its part",
                    data.len()
                )));
            }
            self.progress.add(data.len() as u64);
            writer = self.blocking(move || writer.write(&data).map(|()| writer)).await?;
        }
        Ok(writer)
    }

    async fn fetch_part(&self, staging: &Arc<Staging>, part: Part) -> Result<(), FetchError> {
        let (for_open, for_finish) = (staging.clone(), staging.clone());
        match part {
            Part::Segment(at) => {
                let end = staging.manifest().segments[at].end.0;
                let writer = self.blocking(move || for_open.segment(at)).await?;
                let writer = self.fetch_rest(WirePart::Segment(at as u32), writer, end).await?;
                self.blocking(move || for_finish.finish_segment(at, &writer)).await
            }
            Part::File(at) => {
                let end = staging.manifest().files[at].len;
                let writer = self.blocking(move || for_open.file(at)).await?;
                let writer = self.fetch_rest(WirePart::File(at as u32), writer, end).await?;
                self.blocking(move || for_finish.finish_file(at, &writer)).await
            }
        }
    }
}
