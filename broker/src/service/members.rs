//! Consumer lists, retry topics and queue locks for remoting consumers. These methods run on the leader.

mod assignment;
mod diagnosis;
mod list;
mod queue_sharing;
mod upkeep;

use std::sync::Arc;
use std::time::Instant;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use mq_protocol::cluster::consumer_registration::{Start, Style};
use mq_protocol::cluster::{ConsumerRegistration, TopicCommand, item_result, topic_command};
use mq_protocol::feature_level::FORBIDDEN_SUBSCRIPTIONS;
use mq_protocol::names::{self, RETRY_PREFIX};
use mq_protocol::topic_type::takes_fifo;
use mq_store::Term;

pub(crate) use self::assignment::Strategy;
pub(crate) use self::diagnosis::Diagnosis;
pub(crate) use self::upkeep::run;
use super::subscriptions::{CONCURRENT_SUBSCRIPTIONS, Coverage};
use super::{BrokerService, Leader, validate};
use crate::group::BrokerGroup;
use crate::group::members::LockRequest;
use crate::group::members::contacts::MemberId;
use crate::model::{BrokerError, Resource, Result, resource};
use crate::state::{SubscriptionGroup, Topic};

impl BrokerService {
    /// Records a consumer's heartbeat for one group, creating the group and its retry topic if necessary.
    pub(crate) async fn register_consumer(
        &self,
        Leader { group: broker, term, .. }: Leader<'_>,
        member: &MemberId,
        registration: &ConsumerRegistration,
        deadline: Instant,
    ) -> Result<()> {
        let names = registration.subscriptions.iter().map(|subscription| subscription.topic.as_str());
        let topics: Vec<_> = names.filter(|name| !name.starts_with(RETRY_PREFIX)).collect();
        let group = self.group_of(broker, member, &topics, term, deadline).await?;
        // Clients send heartbeats to every broker group that they know. A retry topic must not appear in one that is
        // being drained, or for a consumer group that is being deleted. A send-back creates it anyway.
        let may_retry = !registration.broadcasting
            && group.consume_enabled
            && topics.iter().filter_map(|name| broker.topic("", name)).any(|topic| topic.writable());
        let retry_topic = match may_retry {
            true => self.require_retry_topic(broker, &group, term, deadline).await,
            false => Ok(()),
        };
        let is_broadcasting_puller = registration.broadcasting && registration.style() == Style::Pull;
        let retracts = is_broadcasting_puller && broker.open()?.view.members(&group).is_empty();
        let has_forbidden =
            registration.has_forbidden && broker.raft.status().feature_level >= FORBIDDEN_SUBSCRIPTIONS;
        let stored = ConsumerRegistration { has_forbidden, ..registration.clone() };
        broker.register_member(&group, &member.client_id, &stored, term, deadline).await?;
        if retracts {
            self.retract_subscriptions(broker, &group, term, deadline).await?;
        } else if !registration.broadcasting {
            self.subscribe_member(broker, &resource("", &group.name), registration, term, deadline).await?;
        }
        retry_topic
    }

    /// Records a member's subscriptions to the topics of this broker group.
    async fn subscribe_member(
        &self,
        broker: &BrokerGroup,
        group: &Resource,
        registration: &ConsumerRegistration,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let view = &broker.open()?.view;
        // In POP mode, the client never names its time.
        let pops =
            |topic: &Topic| view.group("", &group.name).is_some_and(|group| view.pops(&group, &topic.name));
        let coverage = |topic: &Topic| match registration.start() {
            Start::FirstOffset => Coverage::Oldest,
            Start::Timestamp if !pops(topic) => Coverage::ByTime,
            Start::Timestamp | Start::LastOffset => Coverage::FirstRequest,
        };
        let names = registration.subscriptions.iter().map(|subscription| resource("", &subscription.topic));
        let allowed = names.filter(|topic| validate::subscription(group, topic).is_ok());
        let topics: Vec<_> = allowed.filter_map(|topic| broker.topic("", &topic.name)).collect();
        let subscribe = |topic: Arc<Topic>| async move {
            self.subscribe(broker, (group, &topic), coverage(&topic), term, deadline).await
        };
        stream::iter(topics).map(subscribe).buffer_unordered(CONCURRENT_SUBSCRIPTIONS).try_collect().await
    }

    /// Returns the consumer group of a client that is about to consume `topics`.
    async fn group_of(
        &self,
        broker: &BrokerGroup,
        member: &MemberId,
        topics: &[&str],
        term: Term,
        deadline: Instant,
    ) -> Result<Arc<SubscriptionGroup>> {
        names::group(&member.group)?;
        names::client_id(&member.client_id)?;
        if let Some(group) = broker.subscription_group("", &member.group) {
            return Ok(group);
        }
        let name = resource("", &member.group);
        // The topics may be in other broker groups only.
        let order_matters = topics
            .iter()
            .flat_map(|topic| self.known_routes(&resource("", topic)))
            .any(|route| takes_fifo(route.topic_type));
        self.copy_or_create_group(broker, &name, order_matters, term, deadline).await?;
        Ok(broker
            .subscription_group("", &member.group)
            .ok_or(BrokerError::UnknownGroup { group: name.name })?)
    }

    /// Creates a consumer group's retry topic if it is missing.
    async fn require_retry_topic(
        &self,
        broker: &BrokerGroup,
        group: &SubscriptionGroup,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let name = format!("{RETRY_PREFIX}{}", group.name);
        if broker.topic(&group.namespace, &name).is_some() {
            return Ok(());
        }
        let command = TopicCommand {
            action: topic_command::Action::Create as i32,
            namespace: group.namespace.clone(),
            name,
            queues: Some(1),
            ..TopicCommand::default()
        };
        let result = broker.put_topic(&command, term, deadline).await?;
        if result.code() == item_result::Code::Ok {
            // Without name servers there is no report to wait for.
            let index = if self.cluster.name_servers.is_empty() { 0 } else { result.index };
            broker.members.retry_topic_created(&group.name, index);
        }
        Ok(())
    }

    /// Removes a consumer that is shutting down, after storing its offsets. Its locks stay until it releases them or they expire.
    pub(crate) async fn unregister_consumer(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        member: MemberId,
    ) -> Result<()> {
        names::group(&member.group)?;
        names::client_id(&member.client_id)?;
        broker.open()?.consumer.flush_commits(term, deadline).await?;
        Ok(broker.remove_members(&[member], "unregistered", term, deadline).await?)
    }

    /// Records that a connection of a consumer has ended. It is removed from `groups` unless it has another one shortly.
    /// Returns the term, which the caller repeats as `reported_in` to confirm that this leader has kept the report.
    pub(crate) async fn consumer_disconnected(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        client_id: &str,
        groups: &[&str],
        reported_in: Option<Term>,
    ) -> Result<Term> {
        if reported_in == Some(term) {
            // A leader without a quorum cannot have removed the member.
            broker.read_barrier(deadline).await?;
            return Ok(term);
        }
        for &group in groups {
            names::group(group)?;
            names::client_id(client_id)?;
            let member = MemberId { group: group.to_owned(), client_id: client_id.to_owned() };
            broker.members.contacts.lock().disconnected(member, broker.raft.lease_now());
        }
        Ok(term)
    }

    /// Locks queues or renews their locks. Returns for each queue whether the client holds it now.
    pub(crate) async fn lock_queues(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        request: &LockRequest,
        only_confirm: bool,
    ) -> Result<Vec<bool>> {
        let topics: Vec<_> = request.queues.iter().map(|(topic, _)| topic.as_str()).collect();
        let group = self.group_of(broker, &request.member, &topics, term, deadline).await?;
        if only_confirm {
            return Ok(broker.confirm_locks(&group, request, deadline).await?);
        }
        Ok(broker.lock_queues(&group, request, term, deadline).await?)
    }

    /// Releases the queues that the client holds, after storing the offsets from which the next holder starts.
    pub(crate) async fn unlock_queues(
        &self,
        Leader { group: broker, term, deadline }: Leader<'_>,
        request: &LockRequest,
    ) -> Result<()> {
        names::group(&request.member.group)?;
        names::client_id(&request.member.client_id)?;
        let Some(group) = broker.subscription_group("", &request.member.group) else { return Ok(()) };
        broker.open()?.consumer.flush_commits(term, deadline).await?;
        Ok(broker.unlock_queues(&group, request, term, deadline).await?)
    }
}
