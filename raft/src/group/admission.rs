//! Proposals and their admission control.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use mq_protocol::feature_level::{EARLY_SEAL, LARGE_BODIES};
use mq_store::item::EncodedItem;
use mq_store::{LogEntry, Term};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::oneshot;

use super::RaftGroup;
use crate::context::Running;
use crate::error::{Lost, ProposeError};
use crate::proposer::{Claim, ProposalRequest, Proposed, Source, has_quorum};

impl RaftGroup {
    /// Returns whether the CPUs were the limit when this member last proposed a frame.
    #[doc(hidden)]
    #[must_use]
    pub fn is_cpu_bound(&self) -> bool {
        self.inner.cpu_bound.load(Ordering::Relaxed)
    }

    /// Returns the size of a full frame, which is smaller on slow disks. A larger proposal delays all that follow it.
    #[doc(hidden)]
    #[must_use]
    pub fn frame_bytes(&self) -> Option<usize> {
        self.inner.cx.running().map(|running| running.pending.frame_bytes())
    }

    /// Proposes `items` for `term`. They are stored in order in one frame, possibly batched with other
    /// proposals.
    ///
    /// # Errors
    /// See [`ProposeError`]; `certainly_not_stored` indicates whether a retry is safe.
    pub async fn propose(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        self.check_capacity()?;
        self.propose_ignoring_capacity(term, items, deadline).await
    }

    /// Like [`Self::propose`], but takes turns with the proposals of other sources, and lets those without one go first.
    #[doc(hidden)]
    pub async fn propose_from(
        &self,
        source: u64,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        self.check_capacity()?;
        self.enqueue(Some(source), term, items, 0, deadline).await
    }

    fn check_capacity(&self) -> Result<(), ProposeError> {
        self.inner.cx.endpoint.capacity.get().map_or(Ok(()), |capacity| capacity.propose())?;
        if let Some(running) = self.inner.cx.running().filter(|_| self.inner.cx.leadership.borrow().ready) {
            crate::witness::check_space(&self.inner.cx.endpoint, &running)?;
        }
        Ok(())
    }

    /// Proposes independent items in order, in as many frames as they need, and returns the result of each.
    ///
    /// # Errors
    /// As [`Self::propose`]. Once some items are stored, the outcome is [`ProposeError::Unknown`].
    #[doc(hidden)]
    pub async fn propose_each(
        &self,
        term: Term,
        mut items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Vec<Bytes>, ProposeError> {
        let (limit, mut results) = (self.proposal_limit(), Vec::new());
        while !items.is_empty() {
            let mut bytes = 0;
            let excess = items.iter().position(|item| {
                bytes += item.len();
                bytes > limit
            });
            let rest = items.split_off(excess.map_or(items.len(), |excess| excess.max(1)));
            match self.propose(term, std::mem::replace(&mut items, rest), deadline).await {
                Ok(proposed) if results.is_empty() => results = proposed.results,
                Ok(proposed) => results.extend(proposed.results),
                Err(error) if results.is_empty() || !error.certainly_not_stored() => return Err(error),
                Err(ProposeError::NotLeader { .. }) => return Err(ProposeError::Unknown(Lost::Discarded)),
                Err(ProposeError::Stopped) => return Err(ProposeError::Unknown(Lost::Stopped)),
                Err(_) => return Err(ProposeError::Unknown(Lost::Deadline)),
            }
        }
        Ok(results)
    }

    /// Returns the most bytes of items that one proposal may have.
    #[doc(hidden)]
    #[must_use]
    pub fn proposal_limit(&self) -> usize {
        self.inner.cx.running().map_or(usize::MAX, |running| running.body_limit)
    }

    /// Returns the most bytes of a single item at the latest feature level.
    #[doc(hidden)]
    #[must_use]
    pub fn item_limit(&self) -> usize {
        self.inner.cx.running().map_or(usize::MAX, |running| running.item_limit)
    }

    /// Like [`Self::propose`], but skips the capacity check. For commands that free space.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_ignoring_capacity(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        self.enqueue(None, term, items, 0, deadline).await
    }

    /// Like [`Self::propose_ignoring_capacity`], but seals the open segment on every member: the frame starts a new one.
    #[doc(hidden)]
    pub async fn propose_in_new_segment(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let level = crate::membership::feature_level::committed(&self.admit(term)?.raft);
        if level < EARLY_SEAL {
            return Err(ProposeError::FeatureLevel { required: EARLY_SEAL, level });
        }
        self.enqueue(None, term, items, LogEntry::STARTS_SEGMENT, deadline).await
    }

    async fn enqueue(
        &self,
        source: Source,
        term: Term,
        items: Vec<EncodedItem>,
        flags: u8,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let running = self.admit(term)?;
        crate::membership::feature_level::check_proposal(&running.raft, running.required_level, &items)?;
        let bytes: usize = items.iter().map(EncodedItem::len).sum();
        if bytes > running.body_limit {
            // Earlier releases take a frame above the limit for corruption.
            let level = crate::membership::feature_level::committed(&running.raft);
            let may_exceed = items.len() == 1 && level >= LARGE_BODIES;
            let limit = if may_exceed { running.item_limit } else { running.body_limit };
            if bytes > limit {
                return Err(ProposeError::TooLarge { value: bytes as u64, limit: limit as u64 });
            }
        }
        self.check_load(&running)?;
        let (response, outcome) = oneshot::channel();
        let claim = Claim::default();
        let request = ProposalRequest { term, items, bytes, flags, response, claim: claim.clone() };
        running.pending.push(source, request)?;
        self.inner.linger.arrived();
        self.outcome(&running, &claim, outcome, deadline).await
    }

    /// Waits for the result. A request that is still queued after half of its timeout is withdrawn, because
    /// replication needs the other half. It gets the full timeout if that half does not exceed the lease,
    /// which decides whether there is a quorum.
    async fn outcome(
        &self,
        running: &Running,
        claim: &Claim,
        mut outcome: oneshot::Receiver<Result<Proposed, ProposeError>>,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let batch_deadline =
            if half > self.inner.cx.config.timers.election_max { deadline - half } else { deadline };
        let mut result = tokio::time::timeout_at(batch_deadline.into(), &mut outcome).await;
        if result.is_err() {
            if claim.take() {
                return Err(if self.has_quorum(running) {
                    backlog_error(running)
                } else {
                    self.quorum_error(running)
                });
            }
            result = tokio::time::timeout_at(deadline.into(), outcome).await;
        }
        match result {
            Ok(Ok(Err(ProposeError::NoQuorum))) => Err(self.quorum_error(running)),
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(ProposeError::Unknown(Lost::Stopped)),
            // It is in a frame, which may still be stored.
            Err(_) => Err(ProposeError::Unknown(Lost::Deadline)),
        }
    }

    /// Reports overload rather than quorum loss if acknowledgements still arrive, only later than the lease
    /// allows.
    fn quorum_error(&self, running: &Running) -> ProposeError {
        let lease = self.inner.cx.config.timers.election_max;
        if !running.pending.acknowledged_within(lease) {
            return ProposeError::NoQuorum;
        }
        let what = "the other members acknowledge writes too slowly";
        ProposeError::Busy { what, value: running.pending.bytes(), limit: 0 }
    }

    fn has_quorum(&self, running: &Running) -> bool {
        has_quorum(&running.raft, self.inner.cx.config.timers.election_max)
    }

    /// Checks that this node is the ready leader of `term`.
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
        if self.is_transferring_leadership() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if !self.has_quorum(&running) {
            return Err(self.quorum_error(&running));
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
            return Err(ProposeError::Busy { what: "unapplied entries", value: lag, limit });
        }
        Ok(())
    }
}

fn backlog_error(running: &Running) -> ProposeError {
    let what = "earlier writes did not commit in time; a disk or the network is slow";
    ProposeError::Busy { what, value: running.pending.bytes(), limit: 0 }
}
