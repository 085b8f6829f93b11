//! Calls the services on behalf of a user. Each call is authorized by the rule of the RPC that does the same.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_auth::{AuditedChange, Caller};
use mq_protocol::acl::Pattern;
use mq_protocol::{cluster as c, v2};

use super::history::History;
use super::params::Params;
use crate::model::{ClientInfo, InvalidRequest, Principal, RequestContext, Result};
use crate::service::cluster_progress::Progress;
use crate::service::{AdminService, Gathered, GroupRequest};

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// For a call that takes several rounds of requests.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The request of an RPC.
pub(super) trait Rpc: prost::Message + Clone + 'static {
    const PATH: &'static str;
}

macro_rules! rpcs {
    ($($request:ident = $path:literal;)+) => {$(
        impl Rpc for c::$request {
            const PATH: &'static str = concat!("/raftmq.cluster.v1.", $path);
        }
    )+};
}

rpcs! {
    GetStatusRequest = "BrokerAdmin/GetStatus";
    GetNameStatusRequest = "Registry/GetNameStatus";
    PutTopicRequest = "BrokerAdmin/PutTopic";
    DeleteTopicRequest = "BrokerAdmin/DeleteTopic";
    ListSubscriptionGroupsRequest = "BrokerAdmin/ListSubscriptionGroups";
    PutSubscriptionGroupRequest = "BrokerAdmin/PutSubscriptionGroup";
    DeleteSubscriptionGroupRequest = "BrokerAdmin/DeleteSubscriptionGroup";
    ResetOffsetRequest = "BrokerAdmin/ResetOffset";
    GetConfigRequest = "BrokerAdmin/GetConfig";
    UpdateSettingsRequest = "SettingsAdmin/UpdateSettings";
    ListKvRequest = "Kv/ListKv";
    PutKvRequest = "Kv/PutKv";
    DeleteKvRequest = "Kv/DeleteKv";
    ListUsersRequest = "AclAdmin/ListUsers";
    ChangeAclRequest = "AclAdmin/ChangeAcl";
    ListClientsRequest = "BrokerAdmin/ListClients";
    ListAllClientsRequest = "ClientAdmin/ListAllClients";
    GetConsumerProgressRequest = "MessageAdmin/GetConsumerProgress";
    ListTopicsRequest = "BrokerAdmin/ListTopics";
    QueueOffsetsRequest = "BrokerAdmin/QueueOffsets";
    ReadQueueRequest = "BrokerAdmin/ReadQueue";
    FindMessagesRequest = "BrokerAdmin/FindMessages";
    ReadTopicRequest = "MessageAdmin/ReadTopic";
    ExplainMessageRequest = "MessageAdmin/ExplainMessage";
    ListDeadLettersRequest = "MessageAdmin/ListDeadLetters";
    RedriveDeadLettersRequest = "MessageAdmin/RedriveDeadLetters";
}

impl Rpc for v2::SendMessageRequest {
    const PATH: &'static str = "/apache.rocketmq.v2.MessagingService/SendMessage";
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

    pub(super) fn long_context(&self) -> RequestContext {
        RequestContext { deadline: Instant::now() + LONG_CALL_TIMEOUT, ..self.context() }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.admin.broker.clock.wall_ms()
    }

    /// Returns whether to offer what needs `request`.
    pub(super) fn permits<R: Rpc>(&self, request: &R) -> bool {
        self.admin.broker.guard.permits_rpc(&self.caller, R::PATH, request)
    }

    /// Returns whether there is any name for which the user may send the request that `named` makes.
    pub(super) async fn permits_some<R: Rpc>(&self, named: fn(String) -> R) -> bool {
        // No rule has a `*` within its name, so it stands for the names that no narrower rule covers.
        if self.permits(&named("*".to_owned())) {
            return true;
        }
        let Some(user) = self.caller.user() else { return false };
        let users = self.admin.list_users(&self.context(), user).await.unwrap_or_default();
        users.iter().flat_map(|user| &user.rules).any(|rule| match rule.resource.parse() {
            Ok(Pattern::Prefix(_, prefix)) => self.permits(&named(prefix + "*")),
            Ok(Pattern::Literal(_, name)) => self.permits(&named(name)),
            _ => false,
        })
    }

    /// Returns whether the user is a Super user. The console demands that in permissive mode too.
    pub(super) fn manages_users(&self) -> bool {
        self.admin.broker.guard.is_trusted(&self.caller)
    }

    /// Fails, and records the denial, unless the user may send `request`.
    pub(super) fn require<R: Rpc>(&self, request: &R) -> Result<()> {
        if !self.permits(request) {
            self.admin.broker.guard.authorize_rpc(&self.caller, R::PATH, request)?;
        }
        Ok(())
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
    pub(super) async fn call<R: Rpc + GroupRequest>(&self, group: &str, request: &R) -> Result<R::Response> {
        let cx = self.context();
        self.authorized(request, request.clone().execute(&self.admin, &cx, group)).await
    }

    /// Sends a request to the named broker group, or to all if the name is empty.
    pub(super) async fn gather<R: Rpc + GroupRequest>(
        &self,
        group: &str,
        request: &R,
    ) -> Result<Gathered<R::Response>> {
        let (cx, groups) = (self.context(), self.broker_groups(group)?);
        self.authorized(request, self.admin.gather(&cx, groups, request)).await
    }

    /// Fetches the progress of consumer groups in all broker groups.
    pub(super) async fn progress(&self, request: &c::GetConsumerProgressRequest) -> Result<Progress> {
        self.authorized(request, self.admin.cluster_progress(&self.context(), request)).await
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
