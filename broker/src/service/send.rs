//! Stores and recalls messages.
//!
//! Only the broker group that stored a message can detect a duplicate, so every node makes the same choice for all
//! attempts of a send. A send without a message group goes elsewhere only if that group is down or its copy of the
//! topic is read-only or deleted. See ADR 0009.
//!
//! Rare paths are boxed, because every send moves and allocates a future as large as its largest path.

use std::collections::BTreeMap;
use std::time::Instant;

use futures::future::join_all;
use mq_auth::Actions;
use mq_protocol::cluster::{ItemRef, MessageResult};
use mq_protocol::internal::owner_of;
use mq_protocol::message::properties::name;
use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::placement::rank;
use mq_protocol::token::{RecallHandle, TransactionId};
use mq_protocol::{feature_level, headers, topic_type};
use mq_store::{LogOffset, Term};

use super::placement::{self, message_group};
use super::routing::{Target, lookup};
use super::{BrokerService, serve, validate};
use crate::group::BrokerGroup;
use crate::group::produce::Produce;
use crate::model::{
    BrokerError, Error, ErrorCode, Forwarding, InvalidRequest, Message, MessageType, RecallRequest,
    RequestContext, Resource, Result, Route, RouteRequest, SendRequest, SendResult, content_type, is_derived,
    property, resource,
};
use crate::state::WRITE;
use crate::state::epochs::Epochs;

/// The result of a request and of each of its messages.
type Sent = Result<Vec<Result<SendResult>>>;

impl BrokerService {
    /// Stores messages of one topic and returns one result per message. A message with an `Ok` result is on the disks of
    /// a quorum. If the only message of a request fails, the request fails.
    pub async fn send(
        &self,
        cx: &RequestContext,
        mut request: SendRequest,
    ) -> Result<Vec<Result<SendResult>>> {
        serve::<SendRequest>(cx, async {
            validate::send(&request)?;
            if request.broker_group.is_some() {
                return self.send_to(cx, &request).await;
            }
            let copies = self.find_copies(cx, &request.topic).await?;
            if request.sequence.is_some() {
                request.broker_group = only_broker_group(copies)?;
                return self.send_to(cx, &request).await;
            }
            match split_by_owner(&copies, &request.messages) {
                Some(parts) => Ok(Box::pin(self.send_parts(cx, &request, &copies, parts)).await),
                None => self.choose_and_send(cx, request, &copies).await,
            }
        })
        .await
    }

    /// Cancels a delayed message and returns its message id. After success the message is never delivered.
    pub async fn recall(&self, cx: &RequestContext, request: RecallRequest) -> Result<String> {
        serve::<RecallRequest>(cx, async {
            let topic = &request.topic;
            validate::topic(topic)?;
            let invalid = |_| InvalidRequest::BadRequest("the recall handle is not valid".to_owned());
            let handle = RecallHandle::decode(&request.recall_handle).map_err(invalid)?;
            let RecallHandle { index, item, .. } = handle;
            let target = self.cluster.named_target(&handle.broker_group)?;
            let result = self.cluster.on_leader(cx, &target, &request, |group, term| async move {
                let deadline = self.commit_by(cx);
                let topic = group.require_topic(lookup(topic, false, term, deadline)).await?;
                let index = group.open()?.view.epochs().index(index).ok_or(BrokerError::SourceGone)?;
                Ok(group.recall(&topic, ItemRef { index, item }, term, deadline).await?)
            });
            result.await
        })
        .await
    }

    async fn find_copies(&self, cx: &RequestContext, topic: &Resource) -> Result<Vec<Route>> {
        let first_refresh = self.cluster.routes.wait_for_first_refresh();
        if tokio::time::timeout_at(cx.respond_by().into(), first_refresh).await.is_err() {
            return Err(BrokerError::NotLeader { leader: None }.into());
        }
        let copies = self.cluster.copies(topic);
        if copies.is_empty() && cx.forwarding == Forwarding::Allowed {
            return Box::pin(self.find_routes(cx, &RouteRequest { topic: topic.clone() })).await;
        }
        Ok(copies)
    }

    /// Sends each part, a list of positions in the batch, on its own.
    async fn send_parts(
        &self,
        cx: &RequestContext,
        request: &SendRequest,
        copies: &[Route],
        parts: Vec<Vec<usize>>,
    ) -> Vec<Result<SendResult>> {
        let send = |part: Vec<usize>| async move {
            let messages = part.iter().map(|index| request.messages[*index].clone()).collect();
            let request = SendRequest { topic: request.topic.clone(), messages, ..SendRequest::default() };
            let sent = self.choose_and_send(cx, request, copies).await;
            let results = sent.unwrap_or_else(|error| vec![Err(error); part.len()]);
            part.into_iter().zip(results)
        };
        let results: BTreeMap<_, _> =
            join_all(parts.into_iter().map(send)).await.into_iter().flatten().collect();
        results.into_values().collect()
    }

    /// Chooses a broker group and sends to it. If nothing was stored and the choice has changed, tries the new one.
    async fn choose_and_send(&self, cx: &RequestContext, mut request: SendRequest, copies: &[Route]) -> Sent {
        let give_up = cx.respond_by();
        let (mut tried, mut closed) = (Vec::new(), Vec::new());
        request.broker_group = self.choose(copies, &request, &closed);
        loop {
            let sent = self.send_to(cx, &request).await;
            let (Some(error), Some(group)) = (rejection(&sent), request.broker_group.take()) else {
                return sent;
            };
            if is_closed(error) {
                closed.push(group.clone());
            } else if error.code != ErrorCode::HaNotAvailable {
                return sent;
            }
            tried.push(group);
            let mut copies = self.cluster.copies(&request.topic);
            if copies.iter().any(|copy| writable(copy) && !closed.contains(&copy.broker_group)) {
                // The routes may be out of date. Local state catches up by itself.
                if is_closed(error) {
                    self.cluster.routes.refresh_soon();
                }
            } else {
                // The topic may have been added to another broker group since the last refresh.
                Box::pin(self.cluster.sync_copies(&request.topic, give_up)).await;
                copies = self.cluster.copies(&request.topic);
            }
            request.broker_group =
                self.choose(&copies, &request, &closed).filter(|next| !tried.contains(next));
            if request.broker_group.is_none() || Instant::now() >= give_up {
                return sent;
            }
        }
    }

    /// Returns the owner of the request's message group, or else the best copy outside `closed` for its first message.
    fn choose(&self, copies: &[Route], request: &SendRequest, closed: &[String]) -> Option<String> {
        if let Some(key) = request.messages.iter().find_map(message_group) {
            return placement::owner(copies, key).map(str::to_owned);
        }
        if let [only] = copies {
            return Some(only.broker_group.clone());
        }
        let id = request.messages.first().and_then(|first| property(first, name::UNIQ_KEY)).unwrap_or("");
        let open = copies.iter().filter(|copy| !closed.contains(&copy.broker_group));
        let best = open.max_by_key(|copy| {
            let group = &copy.broker_group;
            (writable(copy), !self.cluster.availability.is_down(group), rank(group, id))
        });
        best.map(|copy| copy.broker_group.clone())
    }

    /// Sends to the broker group that the request names.
    async fn send_to(&self, cx: &RequestContext, request: &SendRequest) -> Sent {
        let (topic, name) = (&request.topic, request.broker_group.as_deref());
        let target = self.cluster.topic_target(cx, topic, name).await?;
        // A leader of an earlier release would not check this.
        if let (Target::Local(group), true) = (&target, validate::is_remoting(request)) {
            require_support(group, request)?;
        }
        let store = |group, term| self.store(cx, request, group, term);
        let sent = self.cluster.on_leader(cx, &target, request, store).await;
        // While other copies take messages, this one is being created or drained, and its message groups wait.
        if let (Some(error), Some(name)) = (rejection(&sent), name)
            && is_closed(error)
            && has_message_group(request)
            && self.cluster.copies(topic).iter().any(|copy| writable(copy) && copy.broker_group != name)
        {
            let text =
                format!("{error} in broker group {name:?}, and a message group cannot go to another one");
            return Err(placement::retry_later(text));
        }
        sent
    }

    async fn store(
        &self,
        cx: &RequestContext,
        request: &SendRequest,
        group: &BrokerGroup,
        term: Term,
    ) -> Sent {
        let (name, settings) = (&request.topic, group.settings());
        validate::sizes(request, &settings.limits)?;
        group.require_body_support(request.messages.iter().map(|message| message.body.len()))?;
        let quotas = self.send_quotas(cx, group, name);
        if !quotas.is_empty() {
            Box::pin(self.throttle(cx, request, &quotas)).await?;
        }
        let deadline = self.commit_by(cx);
        let queues = match group.topic(&name.namespace, &name.name) {
            Some(_) => None,
            None => Box::pin(self.queues_to_create(cx, request, group, term, deadline)).await?,
        };
        let retention_s = match queues {
            Some(_) => Box::pin(self.inherited_retention(group, name, deadline)).await,
            None => None,
        };
        let topic = group
            .require_topic_with(
                lookup(name, queues.is_some(), term, deadline),
                queues.unwrap_or(0),
                retention_s,
            )
            .await?;
        self.cluster.check_message_groups(&group.name, &topic, request, term, deadline).await?;
        // As in RocketMQ, a remoting producer may follow its route until the next refresh, unless the topic is ordered.
        if !validate::is_remoting(request) || topic_type::takes_fifo(topic.message_type) {
            group.require_writable()?;
        } else if !is_derived(&topic.name) {
            group.require_recently_writable()?;
        }
        let epochs = group.open()?.view.epochs();
        let produce = Produce {
            topic,
            messages: &request.messages,
            client_id: &cx.client.id,
            producer: request.sequence,
            born_host: cx.client.address,
            store_host: self.store_host.get(),
            received_ms: self.clock.wall_ms(),
            term,
            deadline,
            delay_ms_max: settings.limits.delay_ms_max,
            check_after_ms: settings.limits.transaction_check_after_ms,
        };
        if validate::is_remoting(request) {
            require_support(group, request)?;
        }
        let results = group.produce_as(cx.user(), &produce).await?;
        if let [Err(error)] = &results[..] {
            return Err(error.clone().into());
        }
        let stored = request.messages.iter().zip(&results);
        let stored = stored.filter_map(|(message, result)| Some((message, result.as_ref().ok()?.repeat)));
        self.metrics.stored(&group.name, &produce.topic, stored);
        let results = request.messages.iter().zip(results);
        let results =
            results.map(|(message, result)| Ok(send_result(&group.name, &epochs, message, &result?)));
        Ok(results.collect())
    }

    /// Returns the number of queues with which a send creates its missing topic, or `None` if it must not.
    async fn queues_to_create(
        &self,
        cx: &RequestContext,
        request: &SendRequest,
        group: &BrokerGroup,
        term: Term,
        deadline: Instant,
    ) -> Result<Option<u32>> {
        let (name, settings) = (&request.topic, group.settings());
        let default_queues = settings.default_topic_queues;
        let remoting = request.messages.first().and_then(|first| first.remoting.as_ref());
        if remoting.is_some() {
            group.require_remoting()?;
        }
        if let Some(owner) = owner_of(&name.name) {
            let owner = resource("", owner);
            if validate::group(&owner).is_err() {
                return Ok(None);
            }
            if group.has_subscription_group(&owner, deadline).await? {
                return Ok(Some(1));
            }
            // A dead-letter topic has permissions of its own. Those of the retry topic are the group's.
            let retry_topic = format!("{RETRY_PREFIX}{}", owner.name);
            self.authorize_topic(cx, "SEND_MESSAGE", ("", retry_topic.as_str()), Actions::PUB)?;
            // The group's topics are unknown here, so one of them may be ordered.
            return match self.copy_or_create_group(group, &owner, true, term, deadline).await {
                Err(error) if error.code == ErrorCode::ConsumerGroupNotFound => Ok(None),
                result => result.map(|()| Some(1)),
            };
        }
        if remoting.is_some()
            && let Some(queues) = self.predefined_queues(group, name, deadline).await
        {
            return Ok(Some(queues));
        }
        let creates = self.creates_topics(group, deadline).await;
        if creates || has_message_group(request) {
            self.cluster.sync_copies(name, deadline).await;
        }
        let copies = self.cluster.copies(name);
        let queues = match remoting {
            // The producer spreads its first sends over all broker groups that create topics.
            Some(send) => send.create_queues.map(|queues| queues.min(default_queues)).filter(|_| {
                copies.iter().all(|copy| topic_type::accepted(copy.topic_type).eq([MessageType::Normal]))
            }),
            // If other broker groups have the topic, this copy was deleted or has yet to be created like theirs.
            None => copies.is_empty().then_some(default_queues),
        };
        Ok(queues.filter(|_| creates))
    }
}

/// Fails unless all members of the broker group can handle a remoting send.
fn require_support(group: &BrokerGroup, request: &SendRequest) -> Result<(), BrokerError> {
    if request.messages.len() > validate::MESSAGES_MAX {
        let feature = format!("a batch of more than {} messages", validate::MESSAGES_MAX);
        group.require_level(feature_level::RUNTIME_LIMITS, &feature)?;
    }
    group.require_remoting()
}

fn writable(copy: &Route) -> bool {
    copy.permission & WRITE != 0
}

fn has_message_group(request: &SendRequest) -> bool {
    request.messages.iter().any(|message| message_group(message).is_some())
}

/// Returns whether the error says that a copy of the topic is read-only or does not exist.
fn is_closed(error: &Error) -> bool {
    matches!(error.code, ErrorCode::Forbidden | ErrorCode::TopicNotFound)
}

/// Returns the error of a send of which certainly nothing was stored.
fn rejection(sent: &Sent) -> Option<&Error> {
    match sent {
        Err(error) => error.not_applied().then_some(error),
        Ok(results) if results.iter().all(|result| result.as_ref().is_err_and(Error::not_applied)) => {
            results.first()?.as_ref().err()
        }
        Ok(_) => None,
    }
}

/// Returns the broker group for an idempotent send that names none.
fn only_broker_group(mut copies: Vec<Route>) -> Result<Option<String>, InvalidRequest> {
    if copies.len() > 1 {
        let (count, header) = (copies.len(), headers::BROKER_GROUP);
        let text =
            format!("the topic is in {count} broker groups: an idempotent send must name one in {header}");
        return Err(InvalidRequest::BadRequest(text));
    }
    Ok(copies.pop().map(|copy| copy.broker_group))
}

/// Returns the positions of a batch's messages per broker group, if its message groups belong to several. Messages
/// without one go with the first message group.
fn split_by_owner(copies: &[Route], messages: &[Message]) -> Option<Vec<Vec<usize>>> {
    let first = messages.iter().find_map(message_group)?;
    if messages.iter().filter_map(message_group).all(|key| key == first) {
        return None;
    }
    let mut parts: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (index, message) in messages.iter().enumerate() {
        parts
            .entry(placement::owner(copies, message_group(message).unwrap_or(first)))
            .or_default()
            .push(index);
    }
    (parts.len() > 1).then(|| parts.into_values().collect())
}

/// Builds the result of a stored message. A duplicate gets the handles of the original.
fn send_result(broker_group: &str, epochs: &Epochs, message: &Message, stored: &MessageResult) -> SendResult {
    let queue_offset = Some(stored.queue_offset).filter(|offset| *offset != u64::MAX);
    let mut result = SendResult {
        queue_offset,
        physical_offset: epochs.public_offset(LogOffset(stored.item_offset)),
        queue_id: stored.queue,
        ..SendResult::default()
    };
    let Some(ItemRef { index, item }) = stored.item else { return result };
    let (broker_group, index) = (broker_group.to_owned(), epochs.public_index(index));
    match content_type(message) {
        MessageType::Transaction => {
            result.transaction_id = TransactionId { broker_group, index, item }.encode()
        }
        kind if kind == MessageType::Delay || queue_offset.is_none() => {
            result.recall_handle = RecallHandle { broker_group, index, item }.encode();
        }
        _ => {}
    }
    result
}
