//! Serves the `Forward` RPC, which other brokers use to pass requests to this one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream};
use mq_protocol::forward::forward_request::Operation;
use mq_protocol::forward::forwarding_server::Forwarding;
use mq_protocol::forward::{ForwardRequest, ForwardResponse};
use tonic::{Request, Response, Status};

use super::context;
use super::pending::PendingResponses;
use super::remoting::RemotingFrontend;
use crate::model::{Error, ErrorCode, PopRequest, PullRequest, RequestContext, Result};
use crate::service::BrokerService;
use crate::service::wire::{Reply, UNKNOWN_OPERATION, operation_name};

pub(super) struct ForwardedFrontend {
    pub service: Arc<BrokerService>,
    pub pending: Arc<PendingResponses>,
    pub remoting: Arc<RemotingFrontend>,
}

#[tonic::async_trait]
impl Forwarding for ForwardedFrontend {
    type ForwardStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let cx = context::parse(&request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let operation =
            request.into_inner().operation.ok_or_else(|| Status::unimplemented(UNKNOWN_OPERATION))?;
        let admitted = match &operation {
            Operation::Pop(PopRequest { group, .. }) | Operation::Pull(PullRequest { group, .. }) => {
                Some(self.pending.admit(group))
            }
            _ => None,
        };
        let (polls, holder) = (admitted.is_some(), admitted.clone().and_then(Result::ok).unwrap_or_default());
        let result = match admitted {
            Some(Err(error)) => {
                let error = Error::from(error);
                self.service.metrics.rpc(
                    operation_name(&operation),
                    error.code as i32,
                    polls,
                    Duration::ZERO,
                );
                Err(error)
            }
            _ => self.execute(&cx, operation).await,
        };
        let mut response = result
            .unwrap_or_else(|error| ForwardResponse { failure: Some(error.into()), ..Default::default() });
        if !polls {
            return Ok(Response::new(Box::pin(stream::iter([Ok(response)]))));
        }
        let deliveries =
            std::mem::take(&mut response.deliveries).into_iter().map(|delivery| vec![delivery].encode());
        Ok(Response::new(self.pending.stream(
            std::iter::once(response).chain(deliveries).collect(),
            &cx,
            holder,
        )))
    }
}

impl ForwardedFrontend {
    /// Executes a request and records its metrics.
    pub(super) async fn execute(&self, cx: &RequestContext, operation: Operation) -> Result<ForwardResponse> {
        let (name, started) = (operation_name(&operation), Instant::now());
        let polls = matches!(operation, Operation::Pop(_) | Operation::Pull(_));
        let watches = matches!(&operation, Operation::Pop(request) if request.watch);
        // Boxed, because a waiting pull would otherwise take the memory of the largest request.
        let result = match operation {
            Operation::Remoting(request) => {
                self.remoting.execute_forwarded(cx, request).await.map(Reply::encode)
            }
            operation => Box::pin(self.dispatch(cx, operation)).await,
        };
        let code = match &result {
            Ok(response) if polls && response.deliveries.is_empty() && !(watches && response.flag()) => {
                ErrorCode::MessageNotFound
            }
            Ok(_) => ErrorCode::Ok,
            Err(error) => error.code,
        };
        self.service.metrics.rpc(name, code as i32, polls, started.elapsed());
        result
    }

    async fn dispatch(&self, cx: &RequestContext, operation: Operation) -> Result<ForwardResponse> {
        let service = &self.service;
        match operation {
            Operation::Send(request) => service.send(cx, request).await.map(Reply::encode),
            Operation::Pop(request) if request.watch => {
                service.serve_watch(cx, request).await.map(Reply::encode)
            }
            Operation::Pop(request) => service.pop(cx, request).await.map(Reply::encode),
            Operation::Pull(request) => service.pull(cx, request).await.map(Reply::encode),
            Operation::Ack(request) => service.ack(cx, request).await.map(Reply::encode),
            Operation::ChangeInvisible(request) => {
                service.change_invisible(cx, request).await.map(Reply::encode)
            }
            Operation::DeadLetter(request) => service.dead_letter(cx, request).await.map(Reply::encode),
            Operation::CommitOffset(request) => service.commit_offset(cx, request).await.map(Reply::encode),
            Operation::GetOffset(request) => service.get_offset(cx, request).await.map(Reply::encode),
            Operation::SearchOffset(request) => service.search_offset(cx, request).await.map(Reply::encode),
            Operation::EndTransaction(request) => {
                service.end_transaction(cx, request).await.map(Reply::encode)
            }
            Operation::Recall(request) => service.recall(cx, request).await.map(Reply::encode),
            Operation::Route(request) => service.route(cx, request).await.map(Reply::encode),
            Operation::Heartbeat(request) => service.heartbeat(cx, request).await.map(Reply::encode),
            Operation::Terminate(request) => service.terminate(cx, request).await.map(Reply::encode),
            Operation::CheckTransaction(request) => Ok(service.check_transaction(request).encode()),
            Operation::ListProducers(request) => Ok(service.producers.list(&request.topic).encode()),
            Operation::Remoting(request) => {
                self.remoting.execute_forwarded(cx, request).await.map(Reply::encode)
            }
            Operation::Push(request) => Ok(service.sessions.push(&request).await.encode()),
            Operation::ListSessions(request) => Ok(service.sessions.list(&request.broker_group).encode()),
            Operation::ListMembers(request) => service.list_members(cx, &request).await.map(Reply::encode),
        }
    }
}
