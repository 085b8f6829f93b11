//! Lists expired transactions.

use mq_protocol::cluster::{GivenUp, ListGivenUpRequest, ListGivenUpResponse};
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::names::resource_key;

use super::{AdminService, ok};
use crate::group::BrokerGroup;
use crate::group::consume::read::read_one;
use crate::model::{BrokerError, InvalidRequest, RequestContext, Result};
use crate::service::traced;
use crate::state::Shared;
use crate::state::schedule::Entry;
use crate::state::transactions::HalfMessage;

const DEFAULT_PAGE_SIZE: usize = 32;
const MAX_PAGE_SIZE: usize = 64;

impl AdminService {
    /// Lists the expired transactions known to this member, without the keys of topics that the user is denied.
    pub async fn list_given_up(
        &self,
        cx: &RequestContext,
        request: &ListGivenUpRequest,
    ) -> Result<ListGivenUpResponse> {
        let mut response =
            traced(cx, "list_given_up", async { list(&*self.group(&request.group)?, request).await }).await?;
        for GivenUp { namespace, topic, keys, .. } in &mut response.transactions {
            if self.broker.authorize_origin(cx, resource_key(namespace, topic)).is_err() {
                keys.clear();
            }
        }
        Ok(response)
    }
}

/// Returns the oldest expired transactions whose topics exist and whose half messages are still in the log.
async fn list(group: &BrokerGroup, request: &ListGivenUpRequest) -> Result<ListGivenUpResponse> {
    let max = InvalidRequest::check_page_size("max", request.max, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE)?;
    let shared = group.open()?.view.shared();
    let total = shared.expired.len();
    let reading = tokio::task::spawn_blocking(move || -> Result<Vec<GivenUp>, BrokerError> {
        let topic_exists = |half: HalfMessage| {
            let queue = half.target.queue;
            let topic = shared.catalog.read().topic_by_id(queue.topic_id);
            topic.is_some_and(|topic| topic.incarnation == queue.incarnation)
        };
        let listed = |entry: &Entry| HalfMessage::decode(&entry.value).is_none_or(topic_exists);
        let (entries, _) = shared.expired.scan_page(&[], (max, usize::MAX), listed)?;
        entries.iter().filter_map(|entry| transaction_info(&shared, entry).transpose()).collect()
    });
    let transactions = reading.await.map_err(BrokerError::from)??;
    Ok(ListGivenUpResponse { result: Some(ok(false)), transactions, total })
}

fn transaction_info(shared: &Shared, entry: &Entry) -> Result<Option<GivenUp>, BrokerError> {
    let half = HalfMessage::decode(&entry.value)
        .ok_or_else(|| BrokerError::malformed_record("invalid expired transaction entry"))?;
    let offset = half.target.unit.offset;
    let Some(stored) = read_one(&shared.records, offset)? else { return Ok(None) };
    let encoded = stored.properties()?;
    let properties = Properties::parse(&encoded).map_err(BrokerError::malformed_record)?;
    let topic = shared.catalog.read().topic_by_id(half.target.queue.topic_id);
    let (namespace, topic) =
        topic.map_or_else(Default::default, |topic| (topic.namespace.clone(), topic.name.clone()));
    Ok(Some(GivenUp {
        namespace,
        topic,
        message_id: properties.get(name::UNIQ_KEY).unwrap_or_default().to_owned(),
        keys: properties.keys(),
        checks: half.checks,
        store_time: stored.store_time,
        log_offset: stored.public_offset,
    }))
}
