//! Ends subscriptions, and exchanges them with other broker groups.

use std::sync::Arc;

use mq_protocol::cluster::{
    EndSubscriptionRequest, EndSubscriptionResponse, ExchangeSubscriptionsRequest,
    ExchangeSubscriptionsResponse, SubscriptionState,
};
use mq_protocol::feature_level::SUBSCRIPTIONS;

use super::consumers::Kind;
use super::{blocking, find_topic};
use crate::group::BrokerGroup;
use crate::model::{BrokerError, RequestContext, Result};
use crate::service::admin::{AdminService, ok};
use crate::service::subscriptions::record;

impl AdminService {
    /// Ends a subscription in one broker group, so that it no longer holds back cleaning or a drain.
    pub(crate) async fn end_subscription(
        &self,
        cx: &RequestContext,
        request: &EndSubscriptionRequest,
    ) -> Result<EndSubscriptionResponse> {
        let end = |broker: Arc<BrokerGroup>, term, deadline| async move {
            let open = broker.open()?.clone();
            let topic = find_topic(&open.view, &request.namespace, &request.topic)?;
            if !open.view.records_subscriptions() {
                let (name, level) = (&broker.name, broker.raft.status().feature_level);
                let detail = format!(
                    "ending a subscription needs feature level {SUBSCRIPTIONS}, and broker group {name:?} is at \
                     {level}; run `mqadmin feature-level raise`"
                );
                return Err(BrokerError::Unsupported { detail }.into());
            }
            let group =
                self.consumer_group_in(&open.view, &request.namespace, &request.consumer_group).await?;
            let mut consumers = self.consumers(&open.view, &group);
            consumers.retain(|consumer| consumer.kind != Kind::Broadcasting && consumer.may_consume(&topic));
            // The end may already have arrived from another broker group. The caller still needs this one's lag.
            let changed = match open.view.subscription(&group, &topic) {
                Some(state) => {
                    record(
                        &broker,
                        (&group, &topic),
                        SubscriptionState { ended: true, ..state },
                        term,
                        deadline,
                    )
                    .await?
                }
                None => false,
            };
            let lag = blocking(move || open.consumer.topic_lag(&group, &topic)).await?.lag;
            if changed {
                tracing::info!(
                    group = broker.name,
                    consumer_group = request.consumer_group,
                    topic = request.topic,
                    lag,
                    "ended a subscription"
                );
            }
            let consumers = consumers.into_iter().map(|consumer| consumer.id).collect();
            Ok(EndSubscriptionResponse { result: Some(ok(changed)), lag, consumers })
        };
        self.on_any_leader(cx, &request.group, request, end).await
    }

    pub(crate) async fn exchange_subscriptions(
        &self,
        cx: &RequestContext,
        request: &ExchangeSubscriptionsRequest,
    ) -> Result<ExchangeSubscriptionsResponse> {
        let exchange = |broker: Arc<BrokerGroup>, term, deadline| async move {
            let response = self.broker.serve_exchange(&broker, request, term, deadline).await?;
            Ok(ExchangeSubscriptionsResponse { result: Some(ok(false)), ..response })
        };
        self.on_any_leader(cx, &request.group, request, exchange).await
    }
}
