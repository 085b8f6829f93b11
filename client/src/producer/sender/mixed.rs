//! Sends unordered messages of several topics in one request.
//!
//! Such a request is attempted once. Routes and rejections differ by topic, so a message that it does not store continues
//! on its topic's own path: in that queue if it was certainly not stored, and otherwise with its sequence.

use std::collections::VecDeque;
use std::sync::Arc;

use mq_protocol::v2;
use tokio::time::Instant;

use super::results::Results;
use super::{BatchSender, count_attempt, fitting, message_count, take_sequences};
use crate::error::Cause;
use crate::leader_request::{Attempt, LeaderRequest};
use crate::producer::Shared;
use crate::producer::batch_queue::{BatchQueue, PendingSend};
use crate::response::{ResponseMetadata, StatusClass, cause, code};

/// Sends a batch of the queue that all topics of a broker group share.
pub(in crate::producer) async fn send_mixed(
    producer: &Arc<Shared>,
    queue: &BatchQueue,
    mut request: Vec<PendingSend>,
) {
    let usable = queue.group.accepts_mixed() && !queue.group.outage.is_down();
    let sequences = if usable { take_sequences(queue, &request).await } else { None };
    let Some((first, granted)) = sequences else {
        return request.into_iter().for_each(|pending| to_own_queue(producer, queue, pending));
    };
    // The broker handles adjacent messages of a topic together.
    let fitting = fitting(&request, granted);
    request[..fitting].sort_by(|one, other| one.topic().name.cmp(&other.topic().name));
    let mut sender = BatchSender::new(producer, queue, VecDeque::new());
    sender.assign_sequences(first, granted, request, Instant::now());
    let unknown = sender.attempt_mixed().await;
    let mut unknown = unknown.into_iter().peekable();
    while let Some((sequence, first)) = unknown.next() {
        let own = producer.batch_queue(first.topic(), &queue.group, false);
        let same_topic = std::iter::from_fn(|| unknown.next_if(|(_, pending)| *pending.topic() == own.topic));
        let outstanding = std::iter::once((sequence, first)).chain(same_topic).collect();
        let (producer, last_error) = (Arc::clone(producer), sender.last_error.clone());
        // It occupies no request slot, so that it delays no other topic. The window bounds the number of these tasks.
        crate::spawn("retry a send", async move {
            BatchSender { last_error, ..BatchSender::new(&producer, &own, outstanding) }.run().await;
        });
    }
}

fn to_own_queue(producer: &Arc<Shared>, mixed: &BatchQueue, pending: PendingSend) {
    producer.batch_queue(pending.topic(), &mixed.group, false).push(pending);
}

impl BatchSender<'_> {
    /// Makes the one attempt, and returns the messages whose outcome is unknown.
    async fn attempt_mixed(&mut self) -> Vec<(u64, PendingSend)> {
        let (group, started) = (&self.queue.group, Instant::now());
        let mut request = Vec::from(std::mem::take(&mut self.outstanding));
        let Some(deadline) = request.iter().map(|(_, pending)| pending.deadline).min() else {
            return request;
        };
        let topic = request[0].1.topic().clone();
        let attempt = self
            .attempt(&mut LeaderRequest::new(&self.producer.core, group, &topic), &request, deadline)
            .await;
        if !matches!(attempt, Attempt::NotSent(_)) {
            count_attempt(&mut request);
        }
        let (cause, class) = match attempt {
            Attempt::Response(response) => return self.apply_mixed(request, response, started),
            Attempt::Denied(cause) => (cause, StatusClass::Rejected),
            Attempt::NotSent(cause) => (cause, StatusClass::NotLeader),
            Attempt::NoResponse(cause) => (cause, StatusClass::Unknown),
        };
        match class {
            StatusClass::Rejected => group.pause_mixing(),
            _ => group.outage.failed(started),
        }
        request.into_iter().filter_map(|send| self.after_failure(send, class, &cause)).collect()
    }

    fn apply_mixed(
        &mut self,
        request: Vec<(u64, PendingSend)>,
        response: tonic::Response<v2::SendMessageResponse>,
        started: Instant,
    ) -> Vec<(u64, PendingSend)> {
        let (group, metadata) = (&self.queue.group, ResponseMetadata::parse(response.metadata()));
        let response = response.into_inner();
        let mut results = Results::new(&response, message_count(&request));
        if results.overall == code::OK {
            group.outage.end();
            if self.producer.slow_threshold.is_some() {
                group.latency.record(started, Instant::now());
            }
        }
        if !results.per_message {
            group.pause_mixing();
        }
        let mut unknown = Vec::new();
        for (sequence, pending) in request {
            let (entries, code, text) = results.next_send(pending.count());
            match StatusClass::from_code(code) {
                StatusClass::Ok => {
                    self.queue.window.settle(sequence, pending.count());
                    pending.complete(&group.name, entries);
                }
                class => unknown.extend(self.after_failure(
                    (sequence, pending),
                    class,
                    &cause(code, &text, &metadata),
                )),
            }
        }
        unknown
    }

    /// Passes a message that was certainly not stored to its topic's queue, and returns any other.
    fn after_failure(
        &mut self,
        (sequence, mut pending): (u64, PendingSend),
        class: StatusClass,
        cause: &Cause,
    ) -> Option<(u64, PendingSend)> {
        if class == StatusClass::Busy {
            self.queue.group.pause_mixing();
        }
        if class == StatusClass::Unknown {
            (pending.maybe_stored, self.last_error) = (true, cause.clone());
            return Some((sequence, pending));
        }
        self.queue.window.settle(sequence, pending.count());
        pending.release();
        to_own_queue(self.producer, self.queue, pending);
        None
    }
}
