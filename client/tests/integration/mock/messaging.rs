//! The mock broker's messaging service.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use mq_protocol::v2::messaging_service_server::MessagingService;
use mq_protocol::{headers, v2};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::layout::TopicCopy;
use super::{SendRecord, State, Step};

/// The leader's reaction to the next receive.
#[derive(Debug, Clone)]
pub enum ReceiveStep {
    /// Delivers messages with these bodies.
    Messages(Vec<&'static str>),
    /// Responds with this code and no messages.
    Status(i32),
    /// Delivers one message, then fails the stream.
    DisconnectAfterOne(&'static str),
    /// Delivers one message after this delay.
    Late(Duration, &'static str),
    /// Never responds.
    Hang,
}

/// A telemetry stream. The mock sends nothing on it by itself.
#[derive(Debug)]
pub struct TelemetrySession {
    pub commands: UnboundedSender<v2::TelemetryCommand>,
    /// The number of commands from the client.
    pub received: usize,
}

#[derive(Debug, Clone)]
pub struct Node {
    pub id: usize,
    pub state: Arc<Mutex<State>>,
}

fn status(code: i32) -> Option<v2::Status> {
    Some(v2::Status { code, message: format!("code {code}") })
}

fn header<T>(request: &Request<T>, key: &str) -> String {
    let value = request.metadata().get(key).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

fn no_forward<T>(request: &Request<T>) -> bool {
    header(request, headers::NO_FORWARD) == "1"
}

async fn hang<T>() -> Result<T, Status> {
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    Err(Status::internal("hung for an hour"))
}

impl Node {
    /// Returns a not-leader response, or `None` if this node is the leader or may forward the request.
    fn redirect<T>(&self, no_forward: bool, body: impl Fn(Option<v2::Status>) -> T) -> Option<Response<T>> {
        let state = self.state.lock();
        if state.no_quorum {
            return Some(Response::new(body(status(50_002))));
        }
        if state.leader == self.id || (!no_forward && state.leader < state.addresses.len()) {
            return None;
        }
        let mut response = Response::new(body(status(50_002)));
        let hinted = state.hint.unwrap_or(state.leader);
        if let Some(address) = state.advertised(hinted) {
            let hint = format!("{},{},{address}", hinted + 1, state.term).parse().expect("valid header");
            response.metadata_mut().insert(headers::LEADER, hint);
        }
        Some(response)
    }

    async fn long_poll(&self, poll: Duration) -> ReceiveStep {
        let started = Instant::now();
        loop {
            {
                let mut state = self.state.lock();
                state.longest_poll = state.longest_poll.max(poll);
                if state.layout.as_ref().is_some_and(|layout| layout.lock().copy_in(state.group).is_none()) {
                    return ReceiveStep::Status(40_402);
                }
                let timeout = (started.elapsed() >= poll).then_some(ReceiveStep::Status(40_401));
                if let Some(step) = state.receive.pop_front().or(timeout) {
                    return step;
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn settle(&self, token: String) -> Result<Option<v2::Status>, Status> {
        let mut state = self.state.lock();
        state.settled.push(token);
        let code = state.settlements.pop_front().unwrap_or(Some(20_000));
        code.map(status).ok_or_else(|| Status::unavailable("connection reset"))
    }

    fn store(&self, sends: &SendRecord) -> Vec<v2::SendResultEntry> {
        let mut state = self.state.lock();
        let stored = sends.sequences().zip(&sends.bodies);
        stored
            .map(|(sequence, body)| v2::SendResultEntry {
                status: status(20_000),
                offset: state.store(sends.producer_header, sequence, body.clone()),
                ..Default::default()
            })
            .collect()
    }
}

fn send_response(code: i32, entries: Vec<v2::SendResultEntry>) -> Response<v2::SendMessageResponse> {
    Response::new(v2::SendMessageResponse { status: status(code), entries })
}

impl Node {
    async fn scripted(&self, sends: SendRecord) -> Result<Response<v2::SendMessageResponse>, Status> {
        let step = self.state.lock().script.pop_front();
        match step {
            None => Ok(send_response(20_000, self.store(&sends))),
            Some(Step::Slow(time)) => {
                tokio::time::sleep(time).await;
                Ok(send_response(20_000, self.store(&sends)))
            }
            Some(Step::Block) => {
                while !self.state.lock().released {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                Ok(send_response(20_000, self.store(&sends)))
            }
            Some(Step::Reject(code, reason)) => {
                let mut response = send_response(code, Vec::new());
                if let Some(reason) = reason {
                    response.metadata_mut().insert(headers::REASON, reason.parse().expect("valid header"));
                }
                Ok(response)
            }
            Some(Step::RejectBatch(code)) if sends.bodies.len() > 1 => Ok(send_response(code, Vec::new())),
            Some(Step::RejectBatch(_)) => Ok(send_response(20_000, self.store(&sends))),
            Some(Step::RejectSecond(code)) => {
                let first = SendRecord { bodies: vec![sends.bodies[0].clone()], ..sends.clone() };
                let mut entries = self.store(&first);
                if sends.bodies.len() > 1 {
                    entries.push(v2::SendResultEntry { status: status(code), ..Default::default() });
                    let mut rest = sends.clone();
                    rest.bodies.drain(..2);
                    rest.producer_header.first_sequence += 2;
                    entries.extend(self.store(&rest));
                }
                Ok(send_response(30_000, entries))
            }
            Some(Step::StoreAndDisconnect) => {
                self.store(&sends);
                Err(Status::unavailable("connection reset"))
            }
            Some(Step::StoreAndRespond(code)) => {
                self.store(&sends);
                Ok(send_response(code, Vec::new()))
            }
            Some(Step::Disconnect) => Err(Status::unavailable("connection reset")),
            Some(Step::Hang) => hang().await,
        }
    }
}

type ReceiveStream = Pin<Box<dyn futures::Stream<Item = Result<v2::ReceiveMessageResponse, Status>> + Send>>;

fn stream(parts: Vec<Result<v2::ReceiveMessageResponse, Status>>) -> ReceiveStream {
    Box::pin(futures::stream::iter(parts))
}

fn part(content: v2::receive_message_response::Content) -> Result<v2::ReceiveMessageResponse, Status> {
    Ok(v2::ReceiveMessageResponse { content: Some(content) })
}

fn delivered(topic: Option<v2::Resource>, body: &str) -> v2::Message {
    v2::Message {
        topic,
        body: body.to_owned().into(),
        system_properties: Some(v2::SystemProperties {
            receipt_handle: Some(format!("handle of {body}")),
            delivery_attempt: Some(1),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// The return type that `async_trait` generates. It does not expand nested macros, so they must spell it out.
type RpcFuture<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

macro_rules! unimplemented_rpcs {
    ($($name:ident: $request:ident -> $response:ident),*) => {
        $(fn $name<'a, 'async_trait>(&'a self, _: Request<v2::$request>) -> RpcFuture<'async_trait, v2::$response>
        where
            'a: 'async_trait,
            Self: 'async_trait,
        {
            Box::pin(async { Err(Status::unimplemented(stringify!($name))) })
        })*
    };
}

#[tonic::async_trait]
impl MessagingService for Node {
    type ReceiveMessageStream = ReceiveStream;
    type PullMessageStream =
        Pin<Box<dyn futures::Stream<Item = Result<v2::PullMessageResponse, Status>> + Send>>;
    type TelemetryStream = Pin<Box<dyn futures::Stream<Item = Result<v2::TelemetryCommand, Status>> + Send>>;

    async fn query_route(
        &self,
        request: Request<v2::QueryRouteRequest>,
    ) -> Result<Response<v2::QueryRouteResponse>, Status> {
        let topic = request.into_inner().topic;
        let mut state = self.state.lock();
        state.route_queries += 1;
        let (copies, placement) = match state.layout.as_ref().map(|layout| layout.lock()) {
            Some(layout) => (layout.copies.clone(), layout.placement.join(",")),
            None => {
                let address = state.advertised(state.route.unwrap_or(state.leader)).expect("a member");
                (vec![TopicCopy::new(state.group, address)], String::new())
            }
        };
        let mut response =
            Response::new(match topic.filter(|topic| topic.name != "unknown" && !state.no_routes) {
                Some(topic) => {
                    let message_queues = copies.iter().flat_map(|copy| copy.queues(&topic)).collect();
                    v2::QueryRouteResponse { status: status(20_000), message_queues }
                }
                None => v2::QueryRouteResponse { status: status(40_402), ..Default::default() },
            });
        let ids = format!("{}={}", state.group, state.group_uuid());
        for (name, value) in [("x-mq-group-ids", ids), (headers::PLACEMENT, placement)] {
            response.metadata_mut().insert(name, value.parse().expect("valid header"));
        }
        Ok(response)
    }

    async fn send_message(
        &self,
        request: Request<v2::SendMessageRequest>,
    ) -> Result<Response<v2::SendMessageResponse>, Status> {
        let producer_header = header(&request, headers::PRODUCER).parse().expect("producer header");
        let no_forward = no_forward(&request);
        let client_id = header(&request, headers::CLIENT_ID);
        let messages = request.into_inner().messages;
        let bodies =
            messages.iter().map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect();
        let queue = |message: &v2::Message| message.system_properties.as_ref().expect("set").queue_id;
        let queues = messages.iter().map(queue).collect();
        let sends = SendRecord { node: self.id, producer_header, no_forward, client_id, bodies, queues };
        self.state.lock().sends.push(sends.clone());
        if let Some(response) =
            self.redirect(no_forward, |status| v2::SendMessageResponse { status, entries: Vec::new() })
        {
            return Ok(response);
        }
        let rejection = {
            let state = self.state.lock();
            state.layout.as_ref().and_then(|layout| layout.lock().rejection(state.group, &messages))
        };
        match rejection {
            Some(code) => Ok(send_response(code, Vec::new())),
            None => self.scripted(sends).await.map(|mut response| {
                if self.state.lock().accepts_mixed {
                    response.metadata_mut().insert(headers::MIXED_TOPICS, 1.into());
                }
                response
            }),
        }
    }

    async fn receive_message(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Result<Response<ReceiveStream>, Status> {
        use v2::receive_message_response::Content;
        let redirect = self.redirect(no_forward(&request), |status| status).map(|response| {
            let (metadata, status, extensions) = response.into_parts();
            let parts = vec![part(Content::Status(status.expect("set")))];
            Response::from_parts(metadata, stream(parts), extensions)
        });
        if let Some(response) = redirect {
            return Ok(response);
        }
        let request = request.into_inner();
        let topic = request.message_queue.and_then(|queue| queue.topic);
        let poll = request.long_polling_timeout.expect("set").try_into().expect("not negative");
        let step = self.long_poll(poll).await;
        let status_part = |code| part(Content::Status(v2::Status { code, message: String::new() }));
        let message = |body: &str| part(Content::Message(delivered(topic.clone(), body)));
        let parts = match step {
            ReceiveStep::Status(code) => vec![status_part(code)],
            ReceiveStep::Messages(bodies) => {
                std::iter::once(status_part(20_000)).chain(bodies.into_iter().map(message)).collect()
            }
            ReceiveStep::DisconnectAfterOne(body) => {
                vec![status_part(20_000), message(body), Err(Status::unavailable("stream reset"))]
            }
            ReceiveStep::Late(delay, body) => {
                tokio::time::sleep(delay).await;
                vec![status_part(20_000), message(body)]
            }
            ReceiveStep::Hang => return hang().await,
        };
        Ok(Response::new(stream(parts)))
    }

    async fn ack_message(
        &self,
        request: Request<v2::AckMessageRequest>,
    ) -> Result<Response<v2::AckMessageResponse>, Status> {
        if let Some(response) = self
            .redirect(no_forward(&request), |status| v2::AckMessageResponse { status, entries: Vec::new() })
        {
            return Ok(response);
        }
        let mut state = self.state.lock();
        let entry = |entry: v2::AckMessageEntry| {
            let code = state.acks.pop_front().unwrap_or(20_000);
            if code == 20_000 {
                state.acked.push(entry.receipt_handle.clone());
            }
            v2::AckMessageResultEntry { status: status(code), ..Default::default() }
        };
        let entries: Vec<_> = request.into_inner().entries.into_iter().map(entry).collect();
        Ok(Response::new(v2::AckMessageResponse { status: status(20_000), entries }))
    }

    async fn change_invisible_duration(
        &self,
        request: Request<v2::ChangeInvisibleDurationRequest>,
    ) -> Result<Response<v2::ChangeInvisibleDurationResponse>, Status> {
        let none = |status| v2::ChangeInvisibleDurationResponse { status, receipt_handle: String::new() };
        if let Some(response) = self.redirect(no_forward(&request), none) {
            return Ok(response);
        }
        let code = self.state.lock().changes.pop_front().unwrap_or(20_000);
        let request = request.into_inner();
        let receipt_handle = format!("changed {}", request.receipt_handle);
        let invisible = request.invisible_duration.expect("set").try_into().expect("not negative");
        self.state.lock().changed.push((request.receipt_handle, invisible));
        Ok(Response::new(v2::ChangeInvisibleDurationResponse { status: status(code), receipt_handle }))
    }

    async fn query_offset(
        &self,
        request: Request<v2::QueryOffsetRequest>,
    ) -> Result<Response<v2::QueryOffsetResponse>, Status> {
        let body = |status| v2::QueryOffsetResponse { status, offset: 0 };
        Ok(self.redirect(no_forward(&request), body).unwrap_or_else(|| Response::new(body(status(20_000)))))
    }

    async fn notify_client_termination(
        &self,
        _: Request<v2::NotifyClientTerminationRequest>,
    ) -> Result<Response<v2::NotifyClientTerminationResponse>, Status> {
        Ok(Response::new(v2::NotifyClientTerminationResponse { status: status(20_000) }))
    }

    async fn pull_message(
        &self,
        _: Request<v2::PullMessageRequest>,
    ) -> Result<Response<Self::PullMessageStream>, Status> {
        Err(Status::unimplemented("pull"))
    }

    async fn telemetry(
        &self,
        request: Request<tonic::Streaming<v2::TelemetryCommand>>,
    ) -> Result<Response<Self::TelemetryStream>, Status> {
        let (commands, outgoing) = unbounded();
        let mut state = self.state.lock();
        let (shared, index) = (Arc::clone(&self.state), state.streams.len());
        state.streams.push(TelemetrySession { commands, received: 0 });
        let incoming = request.into_inner().filter_map(move |command| {
            shared.lock().streams[index].received += usize::from(command.is_ok());
            std::future::ready(None)
        });
        Ok(Response::new(Box::pin(futures::stream::select(outgoing.map(Ok), incoming))))
    }

    async fn end_transaction(
        &self,
        request: Request<v2::EndTransactionRequest>,
    ) -> Result<Response<v2::EndTransactionResponse>, Status> {
        let status = self.settle(request.into_inner().transaction_id)?;
        Ok(Response::new(v2::EndTransactionResponse { status }))
    }

    async fn recall_message(
        &self,
        request: Request<v2::RecallMessageRequest>,
    ) -> Result<Response<v2::RecallMessageResponse>, Status> {
        let status = self.settle(request.into_inner().recall_handle)?;
        Ok(Response::new(v2::RecallMessageResponse { status, ..Default::default() }))
    }

    unimplemented_rpcs! {
        heartbeat: HeartbeatRequest -> HeartbeatResponse,
        query_assignment: QueryAssignmentRequest -> QueryAssignmentResponse,
        forward_message_to_dead_letter_queue:
            ForwardMessageToDeadLetterQueueRequest -> ForwardMessageToDeadLetterQueueResponse,
        update_offset: UpdateOffsetRequest -> UpdateOffsetResponse,
        get_offset: GetOffsetRequest -> GetOffsetResponse,
        sync_lite_subscription: SyncLiteSubscriptionRequest -> SyncLiteSubscriptionResponse
    }
}
