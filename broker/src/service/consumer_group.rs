//! Looks up the attributes of a consumer group, which may exist only in remote broker groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use mq_protocol::cluster::{ExponentialPolicy, ListSubscriptionGroupsRequest, SubscriptionGroupInfo};
use mq_store::LogOffset;

use super::{BrokerService, ClusterView};
use crate::model::{BrokerError, Resource, Result};
use crate::state::{Exponential, SubscriptionGroup};

/// How long to wait for another broker group. A client is waiting for its settings meanwhile.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(800);

impl BrokerService {
    /// Returns a consumer group from local state, or else from the first leader that has it.
    ///
    /// Fails while a broker group that may have it is unreachable: the defaults would make an ordered group unordered.
    pub async fn consumer_group(&self, group: &Resource) -> Result<Option<Arc<SubscriptionGroup>>> {
        let (Resource { namespace, name }, ClusterView { groups, routes, forwarder, .. }) =
            (group, &*self.cluster);
        let local = groups.iter().find_map(|group| group.subscription_group(namespace, name));
        if local.is_some() || name.is_empty() {
            return Ok(local);
        }
        let query = |(group, address): (String, String)| async move {
            let request =
                ListSubscriptionGroupsRequest { group, namespace: namespace.clone(), name: name.clone() };
            forwarder.try_send(None, &address, &request, LOOKUP_TIMEOUT).await
        };
        let mut all_responded =
            tokio::time::timeout(LOOKUP_TIMEOUT, routes.wait_for_first_refresh()).await.is_ok();
        let mut leaders = BTreeMap::from_iter(routes.leaders());
        // Local followers may lag behind their leaders.
        for group in groups.serving().filter(|group| !group.leads()) {
            let leader = group.leadership().borrow().leader.clone();
            all_responded &= leader.is_some();
            leaders.extend(leader.map(|leader| (group.name.clone(), leader.api_address)));
        }
        let mut responses: FuturesUnordered<_> = leaders.into_iter().map(query).collect();
        while let Some(response) = responses.next().await {
            all_responded &= response.is_some();
            if let Some(info) = response.and_then(|mut response| response.groups.pop()) {
                return Ok(Some(Arc::new(attributes(info))));
            }
        }
        if all_responded || self.config.auto_create_groups {
            return Ok(None);
        }
        routes.refresh_soon();
        Err(BrokerError::NotLeader { leader: None }.into())
    }
}

/// Converts a remote group. Its incarnation has no meaning outside its broker group.
fn attributes(info: SubscriptionGroupInfo) -> SubscriptionGroup {
    let backoff = |ExponentialPolicy { initial_ms, max_ms, multiplier_percent }| Exponential {
        initial_ms,
        max_ms,
        multiplier_percent,
    };
    SubscriptionGroup {
        namespace: info.namespace,
        name: info.name,
        id: info.id,
        incarnation: 0,
        ordered: info.ordered,
        max_attempts: info.max_attempts,
        retry_pauses_ms: info.retry_pauses_ms,
        exponential: info.exponential.map(backoff),
        consume_enabled: info.consume_enabled,
        broadcast_enabled: info.broadcast_enabled,
        from_latest: info.from_latest,
        created_at: LogOffset(0),
    }
}
