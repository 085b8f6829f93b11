//! The RocketMQ 5 service, on the client port and, for forwarded calls, on the API port. Handlers translate: headers
//! and request to a call of `produce` or `consume`, its outcome to a reply. A file per request family.

pub mod answer;
mod assignment;
pub mod context;
mod end_transaction;
pub mod handed_over;
mod heartbeat;
mod offsets;
mod pull;
mod recall;
mod receive;
mod route;
mod send;
mod service;
mod settle;
mod subscription_group;
mod telemetry;
pub mod unread;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_raft::Leadership;
use mq_runtime::clock::Clock;
use mq_runtime::tasks::Tasks;
use mq_store::Term;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use self::context::CallContext;
use self::handed_over::HandedOver;
use self::unread::Unread;
use super::status;
use crate::service::clients::Clients;
use crate::config::Limits;
use crate::model::BrokerError;
use crate::cluster::forward::{Answer, Forward, MESSAGE_BYTES_MAX};
use crate::group::{BrokerGroup, Groups, Lookup};
use crate::service::metrics::Metrics;
use crate::model::{Error, InvalidRequest};
use crate::cluster::routes::Routes;
use crate::state::Topic;
use crate::streams::Streams;

/// What is made at first use.
#[derive(Debug, Clone, Copy)]
pub struct AutoCreate {
    /// Topics, at a route query, send or receive.
    pub topics: bool,
    /// Subscription groups, at a receive.
    pub groups: bool,
}

/// The service. Cheap to clone.
#[derive(Clone)]
pub struct MessagingApi {
    /// Broker groups of this process.
    pub groups: Arc<Groups>,
    /// Way to other nodes.
    pub forward: Arc<Forward>,
    /// Broker groups elsewhere.
    pub routes: Arc<Routes>,
    /// Who is connected.
    pub clients: Arc<Clients>,
    /// Figures.
    pub metrics: Arc<Metrics>,
    /// Bounds.
    pub limits: Arc<Limits>,
    /// What is made at first use.
    pub auto: AutoCreate,
    /// Where clients reach this node.
    pub client_address: Arc<str>,
    /// Store host of messages.
    pub store_host: SocketAddr,
    /// Wall clock of born times and delivery times.
    pub clock: Arc<dyn Clock>,
    /// Heartbeats on their way to leaders.
    pub copies: Arc<Semaphore>,
    /// Receives that wait.
    pub waiting: Arc<Semaphore>,
    /// Answers with messages that are not read yet.
    pub unread: Arc<Unread>,
    /// Answers to push consumers that were written.
    pub handed_over: Arc<HandedOver>,
    /// Open Telemetry streams.
    pub streams: Arc<Semaphore>,
    /// Those of producers, by topic.
    pub producers: Arc<Streams>,
    /// Tasks that calls leave behind.
    pub tasks: Tasks,
    /// Cancelled when the server stops: ends polls and streams.
    pub stopping: CancellationToken,
}

/// A connection to the node that leads a broker group.
type Leader = MessagingServiceClient<Channel>;

/// Where a call is served.
#[derive(Debug)]
enum Target {
    /// A broker group of this process.
    Here(Arc<BrokerGroup>),
    /// Another one.
    Elsewhere(watch::Receiver<Leadership>),
}

impl Target {
    fn leadership(&self) -> watch::Receiver<Leadership> {
        match self {
            Self::Here(group) => group.leadership(),
            Self::Elsewhere(leadership) => leadership.clone(),
        }
    }

    fn group(&self) -> Option<&Arc<BrokerGroup>> {
        match self {
            Self::Here(group) => Some(group),
            Self::Elsewhere(_) => None,
        }
    }
}

/// The broker group of this process that serves a call, and a topic that must be there.
async fn known_topic<'a>(
    target: &'a Target,
    topic: &v2::Resource,
    term: Term,
    deadline: Instant,
) -> Result<(&'a Arc<BrokerGroup>, Arc<Topic>), BrokerError> {
    let group = target.group().ok_or(BrokerError::NotLeader { leader: None })?;
    let (namespace, name) = (&topic.resource_namespace, &topic.name);
    let known = group.require_topic(Lookup { namespace, name, create: false, term, deadline }).await?;
    Ok((group, known))
}

/// The items of a leader's stream, at least the first, and why it broke, if it did. They are taken at once: what waited for a slow
/// client would use up the window of the connection that all calls to that leader share.
async fn drained<T>(stream: Response<Streaming<T>>) -> Result<(Response<Vec<T>>, Option<Status>), Status> {
    let (metadata, mut stream, extensions) = stream.into_parts();
    let first = stream.message().await?;
    let mut items = vec![first.ok_or_else(|| Status::internal("the leader's answer is empty"))?];
    loop {
        match stream.message().await {
            Ok(Some(item)) => items.push(item),
            end => return Ok((Response::from_parts(metadata, items, extensions), end.err())),
        }
    }
}

impl MessagingApi {
    /// The call's headers, or the reply that refuses it.
    fn admitted<T, A: Answer>(&self, request: &Request<T>) -> Result<CallContext, Box<Response<A>>> {
        let refused = |refusal: InvalidRequest| Box::new(Response::new(A::refused(status::of(&refusal.into()))));
        let call = CallContext::of(request).map_err(refused)?;
        call.admit().map_err(refused)?;
        Ok(call)
    }

    /// The broker group for a topic: the named one, else one that has it, else the one that decides about it.
    async fn target_of_topic(
        &self,
        topic: &v2::Resource,
        broker: Option<&str>,
        deadline: Instant,
    ) -> Result<Target, Error> {
        if let Some(name) = broker {
            // Never another one: its positions and sequences mean nothing there.
            return self.target_of_broker(name);
        }
        if let Some(group) = self.groups.with_topic(&topic.resource_namespace, &topic.name) {
            return Ok(Target::Here(Arc::clone(group)));
        }
        let mut elsewhere = self.routes.cached(topic);
        if elsewhere.is_empty() {
            elsewhere = self.routes.look_up(topic, deadline).await;
        }
        if let Some(leadership) =
            elsewhere.iter().find_map(|route| self.routes.leadership(&route.broker_group))
        {
            return Ok(Target::Elsewhere(leadership));
        }
        let group = self.groups.to_ask().ok_or(BrokerError::NotLeader { leader: None })?;
        Ok(Target::Here(Arc::clone(group)))
    }

    fn target_of_broker(&self, name: &str) -> Result<Target, Error> {
        if let Some(group) = self.groups.serving_named(name) {
            return Ok(Target::Here(Arc::clone(group)));
        }
        if let Some(leadership) = self.routes.leadership(name) {
            return Ok(Target::Elsewhere(leadership));
        }
        if !self.groups.expects(name) && !self.routes.may_learn() {
            return Err(InvalidRequest::UnknownBrokerGroup(name.to_owned()).into());
        }
        // It starts or has stopped here, or was not told of yet.
        self.routes.refresh_soon();
        Err(BrokerError::NotLeader { leader: None }.into())
    }

    /// A checked call at the leader of its broker group: `local` while this node leads in that term, else `remote` with a
    /// connection to the leader and the request as it is passed on.
    async fn at_leader<A, Q, LF, RF>(
        &self,
        call: &CallContext,
        (target, request): (&Target, &Q),
        local: impl Fn(Term) -> LF,
        remote: impl Fn(Leader, Request<Q>) -> RF,
    ) -> Response<A>
    where
        A: Answer,
        Q: Clone,
        LF: Future<Output = Result<A, Error>>,
        RF: Future<Output = Result<Response<A>, Status>>,
    {
        let passed_on = |channel, headers| {
            let leader = Leader::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let request = Request::from_parts(headers, tonic::Extensions::new(), request.clone());
            remote(leader, request).inspect(|tried| self.after(target, tried.as_ref().ok()))
        };
        let response = self.forward.at_leader(call, target.leadership(), local, passed_on).await;
        self.after(target, Some(&response));
        response
    }

    /// A try at another broker group that failed, or got no answer, makes its leader be asked for again.
    fn after<A: Answer>(&self, target: &Target, response: Option<&Response<A>>) {
        let code = response.map(|response| response.get_ref().code());
        let failed = code.is_none_or(|code| status::not_proposed(code) || status::unknown(code));
        if failed && matches!(target, Target::Elsewhere(_)) {
            self.routes.refresh_soon();
        }
    }

    /// Room for one more call that waits for messages, until it is dropped.
    fn may_wait(&self) -> Result<OwnedSemaphorePermit, BrokerError> {
        self.unread.admit()?;
        let limit = self.limits.waiting_receives_max.into();
        let busy = |_| BrokerError::Busy { what: "waiting receives", value: limit, limit };
        Arc::clone(&self.waiting).try_acquire_owned().map_err(busy)
    }

    /// Until when a commit is waited for.
    fn commit_by(&self, call: &CallContext) -> Instant {
        call.answer_by().min(Instant::now() + Duration::from_millis(self.limits.commit_wait_ms_max))
    }
}
