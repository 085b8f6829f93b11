//! The RocketMQ 5 gRPC protocol.

mod address;
mod call;
pub(super) mod decode;
mod inflate;
mod language;
mod namespace;
mod queue_sharing;
mod route;
mod send;
mod streaming;
mod telemetry;

use std::sync::Arc;

use futures::stream::BoxStream;
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_server::MessagingService;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use self::call::Call;
use self::language::Language;
use self::namespace::Namespaced;
use super::pending::PendingResponses;
use crate::model::{self, ErrorCode, InvalidRequest, Result};
use crate::service::wire::convert::{decode_resource, signed};
use crate::service::{BrokerService, validate};

type Reply<T> = tonic::Result<Response<T>>;

/// The RocketMQ 5 service of a broker. It checks no credentials: the broker's listeners do that in front of it.
#[derive(Clone)]
pub struct GrpcFrontend {
    service: Arc<BrokerService>,
    pub(super) pending: Arc<PendingResponses>,
    /// One permit per open telemetry stream.
    sessions: Arc<Semaphore>,
}

impl From<Arc<BrokerService>> for GrpcFrontend {
    fn from(service: Arc<BrokerService>) -> Self {
        let pending = Arc::new(PendingResponses::new(service.config.limits.unread_bytes_max));
        let sessions = Arc::new(Semaphore::new(service.config.limits.clients_max as usize));
        Self { service, pending, sessions }
    }
}

impl GrpcFrontend {
    fn call<T: Namespaced>(&self, request: Request<T>) -> (Call, T) {
        Call::new(request, self.service.config.ignore_namespaces)
    }

    /// Builds a unary response from its status and its value, which is the default after a failure.
    fn reply<T: Default, R>(
        &self,
        mut call: Call,
        rpc: &'static str,
        result: Result<T>,
        encode: impl FnOnce(Option<v2::Status>, T) -> R,
    ) -> Reply<R> {
        let body = encode(Some(call.status(&result)), result.unwrap_or_default());
        Ok(call.finish(&self.service.metrics, rpc, body))
    }

    /// Acks the entries. Those of lite topics fail individually.
    async fn ack(&self, call: &Call, request: &v2::AckMessageRequest) -> Result<Vec<Result<()>>> {
        let supported = |entry: &v2::AckMessageEntry| decode::no_lite_topic(entry.lite_topic());
        let handles = request
            .entries
            .iter()
            .map(|entry| supported(entry).map_or(String::new(), |()| entry.receipt_handle.clone()));
        let (group, topic) = (decode_resource(request.group.clone()), decode_resource(request.topic.clone()));
        let results = self
            .service
            .ack(&call.cx, model::AckRequest { group, topic, receipt_handles: handles.collect() })
            .await?;
        Ok(request.entries.iter().zip(results).map(|(entry, result)| supported(entry).and(result)).collect())
    }

    /// Returns the gRPC error that replaces the status of a rejected ack, for Go's simple consumer, which ignores statuses.
    ///
    /// Go's push consumer retries after every gRPC error, so it gets one only if a retry can succeed. A node that does not
    /// know it yet learns of it from its next receive. The error is not UNAVAILABLE, on which the client closes its
    /// connection and cancels all its other requests.
    fn ack_error(&self, call: &Call, status: &v2::Status) -> Option<Status> {
        if call.language != Language::Go || status.code() == ErrorCode::Ok || call.cx.forwarded_by().is_some()
        {
            return None;
        }
        let text = format!("{} {}", status.code, status.message);
        if status.code() == ErrorCode::TooManyRequests || status.code >= ErrorCode::InternalError as i32 {
            return Some(Status::aborted(text));
        }
        (!self.service.clients.is_push_consumer(&call.cx.client.id))
            .then(|| Status::failed_precondition(text))
    }
}

#[tonic::async_trait]
impl MessagingService for GrpcFrontend {
    type ReceiveMessageStream = BoxStream<'static, tonic::Result<v2::ReceiveMessageResponse>>;
    type PullMessageStream = BoxStream<'static, tonic::Result<v2::PullMessageResponse>>;
    type TelemetryStream = telemetry::Outgoing;

    async fn query_route(&self, request: Request<v2::QueryRouteRequest>) -> Reply<v2::QueryRouteResponse> {
        let (mut call, request) = self.call(request);
        let topic = decode_resource(request.topic);
        let routes =
            call.run(self.service.route(&call.cx, model::RouteRequest { topic: topic.clone() })).await;
        let result = routes.map(|routes| {
            route::set_placement(&mut call, &routes);
            self.queues(&call, &topic, &routes, request.endpoints.as_ref())
        });
        self.reply(call, "QueryRoute", result, |status, message_queues| v2::QueryRouteResponse {
            status,
            message_queues,
        })
    }

    async fn query_assignment(
        &self,
        request: Request<v2::QueryAssignmentRequest>,
    ) -> Reply<v2::QueryAssignmentResponse> {
        let (call, request) = self.call(request);
        let result = call.run(async {
            let (topic, group) = (decode_resource(request.topic), decode_resource(request.group));
            validate::topic(&topic)?;
            validate::group(&group)?;
            let routes = self.service.route(&call.cx, model::RouteRequest { topic: topic.clone() }).await?;
            let queues = self.queues(&call, &topic, &routes, request.endpoints.as_ref());
            let ordered = self.service.is_ordered(&group, &routes).await?;
            route::assignments(queues, ordered, topic.name)
        });
        let result = result.await;
        self.reply(call, "QueryAssignment", result, |status, assignments| v2::QueryAssignmentResponse {
            status,
            assignments,
        })
    }

    async fn heartbeat(&self, request: Request<v2::HeartbeatRequest>) -> Reply<v2::HeartbeatResponse> {
        let (call, request) = self.call(request);
        let group = decode_resource(request.group);
        let request = model::HeartbeatRequest { client_type: request.client_type, group };
        let result = call.run(self.service.heartbeat(&call.cx, request)).await;
        self.reply(call, "Heartbeat", result, |status, ()| v2::HeartbeatResponse { status })
    }

    async fn notify_client_termination(
        &self,
        request: Request<v2::NotifyClientTerminationRequest>,
    ) -> Reply<v2::NotifyClientTerminationResponse> {
        let (call, request) = self.call(request);
        let request = model::TerminateRequest { group: decode_resource(request.group) };
        let result = call.run(self.service.terminate(&call.cx, request)).await;
        self.reply(call, "NotifyClientTermination", result, |status, ()| {
            v2::NotifyClientTerminationResponse { status }
        })
    }

    async fn send_message(&self, request: Request<v2::SendMessageRequest>) -> Reply<v2::SendMessageResponse> {
        self.send(request).await
    }

    async fn recall_message(
        &self,
        request: Request<v2::RecallMessageRequest>,
    ) -> Reply<v2::RecallMessageResponse> {
        let (call, request) = self.call(request);
        let request = model::RecallRequest {
            topic: decode_resource(request.topic),
            recall_handle: request.recall_handle,
        };
        let result = call.run(self.service.recall(&call.cx, request)).await;
        self.reply(call, "RecallMessage", result, |status, message_id| v2::RecallMessageResponse {
            status,
            message_id,
        })
    }

    async fn end_transaction(
        &self,
        request: Request<v2::EndTransactionRequest>,
    ) -> Reply<v2::EndTransactionResponse> {
        let (call, request) = self.call(request);
        let request = decode::end_transaction(request);
        let result = call.run(async { self.service.end_transaction(&call.cx, request?).await }).await;
        self.reply(call, "EndTransaction", result, |status, ()| v2::EndTransactionResponse { status })
    }

    async fn receive_message(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Reply<Self::ReceiveMessageStream> {
        Ok(self.receive(request).await)
    }

    async fn pull_message(&self, request: Request<v2::PullMessageRequest>) -> Reply<Self::PullMessageStream> {
        Ok(self.pull(request).await)
    }

    async fn ack_message(&self, request: Request<v2::AckMessageRequest>) -> Reply<v2::AckMessageResponse> {
        let (mut call, request) = self.call(request);
        let results = call.run(self.ack(&call, &request)).await;
        let (status, statuses) = call.batch_status(&results);
        let error = self.ack_error(&call, &status);
        let entries =
            request.entries.into_iter().zip(statuses).map(|(entry, status)| v2::AckMessageResultEntry {
                message_id: entry.message_id,
                receipt_handle: entry.receipt_handle,
                status: Some(status),
            });
        let response = v2::AckMessageResponse { status: Some(status), entries: entries.collect() };
        let response = call.finish(&self.service.metrics, "AckMessage", response);
        error.map_or(Ok(response), Err)
    }

    async fn change_invisible_duration(
        &self,
        request: Request<v2::ChangeInvisibleDurationRequest>,
    ) -> Reply<v2::ChangeInvisibleDurationResponse> {
        let headers = request.metadata().clone();
        let (call, request) = self.call(request);
        let old_handle = request.receipt_handle.clone();
        let request = decode::change_invisible(request, &headers, call.language);
        let result =
            call.run(async { self.service.change_invisible(&call.cx, request?).await.map(Some) }).await;
        // The official clients adopt the returned handle before they check the status.
        self.reply(call, "ChangeInvisibleDuration", result, |status, handle| {
            v2::ChangeInvisibleDurationResponse { status, receipt_handle: handle.unwrap_or(old_handle) }
        })
    }

    async fn forward_message_to_dead_letter_queue(
        &self,
        request: Request<v2::ForwardMessageToDeadLetterQueueRequest>,
    ) -> Reply<v2::ForwardMessageToDeadLetterQueueResponse> {
        let (call, request) = self.call(request);
        let request = decode::no_lite_topic(request.lite_topic()).map(|()| model::DeadLetterRequest {
            group: decode_resource(request.group),
            topic: decode_resource(request.topic),
            receipt_handle: request.receipt_handle,
        });
        let result = call.run(async { self.service.dead_letter(&call.cx, request?).await }).await;
        let encode = |status, ()| v2::ForwardMessageToDeadLetterQueueResponse { status };
        self.reply(call, "ForwardMessageToDeadLetterQueue", result, encode)
    }

    async fn update_offset(
        &self,
        request: Request<v2::UpdateOffsetRequest>,
    ) -> Reply<v2::UpdateOffsetResponse> {
        let (call, request) = self.call(request);
        let result = call
            .run(async { self.service.commit_offset(&call.cx, decode::commit_offset(request)?).await })
            .await;
        self.reply(call, "UpdateOffset", result, |status, ()| v2::UpdateOffsetResponse { status })
    }

    async fn get_offset(&self, request: Request<v2::GetOffsetRequest>) -> Reply<v2::GetOffsetResponse> {
        let (call, request) = self.call(request);
        let group = decode_resource(request.group);
        let request =
            decode::queue(request.message_queue).map(|queue| model::GetOffsetRequest { group, queue });
        let result = call.run(async { self.service.get_offset(&call.cx, request?).await.map(signed) }).await;
        self.reply(call, "GetOffset", result, |status, offset| v2::GetOffsetResponse { status, offset })
    }

    async fn query_offset(&self, request: Request<v2::QueryOffsetRequest>) -> Reply<v2::QueryOffsetResponse> {
        let (call, request) = self.call(request);
        let request = decode::search_offset(request);
        let result =
            call.run(async { self.service.search_offset(&call.cx, request?).await.map(signed) }).await;
        self.reply(call, "QueryOffset", result, |status, offset| v2::QueryOffsetResponse { status, offset })
    }

    async fn telemetry(
        &self,
        request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> Reply<Self::TelemetryStream> {
        self.open_session(request).map(Response::new)
    }

    async fn sync_lite_subscription(
        &self,
        request: Request<v2::SyncLiteSubscriptionRequest>,
    ) -> Reply<v2::SyncLiteSubscriptionResponse> {
        let ((call, _), rpc) = (self.call(request), "SyncLiteSubscription");
        let result = call.run(async { Err(InvalidRequest::NotOffered(rpc.to_owned()).into()) }).await;
        self.reply(call, rpc, result, |status, ()| v2::SyncLiteSubscriptionResponse { status })
    }
}
