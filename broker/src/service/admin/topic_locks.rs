//! Runs the changes of one copy of a topic one at a time, and shows other leaders that one is under way.

use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::handover_command::Action;
use mq_protocol::cluster::{BeginHandovers, HandoverCommand, ItemResult, Predecessor, TopicCommand};
use mq_protocol::command::HANDOVER;
use mq_store::Term;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};

use crate::group::{BrokerGroup, encode_command};
use crate::model::{BrokerError, Error, ErrorCode, Resource, Result};

/// How long a lock outlives its request. A proposal is applied or discarded long before.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Broker group, namespace and topic.
type Key = [String; 3];

#[derive(Default)]
pub(crate) struct TopicLocks {
    /// Whether each lock shows as a change to other leaders.
    held: Mutex<FxHashMap<Key, bool>>,
    released: Notify,
}

pub(super) struct TopicLock {
    locks: Arc<TopicLocks>,
    key: Key,
}

fn key(broker_group: &str, topic: &Resource) -> Key {
    [broker_group, &topic.namespace, &topic.name].map(str::to_owned)
}

/// Returns the retryable error for a request that waited for other changes of a topic until its deadline.
pub(super) fn busy(topic: &Resource) -> Error {
    Error::new(ErrorCode::TooManyRequests, format!("another request is changing topic {:?}", topic.name))
}

impl TopicLocks {
    pub(super) fn is_changing(&self, broker_group: &str, topic: &Resource) -> bool {
        self.held.lock().get(&key(broker_group, topic)) == Some(&true)
    }

    pub(super) async fn acquire(
        self: &Arc<Self>,
        broker_group: &str,
        topic: &Resource,
        deadline: Instant,
    ) -> Result<TopicLock> {
        let key = key(broker_group, topic);
        loop {
            let released = self.released.notified();
            if let Entry::Vacant(free) = self.held.lock().entry(key.clone()) {
                free.insert(true);
                return Ok(TopicLock { locks: Arc::clone(self), key });
            }
            tokio::time::timeout_at(deadline.into(), released).await.map_err(|_| busy(topic))?;
        }
    }
}

impl TopicLock {
    /// Shows the topic as unchanging to other leaders until `wait` ends. A released lock would pass to the next request
    /// at once, and they might never find it free.
    pub(super) async fn yield_during<T>(&self, wait: impl Future<Output = T>) -> T {
        self.locks.held.lock().insert(self.key.clone(), false);
        let result = wait.await;
        self.locks.held.lock().insert(self.key.clone(), true);
        result
    }

    /// Proposes `command` with a handover from each of `predecessors`, and releases the lock once it is applied or
    /// discarded, even if the request ends earlier.
    pub(super) async fn commit(
        self,
        group: Arc<BrokerGroup>,
        command: TopicCommand,
        predecessors: Vec<Predecessor>,
        term: Term,
        deadline: Instant,
    ) -> Result<ItemResult, BrokerError> {
        let (sender, result) = oneshot::channel();
        mq_runtime::tasks::spawn("topic change", async move {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let result = if predecessors.is_empty() {
                group.put_topic(&command, term, deadline).await
            } else {
                let begin = Action::Begin(BeginHandovers { topic: Some(command.clone()), predecessors });
                let item = encode_command(HANDOVER, &HandoverCommand { action: Some(begin) });
                group.propose_one(item, &command.name, term, deadline).await
            };
            drop(self);
            drop(sender.send(result));
        });
        match tokio::time::timeout_at(deadline.into(), result).await {
            Ok(Ok(result)) => result,
            _ => Err(BrokerError::Unknown { reason: "the change of the topic was not committed in time" }),
        }
    }
}

impl Drop for TopicLock {
    fn drop(&mut self) {
        self.locks.held.lock().remove(&self.key);
        self.locks.released.notify_waiters();
    }
}
