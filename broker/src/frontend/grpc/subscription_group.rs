//! Attributes of a subscription group for its clients' settings and assignments, also of one that no broker group of this
//! process has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{ExponentialPolicy, ListSubscriptionGroupsRequest, SubscriptionGroupInfo};
use mq_protocol::v2;
use mq_store::LogOffset;

use super::MessagingApi;
use crate::model::BrokerError;
use crate::cluster::forward::Answer as _;
use crate::state::{Exponential, SubscriptionGroup};

/// Another broker group has this long to answer; a client waits for its settings meanwhile.
const ASK_MAX: Duration = Duration::from_millis(800);

impl MessagingApi {
    /// From a broker group here, else from the first leader that says that it has it. An error while one that may
    /// have it does not answer: the defaults would tell an ordered group that it is not.
    pub(super) async fn subscription_group(
        &self,
        name: &v2::Resource,
    ) -> Result<Option<Arc<SubscriptionGroup>>, BrokerError> {
        let v2::Resource { resource_namespace: namespace, name } = name;
        let here = self.groups.iter().find_map(|group| group.subscription_group(namespace, name));
        if here.is_some() || name.is_empty() {
            return Ok(here);
        }
        let ask = |(group, address): (String, String)| async move {
            let mut leader = BrokerAdminClient::new(self.forward.channel(&address).ok()?);
            let request =
                ListSubscriptionGroupsRequest { group, namespace: namespace.clone(), name: name.clone() };
            let answer = tokio::time::timeout(ASK_MAX, leader.list_subscription_groups(request)).await;
            Some(answer.ok()?.ok()?.into_inner()).filter(|answer| answer.code() == v2::Code::Ok as i32)
        };
        let mut all_answered = tokio::time::timeout(ASK_MAX, self.routes.asked_once()).await.is_ok();
        let mut leaders = BTreeMap::from_iter(self.routes.leaders());
        // Members here may be behind their leaders.
        for group in self.groups.serving().filter(|group| !group.leads()) {
            let leader = group.leadership().borrow().leader.clone();
            all_answered &= leader.is_some();
            leaders.extend(leader.map(|leader| (group.name.clone(), leader.api_address)));
        }
        let mut asked: FuturesUnordered<_> = leaders.into_iter().map(ask).collect();
        while let Some(answer) = asked.next().await {
            all_answered &= answer.is_some();
            if let Some(info) = answer.and_then(|mut answer| answer.groups.pop()) {
                return Ok(Some(Arc::new(attributes(info))));
            }
        }
        if all_answered || self.auto.groups {
            return Ok(None);
        }
        self.routes.refresh_soon();
        Err(BrokerError::NotLeader { leader: None })
    }
}

/// Which life of the group it is means nothing outside of its broker group.
fn attributes(info: SubscriptionGroupInfo) -> SubscriptionGroup {
    let pauses = |ExponentialPolicy { initial_ms, max_ms, multiplier_percent }| Exponential {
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
        exponential: info.exponential.map(pauses),
        consume_enabled: info.consume_enabled,
        broadcast_enabled: info.broadcast_enabled,
        from_latest: info.from_latest,
        created_at: LogOffset(0),
    }
}
