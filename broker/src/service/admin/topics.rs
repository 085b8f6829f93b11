//! Creates, updates, deletes and lists topics.

use std::collections::BTreeSet;
use std::time::Instant;

use mq_protocol::cluster::{
    AdminResult, DeleteTopicRequest, ListTopicsRequest, ListTopicsResponse, PlaceTopicRequest,
    PutTopicRequest, QueueInfo, TopicCommand, topic_command,
};
use mq_protocol::feature_level::TOPIC_PLACEMENT;
use mq_protocol::topic_type::{self, MIXED, takes_fifo};
use mq_store::{QueueId, Term};

use super::queues::still_exists;
use super::{AdminService, admin_result, ok};
use crate::cluster::registration::topic_info;
use crate::group::BrokerGroup;
use crate::model::InvalidRequest::{self, BadRequest};
use crate::model::{BrokerError, RequestContext, Result, Route, resource};
use crate::service::{placement, validate};
use crate::state::{DEFAULT_QUEUES, MAX_QUEUES};

/// Maximum total length of the names in a placement, which travels in reports and in a response header.
const PLACEMENT_BYTES_MAX: usize = 2_048;

impl AdminService {
    /// Creates or updates a topic.
    pub async fn put_topic(&self, cx: &RequestContext, request: &PutTopicRequest) -> Result<AdminResult> {
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            self.upsert_topic(&group, request, build_topic_command(request)?, term, deadline).await
        });
        result.await
    }

    /// Creates or updates a topic, including its write queues and placement.
    pub async fn place_topic(&self, cx: &RequestContext, request: &PlaceTopicRequest) -> Result<AdminResult> {
        let topic = request.topic.as_ref().ok_or_else(|| BadRequest("the request has no topic".into()))?;
        let result = self.on_leader(cx, &topic.group, request, |group, term, deadline| async move {
            let command = TopicCommand {
                write_queues: request.write_queues,
                placement: parse_placement(&request.placement)?,
                ..build_topic_command(topic)?
            };
            self.upsert_topic(&group, topic, command, term, deadline).await
        });
        result.await
    }

    /// Deletes a topic with its messages.
    pub async fn delete_topic(
        &self,
        cx: &RequestContext,
        request: &DeleteTopicRequest,
    ) -> Result<AdminResult> {
        let command = &TopicCommand {
            action: topic_command::Action::Delete as i32,
            namespace: request.namespace.clone(),
            name: request.name.clone(),
            ..TopicCommand::default()
        };
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            if let Some(topic) = group.topic(&command.namespace, &command.name) {
                self.broker.offer_all(&group, &topic, deadline).await?;
            }
            admin_result(&group.put_topic(command, term, deadline).await?, &command.name)
        });
        result.await
    }

    /// Lists the topics of a broker group.
    pub async fn list_topics(
        &self,
        cx: &RequestContext,
        request: &ListTopicsRequest,
    ) -> Result<ListTopicsResponse> {
        let result = self.read(cx, &request.group, false, request, |group, _| async move {
            let view = &group.open()?.view;
            let topics = view.topics().into_iter().filter_map(|topic| {
                let mut info = topic_info(&topic);
                for queue in (0..topic.queues).filter(|_| request.with_queues) {
                    let (min_offset, max_offset) =
                        view.queue_range(QueueId::new(topic.id, topic.incarnation, queue));
                    info.queue_info.push(QueueInfo { queue, min_offset, max_offset });
                }
                still_exists(view, &topic).then_some(info)
            });
            let topics = topics.collect();
            Ok(ListTopicsResponse { result: Some(ok(false)), topics })
        });
        result.await
    }

    async fn upsert_topic(
        &self,
        group: &BrokerGroup,
        request: &PutTopicRequest,
        mut command: TopicCommand,
        term: Term,
        deadline: Instant,
    ) -> Result<AdminResult> {
        let started = Instant::now();
        self.inherit(group, &mut command, deadline).await;
        let request = &PutTopicRequest { message_type: command.message_type, ..request.clone() };
        command.placement = self.resolve_placement(group, request, command.placement, deadline).await?;
        let level = group.raft.status().feature_level;
        if level < TOPIC_PLACEMENT {
            let current = group.topic(&request.namespace, &request.name).map(|topic| topic.queues);
            let queues = command.queues.or(current).unwrap_or(DEFAULT_QUEUES);
            if let Some(count) = command.write_queues.take().filter(|count| ![0, queues].contains(count)) {
                let detail = format!(
                    "writing to {count} of {queues} queues needs feature level {TOPIC_PLACEMENT}; \
                     broker group {:?} is at level {level}",
                    group.name
                );
                return Err(BrokerError::Unsupported { detail }.into());
            }
            command.placement.clear();
        }
        let result = group.put_topic(&command, term, deadline).await;
        self.broker.metrics.topic_put(&group.name, result.is_ok(), started.elapsed());
        admin_result(&result?, &command.name)
    }

    /// Gives a new copy the type and the queues of an existing one, unless `command` sets them.
    async fn inherit(&self, group: &BrokerGroup, command: &mut TopicCommand, deadline: Instant) {
        let topic = resource(&command.namespace, &command.name);
        let complete = command.message_type.is_some() && command.queues.is_some();
        if complete || group.topic(&topic.namespace, &topic.name).is_some() {
            return;
        }
        // Leaves most of the time for the commit.
        let now = Instant::now();
        self.broker.cluster.sync_copies(&topic, now + deadline.saturating_duration_since(now) / 3).await;
        let copies = self.broker.cluster.copies(&topic).into_iter();
        let others = copies.filter(|copy| copy.broker_group != group.name);
        let Some(model) = others.max_by_key(|copy| takes_fifo(copy.topic_type)) else { return };
        command.message_type.get_or_insert(model.topic_type);
        if command.queues.is_none() && command.write_queues.is_none() {
            command.queues = Some(model.queues);
            command.write_queues = Some(model.write_queues).filter(|count| *count != 0);
        }
    }

    /// Returns the placement to store in a copy, after checking it against the other copies. Once a copy has a
    /// placement, the state machine guards it.
    async fn resolve_placement(
        &self,
        group: &BrokerGroup,
        request: &PutTopicRequest,
        requested: Vec<String>,
        deadline: Instant,
    ) -> Result<Vec<String>, InvalidRequest> {
        let known = group.topic(&request.namespace, &request.name);
        let was_fifo = known.as_ref().is_some_and(|topic| takes_fifo(topic.message_type));
        let placed = known.is_some_and(|topic| !topic.placement.is_empty());
        if placed || !request.message_type.map_or(was_fifo, takes_fifo) || (was_fifo && requested.is_empty())
        {
            return Ok(requested);
        }
        let topic = resource(&request.namespace, &request.name);
        let complete = self.broker.cluster.sync_copies(&topic, deadline).await;
        let copies = self.broker.cluster.copies(&topic);
        if requested.is_empty() {
            return default_placement(&group.name, request, &copies, complete);
        }
        let current = placement::effective(&copies);
        // Without a stored placement, the copies that exist so far may be the first ones of this same placement.
        let moves = match was_fifo || placement::stored(&copies).is_some() {
            true => current != requested,
            false => copies.iter().any(|c| takes_fifo(c.topic_type) && !requested.contains(&c.broker_group)),
        };
        if moves && !request.allow_reorder {
            return Err(BadRequest(format!(
                "changing FIFO topic {:?} from the broker groups {current:?} to {requested:?} would make message \
                 groups lose their order; set allow_reorder to proceed",
                request.name
            )));
        }
        Ok(requested)
    }
}

/// Returns the placement of a copy that becomes FIFO without being given one. `complete` tells whether `copies` lists
/// all of them.
///
/// A caller that allows several broker groups may go on to any others, so its first copy stores no placement.
fn default_placement(
    group: &str,
    request: &PutTopicRequest,
    copies: &[Route],
    complete: bool,
) -> Result<Vec<String>, InvalidRequest> {
    if request.allow_several_broker_groups {
        return Ok(placement::stored(copies).unwrap_or_default().to_vec());
    }
    match copies.iter().find(|copy| copy.broker_group != group) {
        Some(other) => Err(BadRequest(format!(
            "FIFO topic {:?} already exists in broker group {:?}; give it a placement, or set \
             allow_several_broker_groups to accept that a new copy can move message groups",
            request.name, other.broker_group
        ))),
        None => Ok(Vec::from_iter(complete.then(|| group.to_owned()))),
    }
}

/// Validates the names in a placement and sorts them.
pub(super) fn parse_placement(names: &[String]) -> Result<Vec<String>, InvalidRequest> {
    let bytes: usize = names.iter().map(|name| name.len() + 1).sum();
    if bytes > PLACEMENT_BYTES_MAX {
        return Err(BadRequest(format!(
            "the placement is {bytes} bytes long, the limit is {PLACEMENT_BYTES_MAX}"
        )));
    }
    let allowed = |byte: u8| byte.is_ascii_graphic() && !b"%/,".contains(&byte);
    if let Some(name) = names.iter().find(|name| name.is_empty() || !name.bytes().all(allowed)) {
        return Err(BadRequest(format!("invalid broker group name {name:?} in the placement")));
    }
    Ok(Vec::from_iter(BTreeSet::from_iter(names.iter().cloned())))
}

fn build_topic_command(request: &PutTopicRequest) -> Result<TopicCommand, InvalidRequest> {
    validate::writable_topic(&resource(&request.namespace, &request.name))?;
    settings_command(request)
}

/// Validates the settings in a request, but not the name, and converts it to a command.
pub(super) fn settings_command(request: &PutTopicRequest) -> Result<TopicCommand, InvalidRequest> {
    if let Some(queues) = request.queues.filter(|queues| !(1..=MAX_QUEUES).contains(queues)) {
        return Err(BadRequest(format!("queues must be 1 to {MAX_QUEUES}, got {queues}")));
    }
    if let Some(permission) = request.permission.filter(|permission| !matches!(permission, 0 | 2 | 4 | 6)) {
        return Err(BadRequest(format!("permission must be 0, 2, 4 or 6, got {permission}")));
    }
    if let Some(kind) = request.message_type.filter(|number| !topic_type::is_known(*number)) {
        let allowed = format!("1 (NORMAL) to 6 (PRIORITY) or {MIXED} (MIXED)");
        return Err(BadRequest(format!("message type must be {allowed}, got {kind}")));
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
        ..TopicCommand::default()
    })
}
