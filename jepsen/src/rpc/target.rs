//! A topic and the broker groups that have it.

use mq_protocol::placement;
use rand::seq::IndexedRandom;

use super::Connectors;
use super::Outgoing;
use crate::cluster::Cluster;
use crate::generator::stream;
use crate::history::queues;
use crate::workload::driver::QUEUES;

/// The topic that a client uses.
#[derive(Debug, Clone)]
pub struct Target {
    /// Topic.
    pub topic: String,
    /// Broker groups that serve it, in the order that [`queues`] numbers them.
    pub broker_groups: Vec<String>,
    /// How to connect to the brokers.
    pub connectors: Connectors,
}

impl Target {
    /// Names a topic in every broker group of `cluster`.
    pub fn new(topic: &str, cluster: &Cluster) -> Self {
        Self {
            topic: topic.to_owned(),
            broker_groups: cluster.broker_groups.clone(),
            connectors: cluster.connectors.clone(),
        }
    }

    /// Returns whether its messages have varied attributes.
    pub(crate) fn is_varied(&self) -> bool {
        self.connectors.user.wire.is_some()
    }

    /// Returns the queue to which a message goes over remoting, or `None` if it uses gRPC.
    pub(crate) fn remoting_queue(&self, message: &Outgoing) -> Option<u32> {
        let mut random = stream(2, &message.mid);
        self.connectors.user.wire.as_ref().filter(|wire| wire.uses_remoting(&mut random))?;
        match (message.native, &message.message_group) {
            (Some((queue, _)), _) => Some(queue),
            (None, Some(message_group)) => Some(self.queue_of_message_group(message_group, QUEUES)),
            (None, None) => self.queues(QUEUES).choose(&mut random).copied(),
        }
    }

    /// Returns the numbers of all queues, given their count per broker group.
    pub fn queues(&self, count: u32) -> Vec<u32> {
        let groups = 0..self.broker_groups.len();
        groups.flat_map(|group| (0..count).map(move |queue| queues::number(group, queue))).collect()
    }

    /// Returns the name of the broker group that holds a queue.
    pub fn broker_group_of(&self, queue: u32) -> &str {
        &self.broker_groups[queues::broker_group(queue)]
    }

    /// Returns the number of a broker group's queue.
    pub fn queue_in(&self, broker_group: &str, queue: u32) -> u32 {
        let index = self.broker_groups.iter().position(|name| name == broker_group);
        index.map_or(queues::FOREIGN, |index| queues::number(index, queue))
    }

    /// Returns the queue to which a native producer sends a message group.
    pub fn queue_of_message_group(&self, message_group: &str, count: u32) -> u32 {
        let home = self.broker_groups.iter().max_by_key(|name| placement::rank(name, message_group));
        let queue = placement::queue_of_message_group(message_group, count);
        home.map_or(queues::FOREIGN, |home| self.queue_in(home, queue))
    }
}
