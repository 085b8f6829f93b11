//! Reports where a message stands for a consumer group.
//!
//! `trail` finds the items that refer to the message, `pending` judges one that has not entered its queue, and `queued`
//! one that has. The state does not record why a cursor has passed a message, and the reasons say so.

mod pending;
mod queued;
mod trail;

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::explain_message_request::By;
use mq_protocol::cluster::explanation::State;
use mq_protocol::cluster::{ConsumerProblem, ExplainMessageRequest, ExplainMessageResponse, Explanation};
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_store::QueueId;

use self::trail::{Item, Trail};
use super::consumers::Consumer;
use super::{blocking, check_key, find_topic};
use crate::group::consume::ConsumeService;
use crate::group::{BrokerGroup, OpenState};
use crate::model::{BrokerError, InvalidRequest, RequestContext, Result};
use crate::service::admin::{AdminService, ok};
use crate::service::members::Diagnosis;
use crate::state::{StateView, SubscriptionGroup, Topic};

const MESSAGES_MAX: usize = 32;

impl AdminService {
    /// Reports where the messages with an id or key stand for a consumer group, in one broker group.
    pub async fn explain_message(
        &self,
        cx: &RequestContext,
        request: &ExplainMessageRequest,
    ) -> Result<ExplainMessageResponse> {
        let missing = || InvalidRequest::BadRequest("a message id or key is required".into());
        let by = request.by.as_ref().ok_or_else(missing)?;
        let (By::MessageId(key) | By::Key(key)) = by;
        check_key("a message id or key", key)?;
        let explain = |group: Arc<BrokerGroup>, _, deadline| async move {
            let view = group.open()?.view.clone();
            let (topic, absence) = match find_topic(&view, &request.namespace, &request.topic) {
                Ok(topic) => (topic, None),
                Err(error) => match absent_topic(&view, request) {
                    Some(topic) => (topic, Some(error)),
                    None => return Err(error),
                },
            };
            let consumer = self.consumer_group_in(&view, &request.namespace, &request.consumer_group).await?;
            let own_topic = |prefix| view.topic(&consumer.namespace, &format!("{prefix}{}", consumer.name));
            let inquiry = Inquiry {
                retries: own_topic(RETRY_PREFIX),
                dead_letters: own_topic(DEAD_LETTER_PREFIX),
                clients: self.consumers(&view, &consumer),
                problems: self.problems_in(group.open()?, &consumer, &topic),
                is_held: self.broker.cluster.migration.holds(&topic.namespace, &topic.name),
                now: group.raft.now(),
                lease_now: group.raft.lease_now(),
                by: by.clone(),
                service: Arc::clone(&group.open()?.consumer),
                view,
                topic,
                consumer,
                deadline,
            };
            let ((trails, truncated), inquiry) = blocking(move || Ok((inquiry.trails()?, inquiry))).await?;
            for item in trails.iter().flatten() {
                self.broker.authorize_origin(cx, item.origin_topic.clone())?;
            }
            let response = blocking(move || inquiry.run(&trails, truncated)).await?;
            absence.filter(|_| response.messages.is_empty()).map_or(Ok(response), Err)
        };
        self.on_any_leader(cx, &request.group, request, explain).await
    }

    /// Returns the problems of a group's consumers that concern a topic.
    fn problems_in(
        &self,
        open: &OpenState,
        group: &SubscriptionGroup,
        topic: &Topic,
    ) -> Vec<ConsumerProblem> {
        let diagnosis = Diagnosis::new(&self.broker);
        let mut problems = diagnosis.problems(open, group);
        problems.retain(|problem| problem.topic.is_empty() || problem.topic == topic.name);
        if diagnosis.has_dropped(&open.view, group, topic) {
            problems.extend(diagnosis.dropped(&open.view, group, topic));
        }
        problems
    }
}

/// Returns an empty stand-in for a topic that the broker group lacks, if the consumer group may have retries or dead
/// letters of it here.
fn absent_topic(view: &StateView, request: &ExplainMessageRequest) -> Option<Arc<Topic>> {
    let consumer = view.group(&request.namespace, &request.consumer_group)?;
    let own_topic = |prefix| view.topic(&consumer.namespace, &format!("{prefix}{}", consumer.name));
    let own = own_topic(RETRY_PREFIX).or_else(|| own_topic(DEAD_LETTER_PREFIX))?;
    Some(Arc::new(Topic { id: u32::MAX, name: request.topic.clone(), queues: 0, ..Topic::clone(&own) }))
}

/// One request. Its methods block on disk.
struct Inquiry {
    view: StateView,
    service: Arc<ConsumeService>,
    by: By,
    topic: Arc<Topic>,
    consumer: Arc<SubscriptionGroup>,
    /// The consumer group's own topics.
    retries: Option<Arc<Topic>>,
    dead_letters: Option<Arc<Topic>>,
    clients: Vec<Consumer>,
    problems: Vec<ConsumerProblem>,
    /// Whether a migration keeps the topic unreadable.
    is_held: bool,
    now: u64,
    lease_now: u64,
    deadline: Instant,
}

impl Inquiry {
    fn run(&self, trails: &[Trail], truncated: bool) -> Result<ExplainMessageResponse, BrokerError> {
        let mut messages = Vec::new();
        for trail in trails.iter().rev().take(MESSAGES_MAX) {
            messages.extend(self.explain(trail)?);
        }
        // A repeated send is stored without effect.
        let effective = messages.iter().filter(|message| message.state() != State::NotQueued);
        let effective: Vec<_> = effective.map(|message| message.message_id.clone()).collect();
        messages.retain(|message| {
            message.state() != State::NotQueued || !effective.contains(&message.message_id)
        });
        let mut queues =
            (0..self.topic.queues).map(|queue| QueueId::new(self.topic.id, self.topic.incarnation, queue));
        let purged = queues.any(|queue| self.view.queue_range(queue).0 > 0);
        let more = truncated || trails.len() > MESSAGES_MAX;
        Ok(ExplainMessageResponse {
            result: Some(ok(false)),
            messages,
            more,
            purged,
            skipped: self.view.skipped_by(&self.consumer, &self.topic),
            problems: self.problems.clone(),
        })
    }

    /// Judges the newest item from which the consumer group may still get the message, or else the newest of all. After
    /// an offset reset these differ.
    fn explain(&self, trail: &Trail) -> Result<Option<Explanation>, BrokerError> {
        let mut newest: Option<(&Item, Explanation)> = None;
        for item in trail.iter().rev() {
            let mut judged = self.judge(item)?;
            let is_final = matches!(judged.state(), State::DeadLettered) || self.is_passed(item, &judged);
            if !is_final {
                if newest.is_some_and(|(_, newest)| newest.state() == State::DeadLettered) {
                    judged.reason += " An earlier delivery has also made it a dead letter.";
                }
                return Ok(Some(self.identify(trail, item, judged)));
            }
            newest.get_or_insert((item, judged));
        }
        Ok(newest.map(|(item, judged)| self.identify(trail, item, judged)))
    }

    fn judge(&self, item: &Item) -> Result<Explanation, BrokerError> {
        match item.offset {
            None => self.pending(item),
            Some(_) if item.topic.id != self.topic.id && self.dead_letters.as_ref() == Some(&item.topic) => {
                Ok(dead_letter(item))
            }
            Some(offset) => self.sent_back(item)?.map_or_else(|| self.queued(item, offset), Ok),
        }
    }

    /// Adds the message's attributes and its place to a verdict.
    fn identify(&self, trail: &Trail, item: &Item, verdict: Explanation) -> Explanation {
        let origin = trail.first().unwrap_or(item);
        let redriven = trail.iter().any(|earlier| earlier.redriven && earlier.physical <= item.physical);
        let reason = match redriven && verdict.state() != State::DeadLettered {
            true => format!(
                "It was a dead letter and has been redriven for {}. {}",
                self.consumer.name, verdict.reason
            ),
            false => verdict.reason,
        };
        Explanation {
            message_id: origin.message_id.clone(),
            keys: origin.keys.clone(),
            tag: origin.tag.clone(),
            message_group: origin.message_group.clone(),
            store_time: origin.store_time,
            topic: item.topic.name.clone(),
            queue: item.queue.queue,
            offset: item.offset,
            redriven,
            reason,
            ..verdict
        }
    }

    /// Converts a lease time to the wall clock.
    fn wall_time(&self, lease_time: u64) -> u64 {
        self.now.saturating_add(lease_time).saturating_sub(self.lease_now)
    }

    /// Describes a time relative to now.
    fn when(&self, time: u64) -> String {
        match time.saturating_sub(self.now).div_ceil(1_000) {
            0 => "now".to_owned(),
            seconds @ ..120 => format!("in {seconds} s"),
            seconds @ ..7_200 => format!("in {} min", seconds / 60),
            seconds => format!("in {} h", seconds / 3_600),
        }
    }
}

fn verdict(state: State, reason: impl Into<String>) -> Explanation {
    Explanation { state: state as i32, reason: reason.into(), ..Explanation::default() }
}

fn dead_letter(item: &Item) -> Explanation {
    let attempts = item.failed_attempts;
    let reason =
        format!("It became a dead letter after attempt {attempts} and stays one until it is redriven.");
    Explanation { attempt: Some(attempts), ..verdict(State::DeadLettered, reason) }
}
