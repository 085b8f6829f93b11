//! Records at the name servers which broker groups have placed a FIFO topic, or may be doing so.
//!
//! Each broker group has its own key. A leader writes it and then lists the others, so of two concurrent leaders at
//! least one finds the other. A key only says whom to ask: one that a failed request left behind decides nothing.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{AdminResult, DeleteKvRequest, GetKvRequest, ListKvRequest, PutKvRequest};
use mq_protocol::plan::CLAIMS;

use super::routes::NameServers;
use crate::model::{ErrorCode, Resource};

const PAGE_SIZE: u32 = 32;

fn key(topic: &Resource, broker_group: &str) -> String {
    format!("{}/{}/{broker_group}", topic.namespace, topic.name)
}

fn check(result: Option<AdminResult>) -> Result<(), String> {
    let result = result.unwrap_or_default();
    if result.code == ErrorCode::Ok as i32 { Ok(()) } else { Err(result.message) }
}

/// A stored claim, as it was when it was read.
pub(crate) struct Claim(DeleteKvRequest);

impl NameServers {
    /// Records a claim, and returns all broker groups that have one.
    pub(crate) async fn claim_placement(
        &self,
        topic: &Resource,
        broker_group: &str,
        deadline: Instant,
    ) -> Result<BTreeSet<String>, String> {
        let (namespace, value) = (CLAIMS.to_owned(), Bytes::from_static(b"true"));
        let put = &PutKvRequest { namespace, key: key(topic, broker_group), value, expected: None };
        let send = |channel| async move { KvClient::new(channel).put_kv(put.clone()).await };
        check(self.try_request(deadline, send).await?.result)?;
        let (prefix, mut claimants) = (key(topic, ""), BTreeSet::<String>::new());
        loop {
            let list = &ListKvRequest {
                namespace: CLAIMS.to_owned(),
                after_namespace: CLAIMS.to_owned(),
                after_key: key(topic, claimants.last().map_or("", String::as_str)),
                limit: PAGE_SIZE,
                ..ListKvRequest::default()
            };
            let send = |channel| async move { KvClient::new(channel).list_kv(list.clone()).await };
            let page = self.try_request(deadline, send).await?;
            check(page.result)?;
            let own = page.entries.iter().filter_map(|entry| entry.key.strip_prefix(&prefix));
            claimants.extend(own.map(str::to_owned));
            if !page.more || !page.entries.last().is_some_and(|last| last.key.starts_with(&prefix)) {
                return Ok(claimants);
            }
        }
    }

    /// Returns the claim of a broker group, if it has one and a name server responds.
    pub(crate) async fn find_claim(
        &self,
        topic: &Resource,
        broker_group: &str,
        deadline: Instant,
    ) -> Option<Claim> {
        let get = &GetKvRequest { namespace: CLAIMS.to_owned(), key: key(topic, broker_group), local: false };
        let send = |channel| async move { KvClient::new(channel).get_kv(get.clone()).await };
        let entry = self.try_request(deadline, send).await.ok()?.entry?;
        Some(Claim(DeleteKvRequest {
            namespace: entry.namespace,
            key: entry.key,
            expected: Some(entry.revision),
        }))
    }

    /// Deletes a claim unless it was renewed since it was read.
    pub(crate) async fn release_claim(&self, Claim(delete): &Claim, deadline: Instant) {
        let send = |channel| async move { KvClient::new(channel).delete_kv(delete.clone()).await };
        if let Err(error) = self.try_request(deadline, send).await {
            tracing::debug!(key = delete.key, error, "failed to release a placement claim");
        }
    }
}
