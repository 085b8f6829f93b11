//! Repairs corrupt log frames from another member. Fetched frames are accepted only if the checksum chain
//! matches at both ends, which verifies that they are the original bytes regardless of the sender.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mq_protocol::cluster as wire;
use mq_store::{CorruptRange, GroupFiles, LogOffset, StoreError, commit_log};

use crate::context::{Context, Peer};
use crate::election::transfer::{transfer_leadership, transfer_through_witness};
use crate::error::StartError;
use crate::types::Raft;

/// Maximum number of ranges repaired in one start. More indicates a failing disk.
pub(crate) const REPAIRS_MAX: usize = 16;
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const STARTUP_BACKOFF: Duration = Duration::from_millis(500);
/// Backoff between attempts while the group runs.
const RUNNING_BACKOFF: Duration = Duration::from_secs(1);
/// Longest time that a leadership transfer may delay the repair.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const OVERRIDE: &str =
    "override: stop this node and run `mqbroker accept-data-loss` or `mqnamesrv accept-data-loss`";

/// Repairs recorded ranges until the local disk fails. `raft` is `None` while Raft is starting.
pub(crate) async fn run(cx: &Context, raft: Option<Raft>) {
    let corruption = &cx.endpoint.corruption;
    let group = &cx.config.group;
    loop {
        let ranges = cx.files.corrupt_ranges().len();
        let alone = cx.peers().is_empty();
        let repairing = ranges > 0 && !alone;
        let before = corruption.present.swap(repairing, Ordering::AcqRel);
        if let Some(raft) = &raft {
            raft.runtime_config().elect(cx.endpoint.may_campaign());
        }
        if !repairing {
            corruption.set_waiting_for(None);
            if before {
                corruption.repaired.notify_waiters();
            }
            corruption.reported.notified().await;
            continue;
        }
        if cx.endpoint.is_witness {
            if let Some(owner) = cx.endpoint.owner().filter(|_| raft.is_some()) {
                // The start discards the log. It aborts this task, and reports its own failure.
                cx.runtime.spawn(owner.restart(Box::new(|_| Ok(()))));
            }
            return std::future::pending().await;
        }
        if cx.leadership.borrow().me {
            let first_attempt = corruption.waiting_for().is_none();
            if first_attempt {
                tracing::warn!(%group, ranges, "local log is corrupt; transferring leadership");
            }
            let until = || tokio::time::Instant::now() + TRANSFER_TIMEOUT;
            if let Err(error) = transfer_leadership(cx, None, until()).await
                && (!cx.endpoint.local.has_witness() || transfer_through_witness(cx, until()).await.is_err())
                && first_attempt
            {
                tracing::warn!(%group, %error, "failed to transfer leadership");
            }
        }
        if let Err(error) = repair_recorded(cx).await {
            return cx.raise(&error);
        }
        let remaining = cx.files.corrupt_ranges().len();
        if remaining < ranges {
            corruption.repaired.notify_waiters();
        }
        if remaining > 0 {
            tokio::time::sleep(RUNNING_BACKOFF).await;
        }
    }
}

/// Repairs the range that recovery found, waiting until a member supplies it or the group stops. Without another member it
/// returns `corruption`.
pub(crate) async fn repair(cx: &Context, corruption: &StoreError) -> Result<(), StartError> {
    let StoreError::Damaged { from, to, chain_before, chain_after, .. } = corruption else {
        return Err(StartError::Store(corruption.clone()));
    };
    let range = CorruptRange {
        offset: *from,
        len: to.0.saturating_sub(from.0),
        chain_before: *chain_before,
        chain_after: *chain_after,
    };
    tracing::warn!(group = %cx.config.group, error = %corruption, "repairing the log from another member");
    while !cx.stopped() {
        match repair_from_peers(cx, &range, FoundBy::Recovery).await {
            Ok(()) => {
                cx.endpoint.corruption.set_waiting_for(None);
                return Ok(());
            }
            Err(RepairError::Local(error)) => return Err(StartError::Store(error)),
            Err(RepairError::NoPeers(reason)) => {
                tracing::error!(group = %cx.config.group, "cannot repair the log: {reason} ({OVERRIDE})");
                return Err(StartError::Store(corruption.clone()));
            }
            Err(RepairError::Peers(reason)) => report_waiting(cx, &range, &reason),
        }
        tokio::time::sleep(STARTUP_BACKOFF).await;
    }
    Err(StartError::Store(StoreError::Stopped))
}

/// Reports in the status, and once in the log, that no member supplied `range`.
fn report_waiting(cx: &Context, range: &CorruptRange, responses: &str) {
    let peers: Vec<_> = cx.peers().into_iter().map(|peer| peer.node).collect();
    let (peers, from, to) = (peers.join(" or "), range.offset, range.end());
    let reason = format!(
        "an intact copy from {peers}: log offsets {from} to {to} are corrupt on this member ({OVERRIDE})"
    );
    if cx.endpoint.corruption.set_waiting_for(Some(&reason)) {
        tracing::warn!(group = %cx.config.group, responses, "waiting for {reason}");
    }
}

/// Makes one attempt to repair each recorded range. Reads of unrepaired ranges keep failing.
pub(crate) async fn repair_recorded(cx: &Context) -> Result<(), StartError> {
    let meta = cx.files.meta().unwrap_or_default();
    // A pending install may replace the files that the ranges refer to.
    if meta.intent.is_some() {
        return Ok(());
    }
    let mut missing = None;
    for range in meta.damage {
        match repair_from_peers(cx, &range, FoundBy::Read).await {
            Ok(()) => {}
            Err(RepairError::Local(error)) => return Err(StartError::Store(error)),
            Err(RepairError::Peers(reason)) => missing = Some((range, reason)),
            Err(RepairError::NoPeers(reason)) => {
                tracing::warn!(group = %cx.config.group, from = %range.offset, reason, "log range is still corrupt");
            }
        }
    }
    if let Some((range, reason)) = missing {
        report_waiting(cx, &range, &reason);
    }
    Ok(())
}

enum RepairError {
    /// The local disk failed; fatal.
    Local(StoreError),
    NoPeers(String),
    /// No peer supplied the range.
    Peers(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FoundBy {
    /// The group is not running yet.
    Recovery,
    /// The range is recorded in `raft/meta`.
    Read,
}

async fn repair_from_peers(cx: &Context, range: &CorruptRange, found: FoundBy) -> Result<(), RepairError> {
    let mut failures = Vec::new();
    for member in cx.peers() {
        // Each unresponsive member would delay a shutdown by its timeout.
        if cx.stopped() {
            return Err(RepairError::Local(StoreError::Stopped));
        }
        match repair_from_peer(cx, &member, range, found).await {
            Ok(()) => return Ok(()),
            Err(RepairError::Local(error)) => return Err(RepairError::Local(error)),
            Err(RepairError::NoPeers(reason) | RepairError::Peers(reason)) => {
                failures.push(format!("{}: {reason}", member.node))
            }
        }
    }
    if failures.is_empty() {
        return Err(RepairError::NoPeers("the group has no other member that could have it".to_owned()));
    }
    Err(RepairError::Peers(failures.join("; ")))
}

async fn repair_from_peer(
    cx: &Context,
    member: &Peer,
    range: &CorruptRange,
    found: FoundBy,
) -> Result<(), RepairError> {
    for chunk in chunks(cx, member, range).await.map_err(RepairError::Peers)? {
        let bytes = fetch(cx, member, &chunk).await.map_err(RepairError::Peers)?;
        write_local(cx, move |files| match found {
            FoundBy::Recovery => commit_log::repair(files, &chunk, &bytes),
            FoundBy::Read => commit_log::repair_recorded(files, &chunk, &bytes),
        })
        .await?;
    }
    let range = *range;
    write_local(cx, move |files| commit_log::clear_corruption(files, &range)).await
}

async fn write_local(
    cx: &Context,
    work: impl FnOnce(&GroupFiles) -> Result<(), StoreError> + Send + 'static,
) -> Result<(), RepairError> {
    let (files, fatal) = (cx.files.clone(), cx.fatal.clone());
    let work = move || work(&files).inspect_err(|error| fatal.raise_failed_sync(error));
    match cx.runtime.spawn_blocking(work).await {
        Ok(Ok(())) => Ok(()),
        // Like any failed write, a failed repair write is fatal.
        Ok(Err(error @ StoreError::Io { .. })) => Err(RepairError::Local(error)),
        Ok(Err(reason)) => Err(RepairError::Peers(reason.to_string())),
        Err(reason) => Err(RepairError::Peers(reason.to_string())),
    }
}

/// Splits a range into chunks that fit in memory. Scans all of the peer's frames first: the chain across the
/// whole range verifies the values at the chunk boundaries, which in turn verify each chunk.
async fn chunks(cx: &Context, member: &Peer, range: &CorruptRange) -> Result<Vec<CorruptRange>, String> {
    let max_len = cx.config.limits.repair_bytes;
    if range.len <= max_len {
        return Ok(vec![*range]);
    }
    let (mut next, end) = (range.offset, range.end());
    let (mut chain, mut begin) = (range.chain_before, (range.offset, range.chain_before));
    let mut chunks = Vec::new();
    let chunk = |(offset, chain_before): (LogOffset, u32), end: LogOffset, chain_after| CorruptRange {
        offset,
        len: end.0 - offset.0,
        chain_before,
        chain_after,
    };
    while next < end {
        let Some(run) = frames(cx, member, next, end).await? else { break };
        let start = LogOffset(run.start);
        // A chunk needs a frame, and a range can begin with the long gap after a segment that was sealed early.
        if run.next > begin.0.0.saturating_add(max_len) && next > begin.0 {
            chunks.push(chunk(begin, start, chain));
            begin = (start, chain);
        }
        let frames =
            commit_log::check_frames(&run.frames, start, chain).map_err(|reason| reason.to_string())?;
        chain = frames.last().map_or(chain, |last| last.head_crc);
        next = LogOffset(run.next);
    }
    if chain != range.chain_after {
        return Err(format!("its frames end with chain value {chain:08x}, not {:08x}", range.chain_after));
    }
    chunks.push(chunk(begin, end, chain));
    Ok(chunks)
}

/// Fetches at least one frame from `next`. Returns `None` if none starts before `end`, as in the unused tail
/// of a segment.
async fn frames(
    cx: &Context,
    member: &Peer,
    next: LogOffset,
    end: LogOffset,
) -> Result<Option<wire::FetchFramesResponse>, String> {
    let peer = cx.endpoint.peers.get(&member.raft_address)?;
    let request = wire::FetchFramesRequest {
        header: Some(cx.endpoint.local.header(member.id)),
        from: next.0,
        max_bytes: end.0 - next.0,
    };
    let mut bulk = peer.bulk();
    let rpc = bulk.fetch_frames(request);
    let mut response =
        cx.endpoint.request(member.id, FETCH_TIMEOUT, rpc, |response| response.header.as_ref()).await?;
    if response.start >= end.0 {
        return Ok(None);
    }
    if response.frames.is_empty() || response.start < next.0 || response.next <= response.start {
        let (start, stop) = (response.start, response.next);
        return Err(format!(
            "invalid response for offset {next}: {} bytes from {start} to {stop}",
            response.frames.len()
        ));
    }
    // After the unused tail of a segment, `max_bytes` reaches past `end`.
    if response.start > next.0 && response.next > end.0 {
        let len = usize::try_from(end.0 - response.start).unwrap_or(usize::MAX);
        response.frames.truncate(len);
        response.next = end.0;
    }
    Ok(Some(response))
}

async fn fetch(cx: &Context, member: &Peer, range: &CorruptRange) -> Result<Bytes, String> {
    let (mut next, end) = (range.offset, range.end());
    let mut bytes = BytesMut::new();
    while next < end {
        let Some(run) = frames(cx, member, next, end).await? else { break };
        bytes.extend_from_slice(&run.frames);
        if bytes.len() as u64 > range.len {
            return Err(format!("a frame at or after offset {next} extends past {end}"));
        }
        next = LogOffset(run.next);
    }
    Ok(bytes.freeze())
}
