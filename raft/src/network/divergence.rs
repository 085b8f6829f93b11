//! Stops a member whose committed history contradicts the leader's.
//!
//! That happens only after a majority has forgotten something: a data directory was restored from an older copy, or an
//! operator accepted data loss. openraft assumes that it cannot happen, and panics or acknowledges entries it does not have.

use mq_store::{EntryId, LogIndex, VoteRecord};
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;

use super::endpoint::Endpoint;
use crate::error::Fatal;
use crate::types::{AppendRequest, entry_id};

/// Checks a request before Raft sees it. On a contradiction the group stops here, with its files unchanged.
pub(super) fn check(endpoint: &Endpoint, request: &AppendRequest) -> Result<(), Status> {
    let (Some(inner), Some(raft), Some(log)) = (endpoint.owner(), endpoint.raft(), endpoint.log()) else {
        return Ok(());
    };
    // Read in this order, the vote is at least that of the leader which committed the applied entry.
    let applied = raft.data_metrics().borrow_watched().last_applied.as_ref().map(entry_id);
    let Some(vote) = inner.files.vote() else { return Ok(()) };
    let Some(found) = contradiction(request, vote, applied, |index| log.entry_id(index)) else {
        return Ok(());
    };
    let error = format!(
        "{found}. The other members were restored from an older copy or lost data, and this member may hold acknowledged \
         entries that they lack. Save its data directory, then replace the member"
    );
    inner.fatal.raise(Fatal::Divergence { group: inner.config.group.clone(), error });
    Err(Status::unavailable(found))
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
