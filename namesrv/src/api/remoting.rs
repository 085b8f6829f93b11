//! Serves RocketMQ's remoting protocol: route queries and the key-value store.

mod registry;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mq_node::listener::{RemotingConnection, RemotingHandler};
use mq_protocol::cluster::{AdminResult, ChangeKvResponse, DeleteKvRequest, PutKvRequest};
use mq_protocol::internal::without_fixed;
use mq_protocol::v2::Code;
use mq_remoting::server::{self, Budget, Link};
use mq_remoting::{Frame, Rejection, request, response, routes};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::registry::Snapshot;
use super::context::RequestContext;
use super::kv::{self, KvApi};
use super::settings::SettingsApi;
use super::status;
use crate::config::Config;
use crate::error::NameError;
use crate::node::Node;

/// Remoting requests carry no timeout, and clients wait for 3 s.
const TIMEOUT: Duration = Duration::from_millis(2_500);
/// Bounds the requests in progress, and separately the unread responses, of all connections.
const BUFFERED_BYTES_MAX: u64 = 64 << 20;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct RemotingApi {
    node: Arc<Node>,
    settings: SettingsApi,
    /// The part of the response to `GET_NAMESRV_CONFIG` that never changes.
    properties: String,
}

impl From<NameError> for Rejection {
    fn from(error: NameError) -> Self {
        rejection(status::result(&Err(error)))
    }
}

/// Returns whether the brokers have the setting `ignore_namespaces`, which they publish with their remoting ports.
pub(super) fn ignores_namespaces(node: &Node) -> bool {
    Snapshot { cluster: &node.cluster, tables: &node.state.read() }.ignores_namespaces()
}

/// Never yields `TOPIC_NOT_EXIST`, so clients keep their routes.
fn rejection(result: AdminResult) -> Rejection {
    let invalid = (40_000..42_900).contains(&result.code);
    Rejection::new(if invalid { response::INVALID_PARAMETER } else { response::SYSTEM_ERROR }, result.message)
}

impl RemotingApi {
    pub(super) fn new(node: Arc<Node>, config: &Config, port: u16) -> Self {
        let properties = format!(
            "clusterName={}\nnodeName={}\nlistenPort={port}\norderMessageEnable=true\nbrokerLostAfterMillis={}\n",
            config.cluster, config.node, config.limits.lost_after_ms
        );
        Self { node, settings: SettingsApi::new(config), properties }
    }

    pub(super) fn into_handler(self) -> RemotingHandler {
        let (api, budget) = (Arc::new(self), Budget::new(BUFFERED_BYTES_MAX));
        Arc::new(move |RemotingConnection { stream, stop, address }| {
            let (api, link, close) = (Arc::clone(&api), Link::new(Arc::clone(&budget)), stop.child_token());
            Box::pin(async move {
                let (api, close) = (&*api, &close);
                server::serve(stream, &link, close, |request| async move {
                    let handler = api.handle(&request, close);
                    Some(mq_auth::remoting::serve(&api.node.guard, &request, address, handler).await)
                })
                .await;
            })
        })
    }

    /// Serves one request. Cancelling `close` ends the connection after the response.
    async fn handle(&self, request: &Frame, close: &CancellationToken) -> Frame {
        let context = RequestContext::with_timeout(TIMEOUT);
        let result = match request.code {
            code if routes::is_query(code) => self.query(request, context).await,
            request::DELETE_TOPIC_IN_NAMESRV => self.await_deletion(request, context).await,
            request::GET_KV_CONFIG => self.get(request, context).await,
            request::GET_KVLIST_BY_NAMESPACE => self.list(request, context).await,
            request::PUT_KV_CONFIG | request::DELETE_KV_CONFIG => self.change(request, context).await,
            request::WIPE_WRITE_PERM_OF_BROKER | request::ADD_WRITE_PERM_OF_BROKER => {
                self.set_write_permission(request, context).await
            }
            request::GET_NAMESRV_CONFIG => Ok(Frame::ok().with_body(format!(
                "{}raftmq.logging.level={}\n",
                self.properties,
                self.settings.level()
            ))),
            request::UPDATE_NAMESRV_CONFIG => self.update_settings(request),
            code => Err(unsupported(code)),
        };
        // The Java client tries another name server only when its connection ends.
        if self.node.check_fresh().is_err() {
            close.cancel();
        }
        result.unwrap_or_else(Frame::from)
    }

    fn update_settings(&self, request: &Frame) -> Result<Frame, Rejection> {
        let settings = mq_node::settings::from_properties(&request.body).map_err(Rejection::invalid)?;
        let is_path = |key: &&str| matches!(*key, "kvConfigPath" | "configStorePath");
        if let Some(key) = settings.iter().map(|setting| setting.key.as_str()).find(is_path) {
            return Err(Rejection::new(response::NO_PERMISSION, format!("{key} cannot change at run time")));
        }
        let fixed = Vec::from_iter(self.properties.lines().filter_map(|line| line.split_once('=')));
        if let Some(settings) = without_fixed(settings, &fixed) {
            self.settings.update(&settings)?;
        }
        Ok(Frame::ok())
    }

    fn read<T>(&self, read: impl FnOnce(&Snapshot<'_>) -> T) -> T {
        read(&Snapshot { cluster: &self.node.cluster, tables: &self.node.state.read() })
    }

    async fn query(&self, query: &Frame, context: RequestContext) -> Result<Frame, Rejection> {
        let respond = || self.read(|registry| routes::respond(registry, query));
        let is_missing = |result: &Result<Frame, Rejection>| {
            result.as_ref().is_err_and(|rejection| rejection.code == response::TOPIC_NOT_EXIST)
        };
        let mut result = self.node.check_fresh().map_err(Rejection::from).and_then(|()| respond());
        if is_missing(&result) {
            // This node may only be lagging.
            result =
                self.node.barrier(context.deadline).await.map_err(Rejection::from).and_then(|()| respond());
        }
        if query.code == request::GET_ROUTEINFO_BY_TOPIC {
            self.node.metrics.count_route_query(match &result {
                Ok(_) => Code::Ok,
                _ if is_missing(&result) => Code::TopicNotFound,
                Err(rejection) if rejection.code == response::INVALID_PARAMETER => Code::BadRequest,
                Err(_) => Code::HaNotAvailable,
            } as i32);
        }
        result
    }

    /// Tools send this right after deleting the topic on the brokers, whose reports may still be on their way.
    async fn await_deletion(&self, request: &Frame, context: RequestContext) -> Result<Frame, Rejection> {
        request.text("topic")?;
        self.node.barrier(context.deadline).await?;
        loop {
            let result = self.read(|registry| routes::confirm_deletion(registry, request));
            if result.is_ok() || context.remaining() <= DELETION_POLL_INTERVAL {
                return result;
            }
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    async fn get(&self, request: &Frame, context: RequestContext) -> Result<Frame, Rejection> {
        let (namespace, key) = (request.text("namespace")?, request.text("key")?);
        kv::check_name(namespace, key)?;
        self.node.barrier(context.deadline).await?;
        let missing =
            || Rejection::new(response::QUERY_NOT_FOUND, format!("no key {key} in namespace {namespace}"));
        let value = self.read(|registry| registry.value(namespace, key)).ok_or_else(missing)?;
        Ok(Frame::ok().with("value", value))
    }

    async fn list(&self, request: &Frame, context: RequestContext) -> Result<Frame, Rejection> {
        let namespace = request.text("namespace")?;
        kv::check_namespace(namespace)?;
        self.node.barrier(context.deadline).await?;
        let tables = self.node.state.read();
        let entries = tables.kv.namespace(namespace);
        let table: BTreeMap<_, _> =
            entries.map(|(key, entry)| (key, String::from_utf8_lossy(&entry.value))).collect();
        if table.is_empty() {
            return Err(Rejection::new(response::QUERY_NOT_FOUND, format!("namespace {namespace} is empty")));
        }
        Ok(Frame::ok().with_json(&json!({ "table": table })))
    }

    async fn change(&self, request: &Frame, context: RequestContext) -> Result<Frame, Rejection> {
        let empty = request.fields.get("value").is_some_and(String::is_empty);
        let value = match request.code {
            request::PUT_KV_CONFIG if empty => Some(""),
            // Not every client can parse a trailing separator.
            request::PUT_KV_CONFIG if request.text("namespace")? == routes::ORDER_TOPICS => {
                Some(request.text("value")?.trim_end_matches(';'))
            }
            request::PUT_KV_CONFIG => Some(request.text("value")?),
            _ => None,
        };
        self.write(request.text("namespace")?, request.text("key")?, value, context).await?;
        Ok(Frame::ok())
    }

    async fn set_write_permission(
        &self,
        request: &Frame,
        context: RequestContext,
    ) -> Result<Frame, Rejection> {
        let name = request.text("brokerName")?;
        kv::check_name(routes::READ_ONLY_GROUPS, name)?;
        self.node.barrier(context.deadline).await?;
        let topics = self.read(|Snapshot { tables, .. }| {
            Some(tables.table.group(name)?.topics().filter(|topic| topic.namespace.is_empty()).count())
        });
        let wipe = request.code == request::WIPE_WRITE_PERM_OF_BROKER;
        if topics.is_some() {
            self.write(routes::READ_ONLY_GROUPS, name, wipe.then_some("true"), context).await?;
        }
        Ok(Frame::ok().with(if wipe { "wipeTopicCount" } else { "addTopicCount" }, topics.unwrap_or(0)))
    }

    /// Puts a value, or deletes the key if there is none.
    async fn write(
        &self,
        namespace: &str,
        key: &str,
        value: Option<&str>,
        context: RequestContext,
    ) -> Result<(), Rejection> {
        let (api, namespace, key) =
            (KvApi { node: Arc::clone(&self.node) }, namespace.to_owned(), key.to_owned());
        let ChangeKvResponse { result, .. } = match value.map(|value| Bytes::from(value.to_owned())) {
            Some(value) => api.put(context, PutKvRequest { namespace, key, value, expected: None }).await?,
            None => api.delete(context, DeleteKvRequest { namespace, key, expected: None }).await?,
        };
        let result = result.unwrap_or_default();
        if result.code == Code::Ok as i32 { Ok(()) } else { Err(rejection(result)) }
    }
}

fn unsupported(code: i32) -> Rejection {
    let hint = match code {
        request::REGISTER_BROKER => "; RocketMQ brokers cannot join this cluster",
        _ => "",
    };
    let remark = format!("request code {code} is not supported by a RaftMQ name server{hint}");
    Rejection::new(response::REQUEST_CODE_NOT_SUPPORTED, remark)
}
