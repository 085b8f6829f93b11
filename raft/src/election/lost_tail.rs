//! Lifts the [vote restriction](super::vote_guard) of a member that lost the end of its log.

use std::time::Duration;

use mq_store::{CommitLog, EntryId, StoreError};

use super::accepted_loss;
use super::vote_guard::{Report, decide};
use crate::context::Context;
use crate::endpoint::probe_vote;
use crate::error::MemberError;
use crate::types::Raft;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Queries the log position of every voter.
async fn poll_voters(cx: &Context, raft: &Raft, log: &CommitLog) -> Vec<(String, Option<Report>)> {
    let endpoint = &cx.endpoint;
    let mut voters = crate::status::running(&cx.config, endpoint, raft, log, &Default::default()).members;
    // A log without a membership has no voters; then these are the members from the settings.
    if voters.iter().any(|member| member.voter) {
        voters.retain(|member| member.voter);
    }
    if voters.is_empty() {
        return vec![("the leader".to_owned(), None)];
    }
    let reports = voters.into_iter().map(|voter| async move {
        if voter.id == endpoint.local.me() {
            let (last, lost_synced) = (log.last().or(log.purged()), endpoint.vote_guard.lost_synced());
            return (voter.node, Some(Report { last, lost_synced, leader_term: None }));
        }
        let response =
            probe_vote(endpoint, voter.id, &voter.raft_address, cx.config.timers.election_max).await;
        (voter.node, response.map(|response| Report::from_wire(voter.id, &response)))
    });
    futures::future::join_all(reports).await
}

/// Returns the last entry of a data member that leads in this member's term or a later one. Its log has every entry that
/// is committed or can still be.
pub(crate) async fn leader_log_end(cx: &Context) -> Option<EntryId> {
    let term = cx.files.vote().map_or(0, |vote| vote.term);
    let reports = cx.peers().into_iter().map(|peer| async move {
        let response =
            probe_vote(&cx.endpoint, peer.id, &peer.raft_address, cx.config.timers.election_max).await;
        Some(Report::from_wire(peer.id, &response?))
    });
    let reports = futures::future::join_all(reports).await;
    reports.into_iter().flatten().find(|report| report.leader_term >= Some(term))?.last
}

/// Runs until the restriction is lifted.
pub(crate) async fn resolve(cx: &Context, raft: Raft, log: CommitLog) {
    let (guard, group) = (&cx.endpoint.vote_guard, &cx.config.group);
    let term = cx.files.vote().map_or(0, |vote| vote.term);
    let mut logged = None;
    while guard.is_active() {
        guard.update(decide(&poll_voters(cx, &raft, &log).await, term));
        if guard.is_active() && guard.allows(log.watermark().flushed()) {
            if lift(cx).await.is_ok() {
                tracing::info!(%group, "the log has every entry that can be recovered; this member votes normally");
            }
            return;
        }
        if let Some(reason) = guard.waiting_for().filter(|reason| logged.as_ref() != Some(reason)) {
            tracing::warn!(%group, "waiting for {reason}");
            logged = Some(reason);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Deletes the durable record, then lets the member vote and campaign. A failed write stops the group.
async fn lift(cx: &Context) -> Result<(), StoreError> {
    let (files, fatal, endpoint) = (cx.files.clone(), cx.fatal.clone(), cx.endpoint.clone());
    let lifted = tokio::task::spawn_blocking(move || {
        files.update_meta(|meta| meta.lost_tail = None).inspect_err(|error| fatal.raise_store(error))?;
        endpoint.vote_guard.load(None);
        endpoint.corruption.recheck();
        Ok(())
    });
    lifted.await.unwrap_or(Err(StoreError::Stopped))
}

/// Lifts the restriction at an operator's request.
pub(crate) async fn accept_data_loss(cx: &Context) -> Result<(), MemberError> {
    if cx.stopped() {
        return Err(MemberError::Stopped);
    }
    let Some(reason) = cx.endpoint.vote_guard.waiting_for() else {
        let node = &cx.config.node_name;
        return Err(MemberError::Refused(match cx.endpoint.corruption.waiting_for() {
            Some(reason) => format!("{node} has not truncated its log; it waits for {reason}"),
            None => format!("{node} is not waiting for lost log entries"),
        }));
    };
    tracing::warn!(group = %cx.config.group, "an operator accepted data loss; no longer waiting for {reason}");
    let term = cx.files.vote().map_or(0, |vote| vote.term);
    accepted_loss::record(&cx.endpoint, Some(term)).await.map_err(|_| MemberError::Stopped)?;
    lift(cx).await.map_err(|_| MemberError::Stopped)
}
