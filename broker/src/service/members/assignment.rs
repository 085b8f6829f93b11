//! Divides a topic's queues among a group's members, for clients that leave this to the broker.
//!
//! The results equal those of the clients' own strategies, so both kinds of client can share a group.

use std::ops::Range;

use mq_protocol::cluster::RequestModeCommand;
use mq_protocol::topic_type::takes_fifo;
use mq_protocol::{command, feature_level};

use crate::group::encode_command;
use crate::model::{BrokerError, PushCommand, PushRequest, Recipient, Resource, Result, resource};
use crate::service::routing::lookup;
use crate::service::{BrokerService, Leader, validate};
use crate::state::READ;
use crate::state::request_modes::RequestMode;

/// Bounds the memory that a route from RocketMQ can take.
const FOREIGN_QUEUES_MAX: u32 = 65_536;

/// A way to divide sorted queues among sorted members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// Each member gets adjacent queues. The first members get one more if there is a remainder.
    Ranges,
    RoundRobin,
}

/// Returns a member's queues under [`Strategy::Ranges`], which is the default of the clients.
pub(super) fn range_of(member: usize, members: usize, queues: usize) -> Range<usize> {
    let start = |member: usize| member * (queues / members) + member.min(queues % members);
    start(member)..start(member + 1)
}

impl Strategy {
    fn assigns(self, queue: usize, queues: usize, member: usize, members: usize) -> bool {
        match self {
            Self::Ranges => range_of(member, members, queues).contains(&queue),
            Self::RoundRobin => queue % members == member,
        }
    }

    /// Like [`Self::assigns`] for a member that also pops the queues of the `shared` members after it. If there are more
    /// members than queues, each gets one.
    fn shares(self, queue: usize, queues: usize, member: usize, members: usize, shared: usize) -> bool {
        if members > queues {
            return queue == member % queues;
        }
        (member..=member + shared).any(|owner| self.assigns(queue, queues, owner % members, members))
    }
}

impl BrokerService {
    /// Stores how a group's members read a topic, creating the group if necessary, and tells them to rebalance.
    pub(crate) async fn set_request_mode(
        &self,
        leader @ Leader { group: broker, term, deadline }: Leader<'_>,
        (group, topic): (&Resource, &Resource),
        mode: RequestMode,
    ) -> Result<()> {
        validate::subscription(group, topic)?;
        let (level, needed) = (broker.raft.status().feature_level, feature_level::REMOTING_POP);
        let shared_members = match mode {
            RequestMode::Pull
                if level < needed || !broker.has_subscription_group(group, deadline).await? =>
            {
                return Ok(());
            }
            RequestMode::Pull => None,
            RequestMode::Pop { shared_members } => {
                broker.require_level(needed, "POP mode")?;
                self.create_if_predefined(leader, &topic.name).await?;
                // The tools send it to every broker group, also to those without the topic.
                if self.known_routes(topic).is_empty() {
                    broker.require_topic(lookup(topic, false, term, deadline)).await?;
                }
                Some(shared_members)
            }
        };
        let order_matters = self.known_routes(topic).iter().any(|route| takes_fifo(route.topic_type));
        self.copy_or_create_group(broker, group, order_matters, term, deadline).await?;
        let unknown = || BrokerError::UnknownGroup { group: group.name.clone() };
        let found = broker.subscription_group("", &group.name).ok_or_else(unknown)?;
        let command = RequestModeCommand {
            group_id: found.id,
            group_incarnation: found.incarnation,
            topic: topic.name.clone(),
            pop: shared_members.is_some(),
            shared_members: shared_members.unwrap_or(0),
        };
        let result = broker
            .propose_one(encode_command(command::REQUEST_MODE, &command), &group.name, term, deadline)
            .await;
        if let Err(BrokerError::Invalid { detail }) = &result {
            mq_node::health::Limit::RequestModes.reached(detail);
        }
        result?;
        let notice = PushRequest {
            broker_group: broker.name.clone(),
            recipient: Some(Recipient::ConsumerGroup(group.name.clone())),
            command: Some(PushCommand::ConsumersChanged(group.name.clone())),
        };
        // A member that misses the notice changes its mode in its next periodic rebalance.
        let _ = tokio::time::timeout_at(deadline.into(), self.push(notice)).await;
        Ok(())
    }

    /// Returns how a group's members read a topic. The caller must have passed a read barrier.
    pub(crate) fn request_mode(&self, leader: Leader<'_>, group: &str, topic: &str) -> Result<RequestMode> {
        let view = &leader.group.open()?.view;
        let stored = view.group("", group).and_then(|group| view.request_mode(group.key(), topic));
        Ok(stored.unwrap_or(RequestMode::Pull))
    }

    /// Returns the number of readable queues of a topic in each broker group, and during a migration in each of RocketMQ's
    /// brokers too. Returns `None` if those are unknown.
    pub(crate) async fn readable_queues(
        &self,
        topic: &str,
    ) -> Result<Option<Vec<(String, u32)>>, BrokerError> {
        match self.cluster.migration.shared_route(topic).await {
            Ok(Some(route)) => {
                let readable = route.queues.into_iter().filter(|data| data.perm & READ != 0);
                return Ok(Some(
                    readable
                        .map(|data| (data.broker_name, data.read_queue_nums.min(FOREIGN_QUEUES_MAX)))
                        .collect(),
                ));
            }
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(topic, error, "failed to read a route from RocketMQ");
                return Ok(None);
            }
        }
        let routes = self.known_routes(&resource("", topic));
        if routes.is_empty() {
            return Err(BrokerError::UnknownTopic { topic: topic.to_owned() });
        }
        let readable = routes.iter().filter(|route| route.permission & READ != 0);
        Ok(Some(readable.map(|route| (route.broker_group.clone(), route.queues)).collect()))
    }

    /// Returns a client's share of [`Self::readable_queues`] as broker group and queue number. No number stands for all
    /// queues of a broker group. `members` must be sorted. A client that is not among them gets no share.
    pub(crate) fn assign_queues(
        readable: &[(String, u32)],
        client_id: &str,
        members: &[String],
        (strategy, mode): (Strategy, RequestMode),
    ) -> Vec<(String, Option<u32>)> {
        let mut queues: Vec<_> = readable
            .iter()
            .flat_map(|(broker_group, count)| (0..*count).map(|queue| (broker_group.clone(), Some(queue))))
            .collect();
        queues.sort_unstable();
        let shared = match mode {
            RequestMode::Pull => None,
            RequestMode::Pop { shared_members } => Some(shared_members as usize),
        };
        if shared.is_some_and(|shared| shared == 0 || shared + 1 >= members.len()) {
            queues.dedup_by(|one, other| one.0 == other.0);
            return queues.into_iter().map(|(broker_group, _)| (broker_group, None)).collect();
        }
        let Some(member) = members.iter().position(|member| member == client_id) else {
            return Vec::new();
        };
        let count = queues.len();
        let own = queues.into_iter().enumerate().filter(|(queue, _)| match shared {
            None => strategy.assigns(*queue, count, member, members.len()),
            Some(shared) => strategy.shares(*queue, count, member, members.len(), shared),
        });
        own.map(|(_, queue)| queue).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(strategy: Strategy, queues: usize, members: usize) -> Vec<usize> {
        let owners =
            |queue| (0..members).filter(move |member| strategy.assigns(queue, queues, *member, members));
        (0..queues).flat_map(owners).collect()
    }

    #[test]
    fn popping_members_share_the_queues_of_their_successors() {
        let shared = |queues, member, members| {
            Vec::from_iter(
                (0..queues).filter(|queue| Strategy::Ranges.shares(*queue, queues, member, members, 1)),
            )
        };
        assert_eq!([shared(8, 0, 4), shared(8, 3, 4)], [[0, 1, 2, 3], [0, 1, 6, 7]]);
        assert_eq!([shared(2, 0, 5), shared(2, 3, 5)], [[0], [1]]);
    }

    #[test]
    fn every_queue_has_one_owner() {
        assert_eq!(owners(Strategy::Ranges, 8, 3), [0, 0, 0, 1, 1, 1, 2, 2]);
        assert_eq!(owners(Strategy::Ranges, 4, 2), [0, 0, 1, 1]);
        assert_eq!(owners(Strategy::Ranges, 2, 5), [0, 1]);
        assert_eq!(owners(Strategy::RoundRobin, 8, 3), [0, 1, 2, 0, 1, 2, 0, 1]);
        assert_eq!(owners(Strategy::RoundRobin, 2, 5), [0, 1]);
    }
}
