//! Reads the name servers' key-value store.

use std::time::{Duration, Instant};

use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{GetKvRequest, KvEntry, ListKvRequest, ListKvResponse};

use super::routes::NameServers;
use crate::model::ErrorCode;

const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a number that changes at least whenever the namespace does.
pub(crate) async fn revision(servers: &NameServers, namespace: &str) -> Result<u64, String> {
    let request = ListKvRequest { namespace: namespace.to_owned(), limit: 1, ..ListKvRequest::default() };
    Ok(page(servers, &request).await?.revision)
}

/// Returns the value of a key, if it exists.
pub(crate) async fn get(
    servers: &NameServers,
    namespace: &str,
    key: &str,
) -> Result<Option<KvEntry>, String> {
    let request = &GetKvRequest { namespace: namespace.to_owned(), key: key.to_owned(), local: false };
    let send = |channel| async move { KvClient::new(channel).get_kv(request.clone()).await };
    let response = servers.try_request(Instant::now() + READ_TIMEOUT, send).await?;
    match response.result {
        Some(result) if ![ErrorCode::Ok as i32, ErrorCode::NotFound as i32].contains(&result.code) => {
            Err(result.message)
        }
        _ => Ok(response.entry),
    }
}

/// Reads one revision of a namespace of the key-value store.
pub(crate) async fn list(servers: &NameServers, namespace: &str) -> Result<Vec<KvEntry>, String> {
    let mut request = ListKvRequest { namespace: namespace.to_owned(), ..ListKvRequest::default() };
    let mut entries = Vec::new();
    loop {
        let response = page(servers, &request).await?;
        entries.extend(response.entries);
        let Some(last) = entries.last().filter(|_| response.more) else { return Ok(entries) };
        (request.after_namespace, request.after_key) = (last.namespace.clone(), last.key.clone());
        request.revision = response.revision;
    }
}

async fn page(servers: &NameServers, request: &ListKvRequest) -> Result<ListKvResponse, String> {
    let send = |channel| async move { KvClient::new(channel).list_kv(request.clone()).await };
    let mut response = servers.try_request(Instant::now() + READ_TIMEOUT, send).await?;
    match response.result.take() {
        Some(result) if result.code != ErrorCode::Ok as i32 => Err(result.message),
        _ => Ok(response),
    }
}
