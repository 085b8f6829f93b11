//! Settings that the name servers keep: by namespace and key, each with the revision of its last change.
//!
//! A change whose outcome is unknown is never repeated here: meanwhile somebody else may have changed the key. Read it, and
//! go on from its revision.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster;
use mq_protocol::cluster::kv_client::KvClient;
use tonic::transport::Channel;

use super::request::Judged;
use super::{READ_TIMEOUT, Admin, AdminError, WRITE_TIMEOUT, check, status_cause, rpc_error};
use crate::core::RpcError;
use crate::response::StatusClass;

/// How a conditional change ended.
#[derive(Debug, Clone, PartialEq)]
pub enum KvChange {
    /// Done; the revision it made. A deletion of what was not there made none.
    Done {
        /// False: nothing was there to delete.
        changed: bool,
        /// Newest revision of all keys.
        revision: u64,
    },
    /// The key has another revision than the expected one; nothing was done.
    Conflict {
        /// What it holds; `None`: there is no such key.
        current: Option<cluster::KvEntry>,
    },
}

/// A listing, all of it at one revision.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KvListing {
    /// The revision.
    pub revision: u64,
    /// In the order of namespace and key.
    pub entries: Vec<cluster::KvEntry>,
}

impl Admin {
    /// Puts a value; with `expected` only if that is the key's revision (0: only if there is no such key).
    ///
    /// # Errors
    /// `Failed` with the words "outcome is unknown" if it may have been done.
    pub async fn put_kv(
        &self,
        namespace: &str,
        key: &str,
        value: impl Into<bytes::Bytes>,
        expected: Option<u64>,
    ) -> Result<KvChange, AdminError> {
        let (namespace, key) = (namespace.to_owned(), key.to_owned());
        let request = cluster::PutKvRequest { namespace, key, value: value.into(), expected };
        let put = |mut client: KvClient<Channel>, request| async move { client.put_kv(request).await };
        self.change_kv(|client| put(client, self.core.identity.request(request.clone(), WRITE_TIMEOUT)))
            .await
    }

    /// Deletes a key; with `expected` only if that is its revision.
    ///
    /// # Errors
    /// As for [`Admin::put_kv`].
    pub async fn delete_kv(
        &self,
        namespace: &str,
        key: &str,
        expected: Option<u64>,
    ) -> Result<KvChange, AdminError> {
        let request =
            cluster::DeleteKvRequest { namespace: namespace.to_owned(), key: key.to_owned(), expected };
        let delete = |mut client: KvClient<Channel>, request| async move { client.delete_kv(request).await };
        self.change_kv(|client| delete(client, self.core.identity.request(request.clone(), WRITE_TIMEOUT)))
            .await
    }

    /// Asks one name server after the other, as long as it is certain that nothing was done.
    async fn change_kv<R>(&self, rpc: impl Fn(KvClient<Channel>) -> R) -> Result<KvChange, AdminError>
    where
        R: Future<Output = Result<tonic::Response<cluster::ChangeKvResponse>, tonic::Status>>,
    {
        self.each_server(WRITE_TIMEOUT, rpc, |response: Result<cluster::ChangeKvResponse, _>, address| {
            let response = match response {
                Ok(response) => response,
                Err(error @ RpcError::NoResponse(_)) => {
                    return ControlFlow::Break(Err(unknown(&rpc_error(error, address))));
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
                (StatusClass::Unknown, Err(error)) => ControlFlow::Break(Err(unknown(&error))),
                (_, Err(error)) => ControlFlow::Break(Err(error)),
            }
        })
        .await
    }

    fn kv_servers(&self) -> Result<Arc<Vec<String>>, AdminError> {
        let servers = self.core.name_servers();
        if servers.is_empty() {
            return Err(AdminError::Invalid("this needs a name server's address".to_owned()));
        }
        Ok(servers)
    }

    /// What a key holds now, read behind everything that was confirmed before.
    ///
    /// # Errors
    /// `NotFound` if there is no such key.
    pub async fn get_kv(&self, namespace: &str, key: &str) -> Result<cluster::KvEntry, AdminError> {
        let request =
            cluster::GetKvRequest { namespace: namespace.to_owned(), key: key.to_owned(), local: false };
        let response = self
            .ask_kv(|mut client| {
                let request = self.core.identity.request(request.clone(), READ_TIMEOUT);
                async move { Ok(client.get_kv(request).await?.map(|response| (response.result.clone(), response))) }
            })
            .await?;
        response.entry.ok_or_else(|| AdminError::Failed(status_cause(0, "answer without an entry")))
    }

    /// All keys of a namespace (of all for an empty one), at one revision.
    ///
    /// # Errors
    /// `NotFound` if so much was changed meanwhile that the revision of the first page is not kept any more.
    pub async fn list_kv(&self, namespace: &str) -> Result<KvListing, AdminError> {
        let mut listing = KvListing::default();
        loop {
            let last = listing.entries.last();
            let request = cluster::ListKvRequest {
                namespace: namespace.to_owned(),
                after_namespace: last.map(|last| last.namespace.clone()).unwrap_or_default(),
                after_key: last.map(|last| last.key.clone()).unwrap_or_default(),
                limit: 0,
                revision: listing.revision,
                local: false,
            };
            let page = self
                .ask_kv(|mut client| {
                    let request = self.core.identity.request(request.clone(), READ_TIMEOUT);
                    async move { Ok(client.list_kv(request).await?.map(|page| (page.result.clone(), page))) }
                })
                .await?;
            listing.revision = page.revision;
            let more = page.more && !page.entries.is_empty();
            listing.entries.extend(page.entries);
            if !more {
                return Ok(listing);
            }
        }
    }

    /// Follows the changes of a namespace (of all for an empty one) behind a revision, or from now on. When a name server
    /// goes away, ask again with the last revision: no change is left out.
    ///
    /// # Errors
    /// No name server answers.
    pub async fn watch_kv(
        &self,
        namespace: &str,
        prefix: &str,
        after: Option<u64>,
    ) -> Result<tonic::Streaming<cluster::WatchKvResponse>, AdminError> {
        let request =
            cluster::WatchKvRequest { namespace: namespace.to_owned(), prefix: prefix.to_owned(), after };
        let mut last = AdminError::Unavailable(status_cause(0, "no name server answers"));
        for address in self.kv_servers()?.iter() {
            let request = request.clone();
            let made = |channel| async move { KvClient::new(channel).watch_kv(request).await };
            match self.core.rpc(address, READ_TIMEOUT, made).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = rpc_error(error, address),
            }
        }
        Err(last)
    }

    /// A question that any name server with contact to its leader answers, asked until the deadline.
    async fn ask_kv<T, R>(&self, rpc: impl Fn(KvClient<Channel>) -> R) -> Result<T, AdminError>
    where
        R: Future<Output = Result<tonic::Response<(Option<cluster::AdminResult>, T)>, tonic::Status>>,
    {
        self.each_server(
            READ_TIMEOUT,
            rpc,
            |response: Result<(Option<cluster::AdminResult>, T), _>, address| match response {
                Ok((result, response)) => match check(result.as_ref()) {
                    Ok(()) => ControlFlow::Break(Ok(response)),
                    Err(error @ AdminError::Unavailable(_)) => ControlFlow::Continue(error),
                    Err(error) => ControlFlow::Break(Err(error)),
                },
                Err(error) => ControlFlow::Continue(rpc_error(error, address)),
            },
        )
        .await
    }

    /// Asks one name server after the other, again and again, until `judge` has a last word or the time is over.
    async fn each_server<T, O, R>(
        &self,
        timeout: Duration,
        rpc: impl Fn(KvClient<Channel>) -> R,
        judge: impl Fn(Result<T, RpcError>, &str) -> Judged<O>,
    ) -> Result<O, AdminError>
    where
        R: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let nobody = AdminError::Unavailable(status_cause(0, "no name server answers"));
        let servers = async || Ok(self.kv_servers()?.to_vec());
        self.each(nobody, servers, timeout, |channel, _| rpc(KvClient::new(channel)), judge).await
    }
}

fn unknown(error: &AdminError) -> AdminError {
    AdminError::Failed(status_cause(0, &format!("the outcome is unknown, read the key: {error}")))
}
