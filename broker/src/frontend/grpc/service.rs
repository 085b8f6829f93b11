//! The calls of the service, each handed to its handler.

use std::time::Instant;

use mq_protocol::v2;
use mq_protocol::v2::messaging_service_server::MessagingService;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::MessagingApi;
use super::context::CallContext;
use super::pull::PullStream;
use super::receive::ReceiveStream;
use super::settle;
use crate::cluster::forward::{Answer, reply_in};
use crate::model::{Error, InvalidRequest};

impl MessagingApi {
    /// A call with one answer: its headers are checked, an error of `serve` becomes the reply, and it is measured.
    async fn unary<'a, Q, A, F>(
        &'a self,
        rpc: &'static str,
        request: Request<Q>,
        serve: impl FnOnce(&'a Self, CallContext, Q) -> F,
    ) -> Response<A>
    where
        A: Answer,
        F: Future<Output = Result<Response<A>, Error>>,
    {
        let began = Instant::now();
        let response = match self.admitted(&request) {
            Ok(call) => {
                let language = call.language;
                let served = serve(self, call, request.into_inner()).await;
                served.unwrap_or_else(|error| reply_in(language, Err(error)))
            }
            Err(refused) => *refused,
        };
        self.metrics.rpc(rpc, response.get_ref().code(), false, began.elapsed());
        response
    }
}

#[tonic::async_trait]
impl MessagingService for MessagingApi {
    async fn query_route(
        &self,
        request: Request<v2::QueryRouteRequest>,
    ) -> Result<Response<v2::QueryRouteResponse>, Status> {
        Ok(self.unary("QueryRoute", request, Self::query_route_call).await)
    }

    async fn heartbeat(
        &self,
        request: Request<v2::HeartbeatRequest>,
    ) -> Result<Response<v2::HeartbeatResponse>, Status> {
        Ok(self.unary("Heartbeat", request, Self::heartbeat_call).await)
    }

    async fn send_message(
        &self,
        request: Request<v2::SendMessageRequest>,
    ) -> Result<Response<v2::SendMessageResponse>, Status> {
        Ok(self.unary("SendMessage", request, Self::send_message_call).await)
    }

    async fn query_assignment(
        &self,
        request: Request<v2::QueryAssignmentRequest>,
    ) -> Result<Response<v2::QueryAssignmentResponse>, Status> {
        Ok(self.unary("QueryAssignment", request, Self::query_assignment_call).await)
    }

    type ReceiveMessageStream = ReceiveStream;

    async fn receive_message(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Result<Response<Self::ReceiveMessageStream>, Status> {
        self.receive_message_call(request).await
    }

    async fn ack_message(
        &self,
        request: Request<v2::AckMessageRequest>,
    ) -> Result<Response<v2::AckMessageResponse>, Status> {
        let mut ignores_status = false;
        let serve = |api, call, request| {
            ignores_status = settle::ignores_ack_status(&call);
            Self::ack_message_call(api, call, request)
        };
        let response = self.unary("AckMessage", request, serve).await;
        match settle::transient_failure(response.get_ref()) {
            Some(error) if ignores_status => Err(error),
            _ => Ok(response),
        }
    }

    async fn forward_message_to_dead_letter_queue(
        &self,
        request: Request<v2::ForwardMessageToDeadLetterQueueRequest>,
    ) -> Result<Response<v2::ForwardMessageToDeadLetterQueueResponse>, Status> {
        Ok(self
            .unary("ForwardMessageToDeadLetterQueue", request, Self::forward_to_dead_letter_queue_call)
            .await)
    }

    type PullMessageStream = PullStream;

    async fn pull_message(
        &self,
        request: Request<v2::PullMessageRequest>,
    ) -> Result<Response<Self::PullMessageStream>, Status> {
        self.pull_message_call(request).await
    }

    async fn update_offset(
        &self,
        request: Request<v2::UpdateOffsetRequest>,
    ) -> Result<Response<v2::UpdateOffsetResponse>, Status> {
        Ok(self.unary("UpdateOffset", request, Self::update_offset_call).await)
    }

    async fn get_offset(
        &self,
        request: Request<v2::GetOffsetRequest>,
    ) -> Result<Response<v2::GetOffsetResponse>, Status> {
        Ok(self.unary("GetOffset", request, Self::get_offset_call).await)
    }

    async fn query_offset(
        &self,
        request: Request<v2::QueryOffsetRequest>,
    ) -> Result<Response<v2::QueryOffsetResponse>, Status> {
        Ok(self.unary("QueryOffset", request, Self::query_offset_call).await)
    }

    async fn end_transaction(
        &self,
        request: Request<v2::EndTransactionRequest>,
    ) -> Result<Response<v2::EndTransactionResponse>, Status> {
        Ok(self.unary("EndTransaction", request, Self::end_transaction_call).await)
    }

    type TelemetryStream = ReceiverStream<Result<v2::TelemetryCommand, Status>>;

    async fn telemetry(
        &self,
        request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> Result<Response<Self::TelemetryStream>, Status> {
        self.telemetry_call(request).await
    }

    async fn notify_client_termination(
        &self,
        request: Request<v2::NotifyClientTerminationRequest>,
    ) -> Result<Response<v2::NotifyClientTerminationResponse>, Status> {
        Ok(self.unary("NotifyClientTermination", request, Self::termination_call).await)
    }

    async fn change_invisible_duration(
        &self,
        request: Request<v2::ChangeInvisibleDurationRequest>,
    ) -> Result<Response<v2::ChangeInvisibleDurationResponse>, Status> {
        let handle = request.get_ref().receipt_handle.clone();
        let mut response = self.unary("ChangeInvisibleDuration", request, Self::change_invisible_call).await;
        if response.get_ref().receipt_handle.is_empty() {
            // Official clients take the answer's handle for theirs before they look at its status.
            response.get_mut().receipt_handle = handle;
        }
        Ok(response)
    }

    async fn recall_message(
        &self,
        request: Request<v2::RecallMessageRequest>,
    ) -> Result<Response<v2::RecallMessageResponse>, Status> {
        Ok(self.unary("RecallMessage", request, Self::recall_message_call).await)
    }

    async fn sync_lite_subscription(
        &self,
        request: Request<v2::SyncLiteSubscriptionRequest>,
    ) -> Result<Response<v2::SyncLiteSubscriptionResponse>, Status> {
        let rpc = "SyncLiteSubscription";
        Ok(self
            .unary(rpc, request, |_, _, _| async { Err(InvalidRequest::NotOffered(rpc.to_owned()).into()) })
            .await)
    }
}
