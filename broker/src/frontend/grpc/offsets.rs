//! UpdateOffset, GetOffset and QueryOffset: positions for clients that pull.

use std::sync::Arc;

use mq_protocol::convert::timestamp_ms;
use mq_protocol::names::Field;
use mq_protocol::v2;
use tonic::Response;

use super::context::CallContext;
use super::{Leader, MessagingApi, Target};
use crate::api::status;
use crate::group::consume::{QueueName, SearchBy, Subscription};
use crate::model::BrokerError;
use crate::group::{BrokerGroup, Lookup};
use crate::group::produce::admit;
use crate::model::{Error, InvalidRequest};
use crate::state::Topic;

/// A queue that a request names.
#[derive(Clone, Copy)]
pub(super) struct NamedQueue<'a> {
    pub topic: &'a v2::Resource,
    pub queue: u32,
    pub broker: Option<&'a str>,
}

/// A queue must be named: its topic, its number, and, if the topic is in several, its broker group.
pub(super) fn named_queue(queue: Option<&v2::MessageQueue>) -> Result<NamedQueue<'_>, InvalidRequest> {
    let topic = admit::present(queue.and_then(|queue| queue.topic.as_ref()), Field::Topic)?;
    admit::topic_name(topic)?;
    let id = queue.map_or(0, |queue| queue.id);
    let number =
        u32::try_from(id).map_err(|_| InvalidRequest::BadRequest(format!("queue {id}: one queue must be named")))?;
    let broker = queue.and_then(|queue| queue.broker.as_ref()).map(|broker| broker.name.as_str());
    Ok(NamedQueue { topic, queue: number, broker: broker.filter(|name| !name.is_empty()) })
}

fn named_group(group: Option<&v2::Resource>) -> Result<&v2::Resource, InvalidRequest> {
    let group = admit::present(group, Field::Group)?;
    admit::group_name(group)?;
    Ok(group)
}

fn subscription<'a>(group: &'a v2::Resource, topic: &'a v2::Resource) -> Subscription<'a> {
    Subscription {
        namespace: &topic.resource_namespace,
        group_namespace: &group.resource_namespace,
        group: &group.name,
        topic: &topic.name,
    }
}

/// The position as the protocol has it.
fn wire(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}

impl MessagingApi {
    pub(super) async fn update_offset_call(
        &self,
        call: CallContext,
        request: v2::UpdateOffsetRequest,
    ) -> Result<Response<v2::UpdateOffsetResponse>, Error> {
        let queue = named_queue(request.message_queue.as_ref())?;
        let group = named_group(request.group.as_ref())?;
        admit::topic_to_consume(queue.topic, group)?;
        let offset = u64::try_from(request.offset).map_err(|_| negative(request.offset))?;
        let target = self.target_of_topic(queue.topic, queue.broker, call.answer_by()).await?;
        let (target_ref, call_ref) = (&target, &call);
        let local = |term| async move {
            let names = subscription(group, queue.topic);
            self.require(target_ref, call_ref, (queue.topic, group), term).await?;
            let consumer = &here(target_ref)?.open()?.consumer;
            consumer.commit_offset(names, queue.queue, offset, self.commit_by(call_ref)).await?;
            Ok(v2::UpdateOffsetResponse { status: Some(status::ok()) })
        };
        let remote = |mut leader: Leader, request| async move { leader.update_offset(request).await };
        Ok(self.at_leader(call_ref, (target_ref, &request), local, remote).await)
    }

    pub(super) async fn get_offset_call(
        &self,
        call: CallContext,
        request: v2::GetOffsetRequest,
    ) -> Result<Response<v2::GetOffsetResponse>, Error> {
        let queue = named_queue(request.message_queue.as_ref())?;
        let group = named_group(request.group.as_ref())?;
        admit::topic_to_consume(queue.topic, group)?;
        let target = self.target_of_topic(queue.topic, queue.broker, call.answer_by()).await?;
        let (target_ref, call_ref) = (&target, &call);
        let local = |term| async move {
            self.require(target_ref, call_ref, (queue.topic, group), term).await?;
            // A leader that was deposed would show an older one.
            here(target_ref)?.barrier(self.commit_by(call_ref)).await?;
            let consumer = &here(target_ref)?.open()?.consumer;
            let offset = consumer.committed(subscription(group, queue.topic), queue.queue)?;
            let Some(offset) = offset else { return Ok(offset_not_found()) };
            Ok(v2::GetOffsetResponse { status: Some(status::ok()), offset: wire(offset) })
        };
        let remote = |mut leader: Leader, request| async move { leader.get_offset(request).await };
        Ok(self.at_leader(call_ref, (target_ref, &request), local, remote).await)
    }

    pub(super) async fn query_offset_call(
        &self,
        call: CallContext,
        request: v2::QueryOffsetRequest,
    ) -> Result<Response<v2::QueryOffsetResponse>, Error> {
        let queue = named_queue(request.message_queue.as_ref())?;
        let by = search_by(&request)?;
        let target = self.target_of_topic(queue.topic, queue.broker, call.answer_by()).await?;
        let (target_ref, call_ref) = (&target, &call);
        let local = |_| async move {
            let deadline = self.commit_by(call_ref);
            here(target_ref)?.barrier(deadline).await?;
            let consumer = &here(target_ref)?.open()?.consumer;
            let name = QueueName {
                namespace: &queue.topic.resource_namespace,
                topic: &queue.topic.name,
                queue: queue.queue,
            };
            let found = tokio::time::timeout_at(call_ref.answer_by().into(), consumer.search(name, by)).await;
            let offset = found.map_err(|_| slow_search())??;
            Ok(v2::QueryOffsetResponse { status: Some(status::ok()), offset: wire(offset) })
        };
        let remote = |mut leader: Leader, request| async move { leader.query_offset(request).await };
        Ok(self.at_leader(call_ref, (target_ref, &request), local, remote).await)
    }

    /// Topic and group are there, made now where that is allowed.
    pub(super) async fn require<'a>(
        &self,
        target: &Target,
        call: &CallContext,
        (topic, group): (&'a v2::Resource, &'a v2::Resource),
        term: mq_store::Term,
    ) -> Result<Arc<Topic>, Error> {
        let (broker, deadline) = (here(target)?, self.commit_by(call));
        let of = |named: &'a v2::Resource, create| Lookup {
            namespace: &named.resource_namespace,
            name: &named.name,
            create,
            term,
            deadline,
        };
        let topic = broker.require_topic(of(topic, self.auto.topics)).await?;
        broker.require_subscription_group(of(group, self.auto.groups)).await?;
        Ok(topic)
    }
}

pub(super) fn here(target: &Target) -> Result<&Arc<BrokerGroup>, BrokerError> {
    target.group().ok_or(BrokerError::NotLeader { leader: None })
}

fn negative(offset: i64) -> InvalidRequest {
    InvalidRequest::BadRequest(format!("offset {offset}: it cannot be negative"))
}

fn slow_search() -> BrokerError {
    BrokerError::Busy { what: "searches that wait for files beyond their deadline", value: 1, limit: 0 }
}

fn offset_not_found() -> v2::GetOffsetResponse {
    let status = v2::Status {
        code: v2::Code::OffsetNotFound as i32,
        message: "the group has no offset in this queue yet".into(),
    };
    v2::GetOffsetResponse { status: Some(status), offset: 0 }
}

fn search_by(request: &v2::QueryOffsetRequest) -> Result<SearchBy, InvalidRequest> {
    match v2::QueryOffsetPolicy::try_from(request.query_offset_policy) {
        Ok(v2::QueryOffsetPolicy::Beginning) => Ok(SearchBy::First),
        Ok(v2::QueryOffsetPolicy::End) => Ok(SearchBy::End),
        Ok(v2::QueryOffsetPolicy::Timestamp) => {
            let time = request.timestamp.as_ref();
            let time =
                time.ok_or_else(|| InvalidRequest::BadRequest("policy TIMESTAMP without a timestamp".into()))?;
            let ms =
                timestamp_ms(time).ok_or_else(|| InvalidRequest::BadRequest("the timestamp is not valid".into()))?;
            // Before 1970 nothing was stored.
            Ok(SearchBy::Time(u64::try_from(ms).unwrap_or(0)))
        }
        Err(_) => {
            let text = format!("offset policy {} is not known", request.query_offset_policy);
            Err(InvalidRequest::BadRequest(text))
        }
    }
}
