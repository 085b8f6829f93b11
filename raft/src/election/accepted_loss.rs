//! Marks the log after an operator has accepted data loss, because new entries reuse the indexes and offsets of lost ones.
//!
//! The overridden member stores its term. Vote requests and responses carry that term, and each member stores it before it
//! acts on them, so it reaches the first leader that lacks committed entries, and its successors. Unless a leader of a later
//! term has already written commands, a new leader commits the state's recovery marker before it serves.

use std::time::Duration;

use mq_runtime::random;
use mq_store::{BodyBuilder, CommitLog, LogIndex, StoreError, Term};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::apply::RecoveryMarker;
use crate::endpoint::Endpoint;
use crate::proposer::items_proposal;
use crate::types::{FrameResponder, Raft};

/// The latest term of an accepted loss that this member has stored.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLoss(Mutex<Option<u64>>);

impl AcceptedLoss {
    pub(crate) fn raise_to(&self, term: Option<u64>) {
        let mut latest = self.0.lock();
        *latest = term.max(*latest);
    }

    pub(crate) fn term(&self) -> Option<u64> {
        *self.0.lock()
    }
}

/// Stores the term of an accepted loss, unless it is known. A failed write stops the group.
pub(crate) async fn record(endpoint: &Endpoint, term: Option<u64>) -> Result<(), StoreError> {
    let Some(term) = term.filter(|_| term > endpoint.accepted_loss.term()) else { return Ok(()) };
    let owner = endpoint.owner().filter(|owner| !owner.context().stopped()).ok_or(StoreError::Stopped)?;
    let saved = tokio::task::spawn_blocking(move || {
        let cx = owner.context();
        cx.files.save_accepted_loss(term).inspect_err(|error| cx.fatal.raise_store(error))?;
        cx.endpoint.accepted_loss.raise_to(Some(term));
        Ok(())
    });
    saved.await.unwrap_or(Err(StoreError::Stopped))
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
