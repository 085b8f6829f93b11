//! Damaged frames of the log, fetched from another member (D11). What comes is taken only if the chain fits at both ends,
//! which proves that these are the bytes that were written here; who sends them does not matter.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mq_protocol::cluster as wire;
use mq_store::{DamagedRange, GroupFiles, LogOffset, StoreError, commit_log};

use crate::context::{Context, Peer};
use crate::election::transfer::transfer_leadership;
use crate::error::StartError;
use crate::types::Raft;

/// Ranges that one start repairs; more is a disk that has to be replaced.
pub(crate) const REPAIRS_MAX: usize = 16;
/// One answer has this long.
const ANSWER: Duration = Duration::from_secs(10);
/// The pause between two attempts at startup.
const PAUSE: Duration = Duration::from_millis(500);
/// Backoff between attempts while the group runs.
const RUNNING_BACKOFF: Duration = Duration::from_secs(1);
/// Longest time that a leadership transfer may delay the repair.
const HAND_OVER: Duration = Duration::from_secs(1);
const OVERRIDE: &str =
    "override: stop this node and run `mqbroker accept-data-loss` or `mqnamesrv accept-data-loss`";

/// Runs as long as Raft does, and without one while it is being made. Returns when the own disk fails.
pub(crate) async fn run(cx: &Context, raft: Option<Raft>) {
    let damage = &cx.endpoint.damage;
    let group = &cx.config.group;
    loop {
        let ranges = cx.files.damage().len();
        let alone = cx.peers().is_empty();
        let held_back = ranges > 0 && !alone;
        let before = damage.present.swap(held_back, Ordering::AcqRel);
        if let Some(raft) = &raft {
            raft.runtime_config().elect(cx.endpoint.log_is_intact());
        }
        if !held_back {
            damage.set_waiting_for(None);
            if before {
                damage.repaired.notify_waiters();
            }
            damage.told.notified().await;
            continue;
        }
        if cx.leadership.borrow().me {
            let first_attempt = damage.waiting_for().is_none();
            if first_attempt {
                tracing::warn!(%group, ranges, "the log is damaged here: handing over leadership");
            }
            let until = tokio::time::Instant::now() + HAND_OVER;
            if let Err(error) = transfer_leadership(cx, None, until).await
                && first_attempt
            {
                tracing::warn!(%group, "leadership is not handed over: {error}");
            }
        }
        if let Err(error) = repair_noted(cx).await {
            return cx.raise(&error);
        }
        let left = cx.files.damage().len();
        if left < ranges {
            damage.repaired.notify_waiters();
        }
        if left > 0 {
            tokio::time::sleep(RUNNING_BACKOFF).await;
        }
    }
}

/// Repairs the range that recovery found, waiting until a member supplies it or the group stops. Without another member it
/// returns `damage`.
pub(crate) async fn repair(cx: &Context, damage: &StoreError) -> Result<(), StartError> {
    let StoreError::Damaged { from, to, chain_before, chain_after, .. } = damage else {
        return Err(StartError::Store(damage.clone()));
    };
    let range = DamagedRange {
        offset: *from,
        len: to.0.saturating_sub(from.0),
        chain_before: *chain_before,
        chain_after: *chain_after,
    };
    tracing::warn!(group = %cx.config.group, "fetching from another member: {damage}");
    while !cx.stopped() {
        match from_members(cx, &range, Found::AtStart).await {
            Ok(()) => {
                cx.endpoint.damage.set_waiting_for(None);
                return Ok(());
            }
            Err(Refused::Here(error)) => return Err(StartError::Store(error)),
            Err(Refused::Alone(why)) => {
                tracing::error!(group = %cx.config.group, "not repaired: {why} ({OVERRIDE})");
                return Err(StartError::Store(damage.clone()));
            }
            Err(Refused::Members(why)) => report_waiting(cx, &range, &why),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(StartError::Store(StoreError::Stopped))
}

/// Shows in the status, and once in the log, that no member supplied `range`.
fn report_waiting(cx: &Context, range: &DamagedRange, responses: &str) {
    let peers: Vec<_> = cx.peers().into_iter().map(|peer| peer.node).collect();
    let (peers, from, to) = (peers.join(" or "), range.offset, range.end());
    let reason = format!(
        "an intact copy from {peers}: log offsets {from} to {to} are corrupt on this member ({OVERRIDE})"
    );
    if cx.endpoint.damage.set_waiting_for(Some(&reason)) {
        tracing::warn!(group = %cx.config.group, responses, "waiting for {reason}");
    }
}

/// Repairs what reads have noted, as far as a member answers now; what is left fails again when it is read.
pub(crate) async fn repair_noted(cx: &Context) -> Result<(), StartError> {
    let meta = cx.files.meta().unwrap_or_default();
    // The files are about to change, maybe as a whole: the ranges may not be theirs any more.
    if meta.intent.is_some() {
        return Ok(());
    }
    let mut missing = None;
    for range in meta.damage {
        match from_members(cx, &range, Found::Noted).await {
            Ok(()) => {}
            Err(Refused::Here(error)) => return Err(StartError::Store(error)),
            Err(Refused::Members(why)) => missing = Some((range, why)),
            Err(Refused::Alone(why)) => {
                tracing::warn!(group = %cx.config.group, from = %range.offset, "still damaged: {why}");
            }
        }
    }
    if let Some((range, why)) = missing {
        report_waiting(cx, &range, &why);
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

async fn from_members(cx: &Context, range: &DamagedRange, found: Found) -> Result<(), Refused> {
    let mut tried = Vec::new();
    for member in cx.peers() {
        // Each silent member would delay a shutdown by its timeout.
        if cx.stopped() {
            return Err(Refused::Here(StoreError::Stopped));
        }
        match from_member(cx, &member, range, found).await {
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

async fn from_member(cx: &Context, member: &Peer, range: &DamagedRange, found: Found) -> Result<(), Refused> {
    for piece in pieces(cx, member, range).await.map_err(Refused::Members)? {
        let bytes = fetch(cx, member, &piece).await.map_err(Refused::Members)?;
        exchange(cx, move |files| match found {
            Found::AtStart => commit_log::repair(files, &piece, &bytes),
            Found::Noted => commit_log::repair_noted(files, &piece, &bytes),
        })
        .await?;
    }
    let range = *range;
    exchange(cx, move |files| commit_log::forget_damage(files, &range)).await
}

async fn exchange(
    cx: &Context,
    work: impl FnOnce(&GroupFiles) -> Result<(), StoreError> + Send + 'static,
) -> Result<(), Refused> {
    let files = cx.files.clone();
    match cx.runtime.spawn_blocking(move || work(&files)).await {
        Ok(Ok(())) => Ok(()),
        // A failed write of a repair is final like any other one.
        Ok(Err(error @ StoreError::Io { .. })) => Err(Refused::Here(error)),
        Ok(Err(why)) => Err(Refused::Members(why.to_string())),
        Err(why) => Err(Refused::Members(why.to_string())),
    }
}

/// A range in pieces that fit into memory. The member's frames are all looked at before the first one is taken: the chain
/// from one end of the range to the other proves the values between the pieces, and these prove each piece.
async fn pieces(cx: &Context, member: &Peer, range: &DamagedRange) -> Result<Vec<DamagedRange>, String> {
    let most = cx.config.limits.repair_bytes;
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
        let Some(run) = frames(cx, member, next, end).await? else { break };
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
    let call = bulk.fetch_frames(request);
    let answer = cx.endpoint.request(member.id, ANSWER, call, |response| response.header.as_ref()).await?;
    if answer.start >= end.0 {
        return Ok(None);
    }
    if answer.frames.is_empty() || answer.start < next.0 || answer.next <= answer.start {
        let (start, behind) = (answer.start, answer.next);
        return Err(format!("{} bytes from {start} up to {behind} for {next}", answer.frames.len()));
    }
    Ok(Some(answer))
}

async fn fetch(cx: &Context, member: &Peer, range: &DamagedRange) -> Result<Bytes, String> {
    let (mut next, end) = (range.offset, range.end());
    let mut bytes = BytesMut::new();
    while next < end {
        let Some(run) = frames(cx, member, next, end).await? else { break };
        bytes.extend_from_slice(&run.frames);
        if bytes.len() as u64 > range.len {
            return Err(format!("a frame that begins at or behind {next} ends behind {end}"));
        }
        next = LogOffset(run.next);
    }
    Ok(bytes.freeze())
}
