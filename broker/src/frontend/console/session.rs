//! Calls the services on behalf of a user. Each call is authorized by the rule of the RPC that does the same.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use mq_auth::{AuditedChange, Caller};
use mq_protocol::{cluster as c, v2};

use super::history::History;
use super::params::Params;
use crate::model::{ClientInfo, Error, ErrorCode, InvalidRequest, Principal, RequestContext, Result};
use crate::service::AdminService;

const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The request of an RPC.
pub(super) trait Rpc: prost::Message + Clone + 'static {
    const PATH: &'static str;
}

/// A request to one broker group.
pub(super) trait GroupRpc: Rpc {
    type Response: Send;

    fn execute<'a>(
        self,
        admin: &'a AdminService,
        cx: &'a RequestContext,
        group: &'a str,
    ) -> BoxFuture<'a, Result<Self::Response>>;
}

macro_rules! rpcs {
    ($($request:ident = $path:literal $(, $method:ident -> $response:ident)?;)+) => {$(
        impl Rpc for c::$request {
            const PATH: &'static str = concat!("/raftmq.cluster.v1.", $path);
        }

        $(impl GroupRpc for c::$request {
            type Response = c::$response;

            fn execute<'a>(
                mut self,
                admin: &'a AdminService,
                cx: &'a RequestContext,
                group: &'a str,
            ) -> BoxFuture<'a, Result<Self::Response>> {
                self.group = group.to_owned();
                async move { admin.in_broker_group(cx, group, &self, admin.$method(cx, &self)).await }.boxed()
            }
        })?
    )+};
}

rpcs! {
    GetStatusRequest = "BrokerAdmin/GetStatus";
    GetNameStatusRequest = "Registry/GetNameStatus";
    PutTopicRequest = "BrokerAdmin/PutTopic";
    ListClientsRequest = "BrokerAdmin/ListClients";
    ListAllClientsRequest = "ClientAdmin/ListAllClients";
    GetConsumerProgressRequest = "MessageAdmin/GetConsumerProgress";
    ListTopicsRequest = "BrokerAdmin/ListTopics", list_topics -> ListTopicsResponse;
    QueueOffsetsRequest = "BrokerAdmin/QueueOffsets", queue_offsets -> QueueOffsetsResponse;
    ReadQueueRequest = "BrokerAdmin/ReadQueue", read_queue -> ReadQueueResponse;
    FindMessagesRequest = "BrokerAdmin/FindMessages", find_messages -> FindMessagesResponse;
    ReadTopicRequest = "MessageAdmin/ReadTopic", read_topic -> ReadTopicResponse;
    ExplainMessageRequest = "MessageAdmin/ExplainMessage", explain_message -> ExplainMessageResponse;
    ListDeadLettersRequest = "MessageAdmin/ListDeadLetters", list_dead_letters -> ListDeadLettersResponse;
    RedriveDeadLettersRequest = "MessageAdmin/RedriveDeadLetters", redrive_dead_letters -> RedriveDeadLettersResponse;
}

impl Rpc for v2::SendMessageRequest {
    const PATH: &'static str = "/apache.rocketmq.v2.MessagingService/SendMessage";
}

/// The responses of several broker groups.
pub(super) struct Gathered<T> {
    pub found: Vec<(String, T)>,
    /// One sentence for each broker group that did not respond.
    pub gaps: Vec<String>,
}

/// Sends a request to each of `groups`, without authorization. A broker group that lacks the topic or consumer group is
/// left out. Fails if none has a result.
pub(super) async fn gather<R: GroupRpc>(
    admin: &AdminService,
    cx: &RequestContext,
    groups: Vec<String>,
    request: &R,
) -> Result<Gathered<R::Response>> {
    let calls: Vec<_> = groups.iter().map(|group| request.clone().execute(admin, cx, group)).collect();
    let results = join_all(calls).await;
    let (mut found, mut gaps, mut failure, mut absence) = (Vec::new(), Vec::new(), None, None);
    for (group, result) in groups.into_iter().zip(results) {
        match result {
            Ok(response) => found.push((group, response)),
            Err(error)
                if matches!(error.code, ErrorCode::TopicNotFound | ErrorCode::ConsumerGroupNotFound) =>
            {
                absence = Some(error);
            }
            Err(error) => {
                let reason = AdminService::reason_for_no_result(&error);
                gaps.push(format!("No result from {group}: {reason}."));
                failure = Some(Error::new(error.code, format!("no result from {group}: {reason}")));
            }
        }
    }
    match failure.or(absence) {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(Gathered { found, gaps }),
    }
}

/// An admitted request.
pub(super) struct Session {
    pub admin: Arc<AdminService>,
    pub history: Arc<History>,
    pub caller: Caller,
    pub peer: SocketAddr,
    pub params: Params,
}

impl Session {
    pub(super) fn context(&self) -> RequestContext {
        let client =
            ClientInfo { id: "console".to_owned(), address: Some(self.peer), ..ClientInfo::default() };
        let principal = Principal::from(&self.caller);
        RequestContext { principal, ..RequestContext::new(client, Some(CALL_TIMEOUT)) }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.admin.broker.clock.wall_ms()
    }

    /// Returns whether to offer what needs `request`.
    pub(super) fn permits<R: Rpc>(&self, request: &R) -> bool {
        self.admin.broker.guard.permits_rpc(&self.caller, R::PATH, request)
    }

    /// Runs `call` if the user may send `request`, and audits it as that RPC would be.
    pub(super) async fn authorized<R: Rpc, T>(
        &self,
        request: &R,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let change = self.admin.broker.guard.authorize_rpc(&self.caller, R::PATH, request)?;
        let result = call.await;
        if let Some(change) = change {
            audit(change, &result);
        }
        result
    }

    /// Sends a request to one broker group.
    pub(super) async fn call<R: GroupRpc>(&self, group: &str, request: &R) -> Result<R::Response> {
        let cx = self.context();
        self.authorized(request, request.clone().execute(&self.admin, &cx, group)).await
    }

    /// Sends a request to the named broker group, or to all if the name is empty.
    pub(super) async fn gather<R: GroupRpc>(
        &self,
        group: &str,
        request: &R,
    ) -> Result<Gathered<R::Response>> {
        let (cx, groups) = (self.context(), self.broker_groups(group)?);
        self.authorized(request, gather(&self.admin, &cx, groups, request)).await
    }

    /// Returns the named broker group, or all if the name is empty.
    pub(super) fn broker_groups(&self, name: &str) -> Result<Vec<String>> {
        let known = self.admin.known_broker_groups();
        match name {
            "" => Ok(Vec::from_iter(known)),
            name if known.contains(name) => Ok(vec![name.to_owned()]),
            name => Err(InvalidRequest::UnknownBrokerGroup(name.to_owned()).into()),
        }
    }
}

pub(super) fn audit<T>(change: AuditedChange, result: &Result<T>) {
    change.finish(result.is_ok(), result.as_ref().err().map_or(0, |error| error.code as i32));
}
