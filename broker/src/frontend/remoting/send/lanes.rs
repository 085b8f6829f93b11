//! Stores the sends of one connection to one queue in their order of arrival, also across forwarding and elections.
//!
//! A queue has one request to the service in progress. The sends that arrive meanwhile go together in the next one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use mq_remoting::{Rejection, response};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::super::{Call, Failure, Result};
use super::decode::Send;
use crate::model::{BrokerError, Message, SendRequest, SendResult, resource};
use crate::service::validate::MESSAGES_MAX;

/// Sends are combined up to this size.
const COMBINED_BYTES_MAX: usize = 1 << 20;

struct Waiting {
    call: Call,
    messages: Vec<Message>,
    result: oneshot::Sender<Result<Vec<SendResult>>>,
}

#[derive(Default)]
struct Lane {
    waiting: Mutex<VecDeque<Waiting>>,
    /// Held by the request that is storing the oldest sends, which need not include its own.
    turn: tokio::sync::Mutex<()>,
}

/// The queues with sends in progress, by topic and queue id.
#[derive(Default)]
pub(super) struct Lanes(Mutex<FxHashMap<(String, u32), Arc<Lane>>>);

impl Lanes {
    /// Queues a send, and returns a future of one result per message.
    pub(super) fn push(
        &self,
        call: Call,
        send: Send,
    ) -> impl Future<Output = Result<Vec<SendResult>>> + use<'_> {
        let key = (send.topic, send.queue);
        let lane = Arc::clone(self.0.lock().entry(key.clone()).or_default());
        let (result, mut receiver) = oneshot::channel();
        lane.waiting.lock().push_back(Waiting { call, messages: send.messages, result });
        async move {
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut receiver => break result,
                    // Boxed, because most sends never run it.
                    _turn = lane.turn.lock() => Box::pin(store(&key.0, lane.take())).await,
                }
            };
            let mut lanes = self.0.lock();
            if Arc::strong_count(&lane) == 2 {
                lanes.remove(&key);
            }
            drop(lane);
            result.unwrap_or_else(|_| Err(BrokerError::Unknown { reason: "the connection closed" }.into()))
        }
    }
}

impl Lane {
    /// Removes the oldest sends that fit into one request, and fails those whose deadline has passed.
    fn take(&self) -> Vec<Waiting> {
        let (mut waiting, mut taken) = (self.waiting.lock(), Vec::new());
        let (mut count, mut bytes) = (0, 0);
        while let Some(next) = waiting.pop_front() {
            if next.call.cx.respond_by() <= Instant::now() {
                let remark = "timed out behind earlier sends to the same queue";
                let _ = next.result.send(Err(Rejection::new(response::SYSTEM_BUSY, remark).into()));
                continue;
            }
            count += next.messages.len();
            bytes += next
                .messages
                .iter()
                .map(|message| message.body.len() + message.properties.len())
                .sum::<usize>();
            if !taken.is_empty() && (count > MESSAGES_MAX || bytes > COMBINED_BYTES_MAX) {
                waiting.push_front(next);
                break;
            }
            taken.push(next);
        }
        taken
    }
}

async fn store(topic: &str, sends: Vec<Waiting>) {
    let Some(oldest) = sends.first() else { return };
    let messages = sends.iter().flat_map(|send| send.messages.iter().cloned()).collect();
    let (call, broker_group) = (&oldest.call, Some(oldest.call.broker_group().to_owned()));
    let request = SendRequest { topic: resource("", topic), messages, broker_group, sequence: None };
    match call.service().send(&call.cx, request).await {
        Ok(results) => {
            let mut results = results.into_iter();
            for send in sends {
                let own: Vec<_> = results.by_ref().take(send.messages.len()).collect();
                let _ = send.result.send(own.into_iter().map(|result| Ok(result?)).collect());
            }
        }
        // One invalid message must not fail the others.
        Err(error)
            if sends.len() > 1 && error.not_applied() && !Failure::from(error.clone()).is_transient() =>
        {
            for send in sends {
                Box::pin(store(topic, vec![send])).await;
            }
        }
        Err(error) => sends.into_iter().for_each(|send| drop(send.result.send(Err(error.clone().into())))),
    }
}
