//! Changes a topic for callers that send the same request to one broker group after another, as RocketMQ's tools do.
//!
//! Such a request does not say which other broker groups will get a copy. The first FIFO copy therefore takes all message
//! groups, and a later one gets its share only while the topic is empty. That check is not atomic with the change,
//! so producers must wait until the caller has finished.

use std::time::Instant;

use mq_protocol::MessageType;
use mq_protocol::cluster::{PlaceTopicRequest, PutTopicRequest};
use mq_protocol::internal::topic_retention::HOUR_S;
use mq_protocol::plan::{
    Contents, Inventory, PlanError, READ, Request, Scope, TopicSpec, WRITE, is_derived, plan_topic,
};
use mq_protocol::topic_type::{self, takes_fifo};
use mq_store::Term;

use super::AdminService;
use super::topics::{settings_command, storable_retention};
use crate::cluster::registration::listed_topic;
use crate::group::BrokerGroup;
use crate::model::InvalidRequest::BadRequest;
use crate::model::{ClientInfo, RequestContext, Result, resource};
use crate::service::validate;

/// Converts a retention to RocketMQ's unit, rounding up.
pub(super) fn whole_hours(seconds: u64) -> u64 {
    seconds.div_ceil(HOUR_S)
}

/// All settings of one copy of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicSettings {
    pub name: String,
    pub read_queues: u32,
    pub write_queues: u32,
    pub permission: u32,
    /// `None` keeps the topic's type. A new topic is then NORMAL.
    pub message_type: Option<u32>,
    /// `None` keeps the topic's retention, and 0 selects the broker's.
    pub retention_hours: Option<u64>,
    /// Whether the retention is in the form in which the broker reports it, and not in that of a change.
    pub is_written_back: bool,
}

impl AdminService {
    /// On the leader, creates or updates this broker group's copy of a topic.
    pub(crate) async fn set_topic(
        &self,
        group: &BrokerGroup,
        settings: &TopicSettings,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let (mut spec, request) = settings.plan_alone(group)?;
        let joins = match (group.topic("", &settings.name), settings.message_type) {
            (Some(known), wanted) => !takes_fifo(known.message_type) && wanted.is_some_and(takes_fifo),
            (None, wanted) => wanted.is_none_or(takes_fifo) && !is_derived(&settings.name),
        };
        let send = |broker_group: String, request: PlaceTopicRequest| async move {
            if broker_group == group.name {
                return self.upsert_topic(self.group(&group.name)?, request, term, deadline).await;
            }
            let timeout = deadline.saturating_duration_since(Instant::now());
            let cx = RequestContext::new(ClientInfo::default(), Some(timeout));
            self.in_broker_group(&cx, &broker_group, &request, self.place_topic(&cx, &request)).await
        };
        if !joins {
            return send(group.name.clone(), request).await.map(drop);
        }
        spec.topic.allow_several_broker_groups = true;
        self.apply_topic(&spec, &Scope::Named(vec![group.name.clone()]), send, deadline).await.map(drop)
    }
}

impl TopicSettings {
    /// Fails if `group` would reject the settings now.
    pub(crate) fn check(&self, group: &BrokerGroup) -> Result<()> {
        self.plan_alone(group).map(drop)
    }

    /// Validates the settings, and returns the request that applies them if other copies do not matter.
    fn plan_alone(&self, group: &BrokerGroup) -> Result<(TopicSpec, PlaceTopicRequest)> {
        let Self { ref name, read_queues, write_queues, permission, message_type, retention_hours, .. } =
            *self;
        validate::topic(&resource("", name))?;
        let view = &group.open()?.view;
        let known = group.topic("", name).map(|known| listed_topic(view, &known));
        // A tool that writes back what it has read must not change a retention that was rounded for it.
        let reported = known.as_ref().map(|known| whole_hours(known.retention_s));
        let retention_hours =
            retention_hours.filter(|hours| !self.is_written_back || Some(*hours) != reported);
        let retention_s =
            storable_retention(group, retention_hours.map(|hours| hours.saturating_mul(HOUR_S)))?;
        // In RocketMQ, no queues is another way to deny reads or writes.
        let denied = if read_queues == 0 { READ } else { 0 } | if write_queues == 0 { WRITE } else { 0 };
        let write_queues = match (write_queues, &known) {
            (0, Some(known)) => known.write_queue_count(),
            (0, None) => read_queues.max(1),
            _ => write_queues,
        };
        let queues = Some(read_queues.max(write_queues));
        let mut topic = PutTopicRequest {
            name: name.clone(),
            queues,
            permission: Some(permission),
            message_type,
            retention_s,
            ..Default::default()
        };
        topic.permission = settings_command(&topic)?.permission.map(|permission| permission & !denied);
        let reject = |text: String| Err(BadRequest(format!("topic {name:?}: {text}")).into());
        if let Some(kind) =
            message_type.filter(|kind| *kind != MessageType::Normal as u32 && is_derived(name))
        {
            return reject(format!(
                "retry and dead-letter topics are NORMAL, got {}",
                topic_type::name(kind)
            ));
        }
        let topic = PutTopicRequest { queues: Some(write_queues), ..topic };
        let spec = TopicSpec { read_queues: queues, is_one_of_many: true, ..topic.into() };
        let alone = Inventory::new([(
            group.name.clone(),
            Contents::new(&group.name, Vec::from_iter(known), Vec::new()),
        )]);
        let plan = plan_topic(&alone, &spec, &Scope::Named(vec![group.name.clone()])).map_err(|error| {
            PlanError::Invalid(
                error.to_string().replace("set allow_reorder", "use RaftMQ's mqadmin with --allow-reorder"),
            )
        })?;
        match plan.steps.into_iter().next().map(|step| step.request) {
            Some(Request::Topic(request)) => Ok((spec, request)),
            _ => reject("the plan has no request".to_owned()),
        }
    }
}
