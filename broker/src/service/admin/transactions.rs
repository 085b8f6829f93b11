//! Transactions that were given up, for administrators.

use mq_protocol::cluster::{GivenUp, ListGivenUpRequest, ListGivenUpResponse};
use mq_protocol::message::properties::{Properties, name};

use super::{AdminService, ok};
use crate::group::BrokerGroup;
use crate::group::consume::read::read_one;
use crate::model::BrokerError;
use crate::model::{Error, InvalidRequest, RequestContext, Result};
use crate::service::traced;
use crate::state::Shared;
use crate::state::schedule::Entry;
use crate::state::transactions::HalfMessage;

/// Transactions of an answer when the call names no number, and at most.
const MAX: usize = 32;
const MAX_MAX: usize = 64;

impl AdminService {
    /// Lists the expired transactions that this member knows.
    pub async fn list_given_up(
        &self,
        cx: &RequestContext,
        request: &ListGivenUpRequest,
    ) -> Result<ListGivenUpResponse> {
        traced(cx, "list_given_up", async { list(&*self.group(&request.group)?, request).await }).await
    }
}

/// The oldest of those that this member knows as given up and whose messages the log still has.
async fn list(group: &BrokerGroup, request: &ListGivenUpRequest) -> Result<ListGivenUpResponse, Error> {
    let max = match request.max as usize {
        0 => MAX,
        max if max <= MAX_MAX => max,
        max => return Err(InvalidRequest::BadRequest(format!("max {max}; the limit is {MAX_MAX}")).into()),
    };
    let shared = group.open()?.view.shared();
    let total = shared.expired.len();
    let reading = tokio::task::spawn_blocking(move || -> Result<Vec<GivenUp>, BrokerError> {
        let (entries, _) = shared.expired.scan_page(&[], (max, usize::MAX), |_| true)?;
        let listed = entries.iter().map(|entry| given_up(&shared, entry)).collect::<Result<Vec<_>, _>>()?;
        Ok(listed.into_iter().flatten().collect())
    });
    let listed = reading.await;
    let transactions = listed.map_err(BrokerError::from)??;
    Ok(ListGivenUpResponse { result: Some(ok(false)), transactions, total })
}

fn given_up(shared: &Shared, entry: &Entry) -> Result<Option<GivenUp>, BrokerError> {
    let damaged = |error: &dyn std::fmt::Display| BrokerError::Internal {
        detail: format!("a transaction that was given up: {error}"),
    };
    let half = HalfMessage::decode(&entry.value).ok_or_else(|| damaged(&"another shape"))?;
    let offset = half.target.unit.offset;
    let Some(stored) = read_one(&shared.records, offset)? else { return Ok(None) };
    let encoded = stored.properties()?;
    let properties = Properties::parse(&encoded).map_err(|error| damaged(&error))?;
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
        log_offset: offset.0,
    }))
}
