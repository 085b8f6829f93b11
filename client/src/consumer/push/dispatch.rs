//! Runs handlers and settles their messages.
//!
//! The broker has one message of a message group in flight at a time, so order needs no work here. The exception is a
//! response to an ordered group with messages that have no message group or, below feature level 3, the same one. The
//! messages of their queue form a *sequence* that is handled one at a time. Every other message is a sequence of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::consumer::ack::Settled;
use crate::consumer::fetch::Prefetched;
use crate::consumer::lease::Delivery;
use crate::consumer::policy::GroupPolicy;
use crate::consumer::stream::{MessageStream, give_back};
use crate::consumer::{Origin, Shared};
use crate::message::MessageView;

/// An older policy is refreshed in the background when it is used.
const POLICY_TTL: Duration = Duration::from_secs(10);
const POLICY_RETRY: Duration = Duration::from_secs(1);

type Handler = Box<dyn Fn(MessageView) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

pub(super) struct Dispatcher {
    shared: Arc<Shared>,
    handler: Handler,
    slots: Arc<Semaphore>,
    /// The policy and the start of its last refresh.
    policy: Mutex<Option<(Arc<GroupPolicy>, Instant)>>,
    sequences: TaskTracker,
    stop: CancellationToken,
    cancel: CancellationToken,
}

impl Dispatcher {
    pub(super) fn new(
        messages: &MessageStream,
        handler: Handler,
        concurrency: usize,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(messages.shared()),
            handler,
            slots: Arc::new(Semaphore::new(concurrency)),
            policy: Mutex::default(),
            sequences: TaskTracker::new(),
            stop: messages.stop_token(),
            cancel,
        })
    }

    pub(super) async fn run(self: Arc<Self>, mut messages: MessageStream, shutdown_timeout: Duration) {
        {
            let mut finished = pin!(self.dispatch_all(&mut messages));
            let overdue = async {
                self.stop.cancelled().await;
                sleep(shutdown_timeout).await;
            };
            tokio::select! {
                () = &mut finished => {}
                () = overdue => {
                    self.cancel.cancel();
                    finished.await;
                }
            }
        }
        messages.close().await;
    }

    async fn dispatch_all(self: &Arc<Self>, messages: &mut MessageStream) {
        for batch in self.receive_until_policy(messages).await {
            self.dispatch(batch).await;
        }
        while let Some(batch) = self.next_batch(messages).await {
            self.dispatch(batch).await;
        }
        self.sequences.close();
        self.sequences.wait().await;
    }

    async fn next_batch(&self, messages: &mut MessageStream) -> Option<Prefetched> {
        loop {
            match messages.next_batch().await? {
                Ok(batch) => return Some(batch),
                Err(error) => {
                    tracing::warn!(consumer_group = self.shared.group.name, %error, "failed to receive")
                }
            }
        }
    }

    /// Asks each broker group that delivers for the policy, because the first may fail before it responds. Returns the
    /// responses that arrived meanwhile, which still count against the prefetch limit.
    async fn receive_until_policy(self: &Arc<Self>, messages: &mut MessageStream) -> Vec<Prefetched> {
        let (mut batches, mut asked, mut requests) = (Vec::new(), BTreeSet::new(), FuturesUnordered::new());
        loop {
            let batch = tokio::select! {
                Some(_) = requests.next() => None,
                batch = self.next_batch(messages) => batch,
            };
            let Some(batch) = batch else { return batches };
            let origin = batch.deliveries.as_slice().first().map(|first| Origin::of(first));
            let unasked = origin.filter(|origin| asked.insert(origin.broker_group.clone()));
            requests.extend(unasked.map(|origin| self.policy(origin)));
            batches.push(batch);
        }
    }

    async fn dispatch(self: &Arc<Self>, batch: Prefetched) {
        let batch = batch.into_deliveries();
        let Some(first) = batch.first() else { return };
        let Some(policy) = self.cancel.run_until_cancelled(self.policy(Origin::of(first))).await else {
            return batch.into_iter().for_each(Delivery::release);
        };
        for sequence in sequences(batch, policy.ordered) {
            let (slot, dispatcher, policy) = (self.slot().await, Arc::clone(self), Arc::clone(&policy));
            let task = async move { dispatcher.handle_sequence(sequence, slot, &policy).await };
            crate::spawn("push-handler", self.sequences.track_future(task));
        }
    }

    /// Waits until another handler may run. Returns `None` once handlers are cancelled.
    async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        self.cancel.run_until_cancelled(Arc::clone(&self.slots).acquire_owned()).await?.ok()
    }

    async fn policy(self: &Arc<Self>, origin: Origin) -> Arc<GroupPolicy> {
        loop {
            if let Some((policy, refreshed)) = &mut *self.policy.lock() {
                if refreshed.elapsed() >= POLICY_TTL {
                    *refreshed = Instant::now();
                    let dispatcher = Arc::clone(self);
                    crate::spawn("group-policy", async move { _ = dispatcher.refresh_policy(origin).await });
                }
                return Arc::clone(policy);
            }
            if !self.refresh_policy(origin.clone()).await {
                sleep(POLICY_RETRY).await;
            }
        }
    }

    async fn refresh_policy(&self, origin: Origin) -> bool {
        let result = self.shared.policy(origin).await;
        let consumer_group = &self.shared.group.name;
        result
            .map(|policy| *self.policy.lock() = Some((Arc::new(policy), Instant::now())))
            .inspect_err(|error| tracing::warn!(consumer_group, %error, "failed to fetch the retry policy"))
            .is_ok()
    }

    async fn handle_sequence(
        &self,
        sequence: Vec<Delivery>,
        mut slot: Option<OwnedSemaphorePermit>,
        policy: &GroupPolicy,
    ) {
        let mut rest = sequence.into_iter();
        while let Some(delivery) = rest.next() {
            let Some(settled) = self.handle(delivery, slot.take(), rest.len() > 0, policy).await else {
                break;
            };
            // Unless it is settled, the message is redelivered, and the rest must not overtake it.
            if let Err(error) = settled.await {
                tracing::warn!(consumer_group = self.shared.group.name, %error, "failed to settle a message");
                break;
            }
        }
        rest.for_each(Delivery::release);
    }

    /// Handles a message and starts to settle it. Returns `None` if it was released instead.
    ///
    /// A message with successors is retried here. The broker would redeliver them with it, which would use up their attempts.
    async fn handle(
        &self,
        delivery: Delivery,
        mut slot: Option<OwnedSemaphorePermit>,
        has_successors: bool,
        policy: &GroupPolicy,
    ) -> Option<Settled> {
        let (mut message, mut attempt) = (delivery.clone(), delivery.delivery_attempt());
        loop {
            let running = if slot.is_some() { slot.take() } else { self.slot().await };
            if !delivery.is_held() {
                give_back(delivery, []);
                return None;
            }
            let Some(result) = self.cancel.run_until_cancelled(self.call_handler(message)).await else {
                break;
            };
            drop(running);
            let Err(error) = result else { return Some(delivery.ack()) };
            let (topic, message_id) = (delivery.topic(), delivery.message_id());
            tracing::warn!(topic, message_id, attempt, error, "the handler failed");
            match (has_successors, attempt >= policy.max_attempts) {
                // The broker decides whether that was the last attempt, since this policy may be outdated.
                (false, true) => return Some(delivery.nack(Duration::ZERO)),
                (false, false) => return Some(delivery.nack(policy.backoff(attempt))),
                (true, true) => return Some(delivery.dead_letter()),
                (true, false) => {}
            }
            if self.stop.run_until_cancelled(sleep(policy.backoff(attempt))).await.is_none() {
                break;
            }
            attempt += 1;
            message = delivery.with_delivery_attempt(attempt);
        }
        delivery.release();
        None
    }

    async fn call_handler(&self, message: MessageView) -> Result<(), String> {
        self.shared.on_receive(&message);
        // The block also catches a panic before the handler has returned its future.
        let handled = AssertUnwindSafe(async { (self.handler)(message).await }).catch_unwind().await;
        handled.unwrap_or_else(|_| Err("it panicked".to_owned()))
    }
}

/// Splits a response into sequences.
fn sequences<D: Deref<Target = MessageView>>(batch: Vec<D>, ordered: bool) -> Vec<Vec<D>> {
    let (mut seen, mut by_queue) = (BTreeSet::new(), BTreeMap::new());
    for message in batch.iter().filter(|_| ordered) {
        if message.message_group().is_none_or(|group| !seen.insert((message.queue(), group))) {
            by_queue.insert(message.queue(), Vec::new());
        }
    }
    let mut sequences = Vec::new();
    for delivery in batch {
        match by_queue.get_mut(&delivery.queue()) {
            Some(sequence) => sequence.push(delivery),
            None => sequences.push(vec![delivery]),
        }
    }
    sequences.extend(by_queue.into_values());
    sequences
}

#[cfg(test)]
mod tests {
    use mq_protocol::v2;

    use super::*;

    #[test]
    fn queue_with_a_repeated_or_missing_message_group_is_one_sequence() {
        let (a, b) = (Some("a"), Some("b"));
        let batch = [(0, a), (0, b), (1, a), (1, b), (1, a), (2, None), (2, a)].map(|(queue_id, group)| {
            let system = v2::SystemProperties {
                queue_id,
                message_group: group.map(str::to_owned),
                ..Default::default()
            };
            MessageView::new(
                v2::Message { system_properties: Some(system), ..Default::default() },
                "broker-a",
            )
        });
        let groups = |ordered| -> Vec<Vec<_>> {
            let split = sequences(batch.iter().collect::<Vec<_>>(), ordered).into_iter();
            split.map(|sequence| sequence.into_iter().map(MessageView::message_group).collect()).collect()
        };
        assert_eq!(groups(true), [vec![a], vec![b], vec![a, b, a], vec![None, a]]);
        assert_eq!(groups(false).len(), batch.len());
    }
}
