//! Pulls of remoting consumers.
//!
//! Invariant: a response never moves a consumer past a message that its current subscription selects, and moves it to
//! another offset only after a read barrier.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::consumer_registration::Style;
use mq_protocol::feature_level::SINGLE_DEAD_LETTER;
use mq_protocol::names::{self, Problem, RETRY_PREFIX};

use super::parked_pull::Phase;
use super::routing::lookup;
use super::settle::subscription;
use super::subscriptions::Coverage;
use super::{BrokerService, Leader, validate};
use crate::group::consume::{
    Admission, ConsumeService, Correction, Filter, Mode, QueueName, QueueRead, ResetTo,
};
use crate::group::{BrokerGroup, OpenState};
use crate::model::{BrokerError, Delivery, Error, ErrorCode, PullResponse, RequestContext, Resource, Result};
use crate::state::keys::ProgressKey;
use crate::state::{Member, StateView};

/// How long a follower tries to confirm that it is up to date before it forwards a pull.
const FOLLOWER_BARRIER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a pull is held if its subscription has not arrived yet.
const SUBSCRIPTION_WAIT: Duration = Duration::from_millis(200);

/// A consumer group and one queue.
#[derive(Clone, Debug)]
pub(crate) struct GroupQueue {
    pub group: Resource,
    pub topic: Resource,
    pub queue: u32,
}

impl GroupQueue {
    /// Returns whether this is a group of RocketMQ's tools. Those are never created, and have no offsets.
    pub(super) fn is_system_group(&self) -> bool {
        names::group(&self.group.name).is_err_and(|invalid| invalid.problem == Problem::Reserved)
    }

    pub(super) fn validate(&self) -> Result<()> {
        Ok(match self.is_system_group() {
            true => validate::topic(&self.topic),
            false => validate::subscription(&self.group, &self.topic),
        }?)
    }

    pub(super) fn name(&self) -> QueueName<'_> {
        QueueName { namespace: &self.topic.namespace, topic: &self.topic.name, queue: self.queue }
    }

    pub(super) fn key(&self, consumer: &ConsumeService) -> Result<ProgressKey, BrokerError> {
        consumer.progress_key(subscription(&self.group, &self.topic), self.queue)
    }

    /// Sets the cursor and redirects the group's consumers to it.
    async fn fence(
        &self,
        consumer: &ConsumeService,
        Correction { offset, moved }: Correction,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let names = subscription(&self.group, &self.topic);
        consumer.move_cursors(names, Some(self.queue), ResetTo::Offset(offset), moved, deadline).await?;
        Ok(())
    }

    /// Fences the group if a consumer at `offset` would miss messages.
    pub(super) async fn correct_start(
        &self,
        cx: &RequestContext,
        consumer: &ConsumeService,
        offset: u64,
        is_push: bool,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let group = (self.group.name.as_str(), self.key(consumer)?);
        match consumer.corrected_start(group, cx.client.address, offset, is_push, deadline).await? {
            Some(correction) => self.fence(consumer, correction, deadline).await,
            None => Ok(()),
        }
    }

    /// Returns the member that speaks for a client: the client itself if it subscribes to the topic.
    pub(super) fn subscriber(&self, view: &StateView, client_id: &str) -> Option<Arc<Member>> {
        view.subscriber(&*view.group(&self.group.namespace, &self.group.name)?, client_id, &self.topic.name)
    }
}

/// A pull of a remoting consumer.
#[derive(Clone, Debug)]
pub(crate) struct RemotingPull {
    pub source: GroupQueue,
    pub offset: u64,
    /// The client named an offset below 0, and is only told where to start.
    pub is_negative: bool,
    pub batch: usize,
    pub max_bytes: u64,
    /// The offset up to which the consumer has finished.
    pub commit: Option<u64>,
    /// The pull has waited elsewhere, as for another leader, so its commit may date from before a reset.
    pub is_late: bool,
    /// Without an expression, the subscription of the heartbeat applies.
    pub expression: Option<String>,
    pub sql: bool,
    /// It comes from a lite pull consumer.
    pub lite: bool,
    /// The version of the client's subscription, or 0 if it has none.
    pub version: i64,
    pub poll_until: Instant,
    pub phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PullStatus {
    /// The queue was read up to the next offset, perhaps without finding a message.
    Read,
    /// The offset is out of range or was reset.
    Moved,
    /// The pull has no expression, and no member subscribes to the topic.
    NoSubscription,
}

#[derive(Debug)]
pub(crate) struct Pulled {
    pub status: PullStatus,
    pub messages: Vec<Delivery>,
    pub next_offset: u64,
    /// The queue's minimum offset and its end.
    pub range: (u64, u64),
    /// The messages name their place in the log, so that a consumer's copy of one can become a send-back.
    pub names_source: bool,
}

impl Pulled {
    /// Returns the result that leaves a consumer at `offset`, when nothing is known about the queue.
    pub(crate) fn nothing(offset: u64) -> Self {
        Self {
            status: PullStatus::Read,
            messages: Vec::new(),
            next_offset: offset,
            range: (0, offset),
            names_source: false,
        }
    }
}

/// The filter that a pull gets from the replicated subscriptions.
#[derive(Debug, PartialEq)]
enum Selection {
    Expression {
        text: String,
        sql: bool,
    },
    /// The heartbeat with the client's current subscription has not arrived yet.
    Outdated,
    Missing,
}

/// One pull on one member.
struct Attempt<'a> {
    pull: &'a RemotingPull,
    cx: &'a RequestContext,
    open: &'a OpenState,
    /// The cursor that the pull is subject to. Tools and broadcast consumers have none.
    key: Option<ProgressKey>,
    /// A push consumer reads a queue in order, starting at its committed offset.
    is_push: bool,
    /// A clustering member of the group speaks for the client.
    is_member: bool,
}

impl BrokerService {
    /// Serves the pull of a tool or a broadcasting consumer on a follower. Returns `None` if it needs the leader.
    pub(crate) async fn pull_on_follower(
        &self,
        cx: &RequestContext,
        broker_group: &str,
        pull: &RemotingPull,
    ) -> Option<Pulled> {
        let broker = self.cluster.groups.serving_named(broker_group)?;
        if pull.commit.is_some() || pull.is_negative || broker.leadership().borrow().me {
            return None;
        }
        pull.source.validate().ok()?;
        broker.require_remoting().ok()?;
        // The leader has the only bucket of a quota, and must know what a group with offsets has read.
        self.consumer_quota(broker, &pull.source.group).is_none().then_some(())?;
        let without_cursor =
            || Attempt::new(pull, cx, broker.open().ok()?).ok().filter(|attempt| attempt.key.is_none());
        without_cursor()?;
        // The subscription may not have been applied here yet.
        broker.read_barrier(Instant::now() + FOLLOWER_BARRIER_TIMEOUT).await.ok()?;
        self.read_messages(broker, &without_cursor()?, false).await.ok()
    }

    /// Serves a pull on the leader, and collects its commit.
    pub(crate) async fn pull_on_leader(
        &self,
        cx: &RequestContext,
        leader: Leader<'_>,
        pull: &RemotingPull,
    ) -> Result<Pulled> {
        let (attempt, _admission) = match pull.phase {
            Phase::AfterWait { term, queue, .. } if term == leader.term => {
                let attempt = Attempt::new(pull, cx, leader.group.open()?)?;
                if attempt.open.consumer.queue_id(pull.source.name())? != queue {
                    return Ok(Pulled::nothing(pull.offset));
                }
                (attempt, None)
            }
            // Boxed, so that a waiting pull does not keep the memory.
            _ => match Box::pin(self.begin_pull(cx, leader, pull)).await? {
                Continue(begun) => begun,
                Break(pulled) => return Ok(pulled),
            },
        };
        let pulled = self.read_messages(leader.group, &attempt, true).await?;
        if pulled.status == PullStatus::Read && pulled.next_offset > pull.offset {
            attempt.record(pulled.next_offset);
        }
        Ok(pulled)
    }

    /// Does what precedes the read, or responds instead.
    async fn begin_pull<'a>(
        &self,
        cx: &'a RequestContext,
        Leader { group: broker, term, .. }: Leader<'a>,
        pull: &'a RemotingPull,
    ) -> Result<ControlFlow<Pulled, (Attempt<'a>, Option<Admission>)>> {
        let (source @ GroupQueue { group, topic, .. }, open) = (&pull.source, broker.open()?);
        source.validate()?;
        let deadline = self.commit_by(cx);
        let mut topics_changed = open.view.topics_changed();
        let known = match broker.require_topic(lookup(topic, false, term, deadline)).await {
            // Another broker group may have created the retry topic first. An error would cost the consumer 3 s.
            Err(BrokerError::UnknownTopic { .. })
                if pull.offset == 0 && topic.name.strip_prefix(RETRY_PREFIX) == Some(&group.name) =>
            {
                let created =
                    topics_changed.wait_for(|_| broker.topic(&topic.namespace, &topic.name).is_some());
                let until = pull
                    .poll_until
                    .min(Instant::now() + Duration::from_millis(broker.settings().limits.poll_ms_max));
                let _ = self
                    .tasks
                    .token()
                    .run_until_cancelled(tokio::time::timeout_at(until.into(), created))
                    .await;
                return Ok(Break(Pulled::nothing(0)));
            }
            result => result?,
        };
        if !source.is_system_group() {
            self.require_consumer_group(broker, group, &known, term, deadline).await?;
        }
        let mut attempt = Attempt::new(pull, cx, open)?;
        if pull.is_negative {
            broker.read_barrier(deadline).await?;
            return Attempt::new(pull, cx, open)?.move_to_start().map(Break);
        }
        if attempt.selection() == Selection::Missing {
            broker.read_barrier(deadline).await?;
            attempt = Attempt::new(pull, cx, open)?;
        }
        let Some(key) = attempt.key else { return Ok(Continue((attempt, None))) };
        let consumer = &open.consumer;
        let admission = consumer.admit(subscription(group, topic), Mode::Pull)?;
        let is_clustering = attempt.is_clustering(key);
        if is_clustering {
            self.subscribe(broker, (group, &known), Coverage::FirstRequest, term, deadline).await?;
        }
        // A restore may have lost the consumer's membership and its cursor.
        if is_clustering || consumer.has_subscription(key) {
            source.correct_start(cx, consumer, pull.offset, attempt.is_push, deadline).await?;
        }
        if is_clustering && let Some(offset) = attempt.first_commit(key, deadline).await? {
            consumer.commit_pulled(key, offset, false, term, deadline).await?;
        }
        if let Some(next_offset) = consumer.pass_fence(key, pull.offset, term, deadline).await? {
            attempt.record_redirection(key);
            let range = open.view.queue_range(key.queue);
            return Ok(Break(Pulled { status: PullStatus::Moved, range, ..Pulled::nothing(next_offset) }));
        }
        attempt.record(pull.offset);
        // A commit beyond the pull's own offset dates from before a reset.
        if let Some(offset) = pull.commit.filter(|commit| *commit <= pull.offset && !pull.is_late) {
            consumer.collect_commit(key, offset);
        }
        Ok(Continue((attempt, Some(admission))))
    }

    async fn read_messages(
        &self,
        broker: &BrokerGroup,
        attempt: &Attempt<'_>,
        leads: bool,
    ) -> Result<Pulled> {
        broker.require_readable()?;
        let limits = &broker.settings().limits;
        let (pull, OpenState { view, consumer }) = (attempt.pull, attempt.open);
        let id = consumer.queue_id(pull.source.name())?;
        let unmoved = |status| Pulled { status, range: view.queue_range(id), ..Pulled::nothing(pull.offset) };
        let selection = attempt.selection();
        let filter = match &selection {
            Selection::Expression { text, sql } => Filter::parse(text, *sql)?,
            Selection::Missing => return Ok(unmoved(PullStatus::NoSubscription)),
            // The client checks tags itself, but not SQL conditions.
            Selection::Outdated if !pull.sql => Filter::all(),
            Selection::Outdated => {
                tokio::time::sleep(SUBSCRIPTION_WAIT).await;
                return Ok(unmoved(PullStatus::Read));
            }
        };
        let is_current = || attempt.is_current(&selection);
        let authorize = || {
            if leads {
                consumer.leader_term()?;
            }
            check_readable(view, &pull.source)?;
            Ok((consumer.queue_id(pull.source.name())? == id && is_current()).then_some(id))
        };
        let quota = self.consumer_quota(broker, &pull.source.group);
        let read = QueueRead {
            offset: pull.offset,
            filter: &filter,
            reader: view.group(&pull.source.group.namespace, &pull.source.group.name).map(|group| group.id),
            batch: pull.batch.min(limits.pull_batch() as usize),
            max_bytes: pull.max_bytes.min(limits.pull_bytes_max.into()),
            report_skipped: !matches!(pull.phase, Phase::AfterWait { .. }),
            is_watched: pull.phase == Phase::BeforeWait,
            quota: quota.as_deref(),
            poll_until: pull.poll_until.min(Instant::now() + Duration::from_millis(limits.poll_ms_max)),
            deadline: attempt.cx.respond_by(),
        };
        attempt.pass_excluded(read).await;
        let stopping = self.tasks.token();
        let mut response = tokio::select! {
            biased;
            () = stopping.cancelled() => return Err(BrokerError::NotLeader { leader: None }.into()),
            response = consumer.read_queue(read, authorize) => response?,
        };
        if !is_current() {
            return Ok(unmoved(PullStatus::Read));
        }
        let range = view.queue_range(id);
        if response.out_of_range {
            let next_offset = Box::pin(attempt.correct_offset(response.next_offset, range.0)).await?;
            return Ok(Pulled { next_offset, ..unmoved(PullStatus::Moved) });
        }
        attempt.reconcile_cursor(&mut response, read.deadline).await?;
        let (GroupQueue { group, topic, .. }, is_tool) = (&pull.source, pull.source.is_system_group());
        let has_messages = !is_tool && !response.messages.is_empty();
        if let Some(topic) = has_messages.then(|| view.topic(&topic.namespace, &topic.name)).flatten() {
            self.metrics.delivered(&broker.name, &topic, &group.name, &response.messages);
        }
        Ok(Pulled {
            status: PullStatus::Read,
            messages: response.messages,
            next_offset: response.next_offset,
            range,
            // A node of an earlier release would store the property with a message that an application sends on.
            names_source: has_messages && broker.raft.status().feature_level >= SINGLE_DEAD_LETTER,
        })
    }
}

/// Checks that the topic and the group exist and allow consumption.
fn check_readable(view: &StateView, source: &GroupQueue) -> Result<(), BrokerError> {
    let GroupQueue { group, topic, .. } = source;
    match view.topic(&topic.namespace, &topic.name) {
        None => return Err(BrokerError::UnknownTopic { topic: topic.name.clone() }),
        Some(found) if !found.readable() => {
            return Err(BrokerError::NotReadable { name: topic.name.clone() });
        }
        Some(_) => {}
    }
    match view.group(&group.namespace, &group.name) {
        None if !source.is_system_group() => Err(BrokerError::UnknownGroup { group: group.name.clone() }),
        Some(found) if !found.consume_enabled => Err(BrokerError::NotReadable { name: group.name.clone() }),
        _ => Ok(()),
    }
}

impl<'a> Attempt<'a> {
    fn new(pull: &'a RemotingPull, cx: &'a RequestContext, open: &'a OpenState) -> Result<Self> {
        let (source, view) = (&pull.source, &open.view);
        check_readable(view, source)?;
        let mut attempt = Self { pull, cx, open, key: None, is_push: false, is_member: false };
        let Some(group) = view.group(&source.group.namespace, &source.group.name) else { return Ok(attempt) };
        // A pull consumer need not subscribe to the topic.
        let member = view.member(&group, &cx.client.id).or_else(|| attempt.subscriber());
        let member = member
            .or_else(|| view.latest_member(&group).filter(|last| last.registration.style() == Style::Pull));
        let registration = member.as_ref().map(|member| &member.registration);
        if !registration.is_some_and(|registration| registration.broadcasting) {
            attempt.key = Some(source.key(&open.consumer)?);
            attempt.is_member = registration.is_some();
            attempt.is_push =
                !pull.lite && registration.is_some_and(|registration| registration.style() == Style::Push);
        } else if !group.broadcast_enabled {
            let text = format!("broadcast consumption is disabled for consumer group {:?}", group.name);
            return Err(Error::new(ErrorCode::Forbidden, text));
        }
        Ok(attempt)
    }

    /// Records that the consumer has read up to `end`.
    fn record(&self, end: u64) {
        let Some(key) = self.key else { return };
        let independent =
            self.cx.client.address.filter(|_| !self.is_member).map(|address| address.to_string());
        self.open.consumer.record_pull(key, self.pull.offset..end, independent.as_deref());
    }

    /// Records the position of a pull consumer. Before its heartbeat, a push consumer differs in that it sends no expression.
    fn record_redirection(&self, key: ProgressKey) {
        if !self.is_push && (self.pull.lite || self.pull.expression.is_some()) {
            self.open.consumer.record_redirection(key, self.pull.offset);
        }
    }

    /// Passes the messages before a lite pull that its consumer never gets.
    async fn pass_excluded(&self, read: QueueRead<'_>) {
        let is_new =
            self.pull.lite && !self.pull.is_late && !matches!(self.pull.phase, Phase::AfterWait { .. });
        if let Some(key) = self.key.filter(|key| is_new && self.is_clustering(*key))
            && let Err(error) = Box::pin(self.open.consumer.pass_excluded(key, read)).await
        {
            tracing::debug!(group = self.pull.source.group.name, %error, "failed to pass excluded messages; the next pull retries");
        }
    }

    /// Omits the messages that the group has settled by pops, and reopens those that were passed as excluded.
    async fn reconcile_cursor(
        &self,
        response: &mut PullResponse,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let Some(key) = self.key.filter(|key| self.is_clustering(*key)) else { return Ok(()) };
        self.open.consumer.omit_popped(key, self.pull.offset, self.is_push, response);
        if !self.is_push && self.open.consumer.has_excluded(key, response) {
            Box::pin(self.open.consumer.reopen_excluded(key, response, deadline)).await?;
        }
        Ok(())
    }

    /// Moves the consumer to the oldest message, or a push consumer to its group's offset.
    fn move_to_start(&self) -> Result<Pulled> {
        let OpenState { view, consumer } = self.open;
        let range = view.queue_range(consumer.queue_id(self.pull.source.name())?);
        let cursor = self.key.filter(|_| self.is_push).and_then(|key| consumer.cursor(key));
        let next_offset = cursor.map_or(0, |cursor| cursor.offset).max(range.0);
        Ok(Pulled { status: PullStatus::Moved, range, ..Pulled::nothing(next_offset) })
    }

    fn subscriber(&self) -> Option<Arc<Member>> {
        let (RemotingPull { source, version, .. }, view) = (self.pull, &self.open.view);
        let member = source.subscriber(view, &self.cx.client.id)?;
        if member.client_id == self.cx.client.id || *version == 0 {
            return Some(member);
        }
        // The client has sent no heartbeat on this connection. Its version is a timestamp that identifies it.
        let has_version = |member: &Arc<Member>| {
            member.subscription(&source.topic.name).is_some_and(|found| found.version == *version)
        };
        let members = view.members(&*view.group(&source.group.namespace, &source.group.name)?);
        Some(members.into_iter().find(has_version).unwrap_or(member))
    }

    /// Returns false if the cursor was reset or the subscription is no longer `selection`.
    fn is_current(&self, selection: &Selection) -> bool {
        let cursor = self.key.and_then(|key| self.open.consumer.cursor(key));
        !cursor.is_some_and(|cursor| cursor.fenced)
            && (self.pull.expression.is_some() || self.selection() == *selection && self.has_same_members())
    }

    /// Returns false if the subscription may have changed while the pull was parked. The client would check the messages
    /// against the old one.
    fn has_same_members(&self) -> bool {
        let Phase::AfterWait { members: revision, .. } = self.pull.phase else { return true };
        let (group, view) = (&self.pull.source.group, &self.open.view);
        let group = view.group(&group.namespace, &group.name);
        group.is_some_and(|group| view.shared().members.read().is_unchanged(group.key(), revision))
    }

    fn selection(&self) -> Selection {
        let RemotingPull { source, expression, sql, version, .. } = self.pull;
        if let Some(text) = expression {
            return Selection::Expression { text: text.clone(), sql: *sql };
        }
        let Some(member) = self.subscriber() else { return Selection::Missing };
        let Some(found) = member.subscription(&source.topic.name) else { return Selection::Missing };
        let is_own = member.client_id == self.cx.client.id;
        let is_current = match *version {
            // Go names no version, and does not say whether it could check the filter itself.
            0 => is_own || found.sql || self.all_members_use(&found.expression),
            version => found.version == version || is_own && found.version > version,
        };
        match is_current {
            true => Selection::Expression { text: found.expression.clone(), sql: found.sql },
            false => Selection::Outdated,
        }
    }

    /// Returns where a pull outside the queue continues. A consumer without a cursor continues at `suggested`.
    async fn correct_offset(&self, suggested: u64, min: u64) -> Result<u64, BrokerError> {
        let Some(key) = self.key.filter(|_| self.is_member && self.pull.offset > suggested) else {
            return Ok(suggested);
        };
        let (consumer, deadline) = (&self.open.consumer, self.cx.respond_by());
        let is_reused = consumer.first_reused(key.queue, deadline).await?.is_some();
        if !self.is_push && !is_reused {
            return Ok(suggested);
        }
        // The offset is beyond the end, so it says nothing about what the consumer has seen. It may date from before the topic
        // was recreated or the broker group recovered, but a push consumer is corrected whatever the cause. The consumer
        // commits that offset for a while, so this needs a fence.
        let restart = consumer.cursor(key).map_or(min, |cursor| cursor.offset);
        let correction = if is_reused { Correction::stale(restart) } else { Correction::current(restart) };
        self.pull.source.fence(consumer, correction, deadline).await?;
        self.record_redirection(key);
        Ok(restart)
    }

    /// Returns whether all members that subscribe to the topic use this expression.
    fn all_members_use(&self, expression: &str) -> bool {
        let (GroupQueue { group, topic, .. }, view) = (&self.pull.source, &self.open.view);
        let members =
            view.group(&group.namespace, &group.name).map(|group| view.members(&group)).unwrap_or_default();
        members
            .iter()
            .filter_map(|member| member.subscription(&topic.name))
            .all(|found| found.expression == expression)
    }

    /// Returns whether the pull shows that the group keeps its offsets in the broker. Before its first heartbeat, a broadcasting
    /// lite consumer differs in that it neither commits nor asks for its offset. A classic pull consumer need not differ at all.
    fn is_clustering(&self, key: ProgressKey) -> bool {
        let RemotingPull { source, commit, expression, lite, .. } = self.pull;
        self.is_member
            || commit.is_some()
            || expression.is_some() && !lite
            || self.open.consumer.offset_query(&source.group.name, key.queue).is_some()
    }

    /// Returns the offset to store for a group that has none, if the pull shows where the group starts. A restarted consumer
    /// then continues there even if it never finishes its first message.
    async fn first_commit(&self, key: ProgressKey, deadline: Instant) -> Result<Option<u64>, BrokerError> {
        let (RemotingPull { offset, commit, .. }, OpenState { view, consumer }) = (self.pull, self.open);
        if consumer.cursor(key).is_some() {
            return Ok(None);
        }
        let (min, end) = view.queue_range(key.queue);
        let last = if self.is_push { end } else { consumer.start(key, deadline).await? };
        Ok((min..=last).contains(offset).then(|| commit.unwrap_or(*offset).min(*offset)))
    }
}
