//! Reads and writes the topics and consumer groups of one broker group, for a request that has reached its leader.

use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use mq_protocol::cluster::PutSubscriptionGroupRequest;

use super::cluster_wide::survey_timeout;
use super::copies::whole_hours;
use super::{AdminService, TopicSettings};
use crate::model::{BrokerError, Result, resource};
use crate::service::Leader;
use crate::service::clients::{Client, ClientSelector};
use crate::service::consumer_group::defaults;
use crate::state::{Member, StateView, SubscriptionGroup, Topic};

/// How many topics or consumer groups of a list are written at a time.
const CONCURRENT_WRITES: usize = 64;

/// The online consumers of a group.
pub(crate) struct Consumers {
    /// In the order of their registrations.
    pub remoting: Vec<Arc<Member>>,
    /// With their client ids.
    pub grpc: Vec<(String, Client)>,
    /// The group's setting, which gRPC consumers follow.
    pub from_latest: bool,
}

impl<'a> Leader<'a> {
    /// Returns the state once it includes every acknowledged change.
    pub(super) async fn current(self) -> Result<&'a StateView> {
        self.group.read_barrier(self.deadline).await?;
        Ok(&self.group.open()?.view)
    }

    /// Returns a topic's own retention in hours, rounded up.
    pub(crate) fn retention_hours(self, topic: &Topic) -> Option<u64> {
        let seconds = self.group.open().ok()?.view.topic_retention_s(topic);
        (seconds > 0).then(|| whole_hours(seconds))
    }
}

impl AdminService {
    pub(crate) async fn current_topic(&self, leader: Leader<'_>, name: &str) -> Result<Arc<Topic>> {
        Ok(named_topic(leader.current().await?, name)?)
    }

    /// Returns a log index and the topics at that index.
    pub(crate) async fn current_topics(&self, leader: Leader<'_>) -> Result<(u64, Vec<Arc<Topic>>)> {
        Ok(leader.current().await?.topics_with_index())
    }

    /// Returns a consumer group's settings, or those that it would get on first use. Without them, RocketMQ's proxy may
    /// allow a new group no attempt.
    pub(crate) async fn current_consumer_group(
        &self,
        leader: Leader<'_>,
        name: &str,
    ) -> Result<Arc<SubscriptionGroup>> {
        let group = match leader.current().await?.group("", name) {
            Some(group) => Some(group),
            None => self.broker.consumer_group(&resource("", name)).await?,
        };
        let group =
            group.or_else(|| leader.group.settings().auto_create_groups.then(|| Arc::new(defaults(name))));
        Ok(group.ok_or_else(|| BrokerError::UnknownGroup { group: name.to_owned() })?)
    }

    /// Returns the applied log index and the consumer groups.
    pub(crate) async fn current_consumer_groups(
        &self,
        leader: Leader<'_>,
    ) -> Result<(u64, Vec<Arc<SubscriptionGroup>>)> {
        let view = leader.current().await?;
        Ok((view.applied().index.0, view.groups()))
    }

    pub(crate) async fn current_consumers(&self, leader: Leader<'_>, name: &str) -> Result<Consumers> {
        let view = leader.current().await?;
        let group = view.group("", name);
        let mut remoting = group.as_ref().map(|group| view.members(group)).unwrap_or_default();
        remoting.sort_by_key(|member| member.index);
        let (mut grpc, _) = self.broker.clients.connected(ClientSelector::Group(name), "", usize::MAX);
        grpc.retain(|(_, client)| client.protocol == "gRPC");
        Ok(Consumers { remoting, grpc, from_latest: group.is_some_and(|group| group.from_latest) })
    }

    /// Creates or updates this broker group's copies of topics, after checking the settings of all.
    pub(crate) async fn set_topics(
        &self,
        Leader { group, term, deadline }: Leader<'_>,
        list: Vec<TopicSettings>,
    ) -> Result<()> {
        list.iter().try_for_each(|settings| settings.check(group))?;
        let set = |settings| async move { self.set_topic(group, &settings, term, deadline).await };
        stream::iter(list).map(set).buffer_unordered(CONCURRENT_WRITES).try_collect::<()>().await?;
        // As on RocketMQ, the caller may ask for the route at once.
        if self.broker.cluster.routes.has_name_servers() {
            group.members.wait_for_report(group.open()?.view.topics_index(), survey_timeout(deadline)).await;
        }
        Ok(())
    }

    /// Creates or updates consumer groups.
    pub(crate) async fn set_consumer_groups(
        &self,
        Leader { group, term, deadline }: Leader<'_>,
        list: Vec<PutSubscriptionGroupRequest>,
    ) -> Result<()> {
        let set = |request| self.upsert_consumer_group(group, request, term, deadline);
        stream::iter(list)
            .map(set)
            .buffer_unordered(CONCURRENT_WRITES)
            .try_collect::<Vec<_>>()
            .await
            .map(drop)
    }
}

/// Returns the topic with a name that has not been validated.
pub(super) fn named_topic(view: &StateView, name: &str) -> Result<Arc<Topic>, BrokerError> {
    let unknown = || BrokerError::UnknownTopic { topic: name[..name.floor_char_boundary(255)].to_owned() };
    view.topic("", name).ok_or_else(unknown)
}
