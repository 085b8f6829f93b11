//! What clients say about deliveries: done, later, or goodbye.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{
    AckCommand, AckPosition, ChangeInvisibleCommand, ClientGoneCommand, ItemResult, QueueRef,
    item_result::Code,
};
use mq_protocol::command;
use mq_protocol::token::ReceiptHandle;
use mq_store::item::EncodedItem;
use mq_store::{QueueId, Term};
use prost::Message;

use super::{Consumer, GONE_INVISIBLE};
use crate::model::{BrokerError, HANDLE_EXPIRED};
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::{SubscriptionGroup, Topic};

/// Whose deliveries a call is about.
#[derive(Clone, Copy, Debug)]
pub struct Subscription<'a> {
    /// Namespace of the topic.
    pub namespace: &'a str,
    /// Namespace of the group.
    pub group_namespace: &'a str,
    /// Subscription group.
    pub group: &'a str,
    /// Topic.
    pub topic: &'a str,
}

/// One `ack` item: the life of the group, the queue.
type AckKey = (u32, QueueId);

impl Consumer {
    /// Settles deliveries; one outcome per handle, in order. An OK is never forgotten.
    ///
    /// # Errors
    /// Nothing was settled, or, with `Unknown`, perhaps some.
    pub async fn ack(
        &self,
        subscription: Subscription<'_>,
        handles: Vec<String>,
        deadline: Instant,
    ) -> Result<Vec<Result<(), BrokerError>>, BrokerError> {
        let term = self.leading()?;
        let (topic, group) = self.found(subscription, deadline).await?;
        let mut outcomes = Vec::with_capacity(handles.len());
        let mut items: BTreeMap<AckKey, Vec<(usize, AckPosition)>> = BTreeMap::new();
        for (number, text) in handles.iter().enumerate() {
            match self.handle(text, group.id, topic.id) {
                Ok(handle) => {
                    let position =
                        AckPosition { position: handle.position, deliver_index: handle.deliver_index };
                    let key = (handle.group_incarnation, queue_of(&handle));
                    items.entry(key).or_default().push((number, position));
                    outcomes.push(Ok(()));
                }
                Err(error) => outcomes.push(Err(error)),
            }
        }
        if items.is_empty() {
            return Ok(outcomes);
        }
        let encoded = items.iter().map(|(key, positions)| ack_item(group.id, *key, positions)).collect();
        let results = self.propose(term, encoded, deadline).await?;
        for (positions, result) in items.values().zip(&results) {
            for (place, (number, _)) in positions.iter().enumerate() {
                outcomes[*number] = ack_outcome(result, place);
            }
        }
        Ok(outcomes)
    }

    /// Makes a delivery visible again after `duration`; answers the new handle, which replaces the old one. A repeat
    /// with the same `call_key` changes nothing and answers the same handle, as long as no other one has replaced that.
    ///
    /// # Errors
    /// Nothing was changed, or, with `Unknown`, perhaps.
    pub async fn change_invisible(
        &self,
        subscription: Subscription<'_>,
        handle: &str,
        duration: Duration,
        call_key: Option<NonZeroU64>,
        deadline: Instant,
    ) -> Result<String, BrokerError> {
        let term = self.leading()?;
        let (topic, group) = self.found(subscription, deadline).await?;
        let mut handle = self.handle(handle, group.id, topic.id)?;
        let duration = self.pause(&handle, &group, duration);
        let change = ChangeInvisibleCommand {
            group_id: group.id,
            group_incarnation: handle.group_incarnation,
            queue: Some(queue_ref(queue_of(&handle))),
            position: handle.position,
            deliver_index: handle.deliver_index,
            invisible_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            renewal: false,
            call_key: call_key.map_or(0, NonZeroU64::get),
        };
        let results = self.propose(term, vec![item(command::CHANGE_INVISIBLE, &change)], deadline).await?;
        let result = results.first().cloned().unwrap_or_default();
        match handle_error(&result) {
            Some(error) => Err(error),
            None => {
                handle.deliver_index = result.deliver_index;
                Ok(handle.encode())
            }
        }
    }

    /// The pause that a change asks for; of a push consumer that gives a delivery back, at least the one of the group's
    /// policy, and none when there is no further delivery: then it becomes a dead letter.
    fn pause(&self, handle: &ReceiptHandle, group: &SubscriptionGroup, asked: Duration) -> Duration {
        let key = ProgressKey {
            group: GroupRef { id: handle.group_id, incarnation: handle.group_incarnation },
            queue: queue_of(handle),
        };
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let entry = deliveries.progress(&key).and_then(|progress| progress.in_flight.get(&handle.position));
        match entry {
            Some(entry) if entry.auto_renew && entry.last_attempt => Duration::ZERO,
            Some(entry) if entry.auto_renew && !group.ordered => {
                asked.max(Duration::from_millis(group.backoff_ms(entry.attempt)))
            }
            _ => asked,
        }
    }

    /// A client went away: what the server would renew for it becomes visible after one second.
    ///
    /// # Errors
    /// As of any proposal; then its deliveries come again after their invisible time.
    pub async fn client_gone(&self, client_id: &str, deadline: Instant) -> Result<(), BrokerError> {
        let term = self.leading()?;
        if !self.view.shared().deliveries.lock().has_auto_renewed(client_id) {
            return Ok(());
        }
        let gone = ClientGoneCommand {
            client_id: client_id.to_owned(),
            invisible_ms: u64::try_from(GONE_INVISIBLE.as_millis()).unwrap_or(u64::MAX),
        };
        self.propose(term, vec![item(command::CLIENT_GONE, &gone)], deadline).await.map(drop)
    }

    /// As [`Self::named`]; "unknown" is said behind a read barrier only.
    pub(super) async fn found(
        &self,
        subscription: Subscription<'_>,
        deadline: Instant,
    ) -> Result<(Arc<Topic>, Arc<SubscriptionGroup>), BrokerError> {
        match self.named(subscription) {
            Err(BrokerError::UnknownTopic { .. } | BrokerError::UnknownGroup { .. }) => {
                self.caught_up(deadline).await?;
                self.named(subscription)
            }
            named => named,
        }
    }

    pub(super) fn named(
        &self,
        subscription: Subscription<'_>,
    ) -> Result<(Arc<Topic>, Arc<SubscriptionGroup>), BrokerError> {
        let Subscription { namespace, group_namespace, group, topic } = subscription;
        let found = self.view.topic(namespace, topic);
        let topic = found.ok_or_else(|| BrokerError::UnknownTopic { topic: topic.to_owned() })?;
        let found = self.view.group(group_namespace, group);
        let group = found.ok_or_else(|| BrokerError::UnknownGroup { group: group.to_owned() })?;
        Ok((topic, group))
    }

    pub(super) async fn propose(
        &self,
        term: Term,
        items: Vec<EncodedItem>,
        deadline: Instant,
    ) -> Result<Vec<ItemResult>, BrokerError> {
        let proposed = self.raft.propose(term, items, deadline).await?;
        let decoded = proposed.results.iter().map(|bytes| ItemResult::decode(bytes.clone()));
        decoded
            .collect::<Result<_, _>>()
            .map_err(|error| BrokerError::Internal { detail: format!("result of apply: {error}") })
    }
}

pub(super) fn item(kind: u8, command: &impl Message) -> EncodedItem {
    EncodedItem::new(kind, 0, command::VERSION, &[&command.encode_to_vec()])
}

pub(super) fn queue_of(handle: &ReceiptHandle) -> QueueId {
    QueueId::new(handle.topic_id, handle.incarnation, handle.queue)
}

pub(super) fn queue_ref(queue: QueueId) -> QueueRef {
    let QueueId { topic_id, incarnation, queue } = queue;
    QueueRef { topic_id, incarnation, queue }
}

fn ack_item(group_id: u32, (life, queue): AckKey, positions: &[(usize, AckPosition)]) -> EncodedItem {
    let command = AckCommand {
        group_id,
        group_incarnation: life,
        queue: Some(queue_ref(queue)),
        positions: positions.iter().map(|(_, position)| *position).collect(),
    };
    item(command::ACK, &command)
}

/// What became of the position `place` of an `ack` item.
fn ack_outcome(result: &ItemResult, place: usize) -> Result<(), BrokerError> {
    if let Some(error) = handle_error(result) {
        return Err(error);
    }
    match result.ack.as_ref().and_then(|ack| ack.codes.get(place)) {
        Some(&code) if code == Code::Ok as u32 => Ok(()),
        Some(_) => Err(BrokerError::InvalidHandle { reason: HANDLE_EXPIRED }),
        None => Err(BrokerError::Internal { detail: "an ack without an answer".to_owned() }),
    }
}

/// The error of an item about a handle. A topic or group of an earlier life makes the handle invalid.
fn handle_error(result: &ItemResult) -> Option<BrokerError> {
    match result.code() {
        Code::UnknownTopic | Code::UnknownGroup => {
            Some(BrokerError::InvalidHandle { reason: "its topic or subscription group was deleted" })
        }
        _ => BrokerError::from_result(result, ""),
    }
}
