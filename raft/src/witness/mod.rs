//! Witnesses: voters that keep only the end of the log and have no state to serve.
//!
//! To Raft a witness is an ordinary voter. It stores whole entries, because an entry committed by the leader and the
//! witness exists nowhere else, and it campaigns, because after that leader's death no other log is long enough. Once
//! elected, it replicates its log to a data member and transfers leadership to it.
//!
//! Invariants:
//! - A witness deletes an entry only after a quorum's worth of data voters, or all of them, have synced it
//!   ([`replicated_index`]). When it runs low on space, the leader rejects proposals instead.
//! - It is never ready as a leader, so it proposes nothing but Raft's blank entry.
//! - Its log has its own offsets, so it supplies neither snapshots nor frames for a repair.

pub(crate) mod entry;
pub(crate) mod pacing;
pub(crate) mod reset;
pub(crate) mod state;

use std::time::Duration;

use mq_protocol::health::WAITING_FOR_DISK;
use mq_store::{CommitLog, LogIndex};
use openraft::RaftMetrics;
use tokio::time::Instant;

use crate::capacity::CapacityExceeded;
use crate::config::{NodeId, Role};
use crate::context::{Context, Running};
use crate::election::transfer::transfer_to;
use crate::endpoint::Endpoint;
use crate::types::{Members, TypeConfig};

/// The unit in which a witness frees space.
const SEGMENT_SIZE: u64 = 16 << 20;
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a witness's segment size and frame limit for those of its group.
pub(crate) fn log_layout(segment_size: u64, frame_limit: u32) -> (u64, u32) {
    let frame_limit = frame_limit + entry::TRAILER_LEN as u32;
    (segment_size.min(SEGMENT_SIZE).max(u64::from(frame_limit).next_multiple_of(4096)), frame_limit)
}

/// Returns the voters that are not witnesses.
pub(crate) fn data_voters(members: &Members) -> impl Iterator<Item = NodeId> {
    members.voter_ids().filter(|id| members.get_node(id).is_some_and(|node| node.role != Role::Witness))
}

/// Returns the number of voters that are witnesses.
pub(crate) fn count(members: &Members) -> usize {
    members.voter_ids().count() - data_voters(members).count()
}

/// Returns, on the leader, the index up to which the log is as safe without the witnesses as with them.
pub(crate) fn replicated_index(metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    // The removal of a data member may be rolled back until it is committed, and so may an entry.
    held_by_data_voters(metrics, metrics.membership_config.membership())
        .min(held_by_data_voters(metrics, metrics.committed_membership_config.membership()))
        .min(metrics.local_committed.map(|id| id.index))
}

/// Returns, on the leader, the index that a quorum's worth of the data voters of `members`, or all of them, have synced.
pub(crate) fn held_by_data_voters(metrics: &RaftMetrics<TypeConfig>, members: &Members) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    let matched = data_voters(members).map(|id| Some(replication.get(&id)?.as_ref()?.index)).collect();
    held_by_quorum(matched, members.voter_ids().count())
}

fn held_by_quorum(mut matched: Vec<Option<u64>>, voters: usize) -> Option<u64> {
    matched.sort_unstable();
    *matched.get(matched.len().saturating_sub(voters / 2 + 1))?
}

/// Transfers leadership to a data member whenever this witness is elected. Runs until Raft stops.
pub(crate) async fn hand_over(cx: &Context) {
    let mut leadership = cx.leadership.subscribe();
    while leadership.wait_for(|now| now.me).await.is_ok() {
        // A leader that is out of disk space can still serve consumers and delete messages; a witness cannot.
        for eligible_only in [true, false] {
            let accepts = |id, role| {
                role == Role::Data && !(eligible_only && cx.endpoint.ineligible.lock().contains(&id))
            };
            match transfer_to(cx, "any data member", accepts, Instant::now() + HAND_OVER_TIMEOUT).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::debug!(group = %cx.config.group, %error, "failed to transfer leadership")
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Describes the shortage if this member is a witness that is low on disk space.
pub(crate) fn waiting_for_space(endpoint: &Endpoint) -> Option<String> {
    let cause = endpoint.capacity.get().filter(|_| endpoint.is_witness)?.propose().err()?;
    Some(format!("{WAITING_FOR_DISK}: this witness cannot cover for a data member ({cause})"))
}

/// Rejects a proposal that would make a witness grow although it is low on space. The witness keeps accepting entries
/// for a while, so those in flight and membership changes can still commit.
pub(crate) fn check_space(endpoint: &Endpoint, running: &Running) -> Result<(), CapacityExceeded> {
    let low: Vec<_> = endpoint.ineligible.lock().iter().copied().collect();
    let is_voting_witness =
        |id| endpoint.local.is_witness(id) && running.raft.voter_ids().any(|voter| voter == id);
    match low.into_iter().filter(|id| is_voting_witness(*id)).count() as u64 {
        value if value > 0 && pacing::is_left_behind(&running.raft, &running.log) => Err(CapacityExceeded {
            what: "witnesses out of disk space cannot cover for a lagging data member",
            value,
            limit: 0,
        }),
        _ => Ok(()),
    }
}

/// Returns by how many entries a new voter may lag, at most `limit`: the leader and the witnesses must still have them.
pub(crate) fn promotion_lag(log: &CommitLog, mut limit: u64) -> u64 {
    let last = log.last().map_or(0, |id| id.index.0);
    if let Some(purged) = log.purged() {
        limit = limit.min(last.saturating_sub(purged.index.0));
    }
    let is_near = |lag| {
        let offset = log.offset_near(LogIndex(last.saturating_sub(lag)));
        offset.is_some_and(|offset| log.end().0.saturating_sub(offset.0) <= SEGMENT_SIZE)
    };
    while limit > 0 && !is_near(limit) {
        limit /= 2;
    }
    limit
}

/// Logs when this witness runs out of disk space and recovers, and meanwhile frees purged segments without pauses. Its
/// host's own limits are lower.
pub(crate) async fn watch_space(cx: &Context) {
    let (group, mut was_full) = (&cx.config.group, false);
    loop {
        let shortage = waiting_for_space(&cx.endpoint);
        if let Some(log) = cx.log() {
            log.set_needs_space(shortage.is_some());
        }
        match (std::mem::replace(&mut was_full, shortage.is_some()), shortage) {
            (false, Some(reason)) => tracing::error!(%group, "waiting for {reason}"),
            (true, None) => tracing::info!(%group, "this witness has disk space again"),
            _ => {}
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_replicated_once_a_quorum_of_data_voters_or_all_of_them_have_it() {
        assert_eq!(held_by_quorum(vec![Some(9), Some(4)], 3), Some(4), "a pair");
        assert_eq!(held_by_quorum(vec![Some(9), None], 3), None, "the slave has not responded");
        assert_eq!(held_by_quorum(vec![Some(9)], 2), Some(9), "the slave was removed");
        assert_eq!(held_by_quorum(vec![Some(9), Some(4), Some(8)], 4), Some(4), "a pair that is growing");
        assert_eq!(held_by_quorum(vec![Some(9), None, Some(8)], 3), Some(8), "the witness is a learner");
        assert_eq!(held_by_quorum(vec![Some(9), None, Some(8), Some(7)], 5), Some(7));
    }
}
