//! Stops a member whose history contradicts the leader's.
//!
//! That happens only after a majority has lost entries or votes: a data directory was restored from an older
//! copy, or an operator accepted data loss. openraft assumes that it cannot happen, and panics or
//! acknowledges entries it does not have.

use mq_store::{CommitLog, EntryId, LogIndex, VoteRecord};
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;

use crate::endpoint::Endpoint;
use crate::error::Fatal;
use crate::types::{AppendRequest, entry_id};
use crate::witness;

/// Checks a request before Raft sees it. On a contradiction the group stops here, with its files unchanged.
pub(super) async fn check(
    endpoint: &Endpoint,
    request: &AppendRequest,
    previous_head_crc: Option<u32>,
) -> Result<(), Status> {
    let (Some(owner), Some(raft), Some(log)) = (endpoint.owner(), endpoint.raft(), endpoint.log()) else {
        return Ok(());
    };
    let cx = owner.context();
    // Read in this order, the vote is at least that of the leader which committed the applied entry.
    let applied = raft.data_metrics().borrow_watched().last_applied.as_ref().map(entry_id);
    let Some(vote) = cx.files.vote() else { return Ok(()) };
    let mut found = contradiction(request, vote, applied, |index| log.entry_id(index));
    if found.is_none() && request.vote.leader_id.term >= vote.term {
        found = reused_id(endpoint, request, previous_head_crc, &log).await;
    }
    let Some(found) = found else { return Ok(()) };
    let error = format!(
        "{found}. The other members were restored from an older copy or lost data, and this member may hold acknowledged \
         entries that they lack. Save its data directory, then replace the member"
    );
    cx.fatal.raise(Fatal::Divergence { group: cx.config.group.clone(), error });
    Err(Status::unavailable(found))
}

/// Compares the last entry of the request that the log already holds; the chain covers all earlier ones. Raft compares ids
/// only, which suffices unless a restored member has led the same term twice.
async fn reused_id(
    endpoint: &Endpoint,
    request: &AppendRequest,
    previous_head_crc: Option<u32>,
    log: &CommitLog,
) -> Option<String> {
    let entries = request.entries.iter().filter_map(|entry| Some((entry.log_id, entry.location.head_crc()?)));
    let (id, head_crc) = (request.prev_log_id.zip(previous_head_crc).into_iter().chain(entries))
        .map(|(id, head_crc)| (entry_id(&id), head_crc))
        .take_while(|(id, _)| log.entry_id(id.index) == Some(*id))
        .last()?;
    let local = match endpoint.cached_head_crc(id) {
        Some(local) => local,
        // A heartbeat must not wait for the disk.
        None if request.entries.is_empty() => return None,
        None => {
            let log = log.clone();
            let read = tokio::task::spawn_blocking(move || log.read(id.index, LogIndex(id.index.0 + 1), 1));
            let placed = read.await.ok()?.ok()?.pop().filter(|placed| placed.entry.term == id.term)?;
            if endpoint.is_witness { witness::entry::head_crc(&placed)? } else { placed.head_crc }
        }
    };
    let leader = request.vote.leader_id.voted_for;
    (local != head_crc).then(|| format!("entry {id} of the leader, node {leader}, has other content here"))
}

fn contradiction(
    request: &AppendRequest,
    vote: VoteRecord,
    applied: Option<EntryId>,
    local: impl Fn(LogIndex) -> Option<EntryId>,
) -> Option<String> {
    let (term, leader) = (request.vote.leader_id.term, request.vote.leader_id.voted_for);
    if vote.committed && vote.term == term && vote.node != leader {
        return Some(format!("node {leader} claims to lead term {term}, which node {} led", vote.node));
    }
    // A deposed leader may well have other entries; Raft rejects its request.
    let applied = applied.filter(|applied| term >= vote.term.max(applied.term.0))?;
    let entries = request.entries.iter().map(|entry| &entry.log_id);
    let ids = request.prev_log_id.iter().chain(entries).chain(&request.leader_commit);
    let conflicting = ids.map(entry_id).find(|id| {
        if id.index > applied.index {
            id.term < applied.term
        } else {
            id.term > applied.term || local(id.index).is_some_and(|local| local != *id)
        }
    })?;
    Some(format!(
        "entry {conflicting} of the leader, node {leader}, contradicts the log committed here up to {applied}"
    ))
}
