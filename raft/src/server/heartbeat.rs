//! Heartbeat responses that do not wait for the disk.
//!
//! The Raft core responds only once everything it accepted earlier is on disk. A follower with a two-second
//! write backlog would thus be silent for two seconds, and load alone would cause an election. A heartbeat
//! response needs less: it counts for the lease and for reads, never for replication. It states only that
//! this node follows that leader in that term and has the entry that the leader knows to be on its disk. The
//! core's in-memory state is enough for that.
//!
//! Invariants:
//! - The core has processed the heartbeat and renewed the leader's lease before the response is sent.
//! - At that time the core's vote equals the heartbeat's, so this node has not voted in a later term.
//! - If the watchdog reports a hung disk, heartbeats do wait for it, so a leader whose quorum hangs loses its
//!   lease.

use std::time::Duration;

use tonic::Status;

use crate::endpoint::Endpoint;
use crate::types::{AppendRequest, AppendResult, LogId, Raft, Vote};

/// A healthy disk responds within this time, which saves the second request to the core.
const FAST_PATH_DELAY: Duration = Duration::from_millis(5);

/// Handles a heartbeat. Responds early if the core would accept it once the disk has caught up.
pub(crate) async fn respond(
    endpoint: &Endpoint,
    raft: &Raft,
    request: AppendRequest,
) -> Result<AppendResult, Status> {
    let AppendRequest { vote, prev_log_id: previous, entries, leader_commit: _ } = &request;
    let (vote, previous) = (*vote, *previous);
    let last = entries.last().map(|entry| entry.log_id).or(previous);
    let is_heartbeat = entries.is_empty();
    let appended = raft.append_entries(request);
    let followed = async {
        tokio::time::sleep(FAST_PATH_DELAY).await;
        // This query is queued behind the heartbeat in the core.
        is_heartbeat && !endpoint.disk_hung() && follows_leader(raft, vote, previous).await
    };
    let response = tokio::select! {
        biased;
        response = appended => response.map_err(super::stopped)?,
        true = followed => return Ok(Ok(previous)),
    };
    match response.is_conflict() && previous.is_none() {
        true => Err(Status::internal("conflict at the start of the log")),
        false => Ok(response.into_stream_result(previous, last)),
    }
}

/// Returns whether this node follows the leader of `vote` and has the entry `previous`.
async fn follows_leader(raft: &Raft, vote: Vote, previous: Option<LogId>) -> bool {
    let check = move |state: &openraft::RaftState<crate::types::TypeConfig>| {
        let log = &state.log_ids;
        // Purged entries were committed.
        let has = |id: LogId| {
            log.purged().is_some_and(|purged| id.index <= purged.index) || log.get(id.index) == Some(id)
        };
        *state.vote_ref() == vote && previous.is_none_or(has)
    };
    raft.with_raft_state(check).await.unwrap_or(false)
}
