//! What is proposed, and what is refused before that.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mq_store::Term;
use mq_store::item::EncodedItem;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{mpsc, oneshot};

use super::RaftGroup;
use crate::context::Running;
use crate::error::{Lost, ProposeError};
use crate::proposer::{Call, Claim, Proposed, has_quorum};

impl RaftGroup {
    /// Proposes items for `term`. All of one call land in one frame, in order, together with those of other calls.
    ///
    /// # Errors
    /// See [`ProposeError`]; `certainly_not_stored` tells what may be repeated.
    pub async fn propose(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        self.inner.cx.endpoint.room.get().map_or(Ok(()), |room| room.propose())?;
        self.propose_for_room(term, items, deadline).await
    }

    /// As [`Self::propose`], without asking for room: for what makes some.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_for_room(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let running = self.admit(term)?;
        crate::membership::feature_level::check_proposal(&running.raft, running.required_level, &items)?;
        let bytes: usize = items.iter().map(EncodedItem::len).sum();
        if bytes > running.body_limit {
            let (value, limit) = (bytes as u64, running.body_limit as u64);
            return Err(ProposeError::TooLarge { value, limit });
        }
        self.check_load(&running)?;
        let admitted = self.inner.uncommitted.admit(bytes as u64)?;
        let (answer, outcome) = oneshot::channel();
        let claim = Claim::default();
        let call = Call { term, items, bytes, admitted, answer, claim: claim.clone() };
        running.calls.try_send(call).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => {
                let limit = self.inner.cx.config.limits.waiting_calls as u64;
                ProposeError::Busy { what: "waiting calls", value: limit, limit }
            }
            mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
        })?;
        self.outcome(&running, &claim, outcome, deadline).await
    }

    /// What comes of a call. One that is in no frame after half of its time is given up: the other half is for what is on the way.
    /// Half of a short time says nothing, as long as the lease runs that decides whether there is a majority.
    async fn outcome(
        &self,
        running: &Running,
        claim: &Claim,
        mut outcome: oneshot::Receiver<Result<Proposed, ProposeError>>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let turn = if half > self.inner.cx.config.timers.election_max { deadline - half } else { deadline };
        let mut told = tokio::time::timeout_at(turn.into(), &mut outcome).await;
        if told.is_err() {
            if claim.take() {
                return Err(if self.has_quorum(running) {
                    self.frames_on_the_way()
                } else {
                    self.no_quorum()
                });
            }
            told = tokio::time::timeout_at(deadline.into(), outcome).await;
        }
        match told {
            Ok(Ok(Err(ProposeError::NoQuorum))) => Err(self.no_quorum()),
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(ProposeError::Unknown(Lost::Stopped)),
            // It is in a frame, which may still be stored.
            Err(_) => Err(ProposeError::Unknown(Lost::Deadline)),
        }
    }

    fn frames_on_the_way(&self) -> ProposeError {
        let (value, limit) = (self.inner.uncommitted.bytes(), self.inner.uncommitted.in_frames());
        ProposeError::Busy { what: "bytes that wait for frames on the way", value, limit }
    }

    /// Answers that come, but later than the lease allows, tell of disks that are too slow for what is sent to them.
    fn no_quorum(&self) -> ProposeError {
        let lease = self.inner.cx.config.timers.election_max;
        if !self.inner.uncommitted.confirmed_within(lease) {
            return ProposeError::NoQuorum;
        }
        let (value, limit) = (self.inner.uncommitted.bytes(), self.inner.uncommitted.window());
        ProposeError::Busy { what: "uncommitted bytes of a majority whose answers are late", value, limit }
    }

    fn has_quorum(&self, running: &Running) -> bool {
        has_quorum(&running.raft, self.inner.cx.config.timers.election_max)
    }

    /// Nothing is proposed unless this node leads that term and is ready.
    fn admit(&self, term: Term) -> Result<Arc<Running>, ProposeError> {
        if self.inner.cx.stopped() {
            return Err(ProposeError::Stopped);
        }
        let Some(running) = self.inner.cx.running() else {
            return Err(ProposeError::NotLeader { leader: None });
        };
        let leadership = self.inner.cx.leadership.borrow();
        if !leadership.me || leadership.term != term {
            return Err(ProposeError::NotLeader { leader: leadership.leader.clone() });
        }
        if !leadership.ready {
            return Err(ProposeError::NoQuorum);
        }
        if self.inner.cx.proposal_blocks.load(Ordering::Acquire) > 0 {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if !self.has_quorum(&running) {
            return Err(self.no_quorum());
        }
        Ok(running)
    }

    fn check_load(&self, running: &Running) -> Result<(), ProposeError> {
        let limits = &self.inner.cx.config.limits;
        let unflushed = running.log.unflushed_bytes();
        if unflushed > limits.unflushed_bytes {
            let limit = limits.unflushed_bytes;
            return Err(ProposeError::Busy { what: "unflushed bytes", value: unflushed, limit });
        }
        let lag = {
            let data = running.raft.data_metrics();
            let data = data.borrow_watched();
            let next = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index + 1);
            next(&data.local_committed).saturating_sub(next(&data.last_applied))
        };
        if lag > limits.apply_lag {
            let limit = limits.apply_lag;
            return Err(ProposeError::Busy { what: "entries that wait for apply", value: lag, limit });
        }
        Ok(())
    }
}
