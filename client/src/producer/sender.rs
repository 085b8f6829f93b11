//! Hands messages over until each has its outcome.
//!
//! What always holds: a message keeps its sequence; it is repeated only under it and only to its broker group; its
//! sequence holds the floor back until its outcome is final; it counts as not stored only when every hand-over
//! ended with that certainty.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::headers::ProducerNumbers;
use mq_protocol::{headers, v2};
use tokio::time::Instant;

use super::Shared;
use super::batch_queue::{BatchQueue, PendingSend};
use crate::error::{Cause, NotStored};
use crate::response::{ResponseMetadata, StatusClass, cause, code, is_message_error, status_of};
use crate::leader_request::{Attempt, MessagingClient, RetryPolicy, LeaderRequest};

const RETRY_POLICY: RetryPolicy =
    RetryPolicy { attempt: Duration::from_secs(3), probe_after: Duration::from_millis(300) };
/// Answers to a sequence that the server no longer knows or to a producer that was replaced: a repeat says the same.
const FINAL_REASONS: [&str; 2] = [headers::REASON_BELOW_FLOOR, headers::REASON_OLDER_EPOCH];

/// What to do before the next hand-over.
enum Next {
    Now,
    Backoff,
    Redirect(ResponseMetadata),
}

/// Sends a request's messages; those that the window has no room for go back to the lane.
pub(crate) async fn send_batch(producer: &Arc<Shared>, batch_queue: &BatchQueue, request: Vec<PendingSend>) {
    let (first, granted) = batch_queue.window.take(request.len()).await;
    let mut sender = BatchSender {
        producer,
        batch_queue,
        outstanding: VecDeque::with_capacity(granted),
        abandoned: Vec::new(),
        request_max: usize::MAX,
        last_error: Cause::Deadline { after: producer.timeout },
    };
    sender.assign_sequences(first, granted, request);
    sender.run().await;
}

struct BatchSender<'a> {
    producer: &'a Arc<Shared>,
    batch_queue: &'a BatchQueue,
    /// By rising sequence.
    outstanding: VecDeque<(u64, PendingSend)>,
    /// Sequences of an ordered lane that ended with an unknown outcome.
    abandoned: Vec<u64>,
    /// Messages per request; 1 after a refusal that may concern one of several only.
    request_max: usize,
    last_error: Cause,
}

impl BatchSender<'_> {
    /// Gives sequences to the messages whose senders still wait.
    fn assign_sequences(&mut self, first: u64, granted: usize, request: Vec<PendingSend>) {
        let now = Instant::now();
        let mut messages = request.into_iter();
        while self.outstanding.len() < granted {
            let Some(pending) = messages.next() else { break };
            if pending.take(now) {
                self.outstanding.push_back((first + self.outstanding.len() as u64, pending));
            }
        }
        for unused in self.outstanding.len()..granted {
            self.batch_queue.window.settle(first + unused as u64);
        }
        self.batch_queue.requeue(messages.collect());
    }

    async fn run(mut self) {
        let core = &self.producer.core;
        let mut leader_request = LeaderRequest::new(core, &self.batch_queue.group, &self.batch_queue.topic);
        loop {
            self.expire();
            while self.fence_abandoned().await {
                self.expire();
            }
            let mut request = self.next_request();
            let Some(deadline) = request.iter().map(|(_, pending)| pending.deadline).min() else { return };
            let body = v2::SendMessageRequest {
                messages: request.iter().map(|(_, pending)| pending.wire.clone()).collect(),
            };
            let header = self.header(request.first().map_or(0, |(sequence, _)| *sequence));
            let rpc = |mut client: MessagingClient, time: Duration| {
                let mut request = core.identity.request(body, time);
                crate::identity::put(request.metadata_mut(), headers::NO_FORWARD, "1");
                crate::identity::put(request.metadata_mut(), headers::PRODUCER, &header.to_string());
                crate::identity::put(request.metadata_mut(), headers::BROKER_GROUP, &self.batch_queue.group.name);
                async move { client.send_message(request).await }
            };
            match leader_request.attempt(deadline, RETRY_POLICY, rpc).await {
                Attempt::Response(response) => {
                    count_attempt(&mut request);
                    let metadata = ResponseMetadata::parse(response.metadata());
                    match self.apply_response(request, response.into_inner(), metadata) {
                        Next::Now => {}
                        Next::Backoff => leader_request.backoff(deadline).await,
                        Next::Redirect(metadata) => {
                            if !leader_request.not_leader(metadata.leader.as_ref()) {
                                leader_request.backoff(deadline).await;
                            }
                        }
                    }
                }
                Attempt::NotSent(cause) => {
                    self.requeue(request);
                    leader_request.before_retry(deadline, &cause).await;
                    self.last_error = cause;
                }
                Attempt::NoResponse(cause) => {
                    count_attempt(&mut request);
                    request.iter_mut().for_each(|(_, pending)| pending.maybe_stored = true);
                    self.requeue(request);
                    leader_request.before_retry(deadline, &cause).await;
                    self.last_error = cause;
                }
            }
        }
    }

    fn header(&self, first_sequence: u64) -> ProducerNumbers {
        ProducerNumbers {
            producer_id: self.producer.id,
            epoch: self.producer.epoch,
            floor: self.batch_queue.window.floor(),
            first_sequence,
        }
    }

    /// The longest run of adjacent sequences from the front.
    fn next_request(&mut self) -> Vec<(u64, PendingSend)> {
        let adjacent = self.outstanding.iter().zip(self.outstanding.iter().skip(1));
        let run = 1 + adjacent.take_while(|((one, _), (next, _))| one + 1 == *next).count();
        let count = run.min(self.request_max).min(self.outstanding.len());
        self.outstanding.drain(..count).collect()
    }

    /// Back to the front, in order.
    fn requeue(&mut self, request: Vec<(u64, PendingSend)>) {
        for entry in request.into_iter().rev() {
            self.outstanding.push_front(entry);
        }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        let (expired, rest): (VecDeque<_>, _) =
            self.outstanding.drain(..).partition(|(_, pending)| pending.deadline <= now);
        self.outstanding = rest;
        for (sequence, pending) in expired {
            self.fail(sequence, pending, NotStored::Unavailable(self.last_error.clone()));
        }
    }

    /// What was given up may still be on its way. Later messages of an ordered lane leave with a floor above it, so that it is
    /// stored before them or never. Whether there was one to wait for.
    async fn fence_abandoned(&mut self) -> bool {
        let next = self.outstanding.front().map_or(u64::MAX, |(sequence, _)| *sequence);
        let Some(last_error) = self.abandoned.extract_if(.., |sequence| *sequence < next).max() else {
            return false;
        };
        self.batch_queue.window.wait_for_floor_above(last_error).await;
        true
    }

    fn fail(&mut self, sequence: u64, pending: PendingSend, reason: NotStored) {
        if self.batch_queue.ordered && pending.maybe_stored {
            self.abandoned.push(sequence);
        }
        self.batch_queue.window.settle(sequence);
        pending.fail(reason);
    }

    /// Gives every message its part of the answer; what has no outcome yet is kept.
    fn apply_response(
        &mut self,
        request: Vec<(u64, PendingSend)>,
        response: v2::SendMessageResponse,
        metadata: ResponseMetadata,
    ) -> Next {
        let (mut overall, mut text) = status_of(response.status.as_ref());
        let per_message = response.entries.len() == request.len();
        if !per_message && matches!(overall, code::OK | code::MULTIPLE_RESULTS) {
            text = format!("answer for {} of {} messages", response.entries.len(), request.len());
            overall = 0;
        }
        if !per_message && request.len() > 1 && is_message_error(overall) {
            // One of them is refused, and it is not said which: each on its own.
            self.request_max = 1;
            self.requeue(request);
            return Next::Now;
        }
        let mut next = Next::Now;
        let mut kept = Vec::new();
        for (index, (sequence, mut pending)) in request.into_iter().enumerate() {
            let entry = if per_message { response.entries.get(index) } else { None };
            let (code, text) = match entry {
                Some(entry) => status_of(entry.status.as_ref().or(response.status.as_ref())),
                None => (overall, text.clone()),
            };
            let cause = cause(code, &text, &metadata);
            match StatusClass::from_code(code) {
                StatusClass::Ok => {
                    self.batch_queue.window.settle(sequence);
                    let offset = entry.map_or(0, |entry| entry.offset);
                    pending.complete(&self.batch_queue.group.name, offset);
                    continue;
                }
                StatusClass::Rejected => {
                    if code == code::TOPIC_NOT_FOUND {
                        self.producer.core.routes.forget(&self.batch_queue.topic);
                    }
                    self.fail(sequence, pending, NotStored::Refused(cause));
                    continue;
                }
                StatusClass::NotLeader => next = Next::Redirect(metadata.clone()),
                StatusClass::Busy => next = Next::Backoff,
                StatusClass::Unknown => {
                    pending.maybe_stored = true;
                    if metadata.reason.as_deref().is_some_and(|reason| FINAL_REASONS.contains(&reason)) {
                        self.fail(sequence, pending, NotStored::Refused(cause));
                        continue;
                    }
                    next = Next::Backoff;
                }
            }
            self.last_error = cause;
            kept.push((sequence, pending));
        }
        self.requeue(kept);
        next
    }
}

fn count_attempt(request: &mut [(u64, PendingSend)]) {
    for (_, pending) in request {
        pending.attempts += 1;
    }
}
