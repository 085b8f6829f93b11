//! RocketMQ's remoting protocol.
//!
//! A port serves one broker group, because most requests do not name theirs. Any node accepts any request: it handles
//! what concerns the connection in [`receive`], and the leader does the rest in [`execute`]. [`requests`] describes each.

mod ack;
mod admin;
mod call;
mod connection;
mod failure;
mod members;
mod names;
mod offsets;
mod order;
mod parking;
mod pop;
mod pull;
mod push;
mod record;
mod repeats;
mod reply;
mod requests;
mod retry;
mod send;
mod slots;
mod transaction;
mod unread;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mq_node::listener::RemotingHandler;
use mq_remoting::server::Budget;
use mq_remoting::{Frame, codec};
use parking_lot::RwLock;
use tokio::sync::Semaphore;

use self::call::Call;
use self::failure::{Failure, Result};
use self::requests::{Handler, reads_queues, spec};
use self::slots::Slot;
use crate::model::{self, InvalidRequest, RemotingRequest, RequestContext, Shares, TermFence};
use crate::service::sessions::Session;
use crate::service::{AdminService, Leader, StoreHost};

/// The broker group that a port serves, and how clients reach the port.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    pub broker_group: String,
    /// The `host:port` in routes.
    pub address: String,
    /// The same address, resolved. Message ids contain it, and admin tools connect to it.
    pub store_host: StoreHost,
}

pub(crate) struct RemotingFrontend {
    admin: Arc<AdminService>,
    budget: Arc<Budget>,
    /// The bytes of pulled and popped messages that are not written yet, by consumer group.
    unread: Arc<Shares>,
    commit_retries: Arc<Semaphore>,
    ports: RwLock<Vec<Arc<Port>>>,
    started: Instant,
}

impl RemotingFrontend {
    pub(crate) fn new(admin: &Arc<AdminService>) -> Arc<Self> {
        let unread_bytes_max = admin.broker.config.limits.unread_bytes_max;
        let (budget, unread) = (Budget::new(unread_bytes_max), Shares::new(unread_bytes_max));
        budget.on_limit(unread::report);
        Arc::new(Self {
            admin: Arc::clone(admin),
            budget,
            unread,
            commit_retries: Arc::new(Semaphore::new(repeats::RETRIES_MAX)),
            ports: RwLock::default(),
            started: Instant::now(),
        })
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
        let RemotingRequest { broker_group, frame, address, store_host } = request;
        let frame = codec::decode(frame).map_err(|error| InvalidRequest::BadRequest(error.to_string()))?;
        let store_host = StoreHost::new(store_host.parse().unwrap_or(SocketAddr::from(([0; 4], 0))));
        let port = Arc::new(Port { broker_group, address, store_host });
        let unfenced = RequestContext { fence: TermFence::Off, ..cx.clone() };
        let mut call = Call::new(Arc::clone(self), port, frame, unfenced);
        let response = match parking::is_pull(call.request.code) {
            true => parking::serve(&mut call, cx, |call, cx| Box::pin(relay(call, cx))).await,
            false => Box::pin(relay(&call, cx)).await,
        };
        call::encode_response(&response?)
    }
}

/// Executes a forwarded request within the fence of `cx`.
async fn relay(call: &Call, cx: &RequestContext) -> model::Result<Frame> {
    let slot = Slot::take(call);
    Ok(slot.finish(slot.call(call).relay(cx).await?))
}

/// Handles a request on the node that has its connection.
async fn receive(call: &Call, session: &Session) -> Result<Frame> {
    let slot = Slot::take(call);
    let call = slot.call(call);
    let handling = match spec(call.request.code).handler {
        Handler::Here(receive) | Handler::Both(receive, _) => receive(call, session),
        Handler::Registry => Box::pin(names::receive(call)),
        Handler::OnReplica(run) => match call.service().replica(call.broker_group()) {
            Some(replica) => run(call, replica),
            None => Box::pin(call.on_leader()),
        },
        Handler::OnLeader(_) | Handler::Send | Handler::Unsupported => Box::pin(call.on_leader()),
    };
    Ok(slot.finish(handling.await?))
}

/// Handles a request on the leader of its broker group.
async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    if let Some(topic) = call.request.optional_text("topic").filter(|_| reads_queues(call.request.code)) {
        Box::pin(call.service().create_if_predefined(leader, topic)).await?;
    }
    match spec(call.request.code).handler {
        Handler::OnLeader(execute) | Handler::Both(_, execute) => execute(call, leader).await,
        Handler::OnReplica(run) => admin::check_size(run(call, leader.replica()).await?),
        Handler::Send | Handler::Registry | Handler::Here(_) | Handler::Unsupported => {
            Err(admin::unsupported(call.request.code).into())
        }
    }
}
