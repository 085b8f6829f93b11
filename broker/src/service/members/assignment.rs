//! Divides a topic's queues among a group's members, for clients that leave this to the broker.
//!
//! The results equal those of the clients' own strategies, so both kinds of client can share a group.

use crate::model::{BrokerError, Resource};
use crate::service::BrokerService;
use crate::state::READ;

/// A way to divide sorted queues among sorted members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// Each member gets adjacent queues. The first members get one more if there is a remainder.
    Ranges,
    RoundRobin,
}

impl Strategy {
    fn assigns(self, queue: usize, queues: usize, member: usize, members: usize) -> bool {
        let start = |member: usize| member * (queues / members) + member.min(queues % members);
        match self {
            Self::Ranges => (start(member)..start(member + 1)).contains(&queue),
            Self::RoundRobin => queue % members == member,
        }
    }
}

impl BrokerService {
    /// Returns a client's queues as broker group and queue number, from all broker groups that have the topic.
    /// `members` must be sorted. A client that is not among them gets none.
    pub(crate) fn assign_queues(
        &self,
        topic: &str,
        client_id: &str,
        members: &[String],
        strategy: Strategy,
    ) -> Result<Vec<(String, u32)>, BrokerError> {
        let routes = self.known_routes(&Resource { namespace: String::new(), name: topic.to_owned() });
        if routes.is_empty() {
            return Err(BrokerError::UnknownTopic { topic: topic.to_owned() });
        }
        let readable = routes.iter().filter(|route| route.permission & READ != 0);
        let mut queues: Vec<_> = readable
            .flat_map(|route| (0..route.queues).map(|queue| (route.broker_group.clone(), queue)))
            .collect();
        queues.sort_unstable();
        let Some(member) = members.iter().position(|member| member == client_id) else {
            return Ok(Vec::new());
        };
        let count = queues.len();
        let own = queues
            .into_iter()
            .enumerate()
            .filter(|(queue, _)| strategy.assigns(*queue, count, member, members.len()));
        Ok(own.map(|(_, queue)| queue).collect())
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
    fn every_queue_has_one_owner() {
        assert_eq!(owners(Strategy::Ranges, 8, 3), [0, 0, 0, 1, 1, 1, 2, 2]);
        assert_eq!(owners(Strategy::Ranges, 4, 2), [0, 0, 1, 1]);
        assert_eq!(owners(Strategy::Ranges, 2, 5), [0, 1]);
        assert_eq!(owners(Strategy::RoundRobin, 8, 3), [0, 1, 2, 0, 1, 2, 0, 1]);
        assert_eq!(owners(Strategy::RoundRobin, 2, 5), [0, 1]);
    }
}
