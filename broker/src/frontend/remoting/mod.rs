//! RocketMQ's remoting protocol.
//!
//! A port serves one broker group, because most requests do not name theirs. Any node accepts any request: it handles
//! what concerns the connection in [`receive`], and the leader does the rest in [`execute`].

mod admin;
mod call;
mod connection;
mod failure;
mod members;
mod names;
mod offsets;
mod order;
mod pull;
mod push;
mod record;
mod reply;
mod retry;
mod send;
mod transaction;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use mq_node::listener::RemotingHandler;
use mq_remoting::server::Budget;
use mq_remoting::{Frame, codec, request};
use parking_lot::RwLock;

use self::call::{Call, Leader};
use self::failure::{Failure, Result};
use crate::model::{self, InvalidRequest, RemotingRequest, RequestContext, TermFence};
use crate::service::AdminService;
use crate::service::sessions::Session;

/// The broker group that a port serves, and how clients reach the port.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    pub broker_group: String,
    /// The `host:port` in routes.
    pub address: String,
    /// The same address, resolved. Message ids contain it, and admin tools connect to it.
    pub store_host: SocketAddr,
}

pub(crate) struct RemotingFrontend {
    admin: Arc<AdminService>,
    budget: Arc<Budget>,
    ports: RwLock<Vec<Arc<Port>>>,
}

impl RemotingFrontend {
    pub(crate) fn new(admin: &Arc<AdminService>) -> Arc<Self> {
        let budget = Budget::new(admin.broker.config.limits.unread_bytes_max);
        Arc::new(Self { admin: Arc::clone(admin), budget, ports: RwLock::default() })
    }

    /// Returns the function that serves the connections of a port.
    pub(crate) fn handler(self: &Arc<Self>, port: Port) -> RemotingHandler {
        let (frontend, port) = (Arc::clone(self), Arc::new(port));
        self.ports.write().push(Arc::clone(&port));
        Arc::new(move |accepted| {
            Box::pin(connection::serve(Arc::clone(&frontend), Arc::clone(&port), accepted))
        })
    }

    /// Returns this node's port for a broker group.
    fn port(&self, broker_group: &str) -> Option<Arc<Port>> {
        self.ports.read().iter().find(|port| port.broker_group == broker_group).cloned()
    }

    /// Executes a request that another node has received.
    pub(super) async fn execute_forwarded(
        self: &Arc<Self>,
        cx: &RequestContext,
        request: RemotingRequest,
    ) -> model::Result<Bytes> {
        let frame = codec::decode(request.frame.clone());
        let frame = frame.map_err(|error| InvalidRequest::BadRequest(error.to_string()))?;
        let address = request.address.clone();
        let store_host = request.store_host.parse().unwrap_or(SocketAddr::from(([0; 4], 0)));
        let port = Arc::new(Port { broker_group: request.broker_group.clone(), address, store_host });
        let unfenced = RequestContext { fence: TermFence::Off, ..cx.clone() };
        Call::new(Arc::clone(self), port, frame, unfenced).relay(cx, &request).await
    }
}

/// Handles a request on the node that has its connection.
async fn receive(call: &Call, session: &Session) -> Result<Frame> {
    match call.request.code {
        request::PULL_MESSAGE | request::LITE_PULL_MESSAGE => pull::receive(call, session).await,
        request::HEART_BEAT | request::UNREGISTER_CLIENT => members::receive(call, session).await,
        request::SEND_REPLY_MESSAGE | request::SEND_REPLY_MESSAGE_V2 => reply::receive(call).await,
        request::RECALL_MESSAGE => send::recall(call).await,
        code if names::serves(code) => names::receive(call, session).await,
        _ => admin::receive(call).await,
    }
}

/// Handles a request on the leader of its broker group.
async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    match call.request.code {
        request::PULL_MESSAGE | request::LITE_PULL_MESSAGE => pull::execute(call, leader).await,
        request::QUERY_CONSUMER_OFFSET
        | request::UPDATE_CONSUMER_OFFSET
        | request::SEARCH_OFFSET_BY_TIMESTAMP..=request::GET_EARLIEST_MSG_STORETIME
        | request::INVOKE_BROKER_TO_RESET_OFFSET => offsets::execute(call, leader).await,
        request::HEART_BEAT
        | request::UNREGISTER_CLIENT
        | request::GET_CONSUMER_LIST_BY_GROUP
        | request::LOCK_BATCH_MQ
        | request::UNLOCK_BATCH_MQ
        | request::CHECK_CLIENT_CONFIG
        | request::QUERY_ASSIGNMENT
        | request::SET_MESSAGE_REQUEST_MODE => members::execute(call, leader).await,
        request::CONSUMER_SEND_MSG_BACK => retry::send_back(call, leader).await,
        request::END_TRANSACTION => transaction::end(call, leader).await,
        _ => admin::execute(call, leader).await,
    }
}
