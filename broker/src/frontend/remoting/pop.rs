//! Pops, and notifications that a pop would find messages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_remoting::{Frame, Rejection, response};

use super::call::FITTING_BODY_BYTES;
use super::requests::CLIENT_TIMEOUT;
use super::{Call, Failure, Leader, Result, ack, record};
use crate::model::{ClientType, Delivery, ErrorCode, FilterExpression, Outcome, PopRequest, resource};
use crate::service::clients::{Client, TopicUse};
use crate::service::data::Popped;
use crate::service::sessions::Session;
use crate::service::validate;

/// The `initMode` that starts at the oldest message.
const INIT_MIN: i32 = 0;
/// The size of a response from which bodies are not left inflated.
const INFLATED_BYTES_MAX: usize = 6 << 20;
/// Clients repeat an empty pop at once, so one that finds no leader takes at least this long.
const NO_LEADER_DELAY: Duration = Duration::from_secs(1);
/// By default, Java acks a failed message in its 17th attempt, which would keep it from becoming a dead letter.
const REPORTED_ATTEMPTS_MAX: u32 = 16;
/// The property with a message's receipt handle.
pub(super) const HANDLE: &str = "POP_CK";

pub(super) async fn receive(call: &Call, session: &Session) -> Result<Frame> {
    let (request, started) = (decode(call)?, Instant::now());
    validate::subscription(&request.group, &request.topic)?;
    if session.update(|info| info.client_id.is_empty()) {
        let client = Client::new(&call.cx, ClientType::SimpleConsumer as i32, &request.group);
        call.service().clients.popped(
            &call.cx.client.id,
            client,
            TopicUse::new(&request.topic, request.filter),
        );
    }
    let popped = async {
        call.frontend.check_unread(call)?;
        Ok(call.frontend.track_unread(call, call.on_leader().await?))
    };
    let error = match popped.await {
        Err(Failure::Broker(error)) => error,
        result => return result,
    };
    let code = match error.outcome {
        // After an error, a client would wait for 3 s.
        outcome if outcome == Outcome::Unknown || error.code == ErrorCode::HaNotAvailable => {
            tokio::time::sleep_until((started + NO_LEADER_DELAY).into()).await;
            response::POLLING_TIMEOUT
        }
        Outcome::Busy => response::POLLING_FULL,
        _ => return Err(error.into()),
    };
    let now = call.service().clock.wall_ms();
    Ok(Frame { remark: error.message, ..header(call, code, &Popped::default(), now)? })
}

pub(super) async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let request = &call.request;
    let pop = PopRequest {
        batch: request.number("maxMsgNums")?,
        invisible_ms: Some(request.number("invisibleTime")?),
        attempt_id: request.optional_text("attemptId").unwrap_or_default().to_owned(),
        ..decode(call)?
    };
    let from_oldest = request.number::<i32>("initMode")? == INIT_MIN;
    let has_born_time = request.optional::<i64>("bornTime")?.is_some_and(|time| time > 0);
    let popped =
        call.service().pop_on_leader(&call.cx, leader, &pop, from_oldest, request.flag("order")).await?;
    let now = leader.now();
    if popped.deliveries.is_empty() {
        return header(call, response::POLLING_TIMEOUT, &popped, now);
    }
    // RocketMQ's proxy needs the true count. Unlike a push consumer, it sets no born time and joins no group.
    let is_push = has_born_time || leader.replica().has_members(&pop.group.name);
    encode(call, &pop.topic.name, popped, now, if is_push { REPORTED_ATTEMPTS_MAX } else { u32::MAX }).await
}

pub(super) async fn receive_watch(call: &Call, _: &Session) -> Result<Frame> {
    match call.on_leader().await {
        Err(Failure::Broker(error)) if error.outcome == Outcome::Busy => {
            Ok(Frame::ok().with("hasMsg", false).with("pollingFull", true))
        }
        result => result,
    }
}

pub(super) async fn watch(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let has_messages = call.service().watch_on_leader(&call.cx, leader, &decode(call)?).await?;
    Ok(Frame::ok().with("hasMsg", has_messages).with("pollingFull", false))
}

/// Decodes the fields that a pop and a notification share.
fn decode(call: &Call) -> Result<PopRequest> {
    let request = &call.request;
    let expression = request.optional_text("exp");
    let sql = match request.optional_text("expType") {
        None | Some("TAG") => false,
        Some("SQL92") => expression.is_some(),
        Some(_) => {
            return Err(
                Rejection::new(response::SUBSCRIPTION_PARSE_FAILED, "expType must be TAG or SQL92").into()
            );
        }
    };
    // The deadline is the end of the poll plus the timeout of a request that does not wait.
    let poll = call.cx.deadline.saturating_duration_since(Instant::now() + CLIENT_TIMEOUT);
    Ok(PopRequest {
        group: resource("", request.text("consumerGroup")?),
        topic: resource("", request.text("topic")?),
        // A negative number stands for all queues.
        queue: request.number::<i32>("queueId")?.try_into().ok(),
        filter: FilterExpression { expression: expression.unwrap_or("*").to_owned(), sql },
        poll_ms: poll.as_millis().try_into().ok(),
        ..PopRequest::default()
    })
}

/// Clients take `popTime` plus `invisibleTime` for the end of the invisible duration.
fn header(call: &Call, code: i32, popped: &Popped, now: u64) -> Result<Frame> {
    Ok(Frame::error(code, "")
        .with("popTime", now)
        .with("invisibleTime", call.request.number::<i64>("invisibleTime")?)
        .with("reviveQid", popped.stamp)
        .with("restNum", popped.remaining))
}

/// The messages are already delivered, so one that cannot be sent does not fail the others. It returns after its invisible
/// duration.
async fn encode(call: &Call, topic: &str, popped: Popped, now: u64, attempts_max: u32) -> Result<Frame> {
    let response = header(call, response::SUCCESS, &popped, now)?;
    let (mut body, mut offsets, mut failure) = (Vec::new(), BTreeMap::<u32, Vec<u64>>::new(), None);
    for delivery in popped.deliveries {
        let (position, before) = ((delivery.queue_id, delivery.queue_offset), body.len());
        let delivery = Delivery { attempt: delivery.attempt.min(attempts_max), ..delivery };
        let delivery =
            record::with_property(delivery, HANDLE, &ack::encode_handle(call, &response, position)?)?;
        match record::encode_within(&delivery, topic, call, INFLATED_BYTES_MAX, &mut body).await {
            Err(error) => failure = Some(error),
            Ok(()) if before > 0 && body.len() > FITTING_BODY_BYTES => body.truncate(before),
            Ok(()) => offsets.entry(position.0).or_default().push(position.1),
        }
    }
    if let Some(failure) = failure.filter(|_| body.is_empty()) {
        return Err(failure);
    }
    // Without these two, Java would replace the handles in the messages.
    let per_queue = |describe: fn(&[u64]) -> String| {
        Vec::from_iter(offsets.iter().map(|(queue, offsets)| format!("0 {queue} {}", describe(offsets))))
            .join(";")
    };
    Ok(response
        .with("startOffsetInfo", per_queue(|offsets| offsets.iter().min().unwrap_or(&0).to_string()))
        .with(
            "msgOffsetInfo",
            per_queue(|offsets| Vec::from_iter(offsets.iter().map(u64::to_string)).join(",")),
        )
        .with_body(body.into_boxed_slice()))
}
