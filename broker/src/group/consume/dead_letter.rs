//! Makes dead letters: a pointer to the record in `%DLQ%group`, for deliveries without an attempt left, for those that
//! their client gives up, and for those that no receive wants any more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{ItemResult, TopicCommand, item_result::Code, topic_command::Action};
use mq_protocol::command;
use mq_protocol::message::place::Source;
use mq_protocol::message::properties::{self, PropertiesBuilder, VALUE_END, name};
use mq_protocol::message::{Place as Pointer, Record};
use mq_protocol::token::ReceiptHandle;
use mq_store::item::EncodedItem;
use mq_store::{QueueOffset, StoreError, Term, Unit};

use super::ack::item;
use super::read::{self, Stored};
use super::{Consumer, Subscription};
use crate::model::{BrokerError, HANDLE_EXPIRED};
use crate::state::dead_letters::{DeadLetter, DeadLetterReason, dead_letter_topic};
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::{READ, StateView, SubscriptionGroup, Topic, WRITE};

/// A dead letter, and the number of its deliveries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Burial {
    pub letter: DeadLetter,
    pub attempts: u32,
}

impl Consumer {
    /// A client gives a delivery up: the message goes to `%DLQ%group`. Asked for again it is OK and changes nothing.
    ///
    /// # Errors
    /// Nothing was changed, or, with `Unknown`, perhaps.
    pub async fn forward_to_dead_letter_queue(
        &self,
        subscription: Subscription<'_>,
        handle: &str,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let term = self.leading()?;
        let (topic, group) = self.found(subscription, deadline).await?;
        let handle = self.handle(handle, group.id, topic.id)?;
        let key = ProgressKey {
            group: GroupRef { id: handle.group_id, incarnation: handle.group_incarnation },
            queue: mq_store::QueueId::new(handle.topic_id, handle.incarnation, handle.queue),
        };
        let over = || BrokerError::InvalidHandle { reason: HANDLE_EXPIRED };
        let attempts = match self.held(key, &handle) {
            Held::Unknown => {
                // A leader that was deposed may not have heard of the delivery.
                self.caught_up(deadline).await?;
                match self.held(key, &handle) {
                    Held::Unknown => return Err(over()),
                    Held::Settled => return Ok(()),
                    Held::Attempt(attempts) => attempts,
                }
            }
            Held::Settled => return Ok(()),
            Held::Attempt(attempts) => attempts,
        };
        let letter = DeadLetter {
            key,
            queue_offset: handle.position,
            deliver_index: handle.deliver_index,
            reason: DeadLetterReason::ClientRequest,
        };
        let results =
            self.make_dead_letters(term, &group, vec![Burial { letter, attempts }], deadline).await?;
        // Nothing was proposed: the record is gone, and with it the delivery.
        let Some(result) = results.first() else { return Ok(()) };
        match result.code() {
            Code::Ok | Code::SourceGone => Ok(()),
            Code::HandleExpired => Err(over()),
            _ => BrokerError::from_result(result, subscription.topic).map_or(Ok(()), Err),
        }
    }

    fn held(&self, key: ProgressKey, handle: &ReceiptHandle) -> Held {
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let Some(progress) = deliveries.progress(&key) else { return Held::Unknown };
        match progress.in_flight.get(&handle.position) {
            Some(entry) if entry.deliver_index == handle.deliver_index => Held::Attempt(entry.attempt),
            None if handle.position < progress.cursor => Held::Settled,
            _ => Held::Unknown,
        }
    }

    /// Makes dead letters of what ended without success and has no attempt left.
    pub(super) async fn bury_the_dead(
        &self,
        term: Term,
        most: usize,
        deadline: Instant,
    ) -> Result<usize, BrokerError> {
        let dead = self.view.shared().deliveries.lock().exhausted(self.raft.lease_now(), most);
        let burials = dead.into_iter().map(|(key, position, entry)| {
            let letter = DeadLetter {
                key,
                queue_offset: position,
                deliver_index: entry.deliver_index,
                reason: DeadLetterReason::AttemptsExhausted,
            };
            Burial { letter, attempts: entry.attempt }
        });
        self.bury_all(term, burials.collect(), deadline).await
    }

    /// Makes dead letters of what no receive wants any more.
    pub(super) async fn bury_the_unwanted(&self, term: Term, deadline: Instant) -> Result<(), BrokerError> {
        let burials = self.picker.unwanted.take(&self.view.shared().deliveries, self.raft.lease_now());
        if burials.is_empty() {
            return Ok(());
        }
        tracing::warn!(
            group = self.name,
            deliveries = burials.len(),
            "deliveries without success that no consumer of their groups asks for any more become dead letters"
        );
        self.bury_all(term, burials, deadline).await.map(drop)
    }

    async fn bury_all(
        &self,
        term: Term,
        burials: Vec<Burial>,
        deadline: Instant,
    ) -> Result<usize, BrokerError> {
        let count = burials.len();
        let mut by_group: BTreeMap<GroupRef, Vec<Burial>> = BTreeMap::new();
        for burial in burials {
            by_group.entry(burial.letter.key.group).or_default().push(burial);
        }
        for (life, burials) in by_group {
            let group = self.view.group_by_id(life.id);
            let Some(group) = group.filter(|group| group.incarnation == life.incarnation) else { continue };
            self.make_dead_letters(term, &group, burials, deadline).await?;
        }
        Ok(count)
    }

    /// One result per proposed pointer; fewer than burials where the log was given up.
    async fn make_dead_letters(
        &self,
        term: Term,
        group: &SubscriptionGroup,
        burials: Vec<Burial>,
        deadline: Instant,
    ) -> Result<Vec<ItemResult>, BrokerError> {
        let topic = self.dead_letter_topic(term, group, deadline).await?;
        let view = self.view.clone();
        let making = tokio::task::spawn_blocking(move || -> Result<Vec<EncodedItem>, BrokerError> {
            let items = burials.iter().map(|burial| pointer(&view, &topic, burial));
            items.filter_map(Result::transpose).collect()
        });
        let Ok(made) = tokio::time::timeout_at(deadline.into(), making).await else {
            return Err(super::slow_files());
        };
        let items = made??;
        if items.is_empty() {
            return Ok(Vec::new());
        }
        self.propose(term, items, deadline).await
    }

    /// The group's dead letter topic, made now if it is not there.
    async fn dead_letter_topic(
        &self,
        term: Term,
        group: &SubscriptionGroup,
        deadline: Instant,
    ) -> Result<Arc<Topic>, BrokerError> {
        let name = dead_letter_topic(group);
        if let Some(topic) = self.view.topic(&group.namespace, &name) {
            return Ok(topic);
        }
        let create = TopicCommand {
            action: Action::Create as i32,
            namespace: group.namespace.clone(),
            name: name.clone(),
            queues: Some(1),
            permission: Some(READ | WRITE),
            ..TopicCommand::default()
        };
        let results = self.propose(term, vec![item(command::TOPIC, &create)], deadline).await?;
        let result = results.first().cloned().unwrap_or_default();
        if result.code() != Code::Exists
            && let Some(error) = BrokerError::from_result(&result, &name)
        {
            return Err(error);
        }
        let topic = self.view.topic(&group.namespace, &name);
        topic.ok_or(BrokerError::UnknownTopic { topic: name })
    }
}

/// What a handle still holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// Its delivery, the so-and-so-manieth of its message.
    Attempt(u32),
    /// Nothing: the message was acked, or is a dead letter already.
    Settled,
    /// Nothing that is known here.
    Unknown,
}

/// The pointer of a dead letter; `None` = the log was given up there. Waits for files.
fn pointer(view: &StateView, topic: &Topic, burial: &Burial) -> Result<Option<EncodedItem>, BrokerError> {
    let Burial { letter, attempts } = burial;
    let shared = view.shared();
    let unit = match shared.queues.read(letter.key.queue, QueueOffset(letter.queue_offset), 1) {
        Err(StoreError::BelowMinimum { .. }) => None,
        units => units?.pop(),
    };
    let Some(unit) = unit else { return Ok(None) };
    let Some(stored) = read::read_one(&shared.records, unit.offset)? else { return Ok(None) };
    let origin = view.topic_by_id(letter.key.queue.topic_id);
    let overlay = overlay(&stored, origin.as_ref().map_or("", |origin| &origin.name))?;
    encoded(topic, burial, &unit, &stored, &overlay, attempts.saturating_add(stored.attempts_before))
        .map(Some)
}

fn encoded(
    topic: &Topic,
    burial: &Burial,
    unit: &Unit,
    stored: &Stored,
    overlay: &[u8],
    attempts: u32,
) -> Result<EncodedItem, BrokerError> {
    let source_key = burial.letter.encode();
    let pointer = Pointer {
        topic_id: topic.id,
        incarnation: topic.incarnation,
        queue: 0,
        target_size: unit.size,
        target_offset: stored.target.0,
        tag_hash: unit.tag_hash,
        source: Source::DeadLetter,
        source_key: &source_key,
        attempt: attempts,
        overlay,
    };
    let body = pointer.encode().map_err(|error| internal(&error))?;
    Ok(EncodedItem::new(command::PLACE, 0, command::VERSION, &[&body]))
}

/// What is laid over the record: what lay there, and where it comes from; a dead letter that dies again keeps its origin.
fn overlay(stored: &Stored, topic: &str) -> Result<Vec<u8>, BrokerError> {
    let mut overlay = stored.overlay.to_vec();
    if properties::find(&overlay, name::DLQ_ORIGIN_TOPIC).is_some() {
        return Ok(overlay);
    }
    if overlay.last().is_some_and(|last| *last != VALUE_END) {
        overlay.push(VALUE_END);
    }
    let record = Record::parse(&stored.record).map_err(|error| internal(&error))?;
    let message_id = properties::find(record.properties, name::UNIQ_KEY).unwrap_or("");
    let mut origin = PropertiesBuilder::new();
    for (key, value) in [(name::DLQ_ORIGIN_TOPIC, topic), (name::DLQ_ORIGIN_MESSAGE_ID, message_id)] {
        origin.push(key, value).map_err(|error| internal(&error))?;
    }
    overlay.extend_from_slice(&origin.finish());
    Ok(overlay)
}

fn internal(error: &dyn std::fmt::Display) -> BrokerError {
    BrokerError::Internal { detail: format!("dead letter: {error}") }
}
