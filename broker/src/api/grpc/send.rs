//! SendMessage. The request is checked here, stored by the leader of a broker group that has the topic.

use std::sync::{Arc, OnceLock};

use mq_protocol::cluster::MessageResult;
use mq_protocol::convert::content_type;
use mq_protocol::token::{RecallHandle, TransactionId};
use mq_protocol::{headers, v2};
use mq_store::Term;
use tonic::Response;
use tonic::metadata::MetadataValue;

use super::context::CallContext;
use super::{Leader, MessagingApi};
use crate::api::status;
use crate::error::BrokerError;
use crate::group::{BrokerGroup, Lookup};
use crate::produce::{Produce, admit};
use crate::refusal::CallError;

impl MessagingApi {
    pub(super) async fn send_message_call(
        &self,
        call: CallContext,
        request: v2::SendMessageRequest,
    ) -> Result<Response<v2::SendMessageResponse>, CallError> {
        // What is stored already is found by its numbers (P14) or its send key (P15), which the body is part of.
        let call = CallContext { idempotent: true, ..call };
        let topic = admit::request(&request, &self.limits)?;
        let target = self.target_of_topic(topic, None, call.answer_by()).await?;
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

    async fn store(
        &self,
        group: Option<&Arc<BrokerGroup>>,
        call: &CallContext,
        (request, reason): (&v2::SendMessageRequest, &OnceLock<&'static str>),
        topic: &v2::Resource,
        term: Term,
    ) -> Result<v2::SendMessageResponse, CallError> {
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
                    let error = CallError::from(error);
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
