//! AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue. The handle names the broker group, so that any node can settle what any
//! other one handed out.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use mq_protocol::names::Field;
use mq_protocol::v2;
use tonic::{Response, Status};

use super::context::{CallContext, Language};
use super::offsets::here;
use super::receive::{duration_in, group_of_handle};
use super::{Leader, MessagingApi, Target};
use crate::api::status;
use crate::group::consume::Subscription;
use crate::cluster::forward::respond;
use crate::group::produce::admit;
use crate::model::{Error, InvalidRequest};

/// Acks in one call; official clients send one.
const ENTRIES_MAX: usize = 1_024;

/// Names that settling calls carry.
#[derive(Clone, Copy)]
struct Names<'a> {
    group: &'a v2::Resource,
    topic: &'a v2::Resource,
}

impl MessagingApi {
    pub(super) async fn ack_message_call(
        &self,
        call: CallContext,
        request: v2::AckMessageRequest,
    ) -> Result<Response<v2::AckMessageResponse>, Error> {
        // What is settled stays settled (D18).
        let call = CallContext { idempotent: true, ..call };
        let names = check_names(request.group.as_ref(), request.topic.as_ref())?;
        if request.entries.is_empty() || request.entries.len() > ENTRIES_MAX {
            let refusal = format!("{} entries: 1 to {ENTRIES_MAX} are allowed", request.entries.len());
            return Err(InvalidRequest::BadRequest(refusal).into());
        }
        Ok(self.ack(&call, &request, names).await)
    }

    async fn ack(
        &self,
        call: &CallContext,
        request: &v2::AckMessageRequest,
        names: Names<'_>,
    ) -> Response<v2::AckMessageResponse> {
        let mut results: Vec<Option<v2::AckMessageResultEntry>> = vec![None; request.entries.len()];
        let mut by_group: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, entry) in request.entries.iter().enumerate() {
            let group = no_lite_topic(entry.lite_topic.as_ref())
                .and_then(|()| group_of_handle(&entry.receipt_handle));
            match group {
                Ok(group) => by_group.entry(group).or_default().push(at),
                Err(refusal) => results[at] = Some(result(entry, status::of(&refusal.into()))),
            }
        }
        let mut last = None;
        for (broker, places) in &by_group {
            let entries = places.iter().map(|at| request.entries[*at].clone()).collect();
            let part = v2::AckMessageRequest { entries, ..request.clone() };
            let response = self.ack_at(call, broker, &part, names).await;
            let answers = &response.get_ref().entries;
            for (place, at) in places.iter().enumerate() {
                let entry = &request.entries[*at];
                let status = answers.get(place).and_then(|answer| answer.status.clone());
                let status = status.or_else(|| response.get_ref().status.clone()).unwrap_or_default();
                results[*at] = Some(result(entry, status));
            }
            last = Some(response);
        }
        let entries: Vec<_> = results.into_iter().flatten().collect();
        let status = Some(status::common(entries.iter().filter_map(|entry| entry.status.as_ref())));
        let body = v2::AckMessageResponse { status, entries };
        match last {
            // Keeps the headers of a refusal.
            Some(response) => response.map(|_| body),
            None => respond(call, None, Ok(body)),
        }
    }

    async fn ack_at(
        &self,
        call: &CallContext,
        broker: &str,
        request: &v2::AckMessageRequest,
        names: Names<'_>,
    ) -> Response<v2::AckMessageResponse> {
        let target = match self.target_of_broker(broker) {
            Ok(target) => target,
            Err(error) => return respond(call, None, Err(error)),
        };
        let local = |_| self.ack_here(&target, call, request, names);
        let remote = |mut leader: Leader, request| async move { leader.ack_message(request).await };
        self.at_leader(call, (&target, request), local, remote).await
    }

    async fn ack_here(
        &self,
        target: &Target,
        call: &CallContext,
        request: &v2::AckMessageRequest,
        names: Names<'_>,
    ) -> Result<v2::AckMessageResponse, Error> {
        let group = here(target)?;
        self.clients.called(&call.client_id);
        let handles: Vec<_> = request.entries.iter().map(|entry| entry.receipt_handle.clone()).collect();
        let consumer = &group.open()?.consumer;
        let deadline = self.commit_by(call);
        let settled = consumer.ack(subscription(names), handles, deadline).await?;
        let entries: Vec<_> = request
            .entries
            .iter()
            .zip(settled)
            .map(|(entry, settled)| {
                let status = settled.map_or_else(|error| status::of(&error.into()), |()| status::ok());
                result(entry, status)
            })
            .collect();
        let status = Some(status::common(entries.iter().filter_map(|entry| entry.status.as_ref())));
        Ok(v2::AckMessageResponse { status, entries })
    }

    pub(super) async fn change_invisible_call(
        &self,
        call: CallContext,
        request: v2::ChangeInvisibleDurationRequest,
    ) -> Result<Response<v2::ChangeInvisibleDurationResponse>, Error> {
        // A try that finds the change of its own key made answers the same handle (`docs/adr/0062`).
        let key = call.key.unwrap_or_else(|| NonZeroU64::MIN | mq_runtime::random::u64());
        let call = CallContext { idempotent: true, key: Some(key), ..call };
        let names = check_names(request.group.as_ref(), request.topic.as_ref())?;
        no_lite_topic(request.lite_topic.as_ref())?;
        let asked = request.invisible_duration.unwrap_or_default();
        let duration = duration_in(&asked, 0, self.limits.invisible_ms_max)?;
        let target = self.target_of_broker(&group_of_handle(&request.receipt_handle)?)?;
        let local = |_| async {
            self.clients.called(&call.client_id);
            let consumer = &here(&target)?.open()?.consumer;
            let (handle, deadline) = (&request.receipt_handle, self.commit_by(&call));
            let receipt_handle =
                consumer.change_invisible(subscription(names), handle, duration, call.key, deadline).await?;
            Ok(v2::ChangeInvisibleDurationResponse { status: Some(status::ok()), receipt_handle })
        };
        let remote =
            |mut leader: Leader, request| async move { leader.change_invisible_duration(request).await };
        Ok(self.at_leader(&call, (&target, &request), local, remote).await)
    }

    pub(super) async fn forward_to_dead_letter_queue_call(
        &self,
        call: CallContext,
        request: v2::ForwardMessageToDeadLetterQueueRequest,
    ) -> Result<Response<v2::ForwardMessageToDeadLetterQueueResponse>, Error> {
        let call = CallContext { idempotent: true, ..call };
        let names = check_names(request.group.as_ref(), request.topic.as_ref())?;
        no_lite_topic(request.lite_topic.as_ref())?;
        let target = self.target_of_broker(&group_of_handle(&request.receipt_handle)?)?;
        let (target_ref, request, call_ref) = (&target, &request, &call);
        let local = |_| async move {
            self.clients.called(&call_ref.client_id);
            let consumer = &here(target_ref)?.open()?.consumer;
            let deadline = self.commit_by(call_ref);
            consumer
                .forward_to_dead_letter_queue(subscription(names), &request.receipt_handle, deadline)
                .await?;
            Ok(v2::ForwardMessageToDeadLetterQueueResponse { status: Some(status::ok()) })
        };
        let remote = |mut leader: Leader, request| async move {
            leader.forward_message_to_dead_letter_queue(request).await
        };
        Ok(self.at_leader(call_ref, (target_ref, request), local, remote).await)
    }
}

/// Lite topics are not offered, so that a handle of one cannot be right.
fn no_lite_topic(lite_topic: Option<&String>) -> Result<(), InvalidRequest> {
    match lite_topic.is_none_or(String::is_empty) {
        true => Ok(()),
        false => Err(InvalidRequest::NotOffered("settling messages of lite topics".into())),
    }
}

fn check_names<'a>(
    group: Option<&'a v2::Resource>,
    topic: Option<&'a v2::Resource>,
) -> Result<Names<'a>, InvalidRequest> {
    let group = admit::present(group, Field::Group)?;
    admit::group_name(group)?;
    let topic = admit::present(topic, Field::Topic)?;
    admit::topic_name(topic)?;
    Ok(Names { group, topic })
}

fn subscription(names: Names<'_>) -> Subscription<'_> {
    Subscription {
        namespace: &names.topic.resource_namespace,
        group_namespace: &names.group.resource_namespace,
        group: &names.group.name,
        topic: &names.topic.name,
    }
}

fn result(entry: &v2::AckMessageEntry, status: v2::Status) -> v2::AckMessageResultEntry {
    v2::AckMessageResultEntry {
        message_id: entry.message_id.clone(),
        receipt_handle: entry.receipt_handle.clone(),
        status: Some(status),
    }
}

/// Returns whether the caller is the official Go client, whose simple consumer treats every response to an ack as success.
pub(super) fn ignores_ack_status(call: &CallContext) -> bool {
    call.language == Language::Go && call.forwarded.is_none()
}

/// Returns a gRPC error for an ack that was rejected temporarily or has an unknown outcome.
///
/// The code is not `UNAVAILABLE`: on that the Go client closes its connection, which cancels all its other requests.
pub(super) fn transient_failure(response: &v2::AckMessageResponse) -> Option<Status> {
    let v2::Status { code, message } = response.status.as_ref()?;
    let transient = *code == v2::Code::TooManyRequests as i32 || *code >= v2::Code::InternalError as i32;
    transient.then(|| Status::aborted(format!("{code} {message}")))
}
