//! Batches proposals into frames; one task per group.
//!
//! With no frame in flight, queued requests are proposed immediately. Otherwise they accumulate until the batch is
//! full or the frame completes. An idle group thus responds after one round trip, and a busy one writes few, large
//! frames: a frame costs far more CPU time than a message. If a commit is slow, a second frame follows without
//! waiting for it. Once the in-flight byte limit is reached, full batches wait too, because queued requests can
//! still be rejected. A frame is proposed only in the term that its requests were made for.
//!
//! When the CPUs are the limit, more frames only make each slower. A second frame then follows much later, and the next
//! one briefly waits for the clients of the last.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mq_store::commit_log::FrameKind;
use mq_store::item::{BodyBuilder, EncodedItem};
use mq_store::{CommitLog, EntryId, Term};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::clock::GroupClock;
use crate::config::{Limits, NodeId, Role};
use crate::cpu_pressure;
use crate::error::{Lost, ProposeError};
use crate::linger::Linger;
use crate::types::{FrameResponder, FrameResponse, Node, Proposal, Raft, TypeConfig, entry_id};
use crate::uncommitted::{Admitted, Uncommitted};
use crate::view::LeaderInfo;
use crate::witness::pacing::Pacing;

/// The result of a committed and applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// The frame that holds the items.
    pub id: EntryId,
    /// Its store time.
    pub store_time: u64,
    /// Its lease time.
    pub lease_time: u64,
    /// The apply result of each item, in order.
    pub results: Vec<Bytes>,
}

type Outcome = Result<Proposed, ProposeError>;

pub(crate) struct ProposalRequest {
    pub term: Term,
    pub items: Vec<EncodedItem>,
    pub bytes: usize,
    /// Flags that the frame must have.
    pub flags: u8,
    pub admitted: Admitted,
    pub response: oneshot::Sender<Outcome>,
    pub claim: Claim,
}

/// Ensures that a request is either batched or withdrawn, never both.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Returns true for the first caller only.
    pub(crate) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// Frames that are proposed and not yet complete.
#[derive(Debug, Default)]
struct InFlightFrames {
    frames: AtomicUsize,
    bytes: AtomicU64,
    completed: Notify,
}

impl InFlightFrames {
    fn has_capacity(&self, uncommitted: &Uncommitted) -> bool {
        self.bytes.load(Ordering::Acquire) < uncommitted.in_flight_limit()
    }
}

/// Number of in-flight frames from which only full batches are proposed.
const PIPELINE_DEPTH: usize = 2;
/// How long a partial batch waits for the frame before it.
const PIPELINE_AFTER: Duration = Duration::from_millis(1);
/// The same when the CPUs are the limit.
const PIPELINE_AFTER_UNDER_PRESSURE: Duration = Duration::from_millis(20);
/// During that wait, a smaller batch is unlikely to fill, so further requests do not wake the proposer.
const LARGE_BATCH_BYTES: usize = 32 << 10;

pub(crate) struct Proposer {
    pub raft: Raft,
    pub log: CommitLog,
    pub clock: GroupClock,
    pub limits: Limits,
    pub uncommitted: Arc<Uncommitted>,
    pub linger: Arc<Linger>,
    /// Whether the CPUs were the limit for the last frame.
    pub cpu_bound: Arc<AtomicBool>,
    /// The quorum counts as lost if it has not responded within this time.
    pub lease: Duration,
    /// Largest body of a frame.
    pub body_limit: usize,
    /// Longest batching delay. If no frame completes, Raft must decide whether there is still a quorum.
    pub max_delay: Duration,
}

impl Proposer {
    /// Runs until all senders of `requests` are gone.
    pub(crate) async fn run(self, mut requests: mpsc::Receiver<ProposalRequest>) {
        let in_flight = Arc::new(InFlightFrames::default());
        let mut queue = BatchQueue::default();
        let mut pacing = Pacing::new(self.lease);
        loop {
            if queue.requests.is_empty() {
                match requests.recv().await {
                    Some(request) => queue.push(request),
                    None => return,
                }
            }
            pacing.wait(&self.raft, &self.log).await;
            let under_pressure = cpu_pressure::is_high();
            self.cpu_bound.store(under_pressure, Ordering::Relaxed);
            let pipeline_after = if under_pressure { PIPELINE_AFTER_UNDER_PRESSURE } else { PIPELINE_AFTER };
            self.fill_batch(&mut queue, &mut requests, &in_flight, pipeline_after).await;
            if under_pressure && !queue.is_full(&self.limits) {
                self.linger.wait().await;
                queue.fill(&mut requests, &self.limits);
            }
            if let Some(batch) = queue.take(&self.limits, self.body_limit) {
                self.propose(batch, &in_flight).await;
            }
        }
    }

    async fn fill_batch(
        &self,
        queue: &mut BatchQueue,
        requests: &mut mpsc::Receiver<ProposalRequest>,
        in_flight: &InFlightFrames,
        pipeline_after: Duration,
    ) {
        let max_delay = tokio::time::sleep(self.max_delay);
        let pipeline_after = tokio::time::sleep(pipeline_after);
        tokio::pin!(max_delay, pipeline_after);
        let mut depth = 1;
        loop {
            queue.fill(requests, &self.limits);
            if self.should_flush(queue, in_flight, depth) {
                return;
            }
            let may_fill = depth == PIPELINE_DEPTH || queue.bytes >= LARGE_BATCH_BYTES;
            tokio::select! {
                request = requests.recv(), if may_fill && !queue.is_full(&self.limits) => match request {
                    Some(request) => queue.push(request),
                    None => return,
                },
                () = &mut pipeline_after, if depth < PIPELINE_DEPTH => depth = PIPELINE_DEPTH,
                () = in_flight.completed.notified() => {}
                // Keep waiting for slow disks. Without a quorum, let Raft reject the batch.
                () = &mut max_delay => if in_flight.has_capacity(&self.uncommitted) || !has_quorum(&self.raft, self.lease) {
                    return;
                } else {
                    max_delay.as_mut().reset(tokio::time::Instant::now() + self.max_delay);
                },
            }
        }
    }

    fn should_flush(&self, queue: &BatchQueue, in_flight: &InFlightFrames, depth: usize) -> bool {
        let frames = in_flight.frames.load(Ordering::Acquire);
        frames == 0
            || (frames < depth || queue.is_full(&self.limits)) && in_flight.has_capacity(&self.uncommitted)
    }

    async fn propose(&self, batch: Vec<ProposalRequest>, in_flight: &Arc<InFlightFrames>) {
        let Some(term) = batch.first().map(|request| request.term) else { return };
        let mut builder = BodyBuilder::with_capacity(batch.iter().map(|request| request.bytes).sum());
        let flags = batch.iter().fold(0, |flags, request| flags | request.flags);
        let mut waiters = Vec::with_capacity(batch.len());
        for request in batch {
            let ProposalRequest { term: _, items, bytes: _, flags: _, admitted, response, claim: _ } =
                request;
            for item in &items {
                builder.push(item);
            }
            waiters.push(Waiter { items: items.len(), response, admitted });
        }
        let proposal = Proposal { flags, ..items_proposal(builder, &self.clock, term) };
        let bytes = proposal.body.len() as u64;
        in_flight.frames.fetch_add(1, Ordering::AcqRel);
        in_flight.bytes.fetch_add(bytes, Ordering::AcqRel);
        let (completion, linger) = (in_flight.clone(), self.linger.clone());
        let responder = FrameResponder::new(move |outcome| {
            linger.completed(waiters.len());
            completion.bytes.fetch_sub(bytes, Ordering::AcqRel);
            completion.frames.fetch_sub(1, Ordering::AcqRel);
            completion.completed.notify_one();
            fan_out(waiters, outcome);
        });
        // If Raft has stopped, it drops the responder, which reports an unknown outcome.
        self.raft.write(proposal).with_leader(term.0).responder(responder).await.ok();
    }
}

/// Returns the next frame of the leader of `term`.
pub(crate) fn items_proposal(items: BodyBuilder, clock: &GroupClock, term: Term) -> Proposal {
    let body = items.finish();
    let (store_time, lease_time) = clock.next_frame(term);
    Proposal {
        kind: FrameKind::Items,
        flags: 0,
        count: body.count,
        store_time,
        lease_time,
        body: body.body,
        body_crc: body.crc,
    }
}

/// Returns whether a quorum has acknowledged this leader within the lease.
pub(crate) fn has_quorum(raft: &Raft, lease: Duration) -> bool {
    let acked = raft.data_metrics().borrow_watched().last_quorum_acked;
    raft.voter_ids().count() == 1 || acked.is_some_and(|at| at.elapsed() < lease)
}

/// One request's part of a frame.
struct Waiter {
    items: usize,
    response: oneshot::Sender<Outcome>,
    admitted: Admitted,
}

fn fan_out(waiters: Vec<Waiter>, outcome: Option<ClientWriteResult<TypeConfig>>) {
    let (id, response) = match outcome {
        Some(Ok(written)) => {
            let openraft::raft::ClientWriteResponse { log_id, data, membership: _ } = written;
            (entry_id(&log_id), data)
        }
        Some(Err(error)) => return fail_all(waiters, &map_write_error(error)),
        None => return fail_all(waiters, &ProposeError::Unknown(Lost::Discarded)),
    };
    let FrameResponse { store_time, lease_time, items } = response;
    let mut items = items.into_iter();
    for Waiter { items: count, response, admitted } in waiters {
        let results: Vec<_> = items.by_ref().take(count).collect();
        admitted.acknowledged();
        // The caller may have timed out.
        drop(response.send(Ok(Proposed { id, store_time, lease_time, results })));
    }
}

fn fail_all(waiters: Vec<Waiter>, error: &ProposeError) {
    for waiter in waiters {
        drop(waiter.response.send(Err(error.clone())));
    }
}

fn map_write_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id, leader_node, reason }) => match reason
        {
            ForwardReason::LeaseExpired => ProposeError::NoQuorum,
            ForwardReason::LeadershipTransfer => ProposeError::NotLeader { leader: None },
            ForwardReason::NotLeader => {
                let leader = leader_id.zip(leader_node).and_then(|(id, node)| leader_info(id, &node));
                ProposeError::NotLeader { leader }
            }
        },
        ClientWriteError::LogEntryDiscarded(_)
        | ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_) => ProposeError::Unknown(Lost::Discarded),
    }
}

/// Returns `None` for a witness, so that requests wait for the data member that it transfers leadership to.
pub(crate) fn leader_info(id: NodeId, node: &Node) -> Option<LeaderInfo> {
    let Node { node, api_address, client_address, role, .. } = node.clone();
    (role != Role::Witness).then_some(LeaderInfo { id, node, api_address, client_address })
}

/// Requests that are not in a frame yet.
#[derive(Default)]
struct BatchQueue {
    requests: VecDeque<ProposalRequest>,
    bytes: usize,
    items: usize,
}

impl BatchQueue {
    fn push(&mut self, request: ProposalRequest) {
        self.bytes += request.bytes;
        self.items += request.items.len();
        self.requests.push_back(request);
    }

    /// Adds the requests that have arrived, until the batch is full.
    fn fill(&mut self, requests: &mut mpsc::Receiver<ProposalRequest>, limits: &Limits) {
        while !self.is_full(limits)
            && let Ok(request) = requests.try_recv()
        {
            self.push(request);
        }
    }

    fn pop(&mut self) -> Option<ProposalRequest> {
        let request = self.requests.pop_front()?;
        self.bytes -= request.bytes;
        self.items -= request.items.len();
        Some(request)
    }

    fn is_full(&self, limits: &Limits) -> bool {
        self.bytes >= limits.batch_bytes || self.items >= limits.batch_items as usize
    }

    /// Takes the next batch: consecutive requests of one term up to the batch limits, at least one. Skips
    /// withdrawn requests.
    fn take(&mut self, limits: &Limits, body_limit: usize) -> Option<Vec<ProposalRequest>> {
        let (mut batch, mut bytes, mut items) = (Vec::<ProposalRequest>::new(), 0, 0);
        while let Some(next) = self.requests.front() {
            let first = batch.first();
            let fits = bytes + next.bytes <= body_limit && first.is_none_or(|f| f.term == next.term);
            let full = bytes >= limits.batch_bytes || items >= limits.batch_items as usize;
            if first.is_some() && (!fits || full) {
                break;
            }
            let Some(request) = self.pop() else { break };
            if !request.claim.take() {
                continue;
            }
            bytes += request.bytes;
            items += request.items.len();
            batch.push(request);
        }
        (!batch.is_empty()).then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(term: u64, bytes: usize) -> (ProposalRequest, oneshot::Receiver<Outcome>) {
        let (response, receiver) = oneshot::channel();
        let uncommitted = crate::uncommitted::Uncommitted::new(u64::MAX);
        let admitted = uncommitted.admit(bytes as u64).expect("no limit");
        let items = vec![EncodedItem::new(1, 0, 1, &[b"x"])];
        let claim = Claim::default();
        (ProposalRequest { term: Term(term), items, bytes, flags: 0, admitted, response, claim }, receiver)
    }

    #[test]
    fn batch_respects_term_and_size_limits() {
        let limits = Limits { batch_bytes: 100, ..Limits::default() };
        let mut queue = BatchQueue::default();
        let mut receivers = Vec::new();
        for (term, bytes) in [(5, 10), (5, 10), (7, 60), (7, 60), (7, 60), (7, 500)] {
            let (request, receiver) = request(term, bytes);
            queue.push(request);
            receivers.push(receiver);
        }
        let mut sizes = Vec::new();
        while let Some(batch) = queue.take(&limits, 400) {
            sizes.push((batch[0].term.0, batch.iter().map(|c| c.bytes).collect::<Vec<_>>()));
        }
        let expected = vec![(5, vec![10, 10]), (7, vec![60, 60]), (7, vec![60]), (7, vec![500])];
        assert_eq!(sizes, expected);
        assert_eq!((queue.bytes, queue.items), (0, 0));
    }

    #[test]
    fn withdrawn_request_is_not_proposed() {
        let mut queue = BatchQueue::default();
        let (withdrawn, _receiver) = request(5, 10);
        assert!(withdrawn.claim.take(), "the caller withdraws first");
        queue.push(withdrawn);
        assert!(queue.take(&Limits::default(), 400).is_none());
    }
}
