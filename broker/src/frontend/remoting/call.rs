//! One remoting request and its way to the leader.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mq_auth::Actions;
use mq_remoting::{Frame, Rejection, codec, request, response};
use mq_store::Term;

use super::{Failure, Port, RemotingFrontend, Result, execute};
use crate::group::BrokerGroup;
use crate::model::{self, RemotingRequest, RequestContext, TermFence};
use crate::service::{AdminService, BrokerService};
use crate::state::Topic;

/// Requests carry no deadline. Producers and consumers wait for 3 s.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2_700);
/// Admin tools wait for 20 s, and some requests wait for a consumer in turn.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(12);
/// Clients wait for 30 s.
const SUSPEND_MAX: Duration = Duration::from_secs(25);

/// A request, with everything that its handler needs.
#[derive(Clone)]
pub(super) struct Call {
    pub frontend: Arc<RemotingFrontend>,
    pub port: Arc<Port>,
    pub request: Frame,
    pub cx: RequestContext,
}

/// This node's role while it executes a request.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub group: &'a Arc<BrokerGroup>,
    pub term: Term,
}

/// Returns how long a request may take.
pub(super) fn timeout(request: &Frame) -> Duration {
    match request.code {
        request::PULL_MESSAGE | request::LITE_PULL_MESSAGE => {
            let suspend = request.optional("suspendTimeoutMillis").ok().flatten().unwrap_or(0);
            Duration::from_millis(suspend).min(SUSPEND_MAX) + CLIENT_TIMEOUT
        }
        request::SEND_MESSAGE
        | request::SEND_MESSAGE_V2
        | request::SEND_BATCH_MESSAGE
        | request::QUERY_CONSUMER_OFFSET
        | request::UPDATE_CONSUMER_OFFSET
        | request::SEARCH_OFFSET_BY_TIMESTAMP..=request::GET_EARLIEST_MSG_STORETIME
        | request::HEART_BEAT..=request::CHECK_CLIENT_CONFIG
        | request::GET_ROUTEINFO_BY_TOPIC
        | request::RECALL_MESSAGE
        | request::QUERY_ASSIGNMENT => CLIENT_TIMEOUT,
        _ => ADMIN_TIMEOUT,
    }
}

/// Returns whether a late copy of a request would undo the requests that followed it.
fn overwrites(request: &Frame) -> bool {
    matches!(
        request.code,
        request::UPDATE_CONSUMER_OFFSET
            | request::INVOKE_BROKER_TO_RESET_OFFSET
            | request::CLONE_GROUP_OFFSET
            | request::LOCK_BATCH_MQ
            | request::UPDATE_AND_CREATE_TOPIC
            | request::UPDATE_AND_CREATE_TOPIC_LIST
            | request::DELETE_TOPIC_IN_BROKER
            | request::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP
            | request::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST
            | request::DELETE_SUBSCRIPTIONGROUP
    )
}

impl Call {
    pub(super) fn new(
        frontend: Arc<RemotingFrontend>,
        port: Arc<Port>,
        request: Frame,
        cx: RequestContext,
    ) -> Self {
        Self { frontend, port, request, cx }
    }

    /// Returns a new request on behalf of the same client, with a deadline of its own.
    pub(super) fn with_request(&self, request: Frame) -> Self {
        let cx =
            RequestContext { deadline: std::time::Instant::now() + timeout(&request), ..self.cx.clone() };
        Self::new(Arc::clone(&self.frontend), Arc::clone(&self.port), request, cx)
    }

    pub(super) fn service(&self) -> &Arc<BrokerService> {
        &self.frontend.admin.broker
    }

    pub(super) fn admin(&self) -> &AdminService {
        &self.frontend.admin
    }

    pub(super) fn broker_group(&self) -> &str {
        &self.port.broker_group
    }

    pub(super) fn store_host(&self) -> SocketAddr {
        self.port.store_host
    }

    /// Checks the user's permission on the topic of a message that the request names by its offset.
    pub(super) fn authorize(&self, topic: &Topic, actions: Actions) -> model::Result<()> {
        let operation = mq_auth::remoting::operation(self.request.code);
        self.service().authorize_topic(&self.cx, operation, (&topic.namespace, &topic.name), actions)
    }

    /// Executes the request on the leader, waiting through an election. It may be executed more than once.
    pub(super) async fn on_leader(&self) -> Result<Frame> {
        let request = RemotingRequest {
            broker_group: self.broker_group().to_owned(),
            frame: codec::encode(&self.request).map_err(|error| Rejection::invalid(error.to_string()))?,
            address: self.port.address.clone(),
            store_host: self.store_host().to_string(),
        };
        let fenced =
            overwrites(&self.request).then(|| RequestContext { fence: TermFence::On, ..self.cx.clone() });
        let response = self.relay(fenced.as_ref().unwrap_or(&self.cx), &request).await?;
        Ok(codec::decode(response)
            .map_err(|error| Rejection::new(response::SYSTEM_ERROR, error.to_string()))?)
    }

    /// Takes the request to the leader with the context `cx`. The handler's own context has no fence, because it may be
    /// used with other broker groups.
    pub(super) async fn relay(&self, cx: &RequestContext, request: &RemotingRequest) -> model::Result<Bytes> {
        let local = |group, term| async move {
            let response = match Box::pin(execute(self, Leader { group: &group, term })).await {
                Ok(response) => response,
                Err(Failure::Rejected(rejection)) => rejection.into(),
                Err(Failure::Broker(error)) => return Err(error),
            };
            let detail = |error| format!("cannot send the response: {error}");
            Ok(codec::encode(&response)
                .map_err(|error| model::BrokerError::Internal { detail: detail(error) })?)
        };
        self.service().relay(cx, request, local).await
    }
}
