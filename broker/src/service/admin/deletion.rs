//! Deletes a topic or consumer group from every broker group. Nothing changes while one that may have it is unreachable.

use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest, PutSubscriptionGroupRequest};

use super::cluster_wide::{Reading, require_listed, require_results};
use super::{AdminService, GroupRequest};
use crate::model::{BrokerError, Error, ErrorCode, RequestContext, Result, resource};
use crate::service::validate;

impl AdminService {
    pub(crate) async fn delete_topic_everywhere(
        &self,
        cx: &RequestContext,
        request: &DeleteTopicRequest,
    ) -> Result<()> {
        let (topic, name) =
            (resource(&request.namespace, &request.name), (request.namespace.clone(), request.name.clone()));
        validate::topic(&topic)?;
        let cluster = self.inventory(&topic, Reading::One, cx.respond_by()).await;
        require_listed(&cluster)?;
        let unseen = cluster.unreachable.iter().filter(|(_, known)| known.get(&name) != Some(&false));
        require_results(unseen.map(|(group, _)| group))?;
        let holders = Vec::from_iter(cluster.topic(&name).iter().map(|(group, _)| (*group).to_owned()));
        if holders.is_empty() {
            return Err(BrokerError::UnknownTopic { topic: name.1 }.into());
        }
        self.in_each(cx, holders, request).await
    }

    /// Keeps the consumer group's retry and dead-letter topics.
    pub(crate) async fn delete_consumer_group_everywhere(
        &self,
        cx: &RequestContext,
        request: &DeleteSubscriptionGroupRequest,
    ) -> Result<()> {
        let name = (request.namespace.clone(), request.name.clone());
        let cluster = self.consumer_group_inventory(cx, &name).await?;
        let holders =
            Vec::from_iter(cluster.consumer_group(&name).iter().map(|(group, _)| (*group).to_owned()));
        let (namespace, name) = name;
        if holders.is_empty() {
            return Err(BrokerError::UnknownGroup { group: name }.into());
        }
        // A running consumer would otherwise copy the group back from a broker group that still has it.
        if holders.len() > 1 {
            let disable = PutSubscriptionGroupRequest {
                namespace,
                name,
                consume_enabled: Some(false),
                ..Default::default()
            };
            self.in_each(cx, holders.clone(), &disable).await?;
        }
        self.in_each(cx, holders, request).await
    }

    async fn in_each(
        &self,
        cx: &RequestContext,
        groups: Vec<String>,
        request: &impl GroupRequest,
    ) -> Result<()> {
        let gaps = self.gather(cx, groups, request).await?.gaps;
        if gaps.is_empty() {
            return Ok(());
        }
        Err(Error::new(
            ErrorCode::HaNotAvailable,
            format!("the deletion is incomplete; repeat it. {}", gaps.join(" ")),
        ))
    }
}
