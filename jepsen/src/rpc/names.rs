//! Requests to a name server's API port.

use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    BrokerGroupInfo, DeleteKvRequest, GetClusterRequest, GetKvRequest, GetTopicRouteRequest, KvEntry,
    ListKvRequest, PutKvRequest, ReportRequest,
};
use mq_protocol::v2::Code;

use super::admin::{check_or, with_deadline};
use super::{Channel, RequestError, with_timeout};
use crate::history::meta::{Entry, KvChange, KvList, KvRead, Route, RoutedCopy};

const NAMESPACE: &str = "jepsen";
/// Entries per page of a listing, few enough that keys change between the pages.
const PAGE: u32 = 3;
/// Ends a listing that never advances.
const PAGES_MAX: usize = 100;

/// Writes or deletes a key. A failed comparison is a result, not an error.
pub(crate) async fn change(channel: Channel, change: KvChange) -> Result<KvChange, RequestError> {
    let (mut client, namespace, key) = (KvClient::new(channel), NAMESPACE.to_owned(), change.key.clone());
    let expected = change.expected.as_ref().map(|entry| entry.revision);
    let response = match change.value.clone() {
        Some(value) => {
            let request = PutKvRequest { namespace, key, value: value.into(), expected };
            with_timeout(client.put_kv(with_deadline(request))).await?
        }
        None => {
            with_timeout(client.delete_kv(with_deadline(DeleteKvRequest { namespace, key, expected })))
                .await?
        }
    };
    check_or(response.result.as_ref(), Code::PreconditionFailed)?;
    let changed = response.result.is_some_and(|result| result.changed);
    let unchanged = (!changed).then(|| response.current.map(entry).unwrap_or_default());
    Ok(KvChange { revision: response.revision, unchanged, ..change })
}

/// Reads a key.
pub(crate) async fn read(channel: Channel, read: KvRead) -> Result<KvRead, RequestError> {
    let request = GetKvRequest { namespace: NAMESPACE.into(), key: read.key.clone(), local: read.local };
    let response = with_timeout(KvClient::new(channel).get_kv(with_deadline(request))).await?;
    check_or(response.result.as_ref(), Code::NotFound)?;
    Ok(KvRead { revision: response.revision, entry: response.entry.map(entry).unwrap_or_default(), ..read })
}

/// Lists all keys at the revision of the first page.
pub(crate) async fn list(channel: Channel, mut list: KvList) -> Result<KvList, RequestError> {
    let mut client = KvClient::new(channel);
    let mut request =
        ListKvRequest { namespace: NAMESPACE.into(), limit: PAGE, local: list.local, ..Default::default() };
    for _ in 0..PAGES_MAX {
        let page = with_timeout(client.list_kv(with_deadline(request.clone()))).await?;
        check_or(page.result.as_ref(), Code::Ok)?;
        if request.revision == 0 {
            (request.revision, list.revision) = (page.revision, page.revision);
        }
        for found in page.entries {
            (request.after_namespace, request.after_key) = (found.namespace.clone(), found.key.clone());
            list.entries.insert(found.key.clone(), entry(found));
        }
        if !page.more {
            return Ok(list);
        }
    }
    Err(RequestError::connect(format!("the listing has more than {PAGES_MAX} pages")))
}

fn entry(entry: KvEntry) -> Entry {
    Entry { value: Some(String::from_utf8_lossy(&entry.value).into_owned()), revision: entry.revision }
}

/// Reads the route of a topic. An unknown topic has no copies.
pub(crate) async fn route(channel: Channel, topic: &str, local: bool) -> Result<Route, RequestError> {
    let request = GetTopicRouteRequest { name: topic.into(), linearizable: !local, ..Default::default() };
    let response = with_timeout(RegistryClient::new(channel).get_topic_route(with_deadline(request))).await?;
    check_or(response.result.as_ref(), Code::TopicNotFound)?;
    let copies = response.route.unwrap_or_default().groups.into_iter().map(|group| {
        (group.broker_group, RoutedCopy { leader: group.leader_client_address, queues: group.queues })
    });
    Ok(Route { local, index: response.stamp.unwrap_or_default().index, copies: copies.collect() })
}

/// Returns the name server's applied index and the registered broker groups.
pub(crate) async fn registrations(channel: Channel) -> Result<(u64, Vec<BrokerGroupInfo>), RequestError> {
    let request = with_deadline(GetClusterRequest {});
    let response = with_timeout(RegistryClient::new(channel).get_cluster(request)).await?;
    check_or(response.result.as_ref(), Code::Ok)?;
    Ok((response.stamp.unwrap_or_default().index, response.groups))
}

/// Sends the heartbeat that a registration's leader sent. Returns whether it was accepted.
pub(crate) async fn heartbeat(channel: Channel, group: BrokerGroupInfo) -> Result<bool, RequestError> {
    let BrokerGroupInfo {
        cluster, broker_group, group_uuid, term, applied_index, leader_id, members, ..
    } = group;
    let (full, increment) = (None, None);
    let request = ReportRequest {
        cluster,
        broker_group,
        group_uuid,
        term,
        applied_index,
        leader_id,
        members,
        full,
        increment,
    };
    let response = with_timeout(RegistryClient::new(channel).report(with_deadline(request))).await?;
    check_or(response.result.as_ref(), Code::Ok)?;
    Ok(!response.stale)
}
