//! Key-value entries and their revisions. Each phase uses its name as the namespace.

use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{DeleteKvRequest, ListKvRequest, PutKvRequest};
use serde::{Deserialize, Serialize};

use super::archive::{assert_ok, connect, is_ok};

const VALUE: &[u8] = b"binary \x00\xff";

/// The revisions that the writing version returned.
#[derive(Deserialize, Serialize)]
pub struct Revisions {
    created: u64,
    updated: u64,
    /// The revision of the final deletion, which only the revision counter records.
    last: u64,
}

/// Returns the new revision, or `None` if the write is rejected.
pub async fn put(api: &str, namespace: &str, key: &str, value: &[u8], expected: Option<u64>) -> Option<u64> {
    let value = bytes::Bytes::copy_from_slice(value);
    let request = PutKvRequest { namespace: namespace.into(), key: key.into(), value, expected };
    let response = KvClient::new(connect(api)).put_kv(request).await.expect("PutKv").into_inner();
    response.result.filter(is_ok).map(|_| response.revision)
}

pub async fn write(api: &str, phase: &str) -> Revisions {
    let created = put(api, phase, "key", b"first", Some(0)).await.expect("create");
    let updated = put(api, phase, "key", VALUE, Some(created)).await.expect("update");
    assert_eq!(put(api, phase, "key", b"conflict", Some(created)).await, None);
    put(api, phase, "deleted", b"value", None).await.expect("create");
    let request = DeleteKvRequest { namespace: phase.into(), key: "deleted".into(), expected: None };
    let response = KvClient::new(connect(api)).delete_kv(request).await.expect("DeleteKv").into_inner();
    assert_ok(response.result);
    Revisions { created, updated, last: response.revision }
}

pub async fn check(api: &str, phase: &str, revisions: &Revisions) {
    let request = ListKvRequest { namespace: phase.into(), ..Default::default() };
    let response = KvClient::new(connect(api)).list_kv(request).await.expect("ListKv").into_inner();
    let [entry] = &response.entries[..] else { panic!("expected one entry: {response:?}") };
    assert_eq!((entry.key.as_str(), &entry.value[..]), ("key", VALUE));
    assert_eq!((entry.created, entry.revision), (revisions.created, revisions.updated));
}

/// Compare-and-set honors stored revisions, and the counter continues where the last phase left it.
pub async fn check_update(api: &str, last_phase: &str, revisions: &Revisions) {
    assert_eq!(put(api, last_phase, "key", b"new", Some(revisions.created)).await, None);
    assert_eq!(put(api, last_phase, "key", b"new", Some(revisions.updated)).await, Some(revisions.last + 1));
}
