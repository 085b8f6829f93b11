//! PullMessage. The stream is: status first, the messages, where to go on last.

use std::pin::Pin;
use std::time::Instant;

use futures::Stream;
use mq_protocol::names::Field;
use mq_protocol::v2;
use mq_protocol::v2::pull_message_response::Content;
use tonic::{Request, Response};

use super::context::{CallContext, Link};
use super::offsets::{NamedQueue, here, named_queue};
use super::receive::{BEYOND_POLL, filter, nothing_new};
use super::{Leader, MessagingApi, Target, drained};
use crate::api::status;
use crate::service::clients::Use;
use crate::group::consume::{Filter, Pull, Pulled};
use crate::model::BrokerError;
use crate::cluster::forward::{Answer, respond};
use crate::group::produce::admit;
use crate::model::Error;

/// The stream of one pull.
pub type PullStream = Pin<Box<dyn Stream<Item = Result<v2::PullMessageResponse, tonic::Status>> + Send>>;

/// An answer to a pull, made here or passed on from the leader.
#[derive(Debug)]
struct Answered(Vec<v2::PullMessageResponse>);

fn item(content: Content) -> v2::PullMessageResponse {
    v2::PullMessageResponse { content: Some(content) }
}

impl Answer for Answered {
    fn refused(status: v2::Status) -> Self {
        Self(vec![item(Content::Status(status))])
    }

    fn code(&self) -> i32 {
        match self.0.first().and_then(|first| first.content.as_ref()) {
            Some(Content::Status(status)) => status.code,
            _ => 0,
        }
    }

    fn map_codes(&mut self, map: fn(i32) -> i32) {
        if let Some(Content::Status(status)) = self.0.first_mut().and_then(|first| first.content.as_mut()) {
            status.code = map(status.code);
        }
    }
}

/// A checked pull.
struct Checked<'a> {
    group: &'a v2::Resource,
    queue: NamedQueue<'a>,
    offset: u64,
    filter: Filter,
    batch: usize,
    poll_until: Instant,
}

impl MessagingApi {
    pub(super) async fn pull_message_call(
        &self,
        request: Request<v2::PullMessageRequest>,
    ) -> Result<Response<PullStream>, tonic::Status> {
        let mut call = match self.admitted::<_, Answered>(&request) {
            Ok(call) => call,
            Err(refused) => {
                return Ok(
                    refused.map(|answer| self.unread.stream(answer.0, Instant::now(), Link::default()))
                );
            }
        };
        let request = request.into_inner();
        let began = Instant::now();
        let served = self.pull(&mut call, &request).await;
        let response = served.unwrap_or_else(|error| respond(&call, None, Err(error)));
        self.metrics.rpc("PullMessage", response.get_ref().code(), true, began.elapsed());
        Ok(response.map(|answer| self.unread.stream(answer.0, call.deadline, call.link)))
    }

    async fn pull(
        &self,
        call: &mut CallContext,
        request: &v2::PullMessageRequest,
    ) -> Result<Response<Answered>, Error> {
        let checked = self.check_pull(call, request)?;
        let topic = Use::of(Some(checked.queue.topic), request.filter_expression.as_ref());
        self.note_consumer(call, v2::ClientType::PullConsumer, checked.group, topic);
        if !call.has_deadline {
            call.deadline = checked.poll_until + BEYOND_POLL;
        }
        let _permit = self.may_wait()?;
        let NamedQueue { topic, broker, .. } = checked.queue;
        let target = self.target_of_topic(topic, broker, call.answer_by()).await?;
        let (call_ref, checked, target_ref) = (&*call, &checked, &target);
        let local = |term| self.pull_here(target_ref, call_ref, checked, term);
        let remote = |mut leader: Leader, request| async move {
            let (items, broke) = drained(leader.pull_message(request).await?).await?;
            broke.map_or_else(|| Ok(items.map(Answered)), Err)
        };
        let serving = self.at_leader(call_ref, (&target, request), local, remote);
        Ok(tokio::select! {
            response = serving => response,
            () = self.stopping.cancelled() => Response::new(Answered::refused(nothing_new())),
        })
    }

    fn check_pull<'a>(
        &self,
        call: &CallContext,
        request: &'a v2::PullMessageRequest,
    ) -> Result<Checked<'a>, Error> {
        let group = admit::present(request.group.as_ref(), Field::Group)?;
        admit::group_name(group)?;
        let queue = named_queue(request.message_queue.as_ref())?;
        admit::topic_to_consume(queue.topic, group)?;
        let offset = u64::try_from(request.offset).map_err(|_| BrokerError::OffsetOutOfRange {
            detail: format!("{}; it cannot be negative", request.offset),
        })?;
        let filter = filter(request.filter_expression.as_ref())?;
        let batch = self.batch(request.batch_size)?;
        let poll_until = self.poll_until(call, request.long_polling_timeout.as_ref())?;
        Ok(Checked { group, queue, offset, filter, batch, poll_until })
    }

    async fn pull_here(
        &self,
        target: &Target,
        call: &CallContext,
        checked: &Checked<'_>,
        term: mq_store::Term,
    ) -> Result<Answered, Error> {
        let Checked { group, queue, offset, filter, batch, poll_until } = checked;
        self.clients.called(&call.client_id);
        self.require(target, call, (queue.topic, group), term).await?;
        let pull = Pull {
            namespace: queue.topic.resource_namespace.clone(),
            group_namespace: group.resource_namespace.clone(),
            group: group.name.clone(),
            topic: queue.topic.name.clone(),
            queue: queue.queue,
            offset: *offset,
            filter: filter.clone(),
            batch: *batch,
            poll_until: *poll_until,
            deadline: call.answer_by(),
        };
        let pulled = here(target)?.open()?.consumer.pull(pull).await?;
        Ok(Answered(items(pulled, *offset)))
    }
}

fn items(pulled: Pulled, asked: u64) -> Vec<v2::PullMessageResponse> {
    let Pulled { messages, next_offset, out_of_range } = pulled;
    let status = match (out_of_range, messages.is_empty()) {
        (true, _) => {
            let detail = format!("{asked}; go on at {next_offset}");
            status::of(&BrokerError::OffsetOutOfRange { detail }.into())
        }
        (false, true) => nothing_new(),
        (false, false) => status::ok(),
    };
    let mut items = vec![item(Content::Status(status))];
    items.extend(messages.into_iter().map(|message| item(Content::Message(message))));
    items.push(item(Content::NextOffset(i64::try_from(next_offset).unwrap_or(i64::MAX))));
    items
}
