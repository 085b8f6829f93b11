//! Stores and recalls messages.
//!
//! Invariant: all attempts of a send go to the same broker group, because only that group can detect a duplicate.

use std::collections::BTreeMap;

use mq_protocol::cluster::{ItemRef, MessageResult};
use mq_protocol::message::properties::name;
use mq_protocol::token::{RecallHandle, TransactionId};
use mq_protocol::{headers, placement};
use mq_store::Term;

use super::routing::{lookup, remote_route};
use super::{BrokerService, ClusterView, serve, validate};
use crate::group::BrokerGroup;
use crate::group::produce::Produce;
use crate::model::{
    BrokerError, Forwarding, InvalidRequest, Message, MessageType, RecallRequest, RequestContext, Resource,
    Result, Route, RouteRequest, SendRequest, SendResult, content_type, property,
};
use crate::state::WRITE;

impl BrokerService {
    /// Stores messages of one topic and returns one result per message. A message with an `Ok` result is on the disks of
    /// a quorum. If the only message of a request fails, the request fails.
    pub async fn send(
        &self,
        cx: &RequestContext,
        mut request: SendRequest,
    ) -> Result<Vec<Result<SendResult>>> {
        serve::<SendRequest>(cx, async {
            validate::send(&request, &self.config.limits)?;
            if request.broker_group.is_none() {
                request.broker_group =
                    choose_broker_group(self.broker_groups(cx, &request.topic).await?, &request)?;
            }
            let target =
                self.cluster.topic_target(cx, &request.topic, request.broker_group.as_deref()).await?;
            self.cluster
                .on_leader(cx, &target, &request, |group, term| self.store(cx, &request, group, term))
                .await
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
            let message = ItemRef { index: handle.index, item: handle.item };
            let target = self.cluster.named_target(&handle.broker_group)?;
            let result = self.cluster.on_leader(cx, &target, &request, |group, term| async move {
                let deadline = self.commit_by(cx);
                let topic = group.require_topic(lookup(topic, false, term, deadline)).await?;
                Ok(group.recall(&topic, message, term, deadline).await?)
            });
            result.await
        })
        .await
    }

    /// Returns the broker groups that have the topic, each with whether the topic is writable there.
    async fn broker_groups(&self, cx: &RequestContext, topic: &Resource) -> Result<BTreeMap<String, bool>> {
        let ClusterView { groups, routes, .. } = &*self.cluster;
        if tokio::time::timeout_at(cx.respond_by().into(), routes.wait_for_first_refresh()).await.is_err() {
            return Err(BrokerError::NotLeader { leader: None }.into());
        }
        let writable = |route: Route| (route.broker_group, route.permission & WRITE != 0);
        let mut found: BTreeMap<_, _> =
            routes.cached(topic).into_iter().filter_map(remote_route).map(writable).collect();
        // A group that has stopped here keeps its share of the sends, by its last state until the route cache has it.
        for group in groups.iter().filter(|group| !group.has_stopped() || !routes.has_routes_for(&group.name))
        {
            let known = group.topic(&topic.namespace, &topic.name);
            found.extend(known.map(|known| (group.name.clone(), known.writable())));
        }
        if found.is_empty() && cx.forwarding == Forwarding::Allowed {
            let routes = self.find_routes(cx, &RouteRequest { topic: topic.clone() }).await?;
            found.extend(routes.into_iter().map(writable));
        }
        Ok(found)
    }

    async fn store(
        &self,
        cx: &RequestContext,
        request: &SendRequest,
        group: &BrokerGroup,
        term: Term,
    ) -> Result<Vec<Result<SendResult>>> {
        let deadline = self.commit_by(cx);
        let topic = lookup(&request.topic, self.config.auto_create_topics, term, deadline);
        let produce = Produce {
            topic: group.require_topic(topic).await?,
            messages: &request.messages,
            client_id: &cx.client.id,
            producer: request.sequence,
            born_host: cx.client.address,
            store_host: self.store_host,
            received_ms: self.clock.wall_ms(),
            term,
            deadline,
            delay_ms_max: self.config.limits.delay_ms_max,
            check_after_ms: self.config.limits.transaction_check_after_ms,
        };
        let results = group.produce(&produce).await?;
        if let [Err(error)] = &results[..] {
            return Err(error.clone().into());
        }
        let results = request.messages.iter().zip(results).map(|(message, result)| {
            let stored = result?;
            self.metrics.stored(&group.name, &produce.topic, message, stored.repeat);
            Ok(send_result(&group.name, message, &stored))
        });
        Ok(results.collect())
    }
}

/// Chooses the broker group by the first message, so that every node makes the same choice.
fn choose_broker_group(
    groups: BTreeMap<String, bool>,
    request: &SendRequest,
) -> Result<Option<String>, InvalidRequest> {
    if groups.len() <= 1 {
        return Ok(groups.into_keys().next());
    }
    if request.sequence.is_some() {
        let (count, header) = (groups.len(), headers::BROKER_GROUP);
        let text =
            format!("the topic is in {count} broker groups: an idempotent send must name one in {header}");
        return Err(InvalidRequest::BadRequest(text));
    }
    let key = |first| property(first, name::SHARDING_KEY).or_else(|| property(first, name::UNIQ_KEY));
    let key = request.messages.first().and_then(key).unwrap_or("");
    let chosen = groups.into_iter().max_by_key(|(name, writable)| (*writable, placement::rank(name, key)));
    Ok(chosen.map(|(name, _)| name))
}

/// Builds the result of a stored message. A duplicate gets the handles of the original.
fn send_result(broker_group: &str, message: &Message, stored: &MessageResult) -> SendResult {
    let queue_offset = Some(stored.queue_offset).filter(|offset| *offset != u64::MAX);
    let mut result = SendResult { queue_offset, ..SendResult::default() };
    let Some(ItemRef { index, item }) = stored.item else { return result };
    let broker_group = broker_group.to_owned();
    match content_type(message) {
        MessageType::Delay => result.recall_handle = RecallHandle { broker_group, index, item }.encode(),
        MessageType::Transaction => {
            result.transaction_id = TransactionId { broker_group, index, item }.encode()
        }
        _ => {}
    }
    result
}
