//! Damaged frames of the log, fetched from another member (D11). What comes is taken only if the chain fits at both ends,
//! which proves that these are the bytes that were written here; who sends them does not matter.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mq_protocol::cluster as wire;
use mq_store::{DamagedRange, GroupFiles, LogOffset, StoreError, commit_log};

use crate::error::StartError;
use crate::group::{Inner, Peer};

/// Ranges that one start repairs; more is a disk that has to be replaced.
pub(crate) const REPAIRS_MAX: usize = 16;
/// One answer has this long.
const ANSWER: Duration = Duration::from_secs(10);
/// The pause between two attempts at startup.
const PAUSE: Duration = Duration::from_millis(500);
const OVERRIDE: &str =
    "override: stop this node and run `mqbroker accept-data-loss` or `mqnamesrv accept-data-loss`";

/// Repairs the range that recovery found, waiting until a member supplies it or the group stops. Without another member it
/// returns `damage`.
pub(crate) async fn repair(inner: &Arc<Inner>, damage: &StoreError) -> Result<(), StartError> {
    let StoreError::Damaged { from, to, chain_before, chain_after, .. } = damage else {
        return Err(StartError::Store(damage.clone()));
    };
    let range = DamagedRange {
        offset: *from,
        len: to.0.saturating_sub(from.0),
        chain_before: *chain_before,
        chain_after: *chain_after,
    };
    tracing::warn!(group = %inner.config.group, "fetching from another member: {damage}");
    while !inner.stopped() {
        match from_members(inner, &range, Found::AtStart).await {
            Ok(()) => {
                inner.endpoint.damage.set_waiting_for(None);
                return Ok(());
            }
            Err(Refused::Here(error)) => return Err(StartError::Store(error)),
            Err(Refused::Alone(why)) => {
                tracing::error!(group = %inner.config.group, "not repaired: {why} ({OVERRIDE})");
                return Err(StartError::Store(damage.clone()));
            }
            Err(Refused::Members(why)) => report_waiting(inner, &range, &why),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(StartError::Store(StoreError::Stopped))
}

/// Shows in the status, and once in the log, that no member supplied `range`.
fn report_waiting(inner: &Inner, range: &DamagedRange, responses: &str) {
    let peers: Vec<_> = inner.peers().into_iter().map(|peer| peer.node).collect();
    let (peers, from, to) = (peers.join(" or "), range.offset, range.end());
    let reason = format!(
        "an intact copy from {peers}: log offsets {from} to {to} are corrupt on this member ({OVERRIDE})"
    );
    if inner.endpoint.damage.set_waiting_for(Some(&reason)) {
        tracing::warn!(group = %inner.config.group, responses, "waiting for {reason}");
    }
}

/// Repairs what reads have noted, as far as a member answers now; what is left fails again when it is read.
pub(crate) async fn repair_noted(inner: &Arc<Inner>) -> Result<(), StartError> {
    let meta = inner.files.meta().unwrap_or_default();
    // The files are about to change, maybe as a whole: the ranges may not be theirs any more.
    if meta.intent.is_some() {
        return Ok(());
    }
    let mut missing = None;
    for range in meta.damage {
        match from_members(inner, &range, Found::Noted).await {
            Ok(()) => {}
            Err(Refused::Here(error)) => return Err(StartError::Store(error)),
            Err(Refused::Members(why)) => missing = Some((range, why)),
            Err(Refused::Alone(why)) => {
                tracing::warn!(group = %inner.config.group, from = %range.offset, "still damaged: {why}");
            }
        }
    }
    if let Some((range, why)) = missing {
        report_waiting(inner, &range, &why);
    }
    Ok(())
}

enum Refused {
    /// The local disk failed: final.
    Here(StoreError),
    /// There is nobody to ask.
    Alone(String),
    /// No member had it.
    Members(String),
}

/// How a range came to be known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// By recovery: the group does not run.
    AtStart,
    /// By a read, which noted it.
    Noted,
}

async fn from_members(inner: &Arc<Inner>, range: &DamagedRange, found: Found) -> Result<(), Refused> {
    let mut tried = Vec::new();
    for member in inner.peers() {
        // Each silent member would delay a shutdown by its timeout.
        if inner.stopped() {
            return Err(Refused::Here(StoreError::Stopped));
        }
        match from_member(inner, &member, range, found).await {
            Ok(()) => return Ok(()),
            Err(Refused::Here(error)) => return Err(Refused::Here(error)),
            Err(Refused::Alone(why) | Refused::Members(why)) => tried.push(format!("{}: {why}", member.node)),
        }
    }
    if tried.is_empty() {
        return Err(Refused::Alone("the group has no other member that could have it".to_owned()));
    }
    Err(Refused::Members(tried.join("; ")))
}

async fn from_member(
    inner: &Arc<Inner>,
    member: &Peer,
    range: &DamagedRange,
    found: Found,
) -> Result<(), Refused> {
    for piece in pieces(inner, member, range).await.map_err(Refused::Members)? {
        let bytes = fetch(inner, member, &piece).await.map_err(Refused::Members)?;
        exchange(inner, move |files| match found {
            Found::AtStart => commit_log::repair(files, &piece, &bytes),
            Found::Noted => commit_log::repair_noted(files, &piece, &bytes),
        })
        .await?;
    }
    let range = *range;
    exchange(inner, move |files| commit_log::forget_damage(files, &range)).await
}

async fn exchange(
    inner: &Arc<Inner>,
    work: impl FnOnce(&GroupFiles) -> Result<(), StoreError> + Send + 'static,
) -> Result<(), Refused> {
    let files = inner.files.clone();
    match inner.transport.handle().spawn_blocking(move || work(&files)).await {
        Ok(Ok(())) => Ok(()),
        // A failed write of a repair is final like any other one.
        Ok(Err(error @ StoreError::Io { .. })) => Err(Refused::Here(error)),
        Ok(Err(why)) => Err(Refused::Members(why.to_string())),
        Err(why) => Err(Refused::Members(why.to_string())),
    }
}

/// A range in pieces that fit into memory. The member's frames are all looked at before the first one is taken: the chain
/// from one end of the range to the other proves the values between the pieces, and these prove each piece.
async fn pieces(
    inner: &Arc<Inner>,
    member: &Peer,
    range: &DamagedRange,
) -> Result<Vec<DamagedRange>, String> {
    let most = inner.config.limits.repair_bytes;
    if range.len <= most {
        return Ok(vec![*range]);
    }
    let (mut next, end) = (range.offset, range.end());
    let (mut chain, mut begin) = (range.chain_before, (range.offset, range.chain_before));
    let mut pieces = Vec::new();
    let piece = |(offset, chain_before): (LogOffset, u32), end: LogOffset, chain_after| DamagedRange {
        offset,
        len: end.0 - offset.0,
        chain_before,
        chain_after,
    };
    while next < end {
        let Some(run) = frames(inner, member, next, end).await? else { break };
        let start = LogOffset(run.start);
        if run.next > begin.0.0.saturating_add(most) && start > begin.0 {
            pieces.push(piece(begin, start, chain));
            begin = (start, chain);
        }
        let frames = commit_log::check_frames(&run.frames, start, chain).map_err(|why| why.to_string())?;
        chain = frames.last().map_or(chain, |last| last.head_crc);
        next = LogOffset(run.next);
    }
    if chain != range.chain_after {
        return Err(format!("its frames end with chain value {chain:08x}, not {:08x}", range.chain_after));
    }
    pieces.push(piece(begin, end, chain));
    Ok(pieces)
}

/// Frames from `next` on, at least one; none if there is none before `end`: the rest of a segment may be unused.
async fn frames(
    inner: &Arc<Inner>,
    member: &Peer,
    next: LogOffset,
    end: LogOffset,
) -> Result<Option<wire::FetchFramesResponse>, String> {
    let peer = inner.endpoint.peers.get(&member.raft_address)?;
    let request = wire::FetchFramesRequest {
        header: Some(inner.endpoint.local.header(member.id)),
        from: next.0,
        max_bytes: end.0 - next.0,
    };
    let mut bulk = peer.bulk();
    let call = bulk.fetch_frames(request);
    let answer = inner.endpoint.request(member.id, ANSWER, call, |response| response.header.as_ref()).await?;
    if answer.start >= end.0 {
        return Ok(None);
    }
    if answer.frames.is_empty() || answer.start < next.0 || answer.next <= answer.start {
        let (start, behind) = (answer.start, answer.next);
        return Err(format!("{} bytes from {start} up to {behind} for {next}", answer.frames.len()));
    }
    Ok(Some(answer))
}

async fn fetch(inner: &Arc<Inner>, member: &Peer, range: &DamagedRange) -> Result<Bytes, String> {
    let (mut next, end) = (range.offset, range.end());
    let mut bytes = BytesMut::new();
    while next < end {
        let Some(run) = frames(inner, member, next, end).await? else { break };
        bytes.extend_from_slice(&run.frames);
        if bytes.len() as u64 > range.len {
            return Err(format!("a frame that begins at or behind {next} ends behind {end}"));
        }
        next = LogOffset(run.next);
    }
    Ok(bytes.freeze())
}
