//! The backup service: streams a group's file from any data member.
//!
//! The response stream drives the work, so a slow client slows the reads and a disconnect cancels them. Between two chunks
//! only the list of offers holds the snapshot, which therefore expires if the client stalls.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use mq_protocol::backup::FileDigest;
use mq_protocol::cluster as wire;
use mq_protocol::cluster::backup_server::{Backup, BackupServer};
use mq_store::snapshot::{Part, checkpoint_digests};
use mq_store::{CheckpointPin, DigestPart};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::records;
use crate::context::{Context, Owner};
use crate::group::RaftGroup;
use crate::group::admin::FindGroup;
use crate::membership::feature_level;
use crate::snapshot::offers::{Offer, Receiver};
use crate::snapshot::pin::stored_members;
use crate::snapshot::serve::{self, stopping_status, store_status};

/// Maximum wait for this member to apply what the group has acknowledged.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the next checkpoint, which normally takes 5 s.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

type Families = &'static [&'static str];
type Item = Result<wire::CopyGroupResponse, Status>;

/// Creates the service for the groups that `find` resolves, whose states have the column families `families`.
pub fn service(find: FindGroup, families: Families) -> BackupServer<BackupApi> {
    BackupServer::new(BackupApi { find, families })
}

/// Handlers of the service.
pub struct BackupApi {
    find: FindGroup,
    families: Families,
}

#[tonic::async_trait]
impl Backup for BackupApi {
    type CopyGroupStream = Pin<Box<dyn Stream<Item = Item> + Send>>;

    async fn copy_group(
        &self,
        request: Request<wire::CopyGroupRequest>,
    ) -> Result<Response<Self::CopyGroupStream>, Status> {
        let name = request.into_inner().group;
        let group = (self.find)(&name).filter(|group| !group.inner.cx.endpoint.is_witness);
        let group = group.ok_or_else(|| Status::not_found(format!("no data of group {name:.80?} here")))?;
        let ((client, responses), families) = (mpsc::channel(1), self.families);
        let work = async move {
            if let Err(status) = copy(&group, families, &client).await {
                tracing::warn!(group = group.name(), error = status.message(), "failed to send a backup");
                client.send(Err(status)).await.ok();
            }
        };
        let work = work.into_stream().filter_map(|()| std::future::ready(None));
        Ok(Response::new(Box::pin(futures::stream::select(ReceiverStream::new(responses), work))))
    }
}

async fn copy(group: &RaftGroup, families: Families, client: &mpsc::Sender<Item>) -> Result<(), Status> {
    let cx = &group.inner.cx;
    let pin = keep_alive(client, || (), pin_current(group)).await?;
    let described = describe(cx, &pin)?;
    let number = serve::offer(cx, Receiver::Backup, Arc::new(pin)).await?.number;
    let mut transfer = Transfer { cx, number, client, digest: FileDigest::default() };
    tracing::info!(group = %cx.config.group, index = described.index, "sending a backup");
    let renew = || drop(cx.endpoint.offers.get(number));
    let (manifest, state) = keep_alive(client, renew, prepare(group, transfer.offer()?, families)).await?;
    let segments = manifest.iter().flat_map(|part| &part.segments).map(|segment| segment.base..segment.end);
    let files = manifest.iter().flat_map(|part| &part.files);
    let bytes_expected = segments.clone().map(|range| range.end - range.start).sum::<u64>()
        + files.clone().map(|file| file.len).sum::<u64>();
    send(client, wire::CopyGroupResponse { bytes_expected, ..Default::default() }).await?;
    for part in &manifest {
        let data = records::encode(&part.encode_to_vec(), &mut transfer.digest);
        send(client, wire::CopyGroupResponse { data, ..Default::default() }).await?;
    }
    for (at, range) in Vec::from_iter(segments).into_iter().enumerate() {
        transfer.send_part(Part::Segment(at), range).await?;
    }
    for (at, file) in Vec::from_iter(files).into_iter().enumerate() {
        // A restore would reject the file, so the backup must not count as complete.
        if transfer.send_part(Part::File(at), 0..file.len).await? != file.crc {
            return Err(Status::unavailable(format!("{} changed while it was read", file.path)));
        }
    }
    let (bytes, sha256) = std::mem::take(&mut transfer.digest).finish();
    drop(transfer);
    tracing::info!(group = %cx.config.group, index = described.index, bytes, "sent a backup");
    let done = Some(wire::BackupGroup { bytes, sha256: sha256.into(), state, ..described });
    send(client, wire::CopyGroupResponse { done, ..Default::default() }).await
}

async fn send(client: &mpsc::Sender<Item>, response: wire::CopyGroupResponse) -> Result<(), Status> {
    client.send(Ok(response)).await.map_err(|_| Status::cancelled("the client is gone"))
}

/// Runs `work`, and meanwhile calls `renew` and sends an empty response every second.
async fn keep_alive<T>(client: &mpsc::Sender<Item>, renew: impl Fn(), work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(done) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut work).await {
            return done;
        }
        renew();
        client.try_send(Ok(wire::CopyGroupResponse::default())).ok();
    }
}

/// Pins the first checkpoint that contains every write acknowledged before this call.
async fn pin_current(group: &RaftGroup) -> Result<CheckpointPin, Status> {
    let barrier = group.read_barrier(Instant::now() + BARRIER_TIMEOUT).await;
    let index =
        barrier.map_err(|error| Status::unavailable(format!("cannot confirm the latest write: {error}")))?;
    let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
    while Instant::now() < deadline {
        let checkpoints = group.inner.cx.endpoint.checkpoints();
        let current = checkpoints
            .map(|store| store.checkpointed().filter(|id| id.index >= index).and_then(|_| store.pin()));
        match current {
            None => return Err(Status::unavailable("the group is not running on this node")),
            Some(None) => tokio::time::sleep(POLL_INTERVAL).await,
            Some(Some(pin)) => return Ok(pin),
        }
    }
    Err(Status::unavailable(format!("no checkpoint of entry {index} within {CHECKPOINT_TIMEOUT:?}")))
}

fn describe(cx: &Context, pin: &CheckpointPin) -> Result<wire::BackupGroup, Status> {
    let members = stored_members(&pin.membership.clone().into()).map_err(Status::internal)?;
    let meta = cx.files.meta().unwrap_or_default();
    Ok(wire::BackupGroup {
        name: meta.group,
        cluster: meta.cluster,
        group_uuid: meta.group_uuid,
        node: meta.node,
        term: pin.applied.term.0,
        index: pin.applied.index.0,
        segment_size: meta.segment_size,
        frame_limit: meta.frame_limit,
        feature_level: feature_level::from_members(members.membership()),
        ..wire::BackupGroup::default()
    })
}

/// Returns the snapshot's manifest and the digests of its state.
async fn prepare(
    group: &RaftGroup,
    offer: Arc<Offer>,
    families: Families,
) -> Result<(Vec<wire::SnapshotPart>, Vec<wire::DigestPart>), Status> {
    let owner: Arc<dyn Owner> = group.inner.clone();
    let parts = serve::manifest(&owner, offer.clone(), wire::RaftHeader::default());
    let parts: Vec<_> = parts.try_collect().await?;
    if !parts.last().is_some_and(|part| part.complete) {
        return Err(expired());
    }
    let (fs, dir) = (owner.context().fs.clone(), owner.context().config.dir.clone());
    let digests = move || checkpoint_digests(&fs, &dir, &offer.pin, families, offer.number);
    let digests = tokio::task::spawn_blocking(digests).await.map_err(stopping_status)?;
    let to_wire =
        |DigestPart { name, count, digest }| wire::DigestPart { name, count, digest: digest.into() };
    Ok((parts, digests.map_err(|error| store_status(&error))?.into_iter().map(to_wire).collect()))
}

fn expired() -> Status {
    Status::unavailable("the snapshot was released, because the group stopped or the client stalled")
}

/// The offer that a backup reads. Dropping it releases the snapshot.
struct Transfer<'a> {
    cx: &'a Context,
    number: u64,
    client: &'a mpsc::Sender<Item>,
    digest: FileDigest,
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.cx.endpoint.offers.remove(self.number);
    }
}

impl Transfer<'_> {
    fn offer(&self) -> Result<Arc<Offer>, Status> {
        self.cx.endpoint.offers.get(self.number).ok_or_else(expired)
    }

    /// Sends a segment or a file, and returns its CRC-32C.
    async fn send_part(&mut self, part: Part, range: Range<u64>) -> Result<u32, Status> {
        let (mut offset, mut crc) = (range.start, 0);
        while offset < range.end {
            let (offer, mut digest) = (self.offer()?, std::mem::take(&mut self.digest));
            let read = tokio::task::spawn_blocking(move || {
                let chunk = match part {
                    Part::Segment(at) => offer.segment(at, offset),
                    Part::File(at) => offer.file(at, offset),
                };
                chunk.map(|chunk| {
                    let data = records::encode(&chunk, &mut digest);
                    (data, digest, crc32c::crc32c_append(crc, &chunk), offset + chunk.len() as u64)
                })
            });
            let data;
            (data, self.digest, crc, offset) =
                read.await.map_err(stopping_status)?.map_err(|error| store_status(&error))?;
            self.cx.endpoint.offers.throttle(Receiver::Backup, data.len()).await;
            send(self.client, wire::CopyGroupResponse { data, ..Default::default() }).await?;
        }
        Ok(crc)
    }
}
