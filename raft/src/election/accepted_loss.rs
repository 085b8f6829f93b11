//! Marks the log after an operator has accepted data loss, because new entries reuse the indexes and offsets of lost ones.
//!
//! The member that was overridden reports its term at that time with every vote. A leader that lacks committed entries
//! needs the vote of such a member, so it always learns of the loss. Unless a leader of a later term has already written
//! commands, it commits the state's recovery marker before it serves.

use std::time::Duration;

use mq_runtime::random;
use mq_store::{BodyBuilder, CommitLog, LogIndex, Term};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::apply::RecoveryMarker;
use crate::endpoint::Endpoint;
use crate::proposer::items_proposal;
use crate::types::{FrameResponder, Raft};

/// The latest term in which this member or one of its voters was overridden.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLoss(Mutex<Option<u64>>);

impl AcceptedLoss {
    pub(crate) fn observe(&self, term: Option<u64>) {
        let mut latest = self.0.lock();
        *latest = term.max(*latest);
    }

    pub(crate) fn term(&self) -> Option<u64> {
        *self.0.lock()
    }
}

/// Writes the recovery marker for a new leader.
pub(crate) struct LossMarker {
    pub log: CommitLog,
    pub commands: Option<RecoveryMarker>,
    pub timeout: Duration,
}

impl LossMarker {
    /// Commits the marker if an accepted loss needs one. Returns whether the leader of `term` may serve. A retry can add a
    /// second marker, which is harmless.
    pub(super) async fn ensure(&self, raft: &Raft, endpoint: &Endpoint, term: Term) -> bool {
        let Some((loss, commands)) = endpoint.accepted_loss.term().zip(self.commands) else { return true };
        let applied = raft.data_metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
        if self.last_command_term(LogIndex(applied)).await.is_some_and(|last| last.0 > loss || last == term) {
            return true;
        }
        tracing::warn!(group = %endpoint.local.group, "starting a recovery epoch, because an operator accepted data loss");
        let mut body = BodyBuilder::new();
        for command in commands(LogIndex(applied + 1), random::u64()) {
            body.push(&command);
        }
        let (done, written) = oneshot::channel();
        let responder = FrameResponder::new(move |outcome| drop(done.send(outcome)));
        let proposal = items_proposal(body, &endpoint.clock, term);
        raft.write(proposal).with_leader(term.0).responder(responder).await.ok();
        matches!(tokio::time::timeout(self.timeout, written).await, Ok(Ok(Some(Ok(_)))))
    }

    /// Returns `None` if the log cannot be read, so that it is marked when in doubt.
    async fn last_command_term(&self, upto: LogIndex) -> Option<Term> {
        let log = self.log.clone();
        let last = tokio::task::spawn_blocking(move || log.last_items(Some(upto))).await.ok()?.ok()?;
        last.map(|frame| frame.id).or_else(|| self.log.purged()).map(|id| id.term)
    }
}
