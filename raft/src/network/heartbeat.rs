//! Heartbeats: the leader's timer, and responses that do not wait for the disk.
//!
//! Raft's core answers a request when everything that this node accepted before is on its disk. For entries that is the promise;
//! for a heartbeat it would mean that a follower with two seconds of entries in front of its disk says nothing for two seconds:
//! the leader's lease ends, and others elect for nothing but load. A heartbeat asks less. Its answer counts for the leader's lease
//! and for reads, never as a copy of an entry: that this node followed that leader, of that term, and has the entry that
//! the leader knows to be on its disk. The core knows when it has taken the heartbeat in, so it is asked.
//!
//! What always holds:
//! - The core has taken the heartbeat in, and its lease for that leader runs, before it is answered.
//! - The vote in the core is the heartbeat's when it is answered: this node gave no vote to a later term before.
//! - A disk that hangs (`watchdog`) is no slow one: then heartbeats wait for it, and the lease of a leader whose majority hangs ends.

use std::time::Duration;

use tokio::sync::watch;
use tonic::Status;

use super::endpoint::Endpoint;
use crate::types::{AppendRequest, AppendResult, LogId, Raft, Vote};
use crate::view::Leadership;

/// A healthy disk answers before; then the core is not asked a second thing.
const PATIENCE: Duration = Duration::from_millis(5);

/// Triggers a heartbeat every `interval` while this member leads.
///
/// openraft uses its own heartbeat interval as the response timeout, so with its timer a leader loses its lease on any link
/// whose round trip exceeds the interval.
pub(crate) async fn send_periodically(
    raft: Raft,
    mut leadership: watch::Receiver<Leadership>,
    interval: Duration,
) {
    while leadership.wait_for(|now| now.me).await.is_ok() && raft.trigger().heartbeat().await.is_ok() {
        tokio::time::sleep(interval).await;
    }
}

/// The core's answer to a request without entries, or that it would be yes when the disk has all that came before.
pub(crate) async fn answer(
    endpoint: &Endpoint,
    raft: &Raft,
    request: AppendRequest,
) -> Result<AppendResult, Status> {
    let AppendRequest { vote, prev_log_id: previous, entries, leader_commit: _ } = &request;
    let (vote, previous) = (*vote, *previous);
    let last = entries.last().map(|entry| entry.log_id).or(previous);
    let plain = entries.is_empty();
    let answered = raft.append_entries(request);
    let followed = async {
        tokio::time::sleep(PATIENCE).await;
        // It stands behind the heartbeat in the core's queue.
        plain && !endpoint.disk_hangs() && follows(raft, vote, previous).await
    };
    let answer = tokio::select! {
        biased;
        answer = answered => answer.map_err(super::stopped)?,
        true = followed => return Ok(Ok(previous)),
    };
    match answer.is_conflict() && previous.is_none() {
        true => Err(Status::internal("conflict at the start of the log")),
        false => Ok(answer.into_stream_result(previous, last)),
    }
}

/// Whether this node follows the leader of that vote and has that entry.
async fn follows(raft: &Raft, vote: Vote, previous: Option<LogId>) -> bool {
    let look = move |state: &openraft::RaftState<crate::types::TypeConfig>| {
        let log = &state.log_ids;
        // What is purged was committed.
        let has = |id: LogId| {
            log.purged().is_some_and(|purged| id.index <= purged.index) || log.get(id.index) == Some(id)
        };
        *state.vote_ref() == vote && previous.is_none_or(has)
    };
    raft.with_raft_state(look).await.unwrap_or(false)
}
