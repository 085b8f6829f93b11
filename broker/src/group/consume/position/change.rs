//! The log commands that the rules return.

use std::ops::Range;

use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::skipping_commit_command::Commit;
use mq_protocol::cluster::{
    CommitOffsetCommand, OffsetRange, PullCommitCommand, PullHistoryCommand, SkippingCommitCommand,
};
use mq_protocol::command;
use mq_protocol::feature_level::SUBSCRIPTIONS;
use mq_store::item::EncodedItem;

use super::input::QueueState;
use super::observed::{Collected, Observed, Pulls};
use crate::group::consume::ack::{encode_item, queue_ref};
use crate::group::consume::offset::commit_command;
use crate::state::delivery::Moved;

#[derive(Clone, Debug)]
pub(super) enum Change {
    Fence(CommitOffsetCommand),
    /// With the unread messages that it would pass.
    Commit(Commit, Vec<OffsetRange>),
    History(PullHistoryCommand),
}

impl Change {
    /// Sets the cursor and redirects the group's consumers to it, unless it is reset first.
    pub(super) fn fence(queue: &QueueState, offset: u64, moved: Moved) -> Self {
        let (by_recovery, expected_reset_index) = (moved == Moved::ByRecovery, Some(queue.reset_index()));
        Self::Fence(CommitOffsetCommand {
            by_recovery,
            expected_reset_index,
            ..commit_command(queue.key, offset)
        })
    }

    /// Sets the cursor whatever its state.
    pub(super) fn set(queue: &QueueState, observed: &mut Observed, offset: u64) -> Self {
        Self::Commit(Commit::Set(commit_command(queue.key, offset)), unread(queue, observed, offset))
    }

    /// Changes the cursor unless it is reset first.
    pub(super) fn commit(queue: &QueueState, observed: &mut Observed, action: Action, offset: u64) -> Self {
        let commit = Collected { reset_index: queue.reset_index(), offset, excluded_from: None };
        Self::collected(queue, observed, action, commit)
    }

    /// Like [`Self::commit`], for a commit that was accepted earlier.
    pub(super) fn collected(
        queue: &QueueState,
        observed: &mut Observed,
        action: Action,
        commit: Collected,
    ) -> Self {
        Self::Commit(pulled(queue, action, commit), unread(queue, observed, commit.offset))
    }

    /// Moves the cursor back to a message that was passed as excluded, unless a commit passes it first.
    pub(super) fn reopen(queue: &QueueState, offset: u64) -> Self {
        let commit = Collected { reset_index: queue.reset_index(), offset, excluded_from: Some(offset) };
        Self::Commit(pulled(queue, Action::Set, commit), Vec::new())
    }

    pub(super) fn encode(self) -> EncodedItem {
        match self {
            Self::Fence(fence) => encode_item(command::RESET_OFFSET, &fence),
            Self::History(history) => encode_item(command::PULL_HISTORY, &history),
            Self::Commit(commit, unread) if !unread.is_empty() => {
                encode_item(command::SKIPPING_COMMIT, &SkippingCommitCommand { commit: Some(commit), unread })
            }
            Self::Commit(Commit::Set(commit), _) => encode_item(command::COMMIT_OFFSET, &commit),
            Self::Commit(Commit::Pulled(commit), _) => encode_item(command::PULL_COMMIT, &commit),
        }
    }
}

/// Returns the stale position, and the ranges that a pull at `offset` has passed unread.
pub(super) fn history(queue: &QueueState, pulls: &Pulls, offset: u64) -> PullHistoryCommand {
    PullHistoryCommand {
        group_id: queue.key.group.id,
        group_incarnation: queue.key.group.incarnation,
        queue: Some(queue_ref(queue.key.queue)),
        reset_index: pulls.reset_index,
        stale_position: pulls.stale_position,
        unread: pulls.gaps(queue, offset).map(offset_range).collect(),
    }
}

fn pulled(queue: &QueueState, action: Action, commit: Collected) -> Commit {
    Commit::Pulled(PullCommitCommand {
        group_id: queue.key.group.id,
        group_incarnation: queue.key.group.incarnation,
        queue: Some(queue_ref(queue.key.queue)),
        offset: commit.offset,
        reset_index: commit.reset_index,
        action: action as i32,
        excluded_from: commit.excluded_from,
    })
}

fn unread(queue: &QueueState, observed: &mut Observed, offset: u64) -> Vec<OffsetRange> {
    let passed = observed.pulls(queue).unread_in(queue.cursor.unwrap_or_default().offset..offset);
    passed.filter(|_| queue.feature_level >= SUBSCRIPTIONS).map(offset_range).collect()
}

fn offset_range(Range { start, end }: Range<u64>) -> OffsetRange {
    OffsetRange { start, end }
}
