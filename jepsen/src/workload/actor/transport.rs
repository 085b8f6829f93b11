//! An actor's requests and retries.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use mq_protocol::cluster::AdminResult;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::{headers, v2};
use mq_remoting::{Frame, request, response};
use prost::Message;
use rand::Rng;
use serde_json::json;

use super::{Actor, POLL_INTERVAL, Step, Stop, require, same};
use crate::rpc::remoting::classify;
use crate::rpc::wire::{Link, grpc};
use crate::rpc::{REQUEST_TIMEOUT, RequestError};

pub(in crate::workload) const OK: i32 = 20_000;
/// Success, different results in a batch, and an empty poll.
const RESULTS: [i32; 3] = [OK, 30_000, 40_401];
/// Within the deduplication window.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// Larger requests are left out of the trace.
const TRACED_BYTES_MAX: usize = 16 << 10;

/// Clients misread a temporary error of these requests, so they must get no response instead.
const SILENT: [i32; 3] =
    [request::QUERY_CONSUMER_OFFSET, request::GET_CONSUMER_LIST_BY_GROUP, request::CONSUMER_SEND_MSG_BACK];

/// Whether a request may be repeated after an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::workload) enum Retry {
    /// A second or late execution changes nothing.
    Safe,
    Unsafe,
}

/// A gRPC request. A method without a service belongs to RocketMQ's.
pub(in crate::workload) struct Call {
    method: &'static str,
    retry: Retry,
    body: Bytes,
    pub headers: Vec<(&'static str, String)>,
    /// The time for which it may poll.
    pub poll: Duration,
}

impl Call {
    pub(super) fn new(method: &'static str, retry: Retry, request: &impl Message) -> Self {
        Self {
            method,
            retry,
            body: request.encode_to_vec().into(),
            headers: Vec::new(),
            poll: Duration::ZERO,
        }
    }
}

/// Returns the status of a response: the message itself, or its first field.
fn status(messages: &[Bytes]) -> Option<v2::Status> {
    messages.iter().find_map(|bytes| match v2::HeartbeatResponse::decode(bytes.clone()) {
        Ok(response) => response.status,
        Err(_) => AdminResult::decode(bytes.clone())
            .ok()
            .map(|own| v2::Status { code: own.code, message: own.message }),
    })
}

pub(super) fn decode<T: Message + Default>(bytes: Bytes) -> Step<T> {
    T::decode(bytes).map_err(malformed)
}

pub(super) fn malformed(error: impl ToString) -> Stop {
    Stop::Violation("unexpected-response", error.to_string())
}

impl From<mq_remoting::Rejection> for Stop {
    fn from(error: mq_remoting::Rejection) -> Self {
        malformed(error)
    }
}

impl Actor {
    /// Calls a unary gRPC method.
    pub(in crate::workload) async fn rpc<T: Message + Default + Debug>(
        &mut self,
        method: &'static str,
        retry: Retry,
        request: impl Message + Debug,
    ) -> Step<T> {
        self.note(format_args!("{request:?}"));
        decode(self.grpc(Call::new(method, retry, &request), &[]).await?.1.swap_remove(0))
    }

    /// Opens a telemetry stream with these settings, and returns the broker's first command.
    pub(in crate::workload) async fn telemetry(&mut self, settings: v2::Settings) -> Step<Option<Command>> {
        let request = v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
        let first =
            self.grpc(Call::new("Telemetry", Retry::Safe, &request), &[0]).await?.1.into_iter().next();
        Ok(first.map(decode::<v2::TelemetryCommand>).transpose()?.and_then(|first| first.command))
    }

    /// Returns the code and the messages of a response that has a result or one of the `accepted` codes.
    pub(super) fn grpc<'a>(
        &'a mut self,
        call: Call,
        accepted: &'a [i32],
    ) -> BoxFuture<'a, Step<(i32, Vec<Bytes>)>> {
        // Boxed, because the future of every case would otherwise contain it many times.
        Box::pin(self.retry_grpc(call, accepted))
    }

    async fn retry_grpc(&mut self, mut call: Call, accepted: &[i32]) -> Step<(i32, Vec<Bytes>)> {
        self.count_request().await;
        let (method, began) = (call.method, Instant::now());
        call.headers.push((headers::CLIENT_ID, self.id.clone()));
        if call.body.len() <= TRACED_BYTES_MAX {
            self.wire.trace(|| json!({ "method": method, "request": hex::encode(&call.body) }));
        }
        loop {
            let error = match self.grpc_once(&call).await {
                Ok(messages) => {
                    let status = status(&messages).unwrap_or_default();
                    let text = format!("{method} returned {} {}", status.code, status.message);
                    self.note(format_args!("b{} {text}", self.node + 1));
                    match status.code {
                        code if RESULTS.contains(&code) || accepted.contains(&code) => {
                            return Ok((code, messages));
                        }
                        40_800 | 42_900 | 50_000..50_100 | 50_400..50_500 => {
                            RequestError::from_status(Some(&status))
                        }
                        // A paused broker finds that the deadline has passed.
                        40_000 if status.message.contains("deadline") => RequestError::connect(text),
                        code => return Err(Stop::Rejected(code, text)),
                    }
                }
                Err(error) => error,
            };
            self.back_off(method, error, call.retry, began).await?;
        }
    }

    async fn grpc_once(&mut self, call: &Call) -> Result<Vec<Bytes>, RequestError> {
        let cluster = &self.context.cluster;
        let (port, connector, (_, address)) = match call.method.split_once('/') {
            Some(("Registry" | "Kv" | "AclAdmin", _)) => {
                (2, &cluster.connectors.admin, &cluster.names[self.name_server])
            }
            Some((service, _)) if service.ends_with("Admin") => {
                (1, &cluster.connectors.admin, &cluster.brokers[self.node])
            }
            _ => (0, &cluster.connectors.user, &cluster.clients[self.node]),
        };
        let _admission = cluster.timeline.admit(self.accepts_rewinds).await;
        let channel = match &self.channels[port] {
            Some(channel) => channel.clone(),
            None => connector.connect(address).await?,
        };
        self.channels[port] = Some(channel.clone());
        let prefix = if call.method.contains('/') {
            "raftmq.cluster.v1."
        } else {
            "apache.rocketmq.v2.MessagingService/"
        };
        let path = format!("/{prefix}{}", call.method);
        grpc::call(channel, &path, &call.headers, call.body.clone(), REQUEST_TIMEOUT + call.poll).await
    }

    /// Returns a remoting response that is a success or has one of the `accepted` codes.
    pub(in crate::workload) fn remoting<'a>(
        &'a mut self,
        retry: Retry,
        request: Frame,
        accepted: &'a [i32],
    ) -> BoxFuture<'a, Step<Frame>> {
        Box::pin(self.retry_remoting(retry, request, accepted))
    }

    async fn retry_remoting(&mut self, retry: Retry, request: Frame, accepted: &[i32]) -> Step<Frame> {
        self.count_request().await;
        let name = request::ALL.iter().find(|(code, _)| *code == request.code).map_or("", |(_, name)| name);
        let began = Instant::now();
        loop {
            let error = match self.pipeline(std::slice::from_ref(&request)).await.map(|mut all| all.remove(0))
            {
                Ok(response) => match response.code {
                    // A pull without a leader finds nothing, and has the error in its remark.
                    response::PULL_NOT_FOUND if !response.remark.is_empty() => {
                        same(
                            "next offset without a leader",
                            response.text("nextBeginOffset")?,
                            request.text("queueOffset")?,
                        )?;
                        classify(response)
                    }
                    code if code == response::SUCCESS || accepted.contains(&code) => return Ok(response),
                    response::SYSTEM_ERROR | response::SYSTEM_BUSY | response::SERVICE_NOT_AVAILABLE => {
                        require!(
                            !SILENT.contains(&request.code),
                            "unexpected-response",
                            "{name} got the error {}",
                            response.remark
                        );
                        classify(response)
                    }
                    code => {
                        return Err(Stop::Rejected(
                            code,
                            format!("{name} returned {code} {}", response.remark),
                        ));
                    }
                },
                Err(error) => error,
            };
            self.back_off(name, error, retry, began).await?;
        }
    }

    /// Sends remoting requests once, without waiting in between.
    pub(in crate::workload) async fn pipeline(
        &mut self,
        requests: &[Frame],
    ) -> Result<Vec<Frame>, RequestError> {
        for request in requests {
            let (Frame { code, fields, one_way, .. }, dialect) = (request, self.dialect);
            self.note(format_args!("node {} {dialect:?} {code} one-way={one_way} {fields:?}", self.node + 1));
            self.wire.trace(|| json!({ "code": code, "fields": fields, "body": request.json::<serde_json::Value>().ok() }));
        }
        let cluster = std::sync::Arc::clone(&self.context.cluster);
        let _admission = cluster.timeline.admit(self.accepts_rewinds).await;
        let link = match requests[0].code {
            request::PUT_KV_CONFIG..=request::GET_BROKER_CLUSTER_INFO | request::GET_KVLIST_BY_NAMESPACE => {
                let link = &mut self.links[self.wire.ports.len()];
                link.use_address(&cluster.names[self.name_server].1);
                link
            }
            _ => self.link(),
        };
        let responses = link.pipeline(requests).await?;
        for Frame { code, remark, fields, .. } in &responses {
            self.note(format_args!("response {code} {remark} {fields:?}"));
        }
        Ok(responses)
    }

    /// Returns the remoting connection to the current broker and broker group.
    pub(in crate::workload) fn link(&mut self) -> &mut Link {
        let link = &mut self.links[self.at];
        link.use_address(&self.wire.ports[self.at][self.node]);
        link.dialect = self.dialect;
        link
    }

    /// Returns the gRPC address of the current broker.
    pub(in crate::workload) fn address(&self) -> &str {
        &self.wire.clients[self.node]
    }

    /// Closes all connections and chooses a broker.
    pub(in crate::workload) fn reconnect(&mut self) {
        self.reconnected_at = Some(self.context.cluster.timeline.changes());
        self.channels = Default::default();
        self.name_server = self.random.random_range(0..self.context.cluster.names.len());
        self.links.iter_mut().for_each(Link::close);
        self.node = self.random.random_range(0..self.wire.clients.len());
    }

    pub(in crate::workload) fn name_server(&self) -> usize {
        self.name_server
    }

    /// Applies until a request fails.
    pub(in crate::workload) fn use_name_server(&mut self, index: usize) {
        (self.name_server, self.channels[2]) = (index, None);
    }

    async fn count_request(&mut self) {
        if self.pauses_after == Some(0) && self.context.cluster.timeline.expects_faults() {
            self.note("waiting for a fault");
            self.context.cluster.timeline.await_faults(1).await;
            self.reconnect();
        }
        self.pauses_after = self.pauses_after.and_then(|requests| requests.checked_sub(1));
    }

    async fn back_off(&mut self, request: &str, error: RequestError, retry: Retry, began: Instant) -> Step {
        let text = format!("{request}, which fails with {error}");
        self.note(&text);
        self.reconnect();
        match error {
            RequestError::Unknown(_) if retry == Retry::Unsafe || self.never_retries => {
                Err(Stop::Abandoned(text))
            }
            _ if began.elapsed() > RETRY_TIMEOUT => Err(Stop::Abandoned(text)),
            RequestError::Unknown(cause) | RequestError::Fail(cause) if cause.is_timeout() => {
                tokio::time::sleep(POLL_INTERVAL).await;
                Ok(())
            }
            _ => self.wait(text).await,
        }
    }
}
