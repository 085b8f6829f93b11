//! The requirement of every RPC. One that is not listed needs a Super user.

use std::collections::HashMap;
use std::sync::LazyLock;

use mq_protocol::cluster::{self as c, list_clients_request::Of};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_protocol::v2::settings::PubSub;
use mq_protocol::{shape, v2};
use prost::Message as _;

use super::Inspect;
use crate::audit::fields;
use crate::{Actions as A, Class, Requirement as R};

pub(super) struct Rule {
    /// The method, for the audit log.
    pub name: &'static str,
    pub class: Class,
    pub needs: Needs,
}

pub(super) enum Needs {
    Fixed(R),
    /// The request is decoded, if the caller meets the first requirement.
    Inspected(fn() -> R, Inspect),
}

pub(super) fn of(path: &str) -> &'static Rule {
    static UNKNOWN: Rule = Rule { name: "unknown RPC", class: Class::Plain, needs: Needs::Fixed(R::SUPER) };
    static RULES: LazyLock<HashMap<&str, Rule>> =
        LazyLock::new(|| shape::paths().filter_map(|path| Some((path, listed(path)?))).collect());
    RULES.get(path).unwrap_or(&UNKNOWN)
}

fn listed(path: &'static str) -> Option<Rule> {
    let (service, name) = path.rsplit_once('.')?.1.split_once('/')?;
    let (class, needs) = match service {
        "MessagingService" => messaging(name)?,
        "BrokerAdmin" | "PlacementAdmin" | "QueueSharing" => resources(name).or_else(|| broker(name))?,
        "MessageAdmin" => messages(name)?,
        "SubscriptionAdmin" => subscriptions(name)?,
        "MemberAdmin" => members(name)?,
        "ClockAdmin" => broker(name)?,
        "ClientAdmin" if name == "ListAllClients" => fixed(R::cluster(A::GET)),
        "SettingsAdmin" => change_settings(),
        "Registry" | "RegistryAdmin" | "Kv" | "AclAdmin" => name_server(name)?,
        // A backup contains every message and every secret.
        "Backup" => (Class::Waiting, Needs::Fixed(R::SUPER)),
        "Forwarding" | "Multiplexing" | "HandoverAdmin" | "AclSync" | "RaftControl" | "RaftAppend"
        | "RaftBulk" => fixed(R::NODE),
        _ => return None,
    };
    Some(Rule { name, class, needs })
}

fn fixed(requirement: R) -> (Class, Needs) {
    (Class::Plain, Needs::Fixed(requirement))
}

/// Derives the requirement from the decoded request and, if named, its [`Namespace`].
macro_rules! inspect {
    ($class:ident, $type:ty, |$request:pat_param $(, $namespace:ident)?| $requirement:expr) => {
        (Class::$class, Needs::Inspected(|| R::USER, |message, _namespace| {
            let decoded = <$type>::decode(message)?;
            let details = if Class::$class == Class::Change { fields(&decoded) } else { String::new() };
            let $request = decoded;
            $(let $namespace = _namespace;)?
            Ok(($requirement, details))
        }))
    };
}

/// How the handler finds the namespaces in a request of a producer or consumer.
#[derive(Clone, Copy)]
pub(super) enum Namespace<'a> {
    /// The header applies to the topics and groups that have no namespace of their own.
    Header(&'a str),
    Ignored,
}

impl<'a> Namespace<'a> {
    fn or(self, own: &'a str) -> &'a str {
        match self {
            Self::Header(header) if own.is_empty() => header,
            Self::Header(_) => own,
            Self::Ignored => "",
        }
    }

    fn topic(self, requirement: R, topic: Option<&v2::Resource>, actions: A) -> R {
        let (own, name) = topic.map_or(("", ""), |topic| (&topic.resource_namespace, &topic.name));
        requirement.topic(self.or(own), name, actions)
    }

    fn group(self, group: Option<&v2::Resource>, actions: A) -> R {
        let (own, name) = group.map_or(("", ""), |group| (&group.resource_namespace, &group.name));
        R::USER.group(self.or(own), name, actions)
    }

    /// Producers name no group.
    fn optional_group(self, group: Option<v2::Resource>) -> R {
        group.filter(|group| !group.name.is_empty()).map_or(R::USER, |group| self.group(Some(&group), A::SUB))
    }

    fn consume(self, group: Option<v2::Resource>, topic: Option<v2::Resource>, actions: A) -> R {
        self.topic(self.group(group.as_ref(), actions), topic.as_ref(), actions)
    }

    fn publish<'t>(self, topics: impl IntoIterator<Item = Option<&'t v2::Resource>>) -> R {
        topics.into_iter().fold(R::USER, |all, topic| self.topic(all, topic, A::PUB))
    }
}

/// A `SendMessageRequest` without the fields that are expensive to decode twice.
#[derive(prost::Message)]
struct SentTopics {
    #[prost(message, repeated, tag = "1")]
    messages: Vec<SentTopic>,
}

#[derive(prost::Message)]
struct SentTopic {
    #[prost(message, tag = "1")]
    topic: Option<v2::Resource>,
}

/// Likewise for an `AckMessageRequest`.
#[derive(prost::Message)]
struct AckedSubscription {
    #[prost(message, tag = "1")]
    group: Option<v2::Resource>,
    #[prost(message, tag = "2")]
    topic: Option<v2::Resource>,
}

fn topic_of(queue: Option<v2::MessageQueue>) -> Option<v2::Resource> {
    queue?.topic
}

fn messaging(method: &str) -> Option<(Class, Needs)> {
    macro_rules! consume {
        ($class:ident, $type:ty, $actions:expr, topic) => {
            inspect!($class, $type, |r, ns| ns.consume(r.group, r.topic, $actions))
        };
        ($class:ident, $type:ty, $actions:expr, message_queue) => {
            inspect!($class, $type, |r, ns| ns.consume(r.group, topic_of(r.message_queue), $actions))
        };
    }
    Some(match method {
        "QueryRoute" => inspect!(Plain, v2::QueryRouteRequest, |r, ns| {
            // Without a topic, the Rust client only checks where an address leads.
            r.topic.map_or(R::USER, |topic| ns.topic(R::USER, Some(&topic), A::ROUTE))
        }),
        "SendMessage" => {
            inspect!(Plain, SentTopics, |r, ns| ns.publish(r.messages.iter().map(|m| m.topic.as_ref())))
        }
        "RecallMessage" => inspect!(Plain, v2::RecallMessageRequest, |r, ns| ns.publish([r.topic.as_ref()])),
        "EndTransaction" => {
            inspect!(Plain, v2::EndTransactionRequest, |r, ns| ns.publish([r.topic.as_ref()]))
        }
        "Heartbeat" => inspect!(Plain, v2::HeartbeatRequest, |r, ns| ns.optional_group(r.group)),
        "NotifyClientTermination" => {
            inspect!(Plain, v2::NotifyClientTerminationRequest, |r, ns| ns.optional_group(r.group))
        }
        "ReceiveMessage" => consume!(Waiting, v2::ReceiveMessageRequest, A::SUB, message_queue),
        "PullMessage" => consume!(Waiting, v2::PullMessageRequest, A::SUB, message_queue),
        "QueryAssignment" => consume!(Plain, v2::QueryAssignmentRequest, A::SUB, topic),
        "AckMessage" => consume!(Plain, AckedSubscription, A::SUB, topic),
        "ChangeInvisibleDuration" => consume!(Plain, v2::ChangeInvisibleDurationRequest, A::SUB, topic),
        "ForwardMessageToDeadLetterQueue" => {
            consume!(Plain, v2::ForwardMessageToDeadLetterQueueRequest, A::SUB, topic)
        }
        "SyncLiteSubscription" => consume!(Plain, v2::SyncLiteSubscriptionRequest, A::SUB, topic),
        "UpdateOffset" => consume!(Plain, v2::UpdateOffsetRequest, A::SUB | A::UPDATE, message_queue),
        "GetOffset" => consume!(Plain, v2::GetOffsetRequest, A::DESCRIBE, message_queue),
        // Producers probe a broker group with it.
        "QueryOffset" => inspect!(Plain, v2::QueryOffsetRequest, |r, ns| {
            ns.topic(R::USER, topic_of(r.message_queue).as_ref(), A::ROUTE)
        }),
        // The session checks the client's `settings` as they arrive.
        "Telemetry" => fixed(R::USER),
        _ => return None,
    })
}

/// Returns the requirement of the settings on a telemetry stream, which already have the namespaces that apply.
pub fn settings(settings: &v2::Settings) -> R {
    let namespace = Namespace::Header("");
    match &settings.pub_sub {
        Some(PubSub::Publishing(publishing)) => namespace.publish(publishing.topics.iter().map(Some)),
        Some(PubSub::Subscription(v2::Subscription { group, subscriptions, .. })) => {
            let group = namespace.group(group.as_ref(), A::SUB);
            subscriptions.iter().fold(group, |all, entry| namespace.topic(all, entry.topic.as_ref(), A::SUB))
        }
        None => R::USER,
    }
}

/// A broker's RPCs about topics and consumer groups.
fn resources(method: &str) -> Option<(Class, Needs)> {
    fn put(topic: &c::PutTopicRequest) -> R {
        R::USER.topic(&topic.namespace, &topic.name, A::CREATE)
    }
    Some(match method {
        "PutTopic" => inspect!(Change, c::PutTopicRequest, |r| put(&r)),
        "PlaceTopic" => inspect!(Change, c::PlaceTopicRequest, |r| put(&r.topic.unwrap_or_default())),
        "DeleteTopic" => {
            inspect!(Change, c::DeleteTopicRequest, |r| R::USER.topic(&r.namespace, &r.name, A::DELETE))
        }
        "ListTopics" => fixed(R::USER.topic("", "", A::LIST)),
        "PutSubscriptionGroup" => inspect!(Change, c::PutSubscriptionGroupRequest, |r| R::USER.group(
            &r.namespace,
            &r.name,
            A::CREATE
        )),
        "DeleteSubscriptionGroup" => inspect!(Change, c::DeleteSubscriptionGroupRequest, |r| R::USER.group(
            &r.namespace,
            &r.name,
            A::DELETE
        )),
        "ListSubscriptionGroups" => {
            inspect!(Plain, c::ListSubscriptionGroupsRequest, |r| match r.name.as_str() {
                "" => R::USER.group("", "", A::LIST),
                name => R::USER.group(&r.namespace, name, A::DESCRIBE | A::LIST),
            })
        }
        "ResetOffset" => inspect!(Change, c::ResetOffsetRequest, |r| {
            let group = R::USER.group(&r.namespace, &r.subscription_group, A::UPDATE);
            group.topic(&r.namespace, &r.topic, A::UPDATE)
        }),
        "ReadQueue" => {
            inspect!(Plain, c::ReadQueueRequest, |r| R::USER.topic(&r.namespace, &r.topic, A::READ))
        }
        "QueueOffsets" => {
            inspect!(Plain, c::QueueOffsetsRequest, |r| R::USER.topic(&r.namespace, &r.topic, A::DESCRIBE))
        }
        "FindMessages" => inspect!(Plain, c::FindMessagesRequest, |r| match r.topic.as_str() {
            // The service checks the topic of the message at the offset.
            "" => R::USER,
            topic => R::USER.topic(&r.namespace, topic, A::READ),
        }),
        "ListClients" => inspect!(Plain, c::ListClientsRequest, |r| match r.of {
            Some(Of::SubscriptionGroup(group)) => R::USER.group(&r.namespace, &group, A::GET),
            Some(Of::Topic(topic)) => R::USER.topic(&r.namespace, &topic, A::GET),
            None => R::cluster(A::GET),
        }),
        "SyncQueues" => inspect!(Plain, c::SyncQueuesRequest, |r, ns| {
            let namespace = ns.or(&r.namespace);
            R::USER.group(namespace, &r.consumer_group, A::SUB).topic(namespace, &r.topic, A::SUB)
        }),
        _ => return None,
    })
}

/// A broker's RPCs about the messages of a topic or consumer group.
fn messages(method: &str) -> Option<(Class, Needs)> {
    fn dead_letters(requirement: R, namespace: &str, group: &str) -> R {
        requirement.topic(namespace, &format!("{DEAD_LETTER_PREFIX}{group}"), A::READ)
    }
    Some(match method {
        "GetConsumerProgress" => inspect!(Plain, c::GetConsumerProgressRequest, |r| {
            match (r.consumer_group.as_str(), r.topic.as_str()) {
                ("", _) => R::cluster(A::GET),
                (group, "") => R::USER.group(&r.namespace, group, A::GET),
                (group, topic) => {
                    R::USER.group(&r.namespace, group, A::GET).topic(&r.namespace, topic, A::GET)
                }
            }
        }),
        "ReadTopic" => {
            inspect!(Plain, c::ReadTopicRequest, |r| R::USER.topic(&r.namespace, &r.topic, A::READ))
        }
        "ListDeadLetters" => {
            inspect!(Plain, c::ListDeadLettersRequest, |r| dead_letters(
                R::USER,
                &r.namespace,
                &r.consumer_group
            ))
        }
        "RedriveDeadLetters" => inspect!(Change, c::RedriveDeadLettersRequest, |r| {
            dead_letters(
                R::USER.group(&r.namespace, &r.consumer_group, A::UPDATE),
                &r.namespace,
                &r.consumer_group,
            )
        }),
        "ExplainMessage" => inspect!(Plain, c::ExplainMessageRequest, |r| {
            R::USER.group(&r.namespace, &r.consumer_group, A::DESCRIBE).topic(&r.namespace, &r.topic, A::READ)
        }),
        _ => return None,
    })
}

fn subscriptions(method: &str) -> Option<(Class, Needs)> {
    Some(match method {
        "EndSubscription" => inspect!(Change, c::EndSubscriptionRequest, |r| {
            R::USER.group(&r.namespace, &r.consumer_group, A::UPDATE).topic(&r.namespace, &r.topic, A::UPDATE)
        }),
        "ExchangeSubscriptions" => fixed(R::NODE),
        _ => return None,
    })
}

/// A change with a fixed requirement, which is decoded only for the audit log.
macro_rules! change {
    ($type:ty, $requirement:expr) => {
        (
            Class::Change,
            Needs::Inspected(
                || $requirement,
                |message, _| Ok(($requirement, fields(&<$type>::decode(message)?))),
            ),
        )
    };
}

macro_rules! cluster_change {
    ($type:ty) => {
        change!($type, R::cluster(A::UPDATE))
    };
}

fn broker(method: &str) -> Option<(Class, Needs)> {
    Some(match method {
        // The Rust client finds leaders with it.
        "GetStatus" => fixed(R::USER),
        "GetConfig" | "GetBacklog" | "ListGivenUp" | "MarkDigest" | "ReadDigest" => fixed(R::cluster(A::GET)),
        "DeleteExpiredCommitLog" => cluster_change!(c::DeleteExpiredCommitLogRequest),
        "TransferLeadership" => cluster_change!(c::TransferLeadershipRequest),
        "CorrectTime" => cluster_change!(c::CorrectTimeRequest),
        "CheckTransaction" | "ConfirmDeliveries" => fixed(R::NODE),
        _ => return None,
    })
}

/// Retention deletes messages of every topic.
fn change_settings() -> (Class, Needs) {
    change!(c::UpdateSettingsRequest, R::SUPER)
}

fn members(method: &str) -> Option<(Class, Needs)> {
    Some(match method {
        "ListMembers" => fixed(R::cluster(A::GET)),
        "AddMember" => cluster_change!(c::AddMemberRequest),
        "UpdateMemberAddress" => cluster_change!(c::UpdateMemberAddressRequest),
        "RaiseFeatureLevel" => cluster_change!(c::RaiseFeatureLevelRequest),
        "PromoteMember" | "DemoteMember" | "RemoveMember" | "TransferLeader" | "AcceptDataLoss" => {
            cluster_change!(c::MemberRequest)
        }
        _ => return None,
    })
}

/// A `PutKvRequest` without its value, which does not belong in the audit log.
#[derive(prost::Message)]
struct PutKey {
    #[prost(string, tag = "1")]
    namespace: String,
    #[prost(string, tag = "2")]
    key: String,
}

fn name_server(method: &str) -> Option<(Class, Needs)> {
    Some(match method {
        "Report" => fixed(R::NODE),
        "GetCluster" => fixed(R::USER),
        "GetTopicRoute" => {
            inspect!(Plain, c::GetTopicRouteRequest, |r| R::USER.topic(&r.namespace, &r.name, A::ROUTE))
        }
        "ListTopicRoutes" => fixed(R::USER.topic("", "", A::LIST)),
        "GetNameStatus" | "MarkNameDigest" | "ReadNameDigest" | "GetKv" | "ListKv" => {
            fixed(R::cluster(A::GET))
        }
        "WatchKv" => (Class::Waiting, Needs::Fixed(R::cluster(A::GET))),
        "PutKv" => cluster_change!(PutKey),
        "DeleteKv" => cluster_change!(c::DeleteKvRequest),
        "ForgetBrokerGroup" => cluster_change!(c::ForgetBrokerGroupRequest),
        // Whoever can change a user can make it a Super user.
        "ChangeAcl" => change!(c::ChangeAclRequest, R::SUPER),
        "ListUsers" => fixed(R::SUPER),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rpc_has_a_rule() {
        assert_eq!(Vec::from_iter(shape::paths().filter(|path| listed(path).is_none())), [""; 0]);
        assert!(
            matches!(&of("/raftmq.cluster.v1.Kv/Other").needs, Needs::Fixed(needs) if *needs == R::SUPER)
        );
    }

    #[test]
    fn change_with_a_fixed_requirement_is_decoded_only_for_those_who_meet_it() {
        for (method, expected) in [("AclAdmin/ChangeAcl", R::SUPER), ("Kv/PutKv", R::cluster(A::UPDATE))] {
            let needs = &of(&format!("/raftmq.cluster.v1.{method}")).needs;
            assert!(matches!(needs, Needs::Inspected(least, _) if least() == expected), "{method}");
        }
    }

    #[test]
    fn partial_requests_read_the_same_fields_as_whole_ones() {
        let resource = |namespace: &str, name: &str| {
            Some(v2::Resource { resource_namespace: namespace.into(), name: name.into() })
        };
        let inspect = |method: &str, request: Vec<u8>| {
            let path = format!("/apache.rocketmq.v2.MessagingService/{method}");
            let Needs::Inspected(_, inspect) = of(&path).needs else { panic!("{method} is not inspected") };
            inspect(request.into(), Namespace::Header("header")).expect("well-formed").0
        };
        let messages = [resource("", "a"), resource("", "a"), resource("own", "b")];
        let messages =
            messages.map(|topic| v2::Message { topic, body: "x".into(), ..Default::default() }).into();
        assert_eq!(
            inspect("SendMessage", v2::SendMessageRequest { messages }.encode_to_vec()),
            R::USER.topic("header", "a", A::PUB).topic("own", "b", A::PUB)
        );
        let ack = v2::AckMessageRequest {
            group: resource("", "g"),
            topic: resource("", "t"),
            entries: vec![Default::default()],
        };
        assert_eq!(
            inspect("AckMessage", ack.encode_to_vec()),
            R::USER.group("header", "g", A::SUB).topic("header", "t", A::SUB)
        );
    }
}
