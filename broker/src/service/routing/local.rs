//! Describes the broker groups of this process from its own members' state, for routes without name servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;
use mq_raft::GroupState;

use crate::group::BrokerGroup;
use crate::model::BrokerError;
use crate::service::BrokerService;
use crate::state::Topic;

/// A broker group of this process that has started and is not retired.
pub(crate) struct LocalGroup<'a> {
    pub name: &'a str,
    pub down: bool,
}

impl BrokerService {
    /// Returns the name and the UUID of each local broker group that has formed.
    pub(crate) fn group_ids(&self) -> impl Iterator<Item = (String, String)> {
        let statuses = self.cluster.groups.serving().map(|group| group.raft.status());
        let formed = statuses.filter(|status| status.state != GroupState::Waiting);
        formed.map(|status| (status.group, status.group_uuid))
    }

    /// Returns a local broker group whose topics are not known yet.
    pub(crate) fn unstarted_group(&self) -> Option<&str> {
        let groups = &self.cluster.groups;
        let forming = groups.serving().filter(|group| group.open().is_err()).map(|group| group.name.as_str());
        groups.absent().map(|(name, _)| name).chain(forming).next()
    }

    /// Waits until the local members have every acknowledged change.
    pub(crate) async fn catch_up(&self, deadline: Instant) -> Result<(), BrokerError> {
        let barriers: Vec<_> =
            self.cluster.groups.serving().map(|group| group.read_barrier(deadline)).collect();
        try_join_all(barriers).await.map(drop)
    }

    pub(crate) fn local_groups(&self) -> impl Iterator<Item = LocalGroup<'_>> {
        self.open_groups().map(|group| self.local_group(group))
    }

    /// Returns the copies of a topic, with the queues and the permission that routes show.
    pub(crate) fn local_copies(&self, topic: &str) -> impl Iterator<Item = (LocalGroup<'_>, Topic)> {
        self.open_groups().filter_map(move |group| {
            let mut copy = Topic::clone(&*group.topic("", topic)?);
            copy.queues = group.open().ok()?.view.routed_queues(&copy);
            copy.permission &= group.permission();
            Some((self.local_group(group), copy))
        })
    }

    /// Returns whether a local broker group has topics and none of them takes sends.
    pub(crate) fn is_closed(&self, broker_group: &str) -> bool {
        self.cluster.groups.named(broker_group).is_some_and(|group| group.is_closed())
    }

    /// Returns the topics without a namespace.
    pub(crate) fn local_topics(&self) -> BTreeSet<String> {
        let topics =
            self.open_groups().filter_map(|group| group.open().ok()).flat_map(|open| open.view.topics());
        topics.filter(|topic| topic.namespace.is_empty()).map(|topic| topic.name.clone()).collect()
    }

    fn open_groups(&self) -> impl Iterator<Item = &Arc<BrokerGroup>> {
        self.cluster.groups.iter().filter(|group| group.open().is_ok() && !group.is_retired())
    }

    fn local_group<'a>(&self, group: &'a BrokerGroup) -> LocalGroup<'a> {
        let down = group.has_stopped() || self.cluster.availability.is_down(&group.name);
        LocalGroup { name: &group.name, down }
    }
}
