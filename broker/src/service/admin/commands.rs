//! Topics and subscription groups as administrators ask for them, made into commands of the log.

use std::time::Instant;

use mq_protocol::cluster::{
    AdminResult, ExponentialPauses, ItemResult, PutSubscriptionGroupRequest, PutTopicRequest,
    SubscriptionGroupCommand, TopicCommand, item_result, subscription_group_command, topic_command,
};
use mq_protocol::topic_type::{self, MIXED, takes_fifo};
use mq_protocol::v2;

use super::{AdminApi, done};
use crate::api::status;
use crate::model::BrokerError;
use crate::group::BrokerGroup;
use crate::group::produce::admit;
use crate::model::InvalidRequest;
use crate::state::MAX_QUEUES;

impl AdminApi {
    /// A FIFO topic lives in one broker group (D20): clients of different languages choose different ones for a message group.
    pub(super) async fn lives_in_one_broker_group(
        &self,
        group: &BrokerGroup,
        request: &PutTopicRequest,
        deadline: Instant,
    ) -> Result<(), InvalidRequest> {
        let known = group.topic(&request.namespace, &request.name).map(|topic| topic.message_type);
        let becomes = request.message_type.is_some_and(takes_fifo) && !known.is_some_and(takes_fifo);
        if !becomes || request.allow_several_broker_groups {
            return Ok(());
        }
        let topic =
            v2::Resource { resource_namespace: request.namespace.clone(), name: request.name.clone() };
        let here = self.groups.serving().find(|other| {
            other.name != group.name && other.topic(&topic.resource_namespace, &topic.name).is_some()
        });
        let mut elsewhere = here.map(|other| other.name.clone());
        if elsewhere.is_none() {
            let routes = self.routes.look_up(&topic, deadline).await;
            let others = routes.into_iter().map(|route| route.broker_group);
            elsewhere = others.into_iter().find(|other| *other != group.name);
        }
        match elsewhere {
            Some(other) => Err(InvalidRequest::BadRequest(format!(
                "topic {:?} is in broker group {other:?}: a FIFO topic lives in one broker group, or clients of different \
                 languages send one message group to different ones; allow_several_broker_groups says that this is meant",
                request.name
            ))),
            None => Ok(()),
        }
    }
}

pub(super) fn changed(result: &ItemResult, name: &str) -> AdminResult {
    if result.code() == item_result::Code::Exists {
        let status = status::of(&BrokerError::Exists { name: name.to_owned() }.into());
        return AdminResult { code: status.code, message: status.message, changed: false };
    }
    done(result.topic.as_ref().is_none_or(|topic| topic.changed))
}

pub(super) fn command_of_topic(request: &PutTopicRequest) -> Result<TopicCommand, InvalidRequest> {
    let name = v2::Resource { resource_namespace: request.namespace.clone(), name: request.name.clone() };
    admit::topic_to_send_to(&name)?;
    if let Some(queues) = request.queues.filter(|queues| !(1..=MAX_QUEUES).contains(queues)) {
        return Err(InvalidRequest::BadRequest(format!("{queues} queues; allowed are 1 to {MAX_QUEUES}")));
    }
    if let Some(permission) = request.permission.filter(|permission| !matches!(permission, 0 | 2 | 4 | 6)) {
        return Err(InvalidRequest::BadRequest(format!("permission {permission}; allowed are 0, 2, 4 and 6")));
    }
    if let Some(kind) = request.message_type.filter(|number| !topic_type::is_known(*number)) {
        return Err(InvalidRequest::BadRequest(format!(
            "message type {kind}; allowed are 1 (NORMAL) to 6 (PRIORITY) and {MIXED} (MIXED)"
        )));
    }
    let action =
        if request.create_only { topic_command::Action::Create } else { topic_command::Action::Upsert };
    Ok(TopicCommand {
        action: action as i32,
        namespace: request.namespace.clone(),
        name: request.name.clone(),
        queues: request.queues,
        permission: request.permission,
        message_type: request.message_type,
        allow_reorder: request.allow_reorder,
    })
}

pub(super) fn command_of_group(
    request: PutSubscriptionGroupRequest,
) -> Result<SubscriptionGroupCommand, InvalidRequest> {
    let name = v2::Resource { resource_namespace: request.namespace.clone(), name: request.name.clone() };
    admit::group_name(&name)?;
    if request.max_attempts == Some(0) {
        return Err(InvalidRequest::BadRequest("max_attempts 0; at least one delivery is needed".into()));
    }
    let action = match request.create_only {
        true => subscription_group_command::Action::Create,
        false => subscription_group_command::Action::Upsert,
    };
    Ok(SubscriptionGroupCommand {
        action: action as i32,
        namespace: request.namespace,
        name: request.name,
        ordered: request.ordered,
        max_attempts: request.max_attempts,
        retry_pauses_ms: request.retry_pauses_ms,
        consume_enabled: request.consume_enabled,
        broadcast_enabled: request.broadcast_enabled,
        exponential: request.exponential.map(|policy| ExponentialPauses {
            initial_ms: policy.initial_ms,
            max_ms: policy.max_ms,
            multiplier_percent: policy.multiplier_percent,
        }),
        from_latest: request.from_latest,
    })
}
