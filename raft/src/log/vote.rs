//! Converts between Raft's vote and the stored record.
//!
//! A new directory gets a vote for term 0, so a missing vote file later means that it was wiped. Raft sees
//! that record as no vote.

use mq_store::VoteRecord;

use crate::config::NodeId;
use crate::types::Vote;

pub(crate) fn to_record(vote: &Vote) -> VoteRecord {
    VoteRecord { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub(crate) fn from_record(record: &VoteRecord) -> Option<Vote> {
    let VoteRecord { term, node, committed } = *record;
    if term == 0 && !committed {
        return None;
    }
    Some(if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) })
}

/// Returns the record for a new directory.
pub(crate) fn no_vote(node: NodeId) -> VoteRecord {
    VoteRecord { term: 0, node, committed: false }
}
