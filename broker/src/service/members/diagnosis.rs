//! Checks the consumers of a group: which topics they have dropped, and which well-known mistakes they make.
//!
//! The log, the metrics, the admin tools and the console all report these results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mq_protocol::cluster::{ConsumerProblem, ConsumerSubscription};
use mq_protocol::names::{RETRY_PREFIX, quote, resource_key};

use crate::group::OpenState;
use crate::group::consume::Subscription;
use crate::model::resource;
use crate::service::BrokerService;
use crate::state::{Member, StateView, SubscriptionGroup, Topic};

/// The one kind of problem that delays no message.
pub(super) const IDLE_CONSUMERS: &str = "idle_consumers";
/// The one kind of problem that is no mistake of the consumers.
pub(super) const WAITS_FOR_BROKER_GROUP: &str = "waits_for_broker_group";
/// Maximum number of problems of one kind in a group.
const PER_KIND_MAX: usize = 8;
/// A connection without a request for this long may be a leftover. Clients send a heartbeat every 30 s.
const ACTIVE_MS: u64 = 35_000;

/// A topic, or an empty string for the whole group, and a description.
type Finding = (String, String);

/// One report on any number of groups.
pub(crate) struct Diagnosis<'a> {
    service: &'a BrokerService,
}

impl<'a> Diagnosis<'a> {
    pub(crate) fn new(service: &'a BrokerService) -> Self {
        Self { service }
    }

    /// Returns `own` and this node's other states. Clients send no heartbeats to a broker group without their topics.
    fn views<'v>(&'v self, own: &'v StateView) -> impl Iterator<Item = &'v StateView> {
        let all = self.service.cluster.groups.serving().filter_map(|group| group.open().ok());
        std::iter::once(own).chain(all.map(|open| &open.view))
    }

    fn members(&self, own: &StateView, group: &SubscriptionGroup) -> Vec<Arc<Member>> {
        let of = |view: &StateView| Some(view.members(&*view.group(&group.namespace, &group.name)?));
        self.views(own).filter_map(of).find(|members| !members.is_empty()).unwrap_or_default()
    }

    /// Returns whether a group is running without a topic that it has subscribed to. Its messages are then no lag.
    ///
    /// The members are replicated, so a failover changes nothing. gRPC consumers are not, and a leader cannot tell one
    /// that has dropped a topic from one that is stuck in it.
    pub(crate) fn has_dropped(&self, view: &StateView, group: &SubscriptionGroup, topic: &Topic) -> bool {
        let may_read = |member: &Arc<Member>| {
            // A pull consumer need not subscribe.
            member.registration.subscriptions.is_empty()
                || member.registration.has_forbidden
                || member.subscription(&topic.name).is_some()
        };
        let subscription = |view: &StateView| {
            let group = view.group(&group.namespace, &group.name)?;
            view.subscription(&group, &*view.topic(&topic.namespace, &topic.name)?)
        };
        let members = self.members(view, group);
        !members.is_empty()
            && !members.iter().any(may_read)
            && self.views(view).find_map(subscription).is_some_and(|state| !state.ended)
            && !self.is_reading(group, topic)
            && !self.service.clients.has_grpc_consumers(&resource_key(&group.namespace, &group.name))
    }

    /// Returns whether a client reads the topic without announcing it, as a pull consumer or RocketMQ's proxy may.
    fn is_reading(&self, group: &SubscriptionGroup, topic: &Topic) -> bool {
        let names = Subscription {
            namespace: &topic.namespace,
            group_namespace: &group.namespace,
            group: &group.name,
            topic: &topic.name,
        };
        let mut open = self.service.cluster.groups.serving().filter_map(|group| group.open().ok());
        open.any(|open| open.consumer.is_in_use(names))
    }

    /// Describes a topic for which [`Self::has_dropped`] holds.
    pub(crate) fn dropped(topic: &Topic) -> ConsumerProblem {
        let description = format!(
            "No running consumer subscribes to {}, so its messages are not counted as lag. They are still protected \
             from disk cleaning; `mqadmin group unsubscribe` ends that.",
            topic.name
        );
        ConsumerProblem { kind: "dropped_topic".to_owned(), topic: topic.name.clone(), description }
    }

    /// Returns the problems of a group's consumers, as the leader of a broker group sees them.
    pub(crate) fn problems(&self, open: &OpenState, group: &SubscriptionGroup) -> Vec<ConsumerProblem> {
        let members = self.members(&open.view, group);
        let (broadcasting, clustering): (Vec<&Member>, Vec<&Member>) =
            members.iter().map(|member| &**member).partition(|member| member.registration.broadcasting);
        let mut readers = Readers::new();
        for member in &clustering {
            for subscription in &member.registration.subscriptions {
                if !subscription.topic.starts_with(RETRY_PREFIX) {
                    readers.entry(&subscription.topic).or_default().push((member, subscription));
                }
            }
        }
        // Members in POP mode can share a queue.
        let pops = readers.keys().any(|topic| open.view.pops(group, topic));
        let all = [
            ("mixed_models", Vec::from_iter(mixed_models(&broadcasting, &clustering))),
            ("different_topics", different_topics(&clustering, &readers)),
            ("different_filters", [different_filters(&readers), grpc_filters(open, group)].concat()),
            ("duplicate_client_id", Vec::from_iter(self.duplicate_ids(group, &members))),
            (IDLE_CONSUMERS, Vec::from_iter(self.idle_consumers(&clustering, &readers).filter(|_| !pops))),
            (WAITS_FOR_BROKER_GROUP, open.consumer.handover_waits(group)),
        ];
        let problems = all.into_iter().flat_map(|(kind, findings)| {
            let problem =
                move |(topic, description)| ConsumerProblem { kind: kind.to_owned(), topic, description };
            findings.into_iter().take(PER_KIND_MAX).map(problem)
        });
        problems.collect()
    }

    /// A client has one connection to each node of a broker group, so only connections to the same node are compared.
    fn duplicate_ids(&self, group: &SubscriptionGroup, members: &[Arc<Member>]) -> Option<Finding> {
        let since = self.service.clock.wall_ms().saturating_sub(ACTIVE_MS);
        let mut connections = BTreeMap::<_, Vec<_>>::new();
        for session in self.service.sessions.of_group(&group.name) {
            let (id, address, seen) =
                session.update(|info| (info.client_id.clone(), info.address.clone(), info.last_seen_ms));
            if seen >= since {
                connections.entry((id, session.broker_group.clone())).or_default().push(address);
            }
        }
        let is_shared = |((id, _), addresses): &(&(String, String), &Vec<String>)| {
            addresses.len() > 1
                && members.iter().any(|member| member.client_id == *id && !member.registration.broadcasting)
        };
        let ((id, _), addresses) = connections.iter().find(is_shared)?;
        let description = format!(
            "The processes at {} and {} share the client id {id:?}. Both read the same queues, and locks do not keep \
             them apart. Give each its own instance name.",
            addresses[0], addresses[1]
        );
        Some((String::new(), description))
    }

    fn idle_consumers(&self, members: &[&Member], readers: &Readers<'_>) -> Option<Finding> {
        if members.len() < 2 {
            return None;
        }
        let queues = |topic: &&str| {
            self.service.cluster.copies(&resource("", topic)).iter().map(|copy| copy.queues as usize).sum()
        };
        let (count, most): (usize, usize) = (members.len(), readers.keys().map(queues).max()?);
        let description = format!(
            "The group has {count} consumers, but none of its topics has more than {most} queues. The others are idle."
        );
        (1..count).contains(&most).then_some((String::new(), description))
    }
}

/// The clustering members that subscribe to each topic, without retry topics. No list is empty.
type Readers<'a> = BTreeMap<&'a str, Vec<(&'a Member, &'a ConsumerSubscription)>>;

fn mixed_models(broadcasting: &[&Member], clustering: &[&Member]) -> Option<Finding> {
    let description = format!(
        "Consumer {:?} broadcasts and {:?} does not. The group makes no progress in the queues that are assigned to \
         a broadcasting consumer. Use a separate group for each message model.",
        broadcasting.first()?.client_id,
        clustering.first()?.client_id
    );
    Some((String::new(), description))
}

/// Each client divides a topic's queues among all members, whatever those subscribe to.
fn different_topics(members: &[&Member], readers: &Readers<'_>) -> Vec<Finding> {
    let findings = readers.iter().filter_map(|(topic, readers)| {
        let other = members.iter().find(|member| member.subscription(topic).is_none())?;
        let description = format!(
            "Consumer {:?} subscribes to {} and {:?} does not. The queues are divided among all {} consumers, so \
             nobody reads the share of the {} without the subscription. Subscribe all to the same topics, or use \
             separate groups.",
            readers.first()?.0.client_id,
            quote(topic),
            other.client_id,
            members.len(),
            members.len() - readers.len()
        );
        Some(((*topic).to_owned(), description))
    });
    findings.take(PER_KIND_MAX).collect()
}

/// Returns a filter in a form that does not depend on the order of its tags. `None` matches every message.
fn terms(subscription: &ConsumerSubscription) -> Option<(bool, BTreeSet<&str>)> {
    let text = subscription.expression.trim();
    if subscription.sql {
        return Some((true, BTreeSet::from([text])));
    }
    let tags: BTreeSet<_> = text.split("||").map(str::trim).filter(|tag| !tag.is_empty()).collect();
    (!tags.is_empty() && !tags.contains("*")).then_some((false, tags))
}

fn different_filters(readers: &Readers<'_>) -> Vec<Finding> {
    let findings = readers.iter().filter_map(|(topic, readers)| {
        let first = readers.first()?;
        let expected = terms(first.1);
        let other = readers.iter().find(|other| terms(other.1) != expected)?;
        let both = [first, other].map(|(member, it)| (member.client_id.as_str(), it.expression.as_str()));
        Some(filter_conflict(topic, both))
    });
    findings.take(PER_KIND_MAX).collect()
}

fn grpc_filters(open: &OpenState, group: &SubscriptionGroup) -> Vec<Finding> {
    let conflicts = open.consumer.filter_conflicts_of(group);
    let findings = conflicts.iter().filter_map(|conflict| {
        let first = conflict.filters.first()?;
        let other = conflict.filters.iter().find(|other| other.1 != first.1)?;
        let both = [first, other].map(|(id, filter)| (id.as_str(), filter.as_str()));
        Some(filter_conflict(&conflict.topic.name, both))
    });
    findings.collect()
}

fn filter_conflict(topic: &str, [(id, filter), (other_id, other_filter)]: [(&str, &str); 2]) -> Finding {
    let description = format!(
        "Consumer {id:?} filters {} by {} and {other_id:?} by {}. A message that one of them skips is skipped for the \
         whole group. Give all the same filter, or use separate groups.",
        quote(topic),
        quote(filter),
        quote(other_filter)
    );
    (topic.to_owned(), description)
}
