//! The name servers' key-value store. Each entry carries the revision of its last change.
//!
//! A write with an unknown outcome is never retried, because another client may have changed the key since.
//! The caller must read the key and continue from its revision.

use std::ops::ControlFlow;

use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{
    ChangeKvResponse, DeleteKvRequest, GetKvRequest, KvEntry, ListKvRequest, PutKvRequest, WatchKvRequest,
    WatchKvResponse,
};
use tonic::Request;

use super::request::{
    AdminResponse, check, missing_field, no_name_server, retry_if_unavailable, rpc_error, status_cause,
};
use super::{Admin, AdminError, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::core::{RpcError, RpcFuture, method};
use crate::raw::Channel;
use crate::response::StatusClass;

/// The result of a conditional write.
#[derive(Debug, Clone, PartialEq)]
pub enum KvChange {
    /// The write succeeded.
    Done {
        /// `false` if the key to delete did not exist, in which case no revision was created.
        changed: bool,
        /// The latest revision of the store.
        revision: u64,
    },
    /// The key's revision differs from the expected one. Nothing was changed.
    Conflict {
        /// The current entry, or `None` if the key does not exist.
        current: Option<KvEntry>,
    },
}

/// A consistent snapshot of entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KvListing {
    /// The revision of the snapshot.
    pub revision: u64,
    /// The entries, ordered by namespace and key.
    pub entries: Vec<KvEntry>,
}

impl Admin {
    /// Sets a key. If `expected` is given, the key must have that revision; 0 means that it must not exist.
    ///
    /// # Errors
    /// [`AdminError::Failed`] with "outcome is unknown" in its message if the write may have been applied.
    pub async fn put_kv(
        &self,
        namespace: &str,
        key: &str,
        value: impl Into<bytes::Bytes>,
        expected: Option<u64>,
    ) -> Result<KvChange, AdminError> {
        let (namespace, key) = (namespace.to_owned(), key.to_owned());
        let request = PutKvRequest { namespace, key, value: value.into(), expected };
        self.write_kv(request, method!(KvClient::put_kv)).await
    }

    /// Deletes a key. If `expected` is given, the key must have that revision.
    ///
    /// # Errors
    /// As for [`Admin::put_kv`].
    pub async fn delete_kv(
        &self,
        namespace: &str,
        key: &str,
        expected: Option<u64>,
    ) -> Result<KvChange, AdminError> {
        let request = DeleteKvRequest { namespace: namespace.to_owned(), key: key.to_owned(), expected };
        self.write_kv(request, method!(KvClient::delete_kv)).await
    }

    /// Tries each name server in turn, but only while the write is known not to have been applied.
    async fn write_kv<Q: Clone, R: RpcFuture<ChangeKvResponse>>(
        &self,
        body: Q,
        method: impl Fn(Channel, Request<Q>) -> R,
    ) -> Result<KvChange, AdminError> {
        self.retry_name_servers(WRITE_TIMEOUT, body, method, |response, address| {
            let response = match response {
                Ok(response) => response,
                Err(error @ RpcError::NoResponse(_)) => {
                    return ControlFlow::Break(Err(unknown_outcome(&rpc_error(error, address))));
                }
                Err(error) => return ControlFlow::Continue(rpc_error(error, address)),
            };
            let code = response.result.as_ref().map_or(0, |result| result.code);
            if code == mq_protocol::v2::Code::PreconditionFailed as i32 {
                return ControlFlow::Break(Ok(KvChange::Conflict { current: response.current }));
            }
            match (StatusClass::from_code(code), check(response.result.as_ref())) {
                (_, Ok(())) => {
                    let changed = response.result.is_some_and(|result| result.changed);
                    ControlFlow::Break(Ok(KvChange::Done { changed, revision: response.revision }))
                }
                (StatusClass::NotLeader | StatusClass::Busy, Err(error)) => ControlFlow::Continue(error),
                (StatusClass::Unknown, Err(error)) => ControlFlow::Break(Err(unknown_outcome(&error))),
                (_, Err(error)) => ControlFlow::Break(Err(error)),
            }
        })
        .await
    }

    /// Returns the current entry of a key. The read is linearizable.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] if the key does not exist.
    pub async fn get_kv(&self, namespace: &str, key: &str) -> Result<KvEntry, AdminError> {
        let request = GetKvRequest { namespace: namespace.to_owned(), key: key.to_owned(), local: false };
        let response = self.read_kv(request, method!(KvClient::get_kv)).await?;
        response.entry.ok_or_else(|| missing_field("entry"))
    }

    /// Lists the entries of a namespace, or of all namespaces if it is empty, at a single revision.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] if the first page's revision is compacted before the last page is read.
    pub async fn list_kv(&self, namespace: &str) -> Result<KvListing, AdminError> {
        let mut listing = KvListing::default();
        loop {
            let last = listing.entries.last();
            let request = ListKvRequest {
                namespace: namespace.to_owned(),
                after_namespace: last.map(|last| last.namespace.clone()).unwrap_or_default(),
                after_key: last.map(|last| last.key.clone()).unwrap_or_default(),
                limit: 0,
                revision: listing.revision,
                local: false,
            };
            let page = self.read_kv(request, method!(KvClient::list_kv)).await?;
            listing.revision = page.revision;
            let more = page.more && !page.entries.is_empty();
            listing.entries.extend(page.entries);
            if !more {
                return Ok(listing);
            }
        }
    }

    /// Streams the changes to a namespace, or to all namespaces if it is empty, starting after revision
    /// `after` or from now. If the stream ends, resume from the last revision received; no change is missed.
    ///
    /// # Errors
    /// Fails if no name server responds.
    pub async fn watch_kv(
        &self,
        namespace: &str,
        prefix: &str,
        after: Option<u64>,
    ) -> Result<tonic::Streaming<WatchKvResponse>, AdminError> {
        let request = WatchKvRequest { namespace: namespace.to_owned(), prefix: prefix.to_owned(), after };
        let mut last_error = no_name_server();
        for address in self.name_servers()?.iter() {
            let request = request.clone();
            let watch = |channel| async move { KvClient::new(channel).watch_kv(request).await };
            match self.core.rpc(address, READ_TIMEOUT, watch).await {
                Ok(stream) => return Ok(stream),
                Err(RpcError::Denied(cause)) => return Err(AdminError::Refused(cause)),
                Err(error) => last_error = rpc_error(error, address),
            }
        }
        Err(last_error)
    }

    /// Retries a read until a name server that can reach its leader responds.
    async fn read_kv<Q: Clone, T: AdminResponse, R: RpcFuture<T>>(
        &self,
        body: Q,
        method: impl Fn(Channel, Request<Q>) -> R,
    ) -> Result<T, AdminError> {
        self.retry_name_servers(READ_TIMEOUT, body, method, |response, address| match response {
            Err(error) => ControlFlow::Continue(rpc_error(error, address)),
            response => retry_if_unavailable(response, address),
        })
        .await
    }
}

fn unknown_outcome(error: &AdminError) -> AdminError {
    AdminError::Failed(status_cause(
        0,
        &format!("the outcome is unknown; read the key before retrying: {error}"),
    ))
}
