//! Serves name server queries on a broker that has no name servers.
//!
//! Every member forwards, so routes list only this node, under id 0.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mq_node::listener::{RemotingConnection, RemotingHandler};
use mq_protocol::topic_type::takes_fifo;
use mq_remoting::routes::{self, Queues, Registry};
use mq_remoting::server::{self, Link};
use mq_remoting::{Frame, Rejection, request, response};

use super::{Call, RemotingFrontend, Result};
use crate::group::{BrokerGroup, Groups};
use crate::model::MessageType;
use crate::service::sessions::Session;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn serves(code: i32) -> bool {
    routes::is_query(code)
        || matches!(
            code,
            request::PUT_KV_CONFIG
                ..=request::DELETE_KV_CONFIG
                    | request::GET_KVLIST_BY_NAMESPACE
                    | request::DELETE_TOPIC_IN_NAMESRV
                    | request::WIPE_WRITE_PERM_OF_BROKER
                    | request::ADD_WRITE_PERM_OF_BROKER
                    | request::GET_NAMESRV_CONFIG
                    | request::UPDATE_NAMESRV_CONFIG
        )
}

pub(super) async fn receive(call: &Call, _session: &Session) -> Result<Frame> {
    Ok(LocalRegistry(&call.frontend).respond(&call.request).await?)
}

impl RemotingFrontend {
    /// Returns the function that serves the connections of a port without a broker group.
    pub(crate) fn routes_handler(self: &Arc<Self>) -> RemotingHandler {
        let frontend = Arc::clone(self);
        Arc::new(move |RemotingConnection { stream, stop, address }| {
            let frontend = Arc::clone(&frontend);
            Box::pin(async move {
                let (link, registry) = (Link::new(Arc::clone(&frontend.budget)), LocalRegistry(&frontend));
                let handle = |request: Frame| async move {
                    let (guard, handler) = (&registry.0.admin.broker.guard, registry.respond(&request));
                    let handler = async { handler.await.unwrap_or_else(Frame::from) };
                    Some(mq_auth::remoting::serve(guard, &request, address, handler).await)
                };
                server::serve(stream, &link, &stop, handle).await;
            })
        })
    }
}

/// The broker groups of this process.
#[derive(Clone, Copy)]
struct LocalRegistry<'a>(&'a RemotingFrontend);

impl<'a> LocalRegistry<'a> {
    async fn respond(self, request: &Frame) -> Result<Frame, Rejection> {
        let unsupported = |remark: String| Err(Rejection::new(response::REQUEST_CODE_NOT_SUPPORTED, remark));
        let name_servers = &self.0.admin.broker.config.name.members;
        match request.code {
            code if !serves(code) => unsupported(format!(
                "request code {code} needs the port of a broker group, which the setting `[[remoting.port]]` assigns"
            )),
            _ if !name_servers.is_empty() => {
                unsupported(format!("this is a broker; set namesrvAddr to {}", name_servers.join(";")))
            }
            code if routes::is_query(code) => {
                self.require_open()?;
                match routes::respond(&self, request) {
                    Err(missing) if missing.code == response::TOPIC_NOT_EXIST => self.catch_up().await?,
                    result => return result,
                }
                routes::respond(&self, request)
            }
            request::DELETE_TOPIC_IN_NAMESRV => {
                self.catch_up().await?;
                routes::confirm_deletion(&self, request)
            }
            // The key-value store is always empty.
            request::GET_KV_CONFIG | request::GET_KVLIST_BY_NAMESPACE => {
                Err(Rejection::new(response::QUERY_NOT_FOUND, "a broker has no key-value entries"))
            }
            request::DELETE_KV_CONFIG => Ok(Frame::ok()),
            code => unsupported(format!("request code {code} needs name servers, and this broker has none")),
        }
    }

    fn local(self) -> &'a Groups {
        &self.0.admin.broker.cluster.groups
    }

    /// Fails while the topics of some broker group are unknown.
    fn require_open(self) -> Result<(), Rejection> {
        let forming =
            self.local().serving().filter(|group| group.open().is_err()).map(|group| group.name.as_str());
        match self.local().absent().map(|(name, _)| name).chain(forming).next() {
            Some(name) => {
                Err(Rejection::new(response::SYSTEM_ERROR, format!("broker group {name} has not started")))
            }
            None => Ok(()),
        }
    }

    /// Waits until the local members have every acknowledged change.
    async fn catch_up(self) -> Result<(), Rejection> {
        self.require_open()?;
        let deadline = Instant::now() + BARRIER_TIMEOUT;
        let barriers: Vec<_> = self.local().serving().map(|group| group.read_barrier(deadline)).collect();
        let result = try_join_all(barriers).await;
        result.map(drop).map_err(|error| Rejection::new(response::SYSTEM_ERROR, error.to_string()))
    }

    fn open_groups(self) -> impl Iterator<Item = &'a Arc<BrokerGroup>> {
        self.local().iter().filter(|group| group.open().is_ok() && !group.is_retired())
    }

    fn describe(self, group: &BrokerGroup) -> routes::BrokerGroup {
        let service = &self.0.admin.broker;
        routes::BrokerGroup {
            name: group.name.clone(),
            addresses: self.0.port(&group.name).map(|port| (0, port.address.clone())).into_iter().collect(),
            down: group.has_stopped() || service.cluster.availability.is_down(&group.name),
            read_only: false,
            auto_create_topics: service.config.auto_create_topics,
        }
    }
}

impl Registry for LocalRegistry<'_> {
    fn cluster(&self) -> &str {
        &self.0.admin.broker.config.cluster
    }

    fn groups(&self) -> Vec<routes::BrokerGroup> {
        self.open_groups().map(|group| self.describe(group)).collect()
    }

    fn queues(&self, topic: &str) -> Vec<Queues> {
        let queues = self.open_groups().filter_map(|group| {
            let topic = group.topic("", topic)?;
            let is_placed = topic.placement.is_empty() || topic.placement.contains(&group.name);
            let read_only = topic.message_type == MessageType::Fifo as u32 && !is_placed;
            Some(Queues {
                group: routes::BrokerGroup { read_only, ..self.describe(group) },
                read: topic.queues,
                write: mq_protocol::placement::writable_queues(topic.write_queues, topic.queues),
                permission: topic.permission,
                ordered: takes_fifo(topic.message_type),
            })
        });
        queues.collect()
    }

    fn topics(&self) -> Vec<String> {
        let topics =
            self.open_groups().filter_map(|group| group.open().ok()).flat_map(|open| open.view.topics());
        let names = topics.filter(|topic| topic.namespace.is_empty()).map(|topic| topic.name.clone());
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn order_config(&self, _topic: &str) -> Option<String> {
        None
    }
}
