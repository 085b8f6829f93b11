//! The heartbeat, which names a client and all its producer and consumer groups.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use mq_node::Throttle;
use mq_protocol::cluster::consumer_registration::Style;
use mq_protocol::cluster::{ConsumerRegistration, ConsumerSubscription};
use mq_protocol::names::{self, quote};
use mq_remoting::{Frame, Rejection, request};

use super::bodies::{Consumer, Heartbeat};
use super::disconnect;
use crate::frontend::remoting::{Call, Failure, Leader, Result};
use crate::model::{ClientType, Outcome, Resource};
use crate::service::clients::{Client, TopicUse};
use crate::service::data::MemberId;
use crate::service::sessions::{GROUPS_MAX, Session};

/// The producer that every Java client has for its own use.
pub(crate) const INNER_PRODUCER: &str = "CLIENT_INNER_PRODUCER";
/// The reserved group in which admin tools read messages. It has no members and no state.
pub(super) const TOOLS_CONSUMER: &str = "TOOLS_CONSUMER";
const PRODUCER_GROUP_BYTES_MAX: usize = 255;
const CONCURRENT_GROUPS: usize = 16;
/// A new push consumer sends a heartbeat to every broker and then rebalances. If it rebalances sooner, Java drops the
/// heartbeat with its next subscription version. So it gets no notice until [`observe`] sees its rebalance, or for this
/// long, which is shorter than the delay with which the leader repeats a notice.
const STARTING: Duration = Duration::from_millis(900);

/// Limits the warnings about failed registrations, by client.
static FAILURES: LazyLock<Throttle> = LazyLock::new(Throttle::default);

fn decode(request: &Frame) -> Result<Heartbeat> {
    let mut heartbeat: Heartbeat = request.bounded_json()?;
    names::client_id(&heartbeat.client_id)?;
    let producers = heartbeat.producer_data_set.as_ref().map_or(0, Vec::len);
    let groups = producers.max(heartbeat.consumer_data_set.as_ref().map_or(0, Vec::len));
    if groups > GROUPS_MAX {
        return Err(Rejection::invalid(format!(
            "the heartbeat has {groups} groups, the limit is {GROUPS_MAX}"
        ))
        .into());
    }
    if let Some(consumers) = &mut heartbeat.consumer_data_set {
        consumers.retain(|consumer| consumer.group() != TOOLS_CONSUMER);
    }
    Ok(heartbeat)
}

/// Declines heartbeat V2, so that every heartbeat has the subscriptions.
fn response() -> Frame {
    Frame::ok().with("IS_SUPPORT_HEART_BEAT_V2", false).with("IS_SUB_CHANGE", true)
}

pub(crate) async fn receive(call: &Call, session: &Session) -> Result<Frame> {
    let Heartbeat { client_id, producer_data_set, consumer_data_set, without_sub } = decode(&call.request)?;
    if without_sub == Some(true) {
        return Ok(response());
    }
    let producers = producer_data_set.into_iter().flatten().filter_map(|producer| producer.group_name);
    let producers: Vec<_> = producers.filter(|group| group.len() <= PRODUCER_GROUP_BYTES_MAX).collect();
    let consumers = consumer_data_set.unwrap_or_default();
    let valid = || consumers.iter().filter(|consumer| names::group(consumer.group()).is_ok());
    if producers.iter().any(|group| group != INNER_PRODUCER) {
        call.service().clients.registered(&client_id, client(call, ClientType::Producer, ""), None);
    }
    valid().for_each(|consumer| track_consumer(call, &client_id, consumer));

    let known = session.info().consumer_groups;
    let is_push = |consumer: &Consumer| consumer.decode().is_ok_and(|one| one.style() == Style::Push);
    let is_new =
        |consumer: &Consumer| known.binary_search_by(|group| group.as_str().cmp(consumer.group())).is_err();
    if valid().any(|consumer| is_new(consumer) && is_push(consumer)) {
        *session.starting_until.lock() = Some(Instant::now() + STARTING);
    }
    // The session comes first, so that the client is notified of its own joining.
    let previous_id = session.update(|info| {
        info.producer_groups = producers;
        std::mem::replace(&mut info.client_id, client_id)
    });
    let named = valid().map(|consumer| consumer.group().to_owned()).collect();
    let dropped = call.service().sessions.regroup(session, |groups| *groups = named);
    // Go does not unregister a consumer that stops. Its group is only missing from later heartbeats.
    let register = async { if consumers.is_empty() { Ok(response()) } else { call.on_leader().await } };
    tokio::join!(register, disconnect::report(call, &previous_id, &dropped)).0
}

/// Ends a consumer's start when it begins to rebalance. The response to that request has every earlier change of the
/// members, and this connection brings the notice of every later one.
pub(crate) fn observe(code: i32, session: &Session) {
    if matches!(code, request::GET_CONSUMER_LIST_BY_GROUP | request::QUERY_ASSIGNMENT) {
        *session.starting_until.lock() = None;
    }
}

/// Describes the sender for listings and metrics.
fn client(call: &Call, client_type: ClientType, group: &str) -> Client {
    let group = Resource { namespace: String::new(), name: group.to_owned() };
    let mut client = Client::new(&call.cx, client_type as i32, &group);
    // From 4.0.0 on, each release has two ordinals, and each part of its number counts to ten.
    if let release @ 0..1_000 = call.request.version.saturating_sub(212).div_euclid(2) {
        client.version = format!("{}.{}.{}", 4 + release / 100, release / 10 % 10, release % 10);
    }
    client
}

fn track_consumer(call: &Call, client_id: &str, consumer: &Consumer) {
    let Ok(registration) = consumer.decode() else { return };
    let client_type =
        if registration.style() == Style::Pull { ClientType::PullConsumer } else { ClientType::PushConsumer };
    let topic = |ConsumerSubscription { topic, expression, sql, .. }| TopicUse { topic, expression, sql };
    let topics = registration.subscriptions.into_iter().map(topic).collect();
    call.service().clients.registered(client_id, client(call, client_type, consumer.group()), Some(topics));
}

fn registration(call: &Call, consumer: &Consumer) -> Result<ConsumerRegistration> {
    let mut registration = consumer.decode()?;
    // Go does not repeat the version in its pulls, and changes it so often that most heartbeats would be logged.
    if call.request.language == "GO" {
        registration.subscriptions.iter_mut().for_each(|subscription| subscription.version = 0);
    }
    Ok(registration)
}

/// Succeeds if any group does, because Java uses SQL filters only with brokers that have accepted a heartbeat.
pub(crate) async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let Heartbeat { client_id, consumer_data_set, .. } = decode(&call.request)?;
    let (consumers, client_id) = (consumer_data_set.unwrap_or_default(), &client_id);
    let count = consumers.len();
    let register = |consumer: Consumer| async move {
        let member = MemberId { group: consumer.group().to_owned(), client_id: client_id.clone() };
        let result: Result<()> = async {
            let (registration, deadline) = (registration(call, &consumer)?, call.cx.respond_by());
            Ok(call.service().register_consumer(leader, &member, &registration, deadline).await?)
        }
        .await;
        result.err().map(|failure| (member.group, failure))
    };
    let results: Vec<_> = stream::iter(consumers).map(register).buffered(CONCURRENT_GROUPS).collect().await;
    let failures: Vec<_> = results.into_iter().flatten().collect();
    let needs_retry = |failure: &Failure| match failure {
        Failure::Broker(error) => {
            error.outcome == Outcome::Unknown || (failure.is_transient() && leader.is_outgoing())
        }
        Failure::Rejected(_) => false,
    };
    if let Some((_, failure)) = failures.iter().find(|(_, failure)| needs_retry(failure)) {
        return Err(failure.clone());
    }
    let Some((group, failure)) = failures.first() else { return Ok(response()) };
    let error = match failure {
        Failure::Rejected(rejection) => &rejection.remark,
        Failure::Broker(error) => &error.message,
    };
    let remark = format!("{} of {count} consumer groups failed; {}: {error}", failures.len(), quote(group));
    if let Some(suppressed) = FAILURES.admit_counting(client_id) {
        tracing::warn!(
            group = call.broker_group(),
            client_id,
            error = remark,
            suppressed,
            "failed to register a consumer"
        );
    }
    if failures.len() == count { Err(failure.clone()) } else { Ok(Frame { remark, ..response() }) }
}
