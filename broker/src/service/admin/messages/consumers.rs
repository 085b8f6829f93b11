//! The consumers of a consumer group, as far as the leader knows them.

use mq_protocol::names::resource_key;

use crate::service::admin::AdminService;
use crate::service::clients::ClientSelector;
use crate::state::{MAX_MEMBERS_PER_GROUP, StateView, SubscriptionGroup, Topic};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Grpc,
    Remoting,
    /// A remoting consumer that keeps its offsets itself.
    Broadcasting,
}

#[derive(Clone, Debug)]
pub(super) struct Consumer {
    pub id: String,
    pub kind: Kind,
    /// The topic as `namespace%name`, the filter expression, and whether that is SQL.
    subscriptions: Vec<(String, String, bool)>,
    /// It may have further subscriptions.
    incomplete: bool,
}

impl Consumer {
    /// Returns the filter expression for a topic and whether it is SQL, if the subscription is known.
    pub(super) fn filter(&self, topic: &Topic) -> Option<(&str, bool)> {
        let key = resource_key(&topic.namespace, &topic.name);
        let (_, expression, sql) = self.subscriptions.iter().find(|(topic, ..)| *topic == key)?;
        Some((expression, *sql))
    }

    pub(super) fn may_consume(&self, topic: &Topic) -> bool {
        self.incomplete || self.filter(topic).is_some()
    }
}

impl AdminService {
    pub(super) fn consumers(&self, view: &StateView, group: &SubscriptionGroup) -> Vec<Consumer> {
        let key = resource_key(&group.namespace, &group.name);
        let (clients, _) =
            self.broker.clients.connected(ClientSelector::Group(&key), "", MAX_MEMBERS_PER_GROUP);
        let grpc = clients.into_iter().filter(|(_, client)| client.protocol == "gRPC").map(|(id, client)| {
            Consumer {
                id,
                kind: Kind::Grpc,
                incomplete: client.omitted_topics > 0 || client.topics.is_empty(),
                subscriptions: client
                    .topics
                    .into_iter()
                    .map(|used| (used.topic, used.expression, used.sql))
                    .collect(),
            }
        });
        let remoting = view.members(group).into_iter().map(|member| {
            let subscriptions = member.registration.subscriptions.iter();
            Consumer {
                id: member.client_id.clone(),
                kind: if member.registration.broadcasting { Kind::Broadcasting } else { Kind::Remoting },
                // A pull consumer need not subscribe.
                incomplete: member.registration.subscriptions.is_empty(),
                subscriptions: subscriptions
                    .map(|it| (it.topic.clone(), it.expression.clone(), it.sql))
                    .collect(),
            }
        });
        grpc.chain(remoting).collect()
    }
}
