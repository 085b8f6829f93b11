//! The connections of clients and operators, and the meaning of failed requests.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_client::admin::{Admin, AdminError};
use mq_model::{Checked, require, violation};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::{self, Code};
use mq_remoting::{Client, Frame, request, response};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};

use super::faults::Fault;
use super::{Patience, Run};

/// The timeout of the official clients.
const TIMEOUT: Duration = Duration::from_secs(3);

pub type Stub = MessagingServiceClient<Channel>;
/// A remoting client and a broker group.
pub type Link<'a> = (&'a str, &'static str);
pub type Reply<T> = Result<T, Failure>;

#[derive(Clone, Debug)]
pub enum Failure {
    Busy(String),
    /// Rejected for now.
    Unavailable(#[expect(dead_code, reason = "it is logged")] String),
    Unknown(String),
    /// Rejected for good, with the protocol's code.
    Rejected(i32, String),
}

#[derive(Default)]
pub struct Wire {
    links: BTreeMap<(String, &'static str), Client>,
    stub: Option<Stub>,
}

impl Wire {
    pub fn disconnect(&mut self, client: &str) {
        self.links.retain(|(owner, _), _| owner != client);
    }

    pub fn disconnect_all(&mut self) {
        *self = Self::default();
    }

    pub fn link(&mut self, (client, broker_group): Link<'_>) -> Option<&mut Client> {
        self.links.get_mut(&(client.to_owned(), broker_group))
    }
}

pub fn frame(code: i32) -> Frame {
    Frame { language: "JAVA", ..Frame::request(code) }
}

/// Returns a heartbeat for consumer groups with the same subscriptions, which are topics with their tag expressions. `settings` replaces
/// the defaults of Java's push consumer.
pub fn heartbeat(
    client: &str,
    groups: &[String],
    subscriptions: &[(&str, &str)],
    settings: &[(&str, &str)],
) -> Frame {
    let subscriptions = Vec::from_iter(subscriptions.iter().map(
        |(topic, tags)| json!({ "topic": topic, "subString": tags, "expressionType": "TAG", "subVersion": 1 }),
    ));
    let data = |name| {
        let mut data = json!({
            "groupName": name, "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET", "subscriptionDataSet": subscriptions,
        });
        settings.iter().for_each(|(key, value)| data[key] = json!(value));
        data
    };
    let consumers = Vec::from_iter(groups.iter().map(data));
    frame(request::HEART_BEAT)
        .with_json(&json!({ "clientID": client, "producerDataSet": [], "consumerDataSet": consumers }))
}

pub fn resource(name: &str) -> Option<v2::Resource> {
    Some(v2::Resource { resource_namespace: String::new(), name: name.to_owned() })
}

pub fn message_queue(topic: &str, broker_group: &str, id: u32) -> Option<v2::MessageQueue> {
    let broker = Some(v2::Broker { name: broker_group.to_owned(), ..Default::default() });
    Some(v2::MessageQueue { topic: resource(topic), id: id.cast_signed(), broker, ..Default::default() })
}

pub fn duration(ms: u64) -> Option<prost_types::Duration> {
    Duration::from_millis(ms).try_into().ok()
}

pub fn request<T>(message: T, poll: u64) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("x-mq-client-id", tonic::metadata::MetadataValue::from_static("application"));
    request.set_timeout(TIMEOUT + Duration::from_millis(poll));
    request
}

/// Interprets a gRPC status as `docs/reference/errors.md` does.
pub fn accepted(status: Option<v2::Status>) -> Reply<()> {
    let v2::Status { code, message } = status.unwrap_or_default();
    match Code::try_from(code) {
        Ok(Code::Ok | Code::MultipleResults) => Ok(()),
        Ok(Code::TooManyRequests) => Err(Failure::Busy(message)),
        Ok(Code::HaNotAvailable) => Err(Failure::Unavailable(message)),
        _ if (40_000..50_000).contains(&code) => Err(Failure::Rejected(code, message)),
        _ => Err(Failure::Unknown(format!("{code}: {message}"))),
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        Self::Unknown(status.message().to_owned())
    }
}

fn interpret(frame: Frame) -> Reply<Frame> {
    match frame.code {
        response::PULL_NOT_FOUND | response::POLLING_TIMEOUT if !frame.remark.is_empty() => {
            Err(Failure::Unknown(frame.remark))
        }
        response::SUCCESS
        | response::PULL_NOT_FOUND
        | response::PULL_RETRY_IMMEDIATELY
        | response::PULL_OFFSET_MOVED
        | response::QUERY_NOT_FOUND
        | response::POLLING_TIMEOUT => Ok(frame),
        response::SYSTEM_ERROR => Err(Failure::Unknown(frame.remark)),
        response::SYSTEM_BUSY | response::POLLING_FULL | response::FLOW_CONTROL => {
            Err(Failure::Busy(frame.remark))
        }
        response::SERVICE_NOT_AVAILABLE => Err(Failure::Unavailable(frame.remark)),
        code => Err(Failure::Rejected(code, frame.remark)),
    }
}

fn lost<T>() -> Reply<T> {
    Err(Failure::Unknown("the response was lost".to_owned()))
}

impl Run {
    /// Runs gRPC requests at the same time, at the broker that the clients are connected to.
    pub(super) async fn grpc_all<Q, T>(
        &mut self,
        requests: Vec<Q>,
        rpc: impl AsyncFn(Stub, Q) -> Reply<T>,
    ) -> Vec<Reply<T>> {
        let fault = self.fault().await;
        let stub = self.wire.stub.take().filter(|_| fault != Some(Fault::Reconnect)).unwrap_or_else(|| {
            let address = self.dice.choose(&self.cluster.brokers).expect("a broker").address(8_081);
            let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a valid address");
            Stub::new(endpoint.connect_timeout(TIMEOUT).connect_lazy()).max_decoding_message_size(usize::MAX)
        });
        let call = async |request| {
            tokio::time::timeout(10 * TIMEOUT, rpc(stub.clone(), request)).await.unwrap_or_else(|_| lost())
        };
        let mut replies = futures::future::join_all(requests.into_iter().map(call)).await;
        if fault == Some(Fault::LostResponse) {
            replies.fill_with(lost);
        }
        self.wire.stub =
            replies.iter().all(|reply| !matches!(reply, Err(Failure::Unknown(_)))).then_some(stub);
        replies
    }

    pub(super) async fn grpc<Q, T>(
        &mut self,
        request: Q,
        rpc: impl AsyncFn(Stub, Q) -> Reply<T>,
    ) -> Reply<T> {
        self.grpc_all(vec![request], rpc).await.remove(0)
    }

    /// Retries a gRPC request until it succeeds or is rejected for good.
    pub(super) async fn grpc_until<Q: Clone, T>(
        &mut self,
        request: Q,
        rpc: impl AsyncFn(Stub, Q) -> Reply<T>,
    ) -> Checked<Reply<T>> {
        let patience = Patience::new();
        loop {
            match self.grpc(request.clone(), &rpc).await {
                reply @ (Ok(_) | Err(Failure::Rejected(..))) => return Ok(reply),
                Err(failure) => self.back_off(&patience, &failure).await?,
            }
        }
    }

    /// Sends remoting requests over one connection, and then waits for their responses.
    pub(super) async fn remoting_all(&mut self, link: Link<'_>, requests: Vec<Frame>) -> Vec<Reply<Frame>> {
        let (fault, key, count) = (self.fault().await, (link.0.to_owned(), link.1), requests.len());
        let open = self.wire.links.remove(&key).filter(|_| fault != Some(Fault::Reconnect));
        let address = self.dice.choose(&self.cluster.brokers).expect("a broker").remoting_address(link.1);
        let mut replies = Vec::new();
        let exchange = async {
            let mut client = match open {
                Some(client) => client,
                None => tokio::time::timeout(TIMEOUT, Client::connect(&address)).await??,
            };
            let mut pending = Vec::new();
            for request in requests {
                let poll = ["pollTime", "suspendTimeoutMillis"].map(|name| request.number(name).unwrap_or(0));
                client.timeout = TIMEOUT + Duration::from_millis(poll[0] + poll[1]);
                pending.push((request.one_way, client.send(request).await?));
            }
            for (is_one_way, opaque) in pending {
                replies.push(if is_one_way {
                    Ok(Frame::ok())
                } else {
                    interpret(client.response(opaque).await?)
                });
            }
            std::io::Result::Ok(client)
        };
        match exchange.await {
            Ok(client) => drop(self.wire.links.insert(key, client)),
            Err(error) => {
                self.model().disturbed();
                replies.resize(count, Err(Failure::Unknown(error.to_string())));
            }
        }
        if fault == Some(Fault::LostResponse) {
            replies.fill_with(lost);
        }
        replies
    }

    pub(super) async fn remoting(&mut self, link: Link<'_>, request: Frame) -> Reply<Frame> {
        self.remoting_all(link, vec![request]).await.remove(0)
    }

    /// Retries remoting requests until each has succeeded or is rejected for good.
    pub(super) async fn remoting_until(
        &mut self,
        link: Link<'_>,
        requests: Vec<Frame>,
    ) -> Checked<Vec<Reply<Frame>>> {
        let patience = Patience::new();
        loop {
            let replies = self.remoting_all(link, requests.clone()).await;
            match replies.iter().find_map(|reply| {
                reply.as_ref().err().filter(|failure| !matches!(failure, Failure::Rejected(..)))
            }) {
                Some(failure) => self.back_off(&patience, failure).await?,
                None => return Ok(replies),
            }
        }
    }

    /// Retries a remoting request that must succeed.
    pub(super) async fn call(&mut self, link: Link<'_>, request: Frame) -> Checked<Frame> {
        let code = request.code;
        let reply = self.remoting_until(link, vec![request]).await?.remove(0);
        reply.map_err(|failure| violation!(Progress, "request {code} of {link:?} fails: {failure:?}"))
    }

    /// Waits before a retry. Fails if the failure has no excuse, or has lasted too long.
    pub(super) async fn back_off(&mut self, patience: &Patience, failure: &Failure) -> Checked {
        tracing::info!(?failure, "a request has failed");
        if let Failure::Busy(text) = failure {
            require!(
                Rejections,
                self.faults.is_disturbed,
                "no limit is reached, but the broker is busy: {text}"
            );
        }
        patience.wait(violation!(Progress, "a request keeps failing: {failure:?}")).await
    }

    /// Runs an operator's request, and repeats it while the cluster is unavailable.
    pub(super) async fn operate<T>(
        &mut self,
        request: impl AsyncFn(&Admin) -> Result<T, AdminError>,
    ) -> Checked<Result<T, AdminError>> {
        self.server_fault().await;
        let patience = Patience::new();
        loop {
            match request(&self.admin).await {
                Err(error @ (AdminError::Unavailable(_) | AdminError::Failed(_)))
                    if self.faults.is_disturbed || self.faults.is_damaged =>
                {
                    patience
                        .wait(violation!(Progress, "an operator's request keeps failing: {error}"))
                        .await?;
                }
                result => return Ok(result),
            }
        }
    }

    /// Like [`Self::operate`], for a request that must succeed.
    pub(super) async fn must<T>(
        &mut self,
        what: &str,
        request: impl AsyncFn(&Admin) -> Result<T, AdminError>,
    ) -> Checked<T> {
        self.operate(request).await?.map_err(|error| violation!(Progress, "failed to {what}: {error}"))
    }

    /// Runs a deletion in each broker group, whether or not that has the object.
    pub(super) async fn delete_everywhere<T>(
        &mut self,
        what: &str,
        request: impl AsyncFn(&Admin, String) -> Result<T, AdminError>,
    ) -> Checked {
        for broker_group in self.broker_groups.clone() {
            match self.operate(async |admin| request(admin, broker_group.to_owned()).await).await? {
                Ok(_) | Err(AdminError::NotFound(_)) => {}
                Err(error) => return Err(violation!(Progress, "failed to delete {what}: {error}")),
            }
        }
        Ok(())
    }
}
