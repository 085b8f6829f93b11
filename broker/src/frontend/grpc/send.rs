//! SendMessage. The request is checked here, stored by the leader of a broker group that has the topic.
//!
//! What always holds: all tries of a send go to the same broker group, for only that one knows a repeat (`docs/adr/0064`).

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use mq_protocol::cluster::MessageResult;
use mq_protocol::convert::content_type;
use mq_protocol::token::{RecallHandle, TransactionId};
use mq_protocol::{headers, placement, v2};
use mq_store::Term;
use tonic::Response;
use tonic::metadata::MetadataValue;

use super::context::CallContext;
use super::{Leader, MessagingApi};
use crate::api::status;
use crate::model::BrokerError;
use crate::cluster::forward::{Answer, respond};
use crate::group::{BrokerGroup, Lookup};
use crate::group::produce::{Produce, admit};
use crate::model::{Error, InvalidRequest};
use crate::state::WRITE;

impl MessagingApi {
    pub(super) async fn send_message_call(
        &self,
        call: CallContext,
        request: v2::SendMessageRequest,
    ) -> Result<Response<v2::SendMessageResponse>, Error> {
        // What is stored already is found by its numbers (P14) or its send key (P15), which the body is part of.
        let mut call = CallContext { idempotent: true, ..call };
        let topic = admit::request(&request, &self.limits)?;
        if call.broker_group.is_none() {
            match self.broker_groups_of(&call, topic).await {
                Ok(groups) => call.broker_group = choose(groups, &call, &request)?,
                Err(status) => return Ok(respond(&call, None, Ok(Answer::refused(status)))),
            }
        }
        let target = self.target_of_topic(topic, call.broker_group.as_deref(), call.answer_by()).await?;
        let (request, call_ref) = (&request, &call);
        // Set once: what sets it is the last answer.
        let reason = &OnceLock::new();
        let local = |term| self.store(target.group(), call_ref, (request, reason), topic, term);
        let remote = |mut leader: Leader, request| async move { leader.send_message(request).await };
        let mut response = self.at_leader(&call, (&target, request), local, remote).await;
        if let Some(reason) = reason.get() {
            response.metadata_mut().insert(headers::REASON, MetadataValue::from_static(reason));
        }
        Ok(response)
    }

    /// The broker groups that have a topic, each with whether it takes messages; asked for if none is known here.
    async fn broker_groups_of(
        &self,
        call: &CallContext,
        topic: &v2::Resource,
    ) -> Result<BTreeMap<String, bool>, v2::Status> {
        if tokio::time::timeout_at(call.answer_by().into(), self.routes.asked_once()).await.is_err() {
            return Err(status::of(&BrokerError::NotLeader { leader: None }.into()));
        }
        let elsewhere =
            self.routes.cached(topic).into_iter().filter(|group| !group.leader_client_address.is_empty());
        let mut groups: BTreeMap<_, _> =
            elsewhere.map(|group| (group.broker_group, group.permission & WRITE != 0)).collect();
        // One that has stopped here keeps its share of the sends, by what it knew last until the routes show it.
        for group in
            self.groups.iter().filter(|group| !group.has_stopped() || !self.routes.shows(&group.name))
        {
            let known = group.topic(&topic.resource_namespace, &topic.name);
            groups.extend(known.map(|known| (group.name.clone(), known.writable())));
        }
        if !groups.is_empty() || call.stays_here() {
            return Ok(groups);
        }
        let asked = v2::QueryRouteRequest { topic: Some(topic.clone()), endpoints: None };
        let route = self.route_of(call, &asked, topic).await.into_inner();
        for queue in route.message_queues {
            let writable = matches!(queue.permission(), v2::Permission::Write | v2::Permission::ReadWrite);
            groups.extend(queue.broker.map(|broker| (broker.name, writable)));
        }
        if groups.is_empty() { Err(route.status.unwrap_or_default()) } else { Ok(groups) }
    }

    async fn store(
        &self,
        group: Option<&Arc<BrokerGroup>>,
        call: &CallContext,
        (request, reason): (&v2::SendMessageRequest, &OnceLock<&'static str>),
        topic: &v2::Resource,
        term: Term,
    ) -> Result<v2::SendMessageResponse, Error> {
        let group = group.ok_or(BrokerError::NotLeader { leader: None })?;
        let deadline = self.commit_by(call);
        let lookup = Lookup {
            namespace: &topic.resource_namespace,
            name: &topic.name,
            create: self.auto.topics,
            term,
            deadline,
        };
        let known = group.require_topic(lookup).await?;
        let produce = Produce {
            topic: known,
            messages: &request.messages,
            client_id: &call.client_id,
            producer: call.producer,
            born_host: call.peer,
            store_host: self.store_host,
            received_ms: self.clock.wall_ms(),
            term,
            deadline,
            delay_ms_max: self.limits.delay_ms_max,
            check_after_ms: self.limits.transaction_check_after_ms,
        };
        let results = group.produce(&produce).await?;
        let mut entries = Vec::with_capacity(results.len());
        let mut failed = Vec::new();
        for (message, result) in request.messages.iter().zip(results) {
            let message_id = message.system_properties.as_ref().map(|system| system.message_id.clone());
            let mut entry =
                v2::SendResultEntry { message_id: message_id.unwrap_or_default(), ..Default::default() };
            match result {
                Ok(stored) => {
                    entry.status = Some(status::ok());
                    // What is not shown yet has no offset.
                    entry.offset = i64::try_from(stored.queue_offset).unwrap_or(-1);
                    name_place(&mut entry, &group.name, message, &stored);
                    self.metrics.stored(&group.name, &produce.topic, message, stored.repeat);
                }
                Err(error) => {
                    let error = Error::from(error);
                    entry.status = Some(status::of(&error));
                    failed.push(error);
                }
            }
            entries.push(entry);
        }
        // A single failure goes back as an error, with the headers that belong to it.
        match failed.pop() {
            Some(error) if entries.len() == 1 => Err(error),
            last => {
                if let Some(common) = status::common_reason(failed.iter().chain(&last)) {
                    let _ = reason.set(common);
                }
                let status = Some(status::common(entries.iter().filter_map(|entry| entry.status.as_ref())));
                Ok(v2::SendMessageResponse { status, entries })
            }
        }
    }
}

/// The broker group of a send that names none, by its first message: the same on every node, whoever leads.
fn choose(
    groups: BTreeMap<String, bool>,
    call: &CallContext,
    request: &v2::SendMessageRequest,
) -> Result<Option<String>, InvalidRequest> {
    if groups.len() <= 1 {
        return Ok(groups.into_keys().next());
    }
    if call.producer.is_some() {
        let (count, header) = (groups.len(), headers::BROKER_GROUP);
        let text = format!("the topic is in {count} broker groups: a numbered send names one by {header}");
        return Err(InvalidRequest::BadRequest(text));
    }
    let first = request.messages.first().and_then(|message| message.system_properties.as_ref());
    let key = first.map_or("", |system| match system.message_group() {
        "" => &system.message_id,
        message_group => message_group,
    });
    let chosen = groups.into_iter().max_by_key(|(name, writable)| (*writable, placement::rank(name, key)));
    Ok(chosen.map(|(name, _)| name))
}

/// The names by which the sender takes a delayed message back, or ends a transaction. They are those of the first one's
/// place when the send is a repeat.
fn name_place(
    entry: &mut v2::SendResultEntry,
    broker_group: &str,
    message: &v2::Message,
    stored: &MessageResult,
) {
    let Some(at) = stored.item else { return };
    let broker_group = broker_group.to_owned();
    match content_type(message) {
        v2::MessageType::Delay => {
            entry.recall_handle = RecallHandle { broker_group, index: at.index, item: at.item }.encode();
        }
        v2::MessageType::Transaction => {
            entry.transaction_id = TransactionId { broker_group, index: at.index, item: at.item }.encode();
        }
        _ => {}
    }
}
