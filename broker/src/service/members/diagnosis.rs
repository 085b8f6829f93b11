//! Checks the consumers of a group: which topics they have dropped or cannot reach, and which well-known mistakes they make.
//!
//! The log, the metrics, the admin tools and the console all report these results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mq_protocol::cluster::{ConsumerProblem, ConsumerSubscription};
use mq_protocol::names::{RETRY_PREFIX, quote, resource_key};
use mq_protocol::placement::writable_queues;
use mq_protocol::plan::is_derived;
use mq_store::QueueId;

use super::assignment::range_of;
use crate::group::consume::Subscription;
use crate::group::{BrokerGroup, OpenState};
use crate::model::{Route, resource};
use crate::service::BrokerService;
use crate::state::{Member, READ, StateView, SubscriptionGroup, Topic, WRITE};

/// The one kind of problem that delays no message.
pub(super) const IDLE_CONSUMERS: &str = "idle_consumers";
/// The one kind of problem that is no mistake of the consumers.
pub(super) const WAITS_FOR_BROKER_GROUP: &str = "waits_for_broker_group";
/// Maximum number of problems of one kind in a group.
const PER_KIND_MAX: usize = 8;
/// Maximum number of clients that a description names.
const NAMED_MAX: usize = 8;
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

    /// Returns whether a running group is not going to advance its offsets in a topic, because its members have stopped
    /// subscribing to it or all broadcast. The messages are then no lag.
    ///
    /// The members are replicated, so a failover changes nothing. gRPC consumers are not, and a leader cannot tell one
    /// that has dropped a topic from one that is stuck in it.
    pub(crate) fn has_dropped(&self, view: &StateView, group: &SubscriptionGroup, topic: &Topic) -> bool {
        let members = self.members(view, group);
        !members.is_empty()
            && !members.iter().any(|member| member.registration.has_forbidden && !broadcasts(member))
            && !members.iter().any(|member| may_commit(member, topic))
            && (members.iter().all(|member| broadcasts(member)) || self.is_subscribed(view, group, topic))
            && !self.is_reading(group, topic)
            && !self.service.clients.has_grpc_consumers(&resource_key(&group.namespace, &group.name))
    }

    fn is_subscribed(&self, view: &StateView, group: &SubscriptionGroup, topic: &Topic) -> bool {
        let subscription = |view: &StateView| {
            let group = view.group(&group.namespace, &group.name)?;
            view.subscription(&group, &*view.topic(&topic.namespace, &topic.name)?)
        };
        self.views(view).find_map(subscription).is_some_and(|state| !state.ended)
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

    /// Describes a topic for which [`Self::has_dropped`] holds, unless no subscription protects its messages.
    pub(crate) fn dropped(
        &self,
        view: &StateView,
        group: &SubscriptionGroup,
        topic: &Topic,
    ) -> Option<ConsumerProblem> {
        self.is_subscribed(view, group, topic).then_some(())?;
        let cause = match self.members(view, group).iter().all(|member| broadcasts(member)) {
            true => "All running consumers broadcast and keep no offsets in",
            false => "No running consumer subscribes to",
        };
        let description = format!(
            "{cause} {}, so its messages are not counted as lag. They are still protected from disk cleaning; \
             `mqadmin group unsubscribe` ends that.",
            topic.name
        );
        Some(ConsumerProblem { kind: "dropped_topic".to_owned(), topic: topic.name.clone(), description })
    }

    /// Returns why a group's lag in a broker group's copy of a topic is not going to fall, if that is known. It is no problem
    /// that a group has stopped.
    pub(crate) fn unreachable(
        &self,
        (broker, view): (&BrokerGroup, &StateView),
        group: &SubscriptionGroup,
        topic: &Topic,
    ) -> Option<ConsumerProblem> {
        let cause = if topic.permission & broker.permission() & READ == 0 {
            format!("the topic or broker group {} lacks the read permission. Restore it", broker.name)
        } else if !group.consume_enabled {
            format!("consumption is disabled for the group in broker group {}. Enable it", broker.name)
        } else if self.service.config.ignore_namespaces && !topic.namespace.is_empty() {
            "it is in a namespace, and `ignore_namespaces` is set. Consume it without that setting".to_owned()
        } else {
            self.missing_reader(view, group, topic)?.to_owned()
        };
        let description = format!("No consumer can reach the lag in {}: {cause}.", topic.name);
        Some(ConsumerProblem { kind: "unreachable_lag".to_owned(), topic: topic.name.clone(), description })
    }

    /// Returns why none of a group's running consumers reads a topic, with the remedy.
    fn missing_reader(
        &self,
        view: &StateView,
        group: &SubscriptionGroup,
        topic: &Topic,
    ) -> Option<&'static str> {
        let (members, clients) = (self.members(view, group), &self.service.clients);
        let key = resource_key(&group.namespace, &group.name);
        if members.iter().any(|member| may_commit(member, topic))
            || clients.has_grpc_consumer_of(&key, &resource_key(&topic.namespace, &topic.name))
            || self.is_reading(group, topic)
        {
            None
        } else if members.iter().any(|member| member.registration.has_forbidden) {
            Some("none subscribes to it, and access rules forbid one of their subscriptions. Check the rules")
        } else if !clients.has_grpc_consumers(&key) {
            None
        } else if topic.name.starts_with(RETRY_PREFIX) {
            Some("gRPC consumers do not read the retries that remoting consumers have left. Run one of those")
        } else {
            Some("none that the leader knows subscribes to it. Start one, or run `mqadmin group unsubscribe`")
        }
    }

    /// Returns the problems of a group's consumers, as the leader of a broker group sees them.
    pub(crate) fn problems(&self, open: &OpenState, group: &SubscriptionGroup) -> Vec<ConsumerProblem> {
        let members = self.members(&open.view, group);
        let (broadcasting, clustering): (Vec<&Member>, Vec<&Member>) =
            members.iter().map(|member| &**member).partition(|member| broadcasts(member));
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
            ("different_namespaces", self.different_namespaces(&open.view, group, &readers)),
            (IDLE_CONSUMERS, if pops { Vec::new() } else { self.idle_consumers(&clustering, &readers) }),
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

    /// Finds the topics of a group that have never had a message, while a topic that RocketMQ would take for the same has.
    fn different_namespaces(
        &self,
        view: &StateView,
        group: &SubscriptionGroup,
        readers: &Readers<'_>,
    ) -> Vec<Finding> {
        if self.service.config.ignore_namespaces {
            return Vec::new();
        }
        let subscriptions = view.subscriptions_of(group);
        let subscribed = subscriptions.iter().filter(|(.., state)| !state.ended);
        let mut topics =
            BTreeSet::from_iter(subscribed.map(|(_, topic, _)| (&*topic.namespace, &*topic.name)));
        topics.extend(readers.keys().map(|name| ("", *name)));
        let unused = topics.into_iter().filter(|(namespace, name)| {
            let is_used = |view: &StateView| {
                view.topic(namespace, name).is_some_and(|topic| has_had_messages(view, &topic))
            };
            let cluster = &self.service.cluster;
            let is_remote = |copy: &Route| cluster.groups.serving_named(&copy.broker_group).is_none();
            !is_derived(name)
                && !self.views(view).any(is_used)
                && !cluster.copies(&resource(namespace, name)).iter().any(is_remote)
        });
        let findings = unused.filter_map(|(namespace, name)| {
            let description = self.other_namespace(view, namespace, name)?;
            Some((name.to_owned(), description))
        });
        findings.take(PER_KIND_MAX).collect()
    }

    /// Describes where the messages for a topic may have gone. It names no other namespace, which may be another tenant's.
    fn other_namespace(&self, view: &StateView, namespace: &str, name: &str) -> Option<String> {
        const REMEDY: &str = "If they are meant for this group, set `ignore_namespaces` on the brokers, or remove the \
                              namespace from the clients.";
        if namespace.is_empty() {
            let is_used = |view: &StateView| {
                view.namespaced_topics(name).iter().any(|topic| has_had_messages(view, topic))
            };
            return self.views(view).any(is_used).then(|| {
                format!("{name} has never had a message, but a topic of that name in a gRPC namespace has. {REMEDY}")
            });
        }
        // The routes do not tell whether a copy on other nodes has messages.
        let may_be_used = |plain: &str| {
            self.views(view)
                .any(|view| view.topic("", plain).is_some_and(|topic| has_had_messages(view, &topic)))
                || !self.service.cluster.routes.cached(&resource("", plain)).is_empty()
        };
        let prefixed = resource_key(namespace, name);
        let cause = format!(
            "{name} in the namespace {namespace} has never had a message. Remoting producers send to"
        );
        if may_be_used(name) {
            Some(format!("{cause} the topic {name} outside it, whatever their `namespaceV2`. {REMEDY}"))
        } else {
            may_be_used(&prefixed).then(|| {
                format!("{cause} the topic {prefixed} outside it. To get those, subscribe to that name without a namespace.")
            })
        }
    }

    fn idle_consumers(&self, members: &[&Member], readers: &Readers<'_>) -> Vec<Finding> {
        if members.len() < 2 {
            return Vec::new();
        }
        let (mut findings, mut most, count) = (Vec::new(), 0, members.len());
        for topic in readers.keys() {
            let mut copies = self.service.cluster.copies(&resource("", topic));
            copies.retain(|copy| copy.permission & READ != 0);
            most = most.max(copies.iter().map(|copy| copy.queues as usize).sum());
            findings.extend(closed_shares(topic, &copies, members));
        }
        if (1..count).contains(&most) {
            let description = format!(
                "The group has {count} consumers, but none of its topics has more than {most} queues. The others are idle."
            );
            findings.insert(0, (String::new(), description));
        }
        findings
    }
}

fn broadcasts(member: &Member) -> bool {
    member.registration.broadcasting
}

/// Returns whether a member may advance its group's offsets in a topic. A pull consumer need not subscribe.
fn may_commit(member: &Member, topic: &Topic) -> bool {
    !broadcasts(member)
        && (member.registration.subscriptions.is_empty() || member.subscription(&topic.name).is_some())
}

fn has_had_messages(view: &StateView, topic: &Topic) -> bool {
    (0..topic.queues).any(|queue| view.queue_range(QueueId::new(topic.id, topic.incarnation, queue)).1 > 0)
}

/// Names the members whose share of a topic has no write queue, while others have one. Both lists are sorted.
fn closed_shares(topic: &str, copies: &[Route], members: &[&Member]) -> Option<Finding> {
    let write_queues = |copy: &Route| match copy.permission & WRITE {
        0 => 0,
        _ => writable_queues(copy.write_queues, copy.queues),
    };
    if copies.iter().all(|copy| write_queues(copy) == copy.queues) {
        return None;
    }
    let open = copies.iter().flat_map(|copy| (0..copy.queues).map(move |queue| queue < write_queues(copy)));
    let open = Vec::from_iter(open);
    let is_idle = |number: usize| {
        let share = &open[range_of(number, members.len(), open.len())];
        !share.is_empty() && !share.contains(&true)
    };
    let idle = members.iter().enumerate().filter(|(number, _)| is_idle(*number));
    let idle = Vec::from_iter(idle.map(|(_, member)| format!("{:?}", member.client_id)));
    if idle.is_empty() || !open.contains(&true) {
        return None;
    }
    let description = format!(
        "With the default allocation strategy, {} of the {} consumers get only queues of {} that take no new messages: \
         {}. Such queues leave the routes when their messages expire, and those of a drained broker group when it is \
         retired.",
        idle.len(),
        members.len(),
        quote(topic),
        idle[..idle.len().min(NAMED_MAX)].join(", ")
    );
    Some((topic.to_owned(), description))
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
