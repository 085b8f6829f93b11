//! Offsets of remoting consumers, and offset resets for all consumers.

use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::ResetOffsetResponse;
use mq_protocol::cluster::consumer_registration::{Start, Style};

use crate::group::OpenState;
use crate::group::consume::{Mode, Reader, Rejection, Request, ResetTo};
use crate::model::{
    BrokerError, Error, ErrorCode, OffsetsReset, PushCommand, PushRequest, Recipient, RequestContext,
    Resource, Result,
};
use crate::service::remoting_pull::{GroupQueue, reader};
use crate::service::routing::lookup;
use crate::service::settle::subscription;
use crate::service::subscriptions::{self, Coverage};
use crate::service::{BrokerService, Leader, consumer_group, validate};
use crate::state::delivery::subscriptions::VOID;
use crate::state::keys::SubscriptionKey;
use crate::state::{SubscriptionGroup, Topic};

/// How long a reset waits for running consumers to pull, and how often it checks.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
const NOTICE_INTERVAL: Duration = Duration::from_millis(20);

impl BrokerService {
    /// Returns where a group continues in a queue, or `None` if the consumer's own setting decides. With `only_stored`,
    /// that is the case for every group without an offset.
    pub(crate) async fn query_pull_offset(
        &self,
        cx: &RequestContext,
        Leader { group: broker, term, .. }: Leader<'_>,
        source: &GroupQueue,
        only_stored: bool,
    ) -> Result<Option<u64>> {
        source.validate()?;
        let (consumer, deadline) = (&broker.open()?.consumer, self.commit_by(cx));
        if let Ok(key) = source.key(consumer) {
            consumer.flush_commit(key, term, deadline).await?;
        }
        broker.read_barrier(deadline).await?;
        // A queue that does not exist yet is empty. An error would make Java 4 start at its end later.
        let Ok(queue) = consumer.queue_id(source.name()) else { return Ok((!only_stored).then_some(0)) };
        let view = &broker.open()?.view;
        // Pull consumers announce the last offset whatever their setting is.
        let wants_latest = source.member(view, &cx.client.id, 0).is_some_and(|member| {
            (member.registration.style(), member.registration.start()) == (Style::Push, Start::LastOffset)
        });
        Ok(consumer
            .query_offset((&source.group, queue), &cx.client, only_stored, wants_latest, deadline)
            .await?)
    }

    /// Stores a group's offset in a queue. Unless the client awaits the response, a higher offset shares a proposal with others.
    pub(crate) async fn commit_pull_offset(
        &self,
        cx: &RequestContext,
        Leader { group: broker, term, .. }: Leader<'_>,
        source: &GroupQueue,
        offset: u64,
        is_awaited: bool,
    ) -> Result<()> {
        let (GroupQueue { group, topic, .. }, open, deadline) = (source, broker.open()?, self.commit_by(cx));
        validate::subscription(group, topic)?;
        let known = broker.require_topic(lookup(topic, false, term, deadline)).await?;
        self.require_consumer_group(broker, group, &known, term, deadline).await?;
        let (consumer, key) = (&open.consumer, source.key(&open.consumer)?);
        let _admission = consumer.admit(subscription(group, topic), Mode::Pull)?;
        let reader = reader(source.member(&open.view, &cx.client.id, 0).as_deref(), None);
        let request = Request::new(&group.name, key, reader.unwrap_or(Reader::Unknown), offset);
        self.subscribe(broker, (group, &known), Coverage::FirstRequest, term, deadline).await?;
        let reason = match consumer.commit(&request.with_client(&cx.client), is_awaited, deadline).await? {
            None => return Ok(()),
            Some(Rejection::Behind(latest)) => {
                format!("its push consumers are at {latest}; reset the offset instead")
            }
            Some(_) => "the offset was reset, and no consumer has pulled from there yet".into(),
        };
        let text = format!("offset {offset} of consumer group {:?} was not stored: {reason}", group.name);
        Err(Error::new(ErrorCode::PreconditionFailed, text))
    }

    /// Moves a group's offsets in one queue or all queues of a topic, and tells its remoting consumers.
    pub(crate) async fn reset_offsets(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        (group, topic): (&Resource, &Resource),
        queue: Option<u32>,
        to: ResetTo,
    ) -> Result<ResetOffsetResponse> {
        // Otherwise a consumer group that has not been used here yet would later start at the oldest message.
        if !broker.has_subscription_group(group, deadline).await?
            && broker.topic(&topic.namespace, &topic.name).is_some()
        {
            let search = self.cluster.search(group, &broker.name, true, deadline).await;
            if search.found.is_none() {
                search.require_complete(group)?;
                return Err(BrokerError::UnknownGroup { group: group.name.clone() }.into());
            }
            consumer_group::create(broker, group, search, term, deadline).await?;
        }
        let open = broker.open()?;
        let (mut unfenced_consumers, mut subscribed) = (Vec::new(), false);
        let resolved = open
            .view
            .group(&group.namespace, &group.name)
            .zip(open.view.topic(&topic.namespace, &topic.name));
        let whole_topic_to = match to {
            ResetTo::StoredAt(time) | ResetTo::BackTo(time) if queue.is_none() => Some(time),
            _ => None,
        };
        if let Some((found, known)) = resolved.clone() {
            // A rejected reset must not subscribe the group.
            queue.map_or(Ok(()), |queue| open.consumer.check_reset(&known, queue, to))?;
            if let Some(time) = whole_topic_to {
                Box::pin(self.hold_gates(broker, (&found, &known), time, term, deadline)).await?;
            }
            unfenced_consumers = unfenced(open, &found, &known);
            let members = open.view.members(&found);
            if members.is_empty() || members.iter().any(|member| !member.registration.broadcasting) {
                subscribed = open.view.subscription(&found, &known).is_none_or(|state| state.ended);
                self.subscribe(broker, (group, &known), Coverage::FirstRequest, term, deadline).await?;
            } else if open.view.subscription(&found, &known).is_none() {
                // Nobody will move the cursors of a broadcasting group, so they must not imply a subscription.
                subscriptions::record(broker, (&found, &known), VOID, term, deadline).await?;
            }
        }
        let queues = open.consumer.reset(subscription(group, topic), queue, to, deadline).await?;
        if let Some((found, known)) = resolved {
            open.consumer.wait_at_gate(SubscriptionKey::new(&found, &known), None);
            Box::pin(self.announce_reset_to_copies(broker, (&found, &known), whole_topic_to, deadline)).await;
        }
        let reset = OffsetsReset {
            topic: topic.name.clone(),
            group: group.name.clone(),
            timestamp: match to {
                ResetTo::StoredAt(time) | ResetTo::BackTo(time) => time.try_into().unwrap_or(-1),
                ResetTo::Offset(_) => -1,
            },
            offsets: queues.iter().map(|reset| (reset.queue, reset.after)).collect(),
        };
        let notifying = self.notify_reset(&broker.name, open, (group, topic), reset);
        let _ = tokio::time::timeout_at(deadline.into(), notifying).await;
        if !unfenced_consumers.is_empty() {
            tracing::warn!(group = broker.name, consumer_group = group.name, topic = topic.name, consumers = ?unfenced_consumers, "running pull consumers can undo the offset reset");
        }
        Ok(ResetOffsetResponse { result: None, queues, unfenced_consumers, subscribed })
    }

    /// Tells the push consumers that the fence does not reach: broadcast consumers, and those that have stopped pulling
    /// because their buffers are full. Any other would pause for 10 s and then go back a second time.
    async fn notify_reset(
        &self,
        broker_group: &str,
        OpenState { view, consumer }: &OpenState,
        (group, topic): (&Resource, &Resource),
        reset: OffsetsReset,
    ) {
        let Some(found) = view.group(&group.namespace, &group.name) else { return };
        let mut members = view.members(&found);
        members.retain(|member| {
            member.registration.style() == Style::Push && member.subscription(&topic.name).is_some()
        });
        let is_unnoticed = |queue: u32| {
            consumer
                .progress_key(subscription(group, topic), queue)
                .is_ok_and(|key| consumer.is_reset_unnoticed(key))
        };
        let (mut unnoticed, give_up) = (reset.clone(), Instant::now() + NOTICE_TIMEOUT);
        let clustering = members.iter().any(|member| !member.registration.broadcasting);
        while clustering && !unnoticed.offsets.is_empty() && Instant::now() < give_up {
            tokio::time::sleep(NOTICE_INTERVAL).await;
            unnoticed.offsets.retain(|queue, _| is_unnoticed(*queue));
        }
        let requests = members.iter().filter_map(|member| {
            let reset = if member.registration.broadcasting { &reset } else { &unnoticed };
            (!reset.offsets.is_empty()).then(|| PushRequest {
                broker_group: broker_group.to_owned(),
                recipient: Some(Recipient::ClientId(member.client_id.clone())),
                command: Some(PushCommand::OffsetsReset(reset.clone())),
            })
        });
        let requests: Vec<_> = requests.collect();
        join_all(requests.into_iter().map(|request| self.push(request))).await;
    }
}

/// Returns the running consumers that keep their own position. They ignore the notice of a reset.
fn unfenced(open: &OpenState, group: &SubscriptionGroup, topic: &Topic) -> Vec<String> {
    let mut names = open.consumer.independent_consumers(SubscriptionKey::new(group, topic));
    let members = open.view.members(group).into_iter().filter(|member| {
        // A pull consumer need not subscribe.
        let may_read =
            member.registration.subscriptions.is_empty() || member.subscription(&topic.name).is_some();
        member.registration.style() == Style::Pull && may_read
    });
    names.extend(members.map(|member| member.client_id.clone()));
    names.into_iter().collect()
}
