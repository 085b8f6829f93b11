//! Reports the offsets of queues and of their consumer groups, with store times, and copies offsets between groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use mq_protocol::topic_type::takes_fifo;
use mq_store::{QueueId, QueueOffset, StoreError, Unit};

use super::AdminService;
use super::catalog::named_topic;
use crate::group::consume::{ResetTo, Subscription, start_offset};
use crate::model::InvalidRequest::BadRequest;
use crate::model::{BrokerError, Result, resource};
use crate::service::members::Diagnosis;
use crate::service::subscriptions::Coverage;
use crate::service::{Leader, validate};
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::{Shared, StateView, SubscriptionGroup, Topic};

/// Maximum number of queues in one report. Each may cost a disk read.
const QUEUES_MAX: u64 = 200_000;
const CONCURRENT_RESETS: usize = 64;

/// What a report covers.
pub(crate) enum ProgressScope<'a> {
    /// A topic, which must exist.
    Topic {
        topic: &'a str,
        consumer_group: Option<&'a str>,
    },
    /// Those of `topics` that exist, or without a list, the topics that the consumer group consumes. Dropped ones are omitted.
    ConsumerGroup {
        name: &'a str,
        topics: Option<BTreeSet<&'a str>>,
    },
    All {
        only_fifo: bool,
    },
}

/// A consumer group and a topic to report on.
pub(crate) struct Selection {
    /// `None` if the broker group does not have the consumer group yet, which then has consumed nothing.
    pub consumer: Option<Arc<SubscriptionGroup>>,
    pub topic: Arc<Topic>,
}

/// A consumer group's progress in every queue of a topic.
pub(crate) struct TopicProgress {
    pub selection: Selection,
    pub queues: Vec<QueueProgress>,
}

/// Offsets with `min <= settled <= delivered <= end`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueProgress {
    pub min: u64,
    /// Every message below it is consumed.
    pub settled: u64,
    /// No message from here on has been delivered.
    pub delivered: u64,
    pub end: u64,
    /// Without an offset, `settled` and `delivered` are where the consumer group would start.
    has_offset: bool,
}

impl AdminService {
    /// Returns the progress once the state includes every acknowledged change.
    pub(crate) async fn current_progress(
        &self,
        leader: Leader<'_>,
        scope: ProgressScope<'_>,
    ) -> Result<Vec<TopicProgress>> {
        let view = leader.current().await?;
        let selections = match scope {
            ProgressScope::Topic { topic, consumer_group } => {
                let consumer = consumer_group.and_then(|name| view.group("", name));
                vec![Selection { consumer, topic: named_topic(view, topic)? }]
            }
            ProgressScope::ConsumerGroup { name, topics: Some(topics) } => {
                let (consumer, diagnosis) = (view.group("", name), Diagnosis::new(&self.broker));
                let topics = topics.into_iter().filter_map(|topic| view.topic("", topic)).filter(|topic| {
                    consumer.as_ref().is_none_or(|consumer| !diagnosis.has_dropped(view, consumer, topic))
                });
                topics.map(|topic| Selection { consumer: consumer.clone(), topic }).collect()
            }
            ProgressScope::ConsumerGroup { name, topics: None } => self.consumed_by(view, name, true),
            ProgressScope::All { only_fifo } => {
                let mut all = self.select(view, view.groups_from(0, usize::MAX), true);
                all.retain(|selection| !only_fifo || takes_fifo(selection.topic.message_type));
                all
            }
        };
        let (mut progress, service) =
            (self.progress(view, selections).await?, &leader.group.open()?.consumer);
        // Only the leader knows what remoting consumers have pulled beyond their commits.
        for TopicProgress { selection: Selection { consumer, topic }, queues } in &mut progress {
            let Some(consumer) = consumer else { continue };
            for (queue, at) in (0..).zip(queues.iter_mut()) {
                let queue = QueueId::new(topic.id, topic.incarnation, queue);
                let pulled = service.pulled_end(ProgressKey { group: consumer.key(), queue });
                at.delivered = at.delivered.max(pulled.unwrap_or(0).min(at.end));
            }
        }
        Ok(progress)
    }

    /// Returns the topics that a consumer group, or one of its clustering members, subscribes to, by their ids.
    pub(crate) fn consumed_topics(
        view: &StateView,
        consumer: &SubscriptionGroup,
    ) -> BTreeMap<u32, Arc<Topic>> {
        let subscriptions = view.subscriptions_of(consumer).into_iter().filter(|(.., state)| !state.ended);
        let mut topics: BTreeMap<_, _> = subscriptions.map(|(_, topic, _)| (topic.id, topic)).collect();
        for member in view.members(consumer).iter().filter(|member| !member.registration.broadcasting) {
            let subscribed = member.registration.subscriptions.iter();
            // A stopped member can stay registered after its subscription has ended.
            let named = subscribed
                .filter_map(|subscription| view.topic("", &subscription.topic))
                .filter(|topic| view.subscription(consumer, topic).is_none_or(|state| !state.ended));
            topics.extend(named.map(|topic| (topic.id, topic)));
        }
        topics
    }

    /// Returns the consumer groups that subscribe to a topic, or have a consumer of it.
    pub(crate) async fn consumer_groups_of(
        &self,
        leader: Leader<'_>,
        topic: &str,
    ) -> Result<BTreeSet<String>> {
        let view = leader.current().await?;
        let known = view.topic("", topic);
        let is_subscribed = |group: &Arc<SubscriptionGroup>| {
            known.as_ref().is_some_and(|topic| view.is_subscribed(group, topic))
        };
        let mut groups = known.as_ref().map(|topic| view.groups_of(topic)).unwrap_or_default();
        groups.retain(is_subscribed);
        let with_members = Vec::from_iter(view.shared().members.read().groups_of(topic));
        groups.extend(with_members.into_iter().filter_map(|group| view.group_by_id(group.id)));
        let plain = groups.iter().filter(|group| group.namespace.is_empty());
        let mut names: BTreeSet<_> = plain.map(|group| group.name.clone()).collect();
        names.extend(self.broker.clients.grpc_groups_of(topic));
        Ok(names)
    }

    /// Returns the topics that a consumer group consumes, or has consumed without ending its subscription.
    pub(crate) async fn topics_of(&self, leader: Leader<'_>, consumer_group: &str) -> Result<Vec<String>> {
        let selections = self.consumed_by(leader.current().await?, consumer_group, false);
        Ok(selections.iter().map(|selection| selection.topic.name.clone()).collect())
    }

    /// Like [`Self::select`], for one consumer group.
    fn consumed_by(&self, view: &StateView, name: &str, current: bool) -> Vec<Selection> {
        self.select(view, view.group("", name), current)
    }

    /// Pairs consumer groups with their topics. With `current`, omits the topics that a group has dropped: RocketMQ's
    /// tools compute the lag from the offsets.
    fn select(
        &self,
        view: &StateView,
        consumers: impl IntoIterator<Item = Arc<SubscriptionGroup>>,
        current: bool,
    ) -> Vec<Selection> {
        let (mut selections, diagnosis) = (Vec::new(), Diagnosis::new(&self.broker));
        for consumer in consumers.into_iter().filter(|group| group.namespace.is_empty()) {
            let topics = Self::consumed_topics(view, &consumer).into_values().filter(|topic| {
                topic.namespace.is_empty() && !(current && diagnosis.has_dropped(view, &consumer, topic))
            });
            selections.extend(topics.map(|topic| Selection { consumer: Some(Arc::clone(&consumer)), topic }));
        }
        selections
    }

    /// Returns the progress of each selection in the local state.
    async fn progress(&self, view: &StateView, selections: Vec<Selection>) -> Result<Vec<TopicProgress>> {
        let queues: u64 = selections.iter().map(|selection| u64::from(selection.topic.queues)).sum();
        if queues > QUEUES_MAX {
            let text = format!("the report covers {queues} queues, the limit is {QUEUES_MAX}; name a topic");
            mq_node::health::Limit::AdminResponse
                .reached(format_args!("withheld {queues} queues from a RocketMQ tool"));
            return Err(BadRequest(text).into());
        }
        let view = view.clone();
        let report = move |selection: Selection| {
            let queues = (0..selection.topic.queues).map(|queue| queue_progress(&view, &selection, queue));
            Ok(TopicProgress { queues: queues.collect::<Result<_, BrokerError>>()?, selection })
        };
        let reading = tokio::task::spawn_blocking(move || selections.into_iter().map(report).collect());
        reading.await.map_err(BrokerError::from)?
    }

    /// Returns the store time of the message that `offset` selects in each queue, or `None` where there is none.
    pub(crate) async fn store_times(
        &self,
        Leader { group, deadline, .. }: Leader<'_>,
        topics: &[TopicProgress],
        offset: fn(&QueueProgress) -> Option<u64>,
    ) -> Result<Vec<Option<u64>>> {
        let (shared, mut messages) = (group.open()?.view.shared(), Vec::new());
        for TopicProgress { selection: Selection { topic, .. }, queues } in topics {
            let id = |queue| QueueId::new(topic.id, topic.incarnation, queue);
            messages.extend((0..).map(id).zip(queues.iter().map(offset)));
        }
        let read = move |(queue, offset): (QueueId, Option<u64>)| {
            if Instant::now() > deadline {
                return Err(BrokerError::ReadTimeout { operation: "reading store times" });
            }
            let Some(offset) = offset else { return Ok(None) };
            let Some(unit) = unit_at(&shared, queue, offset)? else { return Ok(None) };
            Ok(shared.records.read(unit.offset)?.map(|item| item.store_time))
        };
        let reading =
            tokio::task::spawn_blocking(move || messages.into_iter().map(read).collect::<Result<_, _>>());
        Ok(reading.await.map_err(BrokerError::from)??)
    }

    /// Gives the consumer group `to` the offsets of `from` in one topic or all. Its other offsets stay. With `offline`, this
    /// includes the topics that the remoting consumers of `from` have stopped subscribing to.
    pub(crate) async fn copy_offsets(
        &self,
        leader @ Leader { group, term, deadline }: Leader<'_>,
        (from, to): (&str, &str),
        only_topic: Option<&str>,
        offline: bool,
    ) -> Result<()> {
        let view = leader.current().await?;
        // Other broker groups may have the source although this one does not.
        if self.broker.consumer_group(&resource("", from)).await?.is_none() {
            return Err(BrokerError::UnknownGroup { group: from.to_owned() }.into());
        }
        let mut from = self.consumed_by(view, from, !offline);
        from.retain(|selection| only_topic.is_none_or(|name| selection.topic.name == name));
        let (open, name) = (group.open()?, resource("", to));
        validate::group(&name)?;
        for TopicProgress { selection: Selection { topic, .. }, queues } in self.progress(view, from).await? {
            // Another group's retry topic cannot be consumed.
            if validate::subscription(&name, &resource("", &topic.name)).is_err() {
                continue;
            }
            self.broker.require_consumer_group(group, &name, &topic, term, deadline).await?;
            self.broker.subscribe(group, (&name, &topic), Coverage::FirstRequest, term, deadline).await?;
            let subscription =
                Subscription { namespace: "", group_namespace: "", group: to, topic: &topic.name };
            let reset = |(queue, progress): (u32, QueueProgress)| {
                open.consumer.reset(subscription, Some(queue), ResetTo::Offset(progress.settled), deadline)
            };
            let queues: Vec<_> = (0..).zip(queues).filter(|(_, progress)| progress.has_offset).collect();
            let resets = stream::iter(queues).map(reset).buffer_unordered(CONCURRENT_RESETS);
            resets.try_collect::<Vec<_>>().await?;
        }
        Ok(())
    }
}

/// Blocks on disk I/O.
fn queue_progress(view: &StateView, selection: &Selection, queue: u32) -> Result<QueueProgress, BrokerError> {
    let (Selection { consumer, topic }, shared) = (selection, view.shared());
    let queue = QueueId::new(topic.id, topic.incarnation, queue);
    let known = consumer.as_ref().and_then(|consumer| {
        let key =
            ProgressKey { group: GroupRef { id: consumer.id, incarnation: consumer.incarnation }, queue };
        shared.deliveries.lock().progress(&key).map(|progress| (progress.first_unsettled(), progress.cursor))
    });
    // Read after the cursor, so that the lag is never too low.
    let (QueueOffset(min), QueueOffset(end)) = shared.queues.range(queue);
    let has_offset = known.is_some();
    let (settled, delivered) = match (known, consumer) {
        (Some(known), _) => known,
        (None, Some(consumer)) => {
            let start = start_offset(view, consumer, queue)?;
            (start, start)
        }
        (None, _) => (min, min),
    };
    Ok(QueueProgress {
        min,
        settled: settled.clamp(min, end),
        delivered: delivered.clamp(min, end),
        end,
        has_offset,
    })
}

/// Returns the ConsumeQueue unit at an offset, or `None` if that is out of range. Blocks on disk I/O.
pub(super) fn unit_at(shared: &Shared, queue: QueueId, offset: u64) -> Result<Option<Unit>, StoreError> {
    if offset >= shared.queues.range(queue).1.0 {
        return Ok(None);
    }
    match shared.queues.read(queue, QueueOffset(offset), 1) {
        Err(StoreError::BelowMinimum { .. }) => Ok(None),
        units => Ok(units?.pop()),
    }
}
