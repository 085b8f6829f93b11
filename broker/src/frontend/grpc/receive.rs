//! ReceiveMessage. The stream is: status first, the messages, the time of the delivery last. An empty poll and a
//! poll that is cut short (leader change, shutdown) are answered alike: "nothing new".

use std::pin::Pin;
use std::time::{Duration, Instant};

use futures::Stream;
use mq_protocol::convert::timestamp;
use mq_protocol::names::Field;
use mq_protocol::v2::receive_message_response::Content;
use mq_protocol::{token, v2};
use mq_store::Term;
use tonic::{Request, Response};

use super::context::{CallContext, Link, resource_text};
use super::offsets::here;
use super::{Leader, MessagingApi, Target, drained};
use crate::api::status;
use crate::service::clients::{Client, Use};
use crate::group::consume::{Filter, Receive};
use crate::cluster::forward::{Answer, respond};
use crate::group::produce::admit;
use crate::model::{Error, InvalidRequest};

/// Used when neither a poll time nor a deadline says how long the client waits beyond its poll.
const UNKNOWN_MARGIN: Duration = Duration::from_millis(1_500);
/// An empty poll ends this long before the client's deadline.
const ANSWER_MARGIN: Duration = Duration::from_millis(300);
/// Time that the answer of a poll without a deadline may take beyond the poll.
pub(super) const BEYOND_POLL: Duration = Duration::from_secs(3);

/// The stream of one receive.
pub type ReceiveStream =
    Pin<Box<dyn Stream<Item = Result<v2::ReceiveMessageResponse, tonic::Status>> + Send>>;

/// An answer to a receive, made here or passed on from the leader.
#[derive(Debug)]
enum Received {
    /// Status and messages; the time of the delivery goes behind them.
    Here(Vec<v2::ReceiveMessageResponse>),
    /// Goes out as it is. Without a time of delivery at its end, messages may have been taken that nobody saw.
    AsItIs(Vec<v2::ReceiveMessageResponse>),
}

impl Received {
    fn into_items(self, now_ms: u64) -> Vec<v2::ReceiveMessageResponse> {
        match self {
            Self::Here(mut items) => {
                let now = timestamp(i64::try_from(now_ms).unwrap_or(i64::MAX));
                items.push(item(Content::DeliveryTimestamp(now)));
                items
            }
            Self::AsItIs(items) => items,
        }
    }
}

impl Answer for Received {
    fn refused(status: v2::Status) -> Self {
        // An unknown outcome of a receive takes nothing from the client: what was picked comes again.
        if status.code == v2::Code::ProxyTimeout as i32 {
            return Self::AsItIs(vec![item(Content::Status(nothing_new()))]);
        }
        Self::Here(vec![item(Content::Status(status))])
    }

    fn code(&self) -> i32 {
        let (Self::Here(items) | Self::AsItIs(items)) = self;
        match items.first().and_then(|first| first.content.as_ref()) {
            Some(Content::Status(status)) => status.code,
            _ => 0,
        }
    }

    fn map_codes(&mut self, map: fn(i32) -> i32) {
        let (Self::Here(items) | Self::AsItIs(items)) = self;
        if let Some(Content::Status(status)) = items.first_mut().and_then(|first| first.content.as_mut()) {
            status.code = map(status.code);
        }
    }
}

fn item(content: Content) -> v2::ReceiveMessageResponse {
    v2::ReceiveMessageResponse { content: Some(content) }
}

pub(super) fn nothing_new() -> v2::Status {
    v2::Status {
        code: v2::Code::MessageNotFound as i32,
        message: "no new message within the polling time".into(),
    }
}

/// A checked receive.
struct Checked<'a> {
    group: &'a v2::Resource,
    topic: &'a v2::Resource,
    filter: Filter,
    batch: usize,
    invisible: Option<Duration>,
    auto_renew: bool,
    attempt_id: &'a str,
    poll_until: Instant,
}

impl MessagingApi {
    pub(super) async fn receive_message_call(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Result<Response<ReceiveStream>, tonic::Status> {
        let stream = |answer: Received, deadline, link| {
            self.unread.stream(answer.into_items(self.clock.wall_ms()), deadline, link)
        };
        let mut call = match self.admitted::<_, Received>(&request) {
            Ok(call) => call,
            Err(refused) => {
                return Ok(refused.map(|refused| stream(refused, Instant::now(), Link::default())));
            }
        };
        let request = request.into_inner();
        let began = Instant::now();
        // The node that talks with the client sees how far an answer comes.
        let watched = (request.auto_renew && call.forwarded.is_none()).then(|| call.link.clone());
        let served = self.receive(&mut call, &request).await;
        let response = served.unwrap_or_else(|error| respond(&call, None, Err(error)));
        self.metrics.rpc("ReceiveMessage", response.get_ref().code(), true, began.elapsed());
        let response = response.map(|received| stream(received, call.deadline, call.link));
        Ok(match watched {
            Some(link) => response.map(|stream| self.handed_over.watch(stream, link)),
            None => response,
        })
    }

    async fn receive(
        &self,
        call: &mut CallContext,
        request: &v2::ReceiveMessageRequest,
    ) -> Result<Response<Received>, Error> {
        let checked = self.check_receive(call, request)?;
        let client_type = match request.auto_renew {
            true => v2::ClientType::PushConsumer,
            false => v2::ClientType::SimpleConsumer,
        };
        self.note_consumer(
            call,
            client_type,
            checked.group,
            Use::of(Some(checked.topic), request.filter_expression.as_ref()),
        );
        if !call.has_deadline {
            call.deadline = checked.poll_until + BEYOND_POLL;
        }
        let _permit = self.may_wait()?;
        let broker = request.message_queue.as_ref().and_then(|queue| queue.broker.as_ref());
        let broker = broker.map(|broker| broker.name.as_str()).filter(|name| !name.is_empty());
        let target = self.target_of_topic(checked.topic, broker, call.answer_by()).await?;
        let (call_ref, checked) = (&*call, &checked);
        let local = |term| self.deliver(&target, call_ref, checked, term);
        let remote = |mut leader: Leader, request| async move {
            // A stream that breaks behind its status just ends: what was not seen comes again.
            let (items, _broke) = drained(leader.receive_message(request).await?).await?;
            Ok(items.map(Received::AsItIs))
        };
        let serving = self.at_leader(call_ref, (&target, request), local, remote);
        Ok(tokio::select! {
            response = serving => response,
            () = self.stopping.cancelled() => Response::new(Received::refused(nothing_new())),
        })
    }

    /// A group's consumers are known from their first receive on, whatever else they say of themselves.
    pub(super) fn note_consumer(
        &self,
        call: &CallContext,
        client_type: v2::ClientType,
        group: &v2::Resource,
        topic: Use,
    ) {
        if call.forwarded.is_none() {
            let client = Client::of(call, client_type as i32, resource_text(Some(group)));
            self.clients.received(&call.client_id, client, topic);
        }
    }

    async fn deliver(
        &self,
        target: &Target,
        call: &CallContext,
        checked: &Checked<'_>,
        term: Term,
    ) -> Result<Received, Error> {
        let group = here(target)?;
        self.clients.called(&call.client_id);
        let topic = self.require(target, call, (checked.topic, checked.group), term).await?;
        let receive = Receive {
            namespace: checked.topic.resource_namespace.clone(),
            group_namespace: checked.group.resource_namespace.clone(),
            group: checked.group.name.clone(),
            topic: checked.topic.name.clone(),
            filter: checked.filter.clone(),
            batch: checked.batch,
            invisible: checked.invisible,
            auto_renew: checked.auto_renew,
            client_id: call.client_id.clone(),
            attempt_id: checked.attempt_id.to_owned(),
            poll_until: checked.poll_until,
            deadline: call.answer_by(),
        };
        let delivered = group.open()?.consumer.receive(receive).await?;
        if delivered.is_empty() {
            return Ok(Received::refused(nothing_new()));
        }
        let mut items = Vec::with_capacity(delivered.len() + 2);
        items.push(item(Content::Status(status::ok())));
        for delivered in delivered {
            self.metrics.delivered(&group.name, &topic, &checked.group.name, &delivered.message);
            items.push(item(Content::Message(delivered.message)));
        }
        Ok(Received::Here(items))
    }

    fn check_receive<'a>(
        &self,
        call: &CallContext,
        request: &'a v2::ReceiveMessageRequest,
    ) -> Result<Checked<'a>, Error> {
        let group = admit::present(request.group.as_ref(), Field::Group)?;
        admit::group_name(group)?;
        let queue = request.message_queue.as_ref();
        let topic = admit::present(queue.and_then(|queue| queue.topic.as_ref()), Field::Topic)?;
        admit::topic_to_consume(topic, group)?;
        let filter = filter(request.filter_expression.as_ref())?;
        let batch = self.batch(request.batch_size)?;
        let invisible = self.invisible(request)?;
        let poll_until = self.poll_until(call, request.long_polling_timeout.as_ref())?;
        let attempt_id = request.attempt_id.as_deref().unwrap_or("");
        if attempt_id.len() > 255 {
            let text = format!("attempt id of {} bytes, the limit is 255", attempt_id.len());
            return Err(InvalidRequest::BadRequest(text).into());
        }
        let auto_renew = request.auto_renew;
        Ok(Checked { group, topic, filter, batch, invisible, auto_renew, attempt_id, poll_until })
    }

    pub(super) fn batch(&self, asked: i32) -> Result<usize, InvalidRequest> {
        let most = self.limits.receive_batch_max as usize;
        match usize::try_from(asked) {
            Ok(0) => Ok(most),
            Ok(asked) => Ok(asked.min(most)),
            Err(_) => Err(InvalidRequest::BadRequest(format!("batch size {asked}: it cannot be negative"))),
        }
    }

    /// The invisible time that the client asks for; `None` when the server renews it.
    fn invisible(&self, request: &v2::ReceiveMessageRequest) -> Result<Option<Duration>, InvalidRequest> {
        if request.auto_renew {
            return Ok(None);
        }
        let (min, max) = (self.limits.invisible_ms_min, self.limits.invisible_ms_max);
        let Some(asked) = &request.invisible_duration else {
            // Left out means the server's default.
            return Ok(Some(
                Duration::from_secs(60).clamp(Duration::from_millis(min), Duration::from_millis(max)),
            ));
        };
        Ok(Some(duration_in(asked, min, max)?))
    }

    pub(super) fn poll_until(
        &self,
        call: &CallContext,
        asked: Option<&prost_types::Duration>,
    ) -> Result<Instant, InvalidRequest> {
        let now = Instant::now();
        let left = call.deadline.saturating_duration_since(now);
        let most = Duration::from_millis(self.limits.poll_ms_max);
        let asked = match asked {
            Some(asked) => {
                let ms = total_ms(asked);
                Duration::from_millis(u64::try_from(ms).map_err(|_| InvalidRequest::PollingTime(ms))?)
            }
            None if call.has_deadline => left.saturating_sub(UNKNOWN_MARGIN),
            None => most,
        };
        let poll = asked.min(most);
        if !call.has_deadline {
            return Ok(now + poll);
        }
        Ok(now + poll.min(left.saturating_sub(ANSWER_MARGIN)))
    }
}

pub(super) fn filter(expression: Option<&v2::FilterExpression>) -> Result<Filter, Error> {
    let Some(expression) = expression else { return Ok(Filter::all()) };
    match v2::FilterType::try_from(expression.r#type) {
        Ok(v2::FilterType::Sql) => Ok(Filter::sql(&expression.expression)?),
        _ => Ok(Filter::tags(&expression.expression)?),
    }
}

/// A duration of the protocol in ms; may be negative.
pub(super) fn total_ms(duration: &prost_types::Duration) -> i64 {
    duration.seconds.saturating_mul(1_000).saturating_add(i64::from(duration.nanos) / 1_000_000)
}

/// An invisible duration within its limits (RB-70).
pub(super) fn duration_in(asked: &prost_types::Duration, min: u64, max: u64) -> Result<Duration, InvalidRequest> {
    let value = total_ms(asked);
    match u64::try_from(value) {
        Ok(ms) if (min..=max).contains(&ms) => Ok(Duration::from_millis(ms)),
        _ => Err(InvalidRequest::InvisibleTime { value, min, max }),
    }
}

/// The broker group that a handle names.
pub(super) fn group_of_handle(handle: &str) -> Result<String, InvalidRequest> {
    let decoded = token::ReceiptHandle::decode(handle).map(|handle| handle.broker_group);
    decoded.map_err(|_| InvalidRequest::Handle("it was not made here"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(code: v2::Code) -> Vec<Content> {
        let refused = Received::refused(v2::Status { code: code.into(), message: String::new() });
        refused.into_items(1).into_iter().map(|item| item.content.expect("a content")).collect()
    }

    #[test]
    fn an_empty_answer_has_a_time_of_delivery_only_when_nothing_was_taken() {
        let [Content::Status(status), Content::DeliveryTimestamp(_)] = &contents(v2::Code::Forbidden)[..]
        else {
            panic!("a refusal is a status and a time");
        };
        assert_eq!(status.code, v2::Code::Forbidden as i32);
        let [Content::Status(status)] = &contents(v2::Code::ProxyTimeout)[..] else {
            panic!("an unknown outcome is a status alone");
        };
        assert_eq!(status.code, v2::Code::MessageNotFound as i32);
    }
}
