//! The proposals that are not in a frame yet, in one queue per source.
//!
//! The sources take turns by bytes, so a flood delays only its own proposals. Those without a source go first. When too
//! much is waiting, the longest queue loses its newest proposal. Each queue keeps its order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mq_store::Term;
use mq_store::item::EncodedItem;
use tokio::sync::oneshot;

use super::Outcome;
use crate::config::Limits;
use crate::error::ProposeError;

/// What a proposal costs beyond its bytes, so that a queue of many small ones is long too.
const OVERHEAD_BYTES: u64 = 4 << 10;

/// Identifies the proposals that share a queue.
pub(crate) type Source = Option<u64>;

pub(crate) struct ProposalRequest {
    pub term: Term,
    pub items: Vec<EncodedItem>,
    pub bytes: usize,
    /// Flags that the frame must have.
    pub flags: u8,
    pub response: oneshot::Sender<Outcome>,
    pub claim: Claim,
}

impl ProposalRequest {
    fn cost(&self) -> u64 {
        self.bytes as u64 + OVERHEAD_BYTES
    }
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

/// The virtual time at which a queue's first request is served, and a number that breaks ties in order of arrival.
type Turn = (u64, u64);

#[derive(Default)]
struct Queue {
    requests: VecDeque<ProposalRequest>,
    cost: u64,
    turn: Turn,
}

#[derive(Default)]
pub(super) struct FairQueue {
    /// None is empty.
    queues: BTreeMap<Source, Queue>,
    turns: BTreeMap<Turn, Source>,
    /// The last turn that was served.
    virtual_time: u64,
    turns_issued: u64,
    pub requests: usize,
    pub bytes: usize,
    items: usize,
}

impl FairQueue {
    pub(super) fn is_full(&self, limits: &Limits) -> bool {
        self.bytes >= limits.batch_bytes || self.items >= limits.batch_items as usize
    }

    /// Adds a request, and rejects requests until the limits hold. `in_flight` bytes count against them. A single request
    /// is always admitted if nothing is pending.
    pub(super) fn push(&mut self, source: Source, request: ProposalRequest, in_flight: u64, limits: &Limits) {
        self.requests += 1;
        self.bytes += request.bytes;
        self.items += request.items.len();
        let queue = self.queues.entry(source).or_default();
        queue.cost += request.cost();
        queue.requests.push_back(request);
        if queue.requests.len() == 1 {
            self.schedule(source);
        }
        while self.requests > usize::from(in_flight == 0) {
            let usage = [
                ("uncommitted bytes", in_flight + self.bytes as u64, limits.uncommitted_bytes as u64),
                ("queued proposals", self.requests as u64, limits.waiting_calls as u64),
            ];
            let Some((what, value, limit)) = usage.into_iter().find(|(_, value, limit)| value > limit) else {
                return;
            };
            let Some(request) = self.remove(self.longest(source), VecDeque::pop_back) else { return };
            if request.claim.take() {
                drop(request.response.send(Err(ProposeError::Busy { what, value, limit })));
            }
        }
    }

    /// Returns the source of the longest queue, which is usually `latest`. Commands count only once they are half of all.
    fn longest(&self, latest: Source) -> Source {
        let total = self.bytes as u64 + self.requests as u64 * OVERHEAD_BYTES;
        if self.queues.get(&latest).is_some_and(|queue| 2 * queue.cost >= total) {
            return latest;
        }
        let candidates =
            self.queues.iter().filter(|(source, queue)| source.is_some() || 2 * queue.cost >= total);
        let longest = candidates.max_by_key(|(source, queue)| (queue.cost, **source == latest));
        longest.map_or(latest, |(source, _)| *source)
    }

    /// Gives the first request of a queue its turn.
    fn schedule(&mut self, source: Source) {
        let Some(queue) = self.queues.get_mut(&source) else { return };
        let cost = queue.requests.front().map_or(0, ProposalRequest::cost);
        self.turns.remove(&queue.turn);
        self.turns_issued += 1;
        queue.turn = (source.map_or(0, |_| self.virtual_time + cost), self.turns_issued);
        self.turns.insert(queue.turn, source);
    }

    fn remove(
        &mut self,
        source: Source,
        pop: fn(&mut VecDeque<ProposalRequest>) -> Option<ProposalRequest>,
    ) -> Option<ProposalRequest> {
        let queue = self.queues.get_mut(&source)?;
        let request = pop(&mut queue.requests)?;
        queue.cost -= request.cost();
        if queue.requests.is_empty() {
            self.turns.remove(&queue.turn);
            self.queues.remove(&source);
        }
        self.requests -= 1;
        self.bytes -= request.bytes;
        self.items -= request.items.len();
        Some(request)
    }

    /// Takes the next batch: requests of one term up to the batch limits, at least one. Skips withdrawn requests.
    pub(super) fn take(&mut self, limits: &Limits, body_limit: usize) -> Vec<ProposalRequest> {
        let (mut batch, mut bytes, mut items) = (Vec::<ProposalRequest>::new(), 0, 0);
        while let Some((&(turn, _), &source)) = self.turns.first_key_value()
            && let Some(next) = self.queues.get(&source).and_then(|queue| queue.requests.front())
        {
            let fits = bytes + next.bytes <= body_limit && batch.first().is_none_or(|f| f.term == next.term);
            let is_full = bytes >= limits.batch_bytes || items >= limits.batch_items as usize;
            if !batch.is_empty() && (!fits || is_full) {
                break;
            }
            let Some(request) = self.remove(source, VecDeque::pop_front) else { break };
            if request.claim.take() {
                self.virtual_time = self.virtual_time.max(turn);
                bytes += request.bytes;
                items += request.items.len();
                batch.push(request);
                self.schedule(source);
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1 << 10;

    #[derive(Default)]
    struct Fixture {
        queue: FairQueue,
        limits: Limits,
        responses: Vec<oneshot::Receiver<Outcome>>,
    }

    impl Fixture {
        /// The request's flags number it.
        fn push(&mut self, source: Source, term: u64, bytes: usize) -> Claim {
            let ((response, receiver), claim) = (oneshot::channel(), Claim::default());
            let (items, flags) = (vec![EncodedItem::new(1, 0, 1, &[b"x"])], self.responses.len() as u8);
            let request =
                ProposalRequest { term: Term(term), items, bytes, flags, response, claim: claim.clone() };
            self.queue.push(source, request, 0, &self.limits);
            self.responses.push(receiver);
            claim
        }

        fn batches(&mut self, body_limit: usize) -> Vec<Vec<u8>> {
            let take = || Some(self.queue.take(&self.limits, body_limit)).filter(|batch| !batch.is_empty());
            let batches = std::iter::from_fn(take);
            let numbers = batches.map(|batch| batch.iter().map(|request| request.flags).collect()).collect();
            assert!(self.queue.queues.is_empty() && self.queue.turns.is_empty());
            assert_eq!((self.queue.requests, self.queue.bytes, self.queue.items), (0, 0, 0));
            numbers
        }

        fn rejected(&mut self) -> Vec<usize> {
            let responses = self.responses.iter_mut().map(oneshot::Receiver::try_recv).enumerate();
            let busy =
                responses.filter(|(_, response)| matches!(response, Ok(Err(ProposeError::Busy { .. }))));
            busy.map(|(number, _)| number).collect()
        }
    }

    #[test]
    fn batch_respects_term_and_size_limits() {
        let mut fixture = Fixture::default();
        fixture.limits.batch_bytes = 100;
        for (term, bytes) in [(5, 10), (5, 10), (7, 60), (7, 60), (7, 60), (7, 500)] {
            fixture.push(None, term, bytes);
        }
        assert_eq!(fixture.batches(400), [vec![0, 1], vec![2, 3], vec![4], vec![5]]);
    }

    #[test]
    fn commands_go_first_and_sources_take_turns_by_bytes() {
        let mut fixture = Fixture::default();
        let (large, small) = ([(Some(1), 60 * KIB); 3], [(Some(2), 28 * KIB); 5]);
        for (source, bytes) in large.into_iter().chain(small).chain([(Some(3), 1), (None, 1), (None, 1)]) {
            fixture.push(source, 1, bytes);
        }
        assert_eq!(fixture.batches(usize::MAX).concat(), [9, 10, 8, 3, 0, 4, 5, 1, 6, 7, 2]);
    }

    #[test]
    fn withdrawn_request_is_not_proposed_and_costs_its_source_no_turn() {
        let mut fixture = Fixture::default();
        for (source, is_withdrawn) in [(1, true), (1, true), (1, true), (1, false), (2, false), (2, false)] {
            let claim = fixture.push(Some(source), 1, KIB);
            assert!(!is_withdrawn || claim.take());
        }
        assert_eq!(fixture.batches(usize::MAX), [[3, 4, 5]]);
    }

    #[test]
    fn longest_queue_loses_its_newest_requests() {
        let mut fixture = Fixture::default();
        fixture.limits.uncommitted_bytes = 100 * KIB;
        for (source, kibibytes) in [(1, 30), (1, 30), (1, 30), (1, 30), (2, 20), (3, 20), (4, 20), (5, 90)] {
            fixture.push(Some(source), 1, kibibytes * KIB);
        }
        assert_eq!(fixture.rejected(), [1, 2, 3, 7]);
        assert_eq!(fixture.batches(usize::MAX), [[4, 5, 6, 0]]);
        fixture.push(Some(1), 1, 500 * KIB);
        assert_eq!(fixture.batches(usize::MAX), [[8]], "a single request is always admitted");
    }

    #[test]
    fn flood_over_many_sources_does_not_displace_commands() {
        let mut fixture = Fixture::default();
        fixture.limits.waiting_calls = 100;
        (0..100).for_each(|source| drop(fixture.push(Some(source), 1, KIB)));
        (0..20).for_each(|_| drop(fixture.push(None, 1, 1)));
        assert_eq!(fixture.rejected(), Vec::from_iter(80..100));
    }

    #[test]
    fn many_small_requests_make_a_long_queue() {
        let mut fixture = Fixture::default();
        fixture.limits.waiting_calls = 100;
        (0..100).for_each(|_| drop(fixture.push(Some(1), 1, 1)));
        fixture.push(Some(2), 1, 100 * KIB);
        assert_eq!(fixture.rejected(), [99]);
    }
}
