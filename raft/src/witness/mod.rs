//! Witnesses: voters that keep only the end of the log and have no state to serve.
//!
//! To Raft a witness is an ordinary voter. It stores whole entries, because an entry committed by the leader and the
//! witness exists nowhere else, and it campaigns, because after that leader's death no other log is long enough. Once
//! elected, it replicates its log to a data member and transfers leadership to it.
//!
//! Invariants:
//! - A witness deletes an entry only after a quorum's worth of data voters, or all of them, have synced it
//!   ([`replicated_index`]). When it runs out of space it rejects new entries instead.
//! - It is never ready as a leader, so it proposes nothing but Raft's blank entry.
//! - Its log has its own offsets, so it supplies neither snapshots nor frames for a repair.

pub(crate) mod entry;
pub(crate) mod pacing;
pub(crate) mod reset;
pub(crate) mod state;

use std::time::Duration;

use openraft::RaftMetrics;
use tokio::time::Instant;

use crate::config::{NodeId, Role};
use crate::context::Context;
use crate::election::transfer::transfer_to;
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
    let (members, replication) = (metrics.membership_config.membership(), metrics.replication.as_ref()?);
    let matched = data_voters(members).map(|id| Some(replication.get(&id)?.as_ref()?.index)).collect();
    // An uncommitted entry may be replaced by one that the data members lack.
    held_by_quorum(matched, members.voter_ids().count()).min(metrics.local_committed.map(|id| id.index))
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

/// Describes the shortage if this member is a witness that is out of disk space.
pub(crate) fn waiting_for_space(cx: &Context) -> Option<String> {
    let status = cx.endpoint.check_capacity().err().filter(|_| cx.endpoint.is_witness)?;
    Some(format!("disk space: this witness rejects entries ({})", status.message()))
}

/// Logs when this witness runs out of disk space and recovers. Its host's own limits are lower.
pub(crate) async fn log_space(cx: &Context) {
    let (group, mut was_full) = (&cx.config.group, false);
    loop {
        let shortage = waiting_for_space(cx);
        match (std::mem::replace(&mut was_full, shortage.is_some()), shortage) {
            (false, Some(reason)) => tracing::error!(%group, "waiting for {reason}"),
            (true, None) => tracing::info!(%group, "disk space recovered; this witness accepts entries"),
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
