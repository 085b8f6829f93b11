//! Creates, updates, deletes and lists topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use mq_protocol::MessageType;
use mq_protocol::cluster::{
    AdminResult, DeleteTopicRequest, ListTopicsRequest, ListTopicsResponse, PlaceTopicRequest,
    PutTopicRequest, QueueInfo, TopicCommand, TopicInfo, TopicUsage, topic_command,
};
use mq_protocol::feature_level::{TOPIC_PLACEMENT, TOPIC_RETENTION};
use mq_protocol::internal::topic_retention;
use mq_protocol::plan::{READ, WRITE, is_derived, stored_permission};
use mq_protocol::topic_type::{self, MIXED, takes_fifo};
use mq_store::{QueueId, Term};

use super::cluster_wide::survey_timeout;
use super::queues::still_exists;
use super::{AdminService, admin_result, ok};
use crate::cluster::registration::listed_topic;
use crate::group::BrokerGroup;
use crate::model::InvalidRequest::{self, BadRequest};
use crate::model::{BrokerError, RequestContext, Result, resource};
use crate::service::{lookup_time, validate};
use crate::state::{DEFAULT_QUEUES, MAX_QUEUES, StateView, Topic};

/// Maximum total length of the names in a placement, which travels in reports and in a response header.
const PLACEMENT_BYTES_MAX: usize = 2_048;

impl AdminService {
    /// Creates or updates a topic.
    pub async fn put_topic(&self, cx: &RequestContext, request: &PutTopicRequest) -> Result<AdminResult> {
        let result = self.on_leader(cx, &request.group, request, |group, term, deadline| async move {
            check_name(request)?;
            let request = PlaceTopicRequest { topic: Some(request.clone()), ..PlaceTopicRequest::default() };
            self.upsert_topic(group, request, term, deadline).await
        });
        result.await
    }

    /// Creates or updates a topic, including its write queues and placement.
    pub async fn place_topic(&self, cx: &RequestContext, request: &PlaceTopicRequest) -> Result<AdminResult> {
        let topic = request.topic.as_ref().ok_or_else(|| BadRequest("the request has no topic".into()))?;
        let result = self.on_leader(cx, &topic.group, request, |group, term, deadline| async move {
            check_name(topic)?;
            self.upsert_topic(group, request.clone(), term, deadline).await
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
                Box::pin(self.check_hold(&group, command)).await?;
                self.broker.offer_all(&group, &topic, deadline).await?;
            }
            let (topic, servers) =
                (resource(&command.namespace, &command.name), &self.broker.cluster.name_servers);
            let lock = self.topic_locks.acquire(&group.name, &topic, deadline).await?;
            // Read before the commit, which shows that no later leader has made this claim.
            let claim =
                servers.find_claim(&topic, &group.name, Instant::now() + survey_timeout(deadline)).await;
            let result = lock.commit(group, command.clone(), Vec::new(), term, deadline).await;
            if let (Some(claim), Ok(_) | Err(BrokerError::UnknownTopic { .. })) = (claim, &result) {
                servers.release_claim(&claim, Instant::now() + survey_timeout(deadline)).await;
            }
            admin_result(&result?, &command.name)
        });
        result.await
    }

    /// Lists the topics of a broker group, or the named one.
    pub async fn list_topics(
        &self,
        cx: &RequestContext,
        request: &ListTopicsRequest,
    ) -> Result<ListTopicsResponse> {
        let result = self.read(cx, &request.group, false, request, |group, _| async move {
            let view = &group.open()?.view;
            // Checked first, because the lock is released only after its change is visible.
            let changing =
                self.topic_locks.is_changing(&group.name, &resource(&request.namespace, &request.name));
            let topics = match request.name.is_empty() {
                true => view.topics(),
                false => Vec::from_iter(view.topic(&request.namespace, &request.name)),
            };
            let mut usage = match request.with_usage {
                true => {
                    read_usage(&group.name, view.clone(), topics.clone(), cx.respond_by()).await.into_iter()
                }
                false => Vec::new().into_iter(),
            };
            let topics = topics.into_iter().filter_map(|topic| {
                let mut info = TopicInfo { usage: usage.next(), ..listed_topic(view, &topic) };
                for queue in (0..topic.queues).filter(|_| request.with_queues) {
                    let (min_offset, max_offset) =
                        view.queue_range(QueueId::new(topic.id, topic.incarnation, queue));
                    info.queue_info.push(QueueInfo { queue, min_offset, max_offset });
                }
                still_exists(view, &topic).then_some(info)
            });
            let topics = topics.collect();
            Ok(ListTopicsResponse {
                result: Some(ok(false)),
                topics,
                changing,
                read_only: group.require_writable().is_err(),
            })
        });
        result.await
    }

    /// On the leader, creates or updates this broker group's copy. The caller has validated the name.
    pub(super) async fn upsert_topic(
        &self,
        group: Arc<BrokerGroup>,
        mut request: PlaceTopicRequest,
        term: Term,
        deadline: Instant,
    ) -> Result<AdminResult> {
        let started = Instant::now();
        request.placement = parse_placement(&request.placement)?;
        let topic = request.topic.get_or_insert_default();
        let mut command = TopicCommand { write_queues: request.write_queues, ..settings_command(topic)? };
        self.inherit(&group, &mut command, deadline).await;
        if command.retention_s.is_none() && group.topic(&command.namespace, &command.name).is_none() {
            let (cluster, name) = (&self.broker.cluster, resource(&command.namespace, &command.name));
            command.retention_s = Box::pin(cluster.retention_elsewhere(&group.name, &name, deadline)).await;
        }
        command.retention_s = storable_retention(&group, command.retention_s)?;
        (topic.group, topic.message_type) = (group.name.clone(), command.message_type);
        let (lock, placement) = self.lock_for_placement(&group, &request, deadline).await?;
        Box::pin(self.check_hold(&group, &command)).await?;
        let (keep_order, request) = (request.keep_order, request.topic.unwrap_or_default());
        command.placement = placement;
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
        let predecessors = Box::pin(self.broker.predecessors(&group, &command, keep_order, deadline)).await?;
        let result = lock.commit(group, command, predecessors, term, deadline).await;
        self.broker.metrics.topic_put(&request.group, result.is_ok(), started.elapsed());
        admin_result(&result?, &request.name)
    }

    /// Gives a new copy the type and the queues of an existing one, unless `command` sets them.
    async fn inherit(&self, group: &BrokerGroup, command: &mut TopicCommand, deadline: Instant) {
        let topic = resource(&command.namespace, &command.name);
        let complete = command.message_type.is_some() && command.queues.is_some();
        if complete || group.topic(&topic.namespace, &topic.name).is_some() {
            return;
        }
        if is_derived(&topic.name) {
            command.queues.get_or_insert(1);
        }
        self.broker.cluster.sync_copies(&topic, Instant::now() + lookup_time(deadline)).await;
        let copies = self.broker.cluster.copies(&topic).into_iter();
        let others = copies.filter(|copy| copy.broker_group != group.name);
        let Some(model) = others.max_by_key(|copy| takes_fifo(copy.topic_type)) else { return };
        command.message_type.get_or_insert(model.topic_type);
        if command.queues.is_none() && command.write_queues.is_none() {
            command.queues = Some(model.queues);
            command.write_queues = Some(model.write_queues).filter(|count| *count != 0);
        }
    }
}

/// Returns the usage of the topics that it can measure in half of the time, or nothing after an error. The rest of a listing does not need the disk.
async fn read_usage(
    group: &str,
    view: StateView,
    topics: Vec<Arc<Topic>>,
    deadline: Instant,
) -> Vec<TopicUsage> {
    let (started, limit) = (Instant::now(), deadline.saturating_duration_since(Instant::now()) / 2);
    let error =
        match tokio::task::spawn_blocking(move || view.usage(&topics, &|| started.elapsed() < limit)).await {
            Ok(Ok(usage)) => return usage,
            Ok(Err(error)) => BrokerError::from(error),
            Err(error) => BrokerError::from(error),
        };
    tracing::warn!(group, %error, "failed to measure the usage of topics");
    Vec::new()
}

/// Returns the retention for a command of `group`. Below the feature level, every topic has the broker's.
pub(super) fn storable_retention(
    group: &BrokerGroup,
    seconds: Option<u64>,
) -> Result<Option<u64>, BrokerError> {
    match (seconds, group.require_level(TOPIC_RETENTION, "retention per topic")) {
        (Some(1..), Err(error)) => Err(error),
        (_, Err(_)) => Ok(None),
        (_, Ok(())) => Ok(seconds),
    }
}

/// Validates the name in a request, and the type of a retry or dead-letter topic.
pub(super) fn check_name(request: &PutTopicRequest) -> Result<(), InvalidRequest> {
    let topic = resource(&request.namespace, &request.name);
    validate::topic(&topic)?;
    match request.message_type.filter(|kind| *kind != MessageType::Normal as u32 && is_derived(&topic.name)) {
        Some(kind) => Err(BadRequest(format!(
            "retry and dead-letter topics are NORMAL, got {}",
            topic_type::name(kind)
        ))),
        None => Ok(()),
    }
}

/// Validates the names in a placement and sorts them.
fn parse_placement(names: &[String]) -> Result<Vec<String>, InvalidRequest> {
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

/// Validates the settings in a request, but not the name, and converts it to a command.
pub(super) fn settings_command(request: &PutTopicRequest) -> Result<TopicCommand, InvalidRequest> {
    if let Some(queues) = request.queues.filter(|queues| !(1..=MAX_QUEUES).contains(queues)) {
        return Err(BadRequest(format!("queues must be 1 to {MAX_QUEUES}, got {queues}")));
    }
    let permission = request.permission.map(stored_permission);
    if let Some(permission) = permission.filter(|permission| *permission > READ | WRITE) {
        return Err(BadRequest(format!("permission must be 0 to 7, got {permission}")));
    }
    if let Some(kind) = request.message_type.filter(|number| !topic_type::is_known(*number)) {
        let allowed = format!("1 (NORMAL) to 6 (PRIORITY) or {MIXED} (MIXED)");
        return Err(BadRequest(format!("message type must be {allowed}, got {kind}")));
    }
    topic_retention::check(request.retention_s).map_err(BadRequest)?;
    let action =
        if request.create_only { topic_command::Action::Create } else { topic_command::Action::Upsert };
    Ok(TopicCommand {
        action: action as i32,
        namespace: request.namespace.clone(),
        name: request.name.clone(),
        queues: request.queues,
        permission,
        message_type: request.message_type,
        retention_s: request.retention_s,
        allow_reorder: request.allow_reorder,
        ..TopicCommand::default()
    })
}
