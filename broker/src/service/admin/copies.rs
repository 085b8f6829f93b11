//! Changes a topic for callers that send the same request to one broker group after another, as RocketMQ's tools do.
//!
//! Such a request does not say which other broker groups will get a copy. The first FIFO copy therefore takes all message
//! groups, and a later one gets its share only while the topic is empty. That check is not atomic with the change,
//! so producers must wait until the caller has finished.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{
    PlaceTopicRequest, PutTopicRequest, QueueOffsetsRequest, TopicCommand, TopicInfo,
};
use mq_protocol::placement;
use mq_protocol::topic_type::{self, takes_fifo};
use mq_store::Term;

use super::queues::queue_offsets;
use super::topics::{parse_placement, settings_command};
use super::{AdminService, admin_result};
use crate::group::BrokerGroup;
use crate::model::InvalidRequest::{self, BadRequest};
use crate::model::{ClientInfo, Error, ErrorCode, MessageType, RequestContext, Result, is_derived, resource};
use crate::service::validate;
use crate::state::{Topic, WRITE};

const NORMAL: u32 = MessageType::Normal as u32;
/// How long to wait for the name servers, and then for the other broker groups.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(800);

/// All settings of one copy of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicSettings {
    pub name: String,
    pub read_queues: u32,
    pub write_queues: u32,
    pub permission: u32,
    /// `None` keeps the topic's type. A new topic is then NORMAL.
    pub message_type: Option<u32>,
}

/// The copies of a topic in other broker groups, as their leaders report them.
#[derive(Default)]
struct Survey {
    copies: Vec<(String, TopicInfo)>,
    unreachable: Vec<String>,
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
        let known = group.topic("", &settings.name);
        let mut command = settings.command(known.as_deref())?;
        let joins = match (&known, settings.message_type) {
            (Some(known), wanted) => !takes_fifo(known.message_type) && wanted.is_some_and(takes_fifo),
            (None, wanted) => wanted.is_none_or(takes_fifo) && !is_derived(&settings.name),
        };
        if joins {
            let survey = self.survey(&group.name, &settings.name, deadline).await;
            let message_type = settings.message_type.unwrap_or_else(|| self.type_of(&settings.name, &survey));
            command.message_type = Some(message_type);
            if takes_fifo(message_type) {
                command.placement = self.join(&group.name, settings, survey, deadline).await?;
            }
        }
        admin_result(&group.put_topic(&command, term, deadline).await?, &command.name).map(drop)
    }

    /// Asks the leaders, because the routes may not show a copy that the caller has just created or deleted.
    async fn survey(&self, except: &str, topic: &str, deadline: Instant) -> Survey {
        let timeout = SURVEY_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 3);
        let (mut names, listed) = self.broker.cluster.broker_group_names(timeout).await;
        names.remove(except);
        let mut survey = Survey::default();
        if !listed {
            survey.unreachable.push("the name servers".to_owned());
        }
        let responses = join_all(names.iter().map(|name| self.copy_in(name, topic, timeout))).await;
        for (name, response) in names.into_iter().zip(responses) {
            match response {
                Ok(copy) => survey.copies.push((name, copy)),
                Err(error) if error.code == ErrorCode::TopicNotFound => {}
                Err(_) => survey.unreachable.push(name),
            }
        }
        survey
    }

    async fn copy_in(&self, broker_group: &str, topic: &str, timeout: Duration) -> Result<TopicInfo> {
        let (cluster, cx) = (&self.broker.cluster, RequestContext::new(ClientInfo::default(), Some(timeout)));
        let (group, topic) = (broker_group.to_owned(), topic.to_owned());
        let request = &QueueOffsetsRequest { group, topic, ..QueueOffsetsRequest::default() };
        let (target, deadline) = (cluster.named_target(broker_group)?, cx.respond_by());
        let response = cluster.on_leader(&cx, &target, request, |group, _| async move {
            group.read_barrier(deadline).await?;
            queue_offsets(group, request).await
        });
        Ok(response.await?.topic.unwrap_or_default())
    }

    /// Returns the type that the topic has in other broker groups. The routes stand in for unreachable ones.
    fn type_of(&self, topic: &str, survey: &Survey) -> u32 {
        let cached = self.broker.cluster.copies(&resource("", topic)).into_iter();
        let cached = cached.filter(|copy| survey.unreachable.contains(&copy.broker_group));
        let types = survey.copies.iter().map(|(_, copy)| copy.message_type);
        types.chain(cached.map(|copy| copy.topic_type)).max_by_key(|kind| takes_fifo(*kind)).unwrap_or(NORMAL)
    }

    /// Returns the placement for a new FIFO copy in `group`, after storing it in the existing ones. They must give up
    /// message groups before the new copy takes them.
    async fn join(
        &self,
        group: &str,
        settings: &TopicSettings,
        Survey { mut copies, unreachable }: Survey,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        if !unreachable.is_empty() {
            let (name, unreachable) = (&settings.name, unreachable.join(", "));
            let text = format!("cannot place FIFO topic {name:?}: no response from {unreachable}");
            return Err(Error::new(ErrorCode::HaNotAvailable, text));
        }
        copies.retain(|(_, copy)| takes_fifo(copy.message_type));
        let placement = parse_placement(&placement_with(group, settings.permission, &copies))?;
        for (holder, _) in copies.iter().filter(|(_, copy)| copy.placement != placement) {
            self.store_placement(holder, &settings.name, &placement, deadline).await?;
        }
        Ok(placement)
    }

    async fn store_placement(
        &self,
        broker_group: &str,
        topic: &str,
        placement: &[String],
        deadline: Instant,
    ) -> Result<()> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (cluster, cx) = (&self.broker.cluster, RequestContext::new(ClientInfo::default(), Some(timeout)));
        let (group, name) = (broker_group.to_owned(), topic.to_owned());
        let topic = PutTopicRequest { group, name, allow_reorder: true, ..PutTopicRequest::default() };
        let command = &TopicCommand { placement: placement.to_vec(), ..settings_command(&topic)? };
        let request =
            PlaceTopicRequest { topic: Some(topic), write_queues: None, placement: placement.to_vec() };
        let target = cluster.named_target(broker_group)?;
        let result = cluster.on_leader(&cx, &target, &request, |group, term| async move {
            admin_result(&group.put_topic(command, term, deadline).await?, &command.name)
        });
        result.await.map(drop)
    }
}

/// Returns the placement once `group` has a FIFO copy with `permission` beside the FIFO `copies`.
fn placement_with(group: &str, permission: u32, copies: &[(String, TopicInfo)]) -> Vec<String> {
    let present = placement::effective(copies.iter().map(|(name, copy)| (&**name, &*copy.placement)));
    let mut names = BTreeSet::from_iter(present);
    let mut queues = copies.iter().flat_map(|(_, copy)| &copy.queue_info);
    if names.is_empty() || permission & WRITE != 0 && queues.all(|queue| queue.min_offset == queue.max_offset)
    {
        names.insert(group.to_owned());
    }
    Vec::from_iter(names)
}

impl TopicSettings {
    /// Fails if `group` would reject the settings now.
    pub(crate) fn check(&self, group: &BrokerGroup) -> Result<()> {
        Ok(self.command(group.topic("", &self.name).as_deref()).map(drop)?)
    }

    /// Validates the settings against the `known` copy and converts them to a command without a placement.
    fn command(&self, known: Option<&Topic>) -> Result<TopicCommand, InvalidRequest> {
        let Self { ref name, read_queues, write_queues, permission, message_type } = *self;
        validate::topic(&resource("", name))?;
        let command = settings_command(&PutTopicRequest {
            name: name.clone(),
            queues: Some(read_queues),
            permission: Some(permission),
            message_type,
            ..PutTopicRequest::default()
        })?;
        let reject = |text: String| Err(BadRequest(format!("topic {name:?}: {text}")));
        if !(1..=read_queues).contains(&write_queues) {
            return reject(format!(
                "write queues must be 1 to the {read_queues} read queues, got {write_queues}"
            ));
        }
        if let Some(kind) = message_type.filter(|kind| *kind != NORMAL && is_derived(name)) {
            return reject(format!(
                "retry and dead-letter topics are NORMAL, got {}",
                topic_type::name(kind)
            ));
        }
        if let Some(known) = known {
            let (queues, written) = (known.queues, known.write_queue_count());
            if read_queues < queues {
                return reject(format!(
                    "queues are never removed, so read queues must be at least {queues}, got {read_queues}; \
                     lower only the write queues"
                ));
            }
            if takes_fifo(message_type.unwrap_or(known.message_type)) && write_queues != written {
                return reject(format!(
                    "changing a FIFO topic from {written} to {write_queues} write queues would make message groups \
                     lose their order; use RaftMQ's mqadmin updateTopic --allow-reorder"
                ));
            }
        }
        Ok(TopicCommand { write_queues: Some(write_queues), ..command })
    }
}
