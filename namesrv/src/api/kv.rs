//! The key-value service. Writes go to the leader, and reads are served locally.

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::kv_server::Kv as KvService;
use mq_protocol::cluster::name_kv_result::Outcome;
use mq_protocol::cluster::{
    ChangeKvResponse, DeleteKvRequest, GetKvRequest, GetKvResponse, KvEntry, ListKvRequest, ListKvResponse,
    NameKv, NameKvResult, PutKvRequest, WatchKvRequest, WatchKvResponse,
};
use mq_remoting::routes;
use mq_runtime::host_port;
use mq_store::seeded::{self, Bug};
use tonic::{Request, Response, Status};

use super::context::RequestContext;
use super::kv_watch::{self, WatchFilter};
use super::registry::forwarded;
use super::report::await_forwarded;
use super::response::respond;
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::kv::{BYTES_MAX, Entry, KEY_MAX, KEYS_MAX, NAMESPACE_MAX, Name, VALUE_MAX};
use crate::node::{Leader, Node};

/// Maximum number of entries per response.
const ENTRIES_MAX: usize = 1_000;

pub(crate) struct KvApi {
    pub node: Arc<Node>,
}

/// Validates the namespace and key of an entry.
pub(super) fn check_name(namespace: &str, key: &str) -> Result<(), NameError> {
    let invalid = |text: String| Err(NameError::BadRequest(text));
    if namespace.is_empty() {
        return invalid("the namespace is empty".to_owned());
    }
    check_namespace(namespace)?;
    if key.is_empty() || key.len() > KEY_MAX {
        return invalid(format!("key is {} bytes long, expected 1 to {KEY_MAX}", key.len()));
    }
    if key.chars().any(char::is_control) {
        return invalid(format!("key {key:?} contains a control character"));
    }
    Ok(())
}

/// Validates a namespace. An empty one is allowed and means all namespaces.
pub(super) fn check_namespace(namespace: &str) -> Result<(), NameError> {
    if namespace.len() > NAMESPACE_MAX || !namespace.bytes().all(|byte| byte.is_ascii_graphic()) {
        let rule = format!("1 to {NAMESPACE_MAX} printable ASCII characters without spaces");
        return Err(NameError::BadRequest(format!("invalid namespace {namespace:?}: expected {rule}")));
    }
    Ok(())
}

/// Validates quotas, and the values that become part of remoting routes, where a malformed one would break every client.
fn check_value(namespace: &str, key: &str, value: &[u8]) -> Result<(), NameError> {
    let checked = match namespace {
        routes::STABLE_ADDRESSES => host_port::check_destination(&String::from_utf8_lossy(value)),
        routes::ORDER_TOPICS => routes::check_order_config(&String::from_utf8_lossy(value)),
        mq_protocol::quota::NAMESPACE => mq_protocol::quota::decode(key, value).map(drop),
        _ => Ok(()),
    };
    checked.map_err(|problem| NameError::BadRequest(format!("invalid value in {namespace}: {problem}")))
}

pub(super) fn entry_to_wire(name: &Name, entry: &Entry) -> KvEntry {
    let Entry { value, revision, created } = entry.clone();
    KvEntry { namespace: name.0.clone(), key: name.1.clone(), value, revision, created }
}

impl KvApi {
    /// Proposes `command` if this node is the leader, and otherwise sends the request there with `forward`.
    async fn change<R>(
        &self,
        context: &RequestContext,
        command: NameKv,
        forward: impl FnOnce(KvClient<tonic::transport::Channel>) -> R,
    ) -> Result<ChangeKvResponse, NameError>
    where
        R: Future<Output = Result<Response<ChangeKvResponse>, Status>>,
    {
        check_name(&command.namespace, &command.key)?;
        let size = command.value.as_ref().map_or(0, |value| value.len());
        if size > VALUE_MAX {
            return Err(NameError::TooLarge { value: size as u64, limit: VALUE_MAX as u64 });
        }
        command.value.iter().try_for_each(|value| check_value(&command.namespace, &command.key, value))?;
        match self.node.leader(context).await? {
            Leader::Remote(channel) => await_forwarded(context, forward(KvClient::new(channel))).await,
            Leader::Local(term) => {
                let (namespace, key) = (command.namespace.clone(), command.key.clone());
                let command = if seeded::has(Bug::CompareBeforeProposing) {
                    self.compare_early(command)
                } else {
                    command
                };
                let applied: NameKvResult =
                    self.node.propose(term, &Command::Kv(command), context.deadline).await?;
                change_response(namespace, key, applied)
            }
        }
    }

    /// Seeded bug: drops a condition that holds now, although another write may be applied first.
    fn compare_early(&self, command: NameKv) -> NameKv {
        let name = (command.namespace.clone(), command.key.clone());
        let revision = self.node.state.read().kv.get(&name).map_or(0, |entry| entry.revision);
        NameKv { expected: command.expected.filter(|expected| *expected != revision), ..command }
    }

    pub(super) async fn put(
        &self,
        context: RequestContext,
        request: PutKvRequest,
    ) -> Result<ChangeKvResponse, NameError> {
        let PutKvRequest { namespace, key, value, expected } = request.clone();
        let command = NameKv { namespace, key, value: Some(value), expected };
        let to_leader = forwarded(&self.node, &context, request);
        self.change(&context, command, |mut client| async move { client.put_kv(to_leader).await }).await
    }

    pub(super) async fn delete(
        &self,
        context: RequestContext,
        request: DeleteKvRequest,
    ) -> Result<ChangeKvResponse, NameError> {
        let DeleteKvRequest { namespace, key, expected } = request.clone();
        let command = NameKv { namespace, key, value: None, expected };
        let to_leader = forwarded(&self.node, &context, request);
        self.change(&context, command, |mut client| async move { client.delete_kv(to_leader).await }).await
    }

    async fn get(&self, request: Request<GetKvRequest>) -> Result<GetKvResponse, NameError> {
        let context = RequestContext::from_metadata(request.metadata());
        let GetKvRequest { namespace, key, local } = request.into_inner();
        check_name(&namespace, &key)?;
        self.node.prepare_read(!local, context?.deadline).await?;
        let name = (namespace, key);
        let tables = self.node.state.read();
        let entry = tables.kv.get(&name).map(|entry| entry_to_wire(&name, entry));
        let result = match &entry {
            Some(_) => Ok(false),
            None => Err(NameError::NotFound(format!("no key {} in namespace {}", name.1, name.0))),
        };
        Ok(GetKvResponse { result: Some(status::result(&result)), revision: tables.kv.revision(), entry })
    }

    async fn list(&self, request: Request<ListKvRequest>) -> Result<ListKvResponse, NameError> {
        let context = RequestContext::from_metadata(request.metadata());
        let ListKvRequest { namespace, after_namespace, after_key, limit, revision, local } =
            request.into_inner();
        check_namespace(&namespace)?;
        self.node.prepare_read(!local, context?.deadline).await?;
        let limit = if limit == 0 { ENTRIES_MAX } else { ENTRIES_MAX.min(limit as usize) };
        let tables = self.node.state.read();
        if revision > tables.kv.revision() {
            return Err(NameError::FutureRevision { requested: revision, latest: tables.kv.revision() });
        }
        let page = tables.kv.page(&namespace, &(after_namespace, after_key), limit, revision);
        let page =
            page.ok_or_else(|| NameError::NotFound(format!("revision {revision} has been compacted")))?;
        let entries = page.entries.iter().map(|(name, entry)| entry_to_wire(name, entry)).collect();
        let result = Some(status::result(&Ok(false)));
        Ok(ListKvResponse { result, revision: page.revision, entries, more: page.more })
    }
}

/// Converts the state machine's result to a response.
fn change_response(
    namespace: String,
    key: String,
    applied: NameKvResult,
) -> Result<ChangeKvResponse, NameError> {
    let outcome = applied.outcome();
    let NameKvResult { outcome: _, revision, present, value, key_revision, created } = applied;
    let result = match outcome {
        Outcome::Applied => Ok(true),
        Outcome::Unchanged => Ok(false),
        Outcome::Mismatch => Err(NameError::RevisionMismatch { revision: key_revision }),
        Outcome::Full => {
            let error = NameError::Full { keys: KEYS_MAX as u64, bytes: BYTES_MAX as u64 };
            mq_node::health::Limit::KeyValueStore.reached(&error);
            Err(error)
        }
        Outcome::Unspecified => return Err(NameError::Unknown("the state machine returned no result")),
    };
    let current = present.then_some(KvEntry { namespace, key, value, revision: key_revision, created });
    Ok(ChangeKvResponse { result: Some(status::result(&result)), revision, current })
}

#[tonic::async_trait]
impl KvService for KvApi {
    async fn put_kv(&self, request: Request<PutKvRequest>) -> Result<Response<ChangeKvResponse>, Status> {
        let context = RequestContext::from_metadata(request.metadata());
        respond(async { self.put(context?, request.into_inner()).await }.await)
    }

    async fn delete_kv(
        &self,
        request: Request<DeleteKvRequest>,
    ) -> Result<Response<ChangeKvResponse>, Status> {
        let context = RequestContext::from_metadata(request.metadata());
        respond(async { self.delete(context?, request.into_inner()).await }.await)
    }

    async fn get_kv(&self, request: Request<GetKvRequest>) -> Result<Response<GetKvResponse>, Status> {
        respond(self.get(request).await)
    }

    async fn list_kv(&self, request: Request<ListKvRequest>) -> Result<Response<ListKvResponse>, Status> {
        respond(self.list(request).await)
    }

    type WatchKvStream = Pin<Box<dyn Stream<Item = Result<WatchKvResponse, Status>> + Send>>;

    async fn watch_kv(
        &self,
        request: Request<WatchKvRequest>,
    ) -> Result<Response<Self::WatchKvStream>, Status> {
        let WatchKvRequest { namespace, prefix, after } = request.into_inner();
        let admitted = check_namespace(&namespace).and_then(|()| {
            let permit = self.node.watchers.clone().try_acquire_owned();
            permit.map_err(|_| {
                let limit = kv_watch::WATCHERS_MAX as u64;
                NameError::Busy { what: "number of watchers", value: limit, limit }
            })
        });
        let stream: Self::WatchKvStream = match admitted {
            Ok(permit) => Box::pin(kv_watch::stream(
                self.node.clone(),
                WatchFilter { namespace, prefix },
                after,
                permit,
            )),
            Err(error) => Box::pin(tokio_stream::once(Ok(kv_watch::error_message(&error)))),
        };
        Ok(Response::new(stream))
    }
}
