//! The requirement of every request code. It is derived from the same fields that the handlers read.

use mq_remoting::Frame;
use mq_remoting::batch_ack::BatchAck;
use mq_remoting::request::*;
use mq_remoting::routes::{AUTO_CREATE_TOPIC, GATEWAYS, MEMBER_PORTS, STABLE_ADDRESSES};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::{Actions as A, Class, Requirement as R};

/// The key-value namespaces that direct clients or brokers to an address, or limit users. No script for RocketMQ writes them.
const OWN_NAMESPACES: [&str; 5] =
    [STABLE_ADDRESSES, MEMBER_PORTS, GATEWAYS, mq_protocol::quota::NAMESPACE, mq_remoting::migration::STATE];

pub(super) fn class(code: i32) -> Class {
    match code {
        PULL_MESSAGE | LITE_PULL_MESSAGE | POP_MESSAGE | NOTIFICATION => Class::Waiting,
        UPDATE_AND_CREATE_TOPIC
        | UPDATE_AND_CREATE_TOPIC_LIST
        | DELETE_TOPIC_IN_BROKER
        | UPDATE_AND_CREATE_SUBSCRIPTIONGROUP
        | UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST
        | DELETE_SUBSCRIPTIONGROUP
        | INVOKE_BROKER_TO_RESET_OFFSET
        | SET_MESSAGE_REQUEST_MODE
        | CLONE_GROUP_OFFSET
        | CONSUME_MESSAGE_DIRECTLY
        | DELETE_EXPIRED_COMMITLOG
        | UPDATE_BROKER_CONFIG
        | UPDATE_NAMESRV_CONFIG
        | PUT_KV_CONFIG
        | DELETE_KV_CONFIG
        | WIPE_WRITE_PERM_OF_BROKER
        | ADD_WRITE_PERM_OF_BROKER
        | AUTH_CREATE_USER..=AUTH_DELETE_USER
        | AUTH_CREATE_ACL..=AUTH_DELETE_ACL => Class::Change,
        _ => Class::Plain,
    }
}

/// Returns `None` for an unknown code or a malformed body.
pub(super) fn requirement(request: &Frame) -> Option<R> {
    let request = Request(request);
    request.of_clients().or_else(|| request.of_administrators()).or_else(|| of_cluster(request.0.code))
}

/// Returns the requirement for a caller who is no user. It decides whether `allow_anonymous` admits the request.
pub(super) fn without_user(request: &Frame) -> R {
    let code = request.code;
    if matches!(code, PUT_KV_CONFIG | DELETE_KV_CONFIG)
        && OWN_NAMESPACES.contains(&Request(request).field("namespace").trim())
    {
        return R::cluster(A::UPDATE);
    }
    // RocketMQ's setup scripts change settings, and none of those that can change at run time concerns security.
    let changes_settings = matches!(code, UPDATE_BROKER_CONFIG | UPDATE_NAMESRV_CONFIG);
    of_cluster(code).filter(|needed| *needed == R::SUPER && !changes_settings).unwrap_or(R::USER)
}

#[derive(Clone, Copy)]
struct Request<'a>(&'a Frame);

impl<'a> Request<'a> {
    fn field(self, name: &str) -> &'a str {
        self.0.optional_text(name).unwrap_or_default()
    }

    fn topic(self, actions: A) -> R {
        R::USER.topic("", self.field("topic"), actions)
    }

    fn group(self, field: &str, actions: A) -> R {
        R::USER.group("", self.field(field), actions)
    }

    fn both(self, group_field: &str, actions: A) -> R {
        self.group(group_field, actions).topic("", self.field("topic"), actions)
    }

    /// Adds the topics in a field that may be missing.
    fn and_topics(self, requirement: R, field: &str, actions: A) -> R {
        let names = self.field(field).split(';').filter(|name| !name.is_empty());
        names.fold(requirement, |all, name| all.topic("", name, actions))
    }

    fn body<T: DeserializeOwned>(self) -> Option<T> {
        self.0.bounded_json().ok()
    }

    fn of_clients(self) -> Option<R> {
        Some(match self.0.code {
            GET_BROKER_CLUSTER_INFO => R::USER,
            GET_ROUTEINFO_BY_TOPIC if self.field("topic") == AUTO_CREATE_TOPIC => R::USER,
            GET_ROUTEINFO_BY_TOPIC => self.topic(A::ROUTE),
            SEND_MESSAGE | SEND_REPLY_MESSAGE | RECALL_MESSAGE => self.topic(A::PUB),
            SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE | SEND_REPLY_MESSAGE_V2 => {
                R::USER.topic("", self.field("b"), A::PUB)
            }
            // These three name a message by its offset. The leader checks its topic.
            END_TRANSACTION => self.and_topics(R::USER, "topic", A::PUB),
            VIEW_MESSAGE_BY_ID => R::USER,
            CONSUMER_SEND_MSG_BACK => self.group("group", A::SUB),
            PULL_MESSAGE
            | LITE_PULL_MESSAGE
            | POP_MESSAGE
            | NOTIFICATION
            | ACK_MESSAGE
            | CHANGE_MESSAGE_INVISIBLETIME => self.both("consumerGroup", A::SUB),
            BATCH_ACK_MESSAGE => self.body::<BatchAck>()?.acks.iter().fold(R::USER, |all, acks| {
                all.group("", &acks.consumer_group, A::SUB).topic("", &acks.topic, A::SUB)
            }),
            QUERY_CONSUMER_OFFSET => self.both("consumerGroup", A::DESCRIBE),
            UPDATE_CONSUMER_OFFSET => self.both("consumerGroup", A::SUB | A::UPDATE),
            QUERY_MESSAGE => self.topic(A::READ),
            SEARCH_OFFSET_BY_TIMESTAMP..=GET_EARLIEST_MSG_STORETIME => self.topic(A::DESCRIBE),
            GET_CONSUMER_LIST_BY_GROUP => self.group("consumerGroup", A::DESCRIBE),
            UNREGISTER_CLIENT if self.field("consumerGroup").is_empty() => R::USER,
            UNREGISTER_CLIENT => self.group("consumerGroup", A::SUB),
            // It only parses a filter.
            CHECK_CLIENT_CONFIG => R::USER,
            HEART_BEAT => {
                let consumers = self.body::<Heartbeat>()?.consumer_data_set.into_iter().flatten();
                consumers.fold(R::USER, |all, one| subscribe(all, one.group_name, one.subscription_data_set))
            }
            LOCK_BATCH_MQ | UNLOCK_BATCH_MQ => {
                let Locks { consumer_group, mq_set } = self.body()?;
                subscribe(R::USER, consumer_group, mq_set)
            }
            QUERY_ASSIGNMENT | SET_MESSAGE_REQUEST_MODE => {
                let Assignment { consumer_group, topic } = self.body()?;
                subscribe(R::USER, consumer_group, Some(vec![Topic { topic }]))
            }
            _ => return None,
        })
    }

    fn of_administrators(self) -> Option<R> {
        let create_group = |all: R, group: GroupConfig| all.group("", &group.group_name, A::CREATE);
        Some(match self.0.code {
            UPDATE_AND_CREATE_TOPIC => self.topic(A::CREATE),
            UPDATE_AND_CREATE_TOPIC_LIST => {
                let topics = self.body::<TopicList>()?.topic_config_list;
                topics.iter().fold(R::USER, |all, topic| all.topic("", &topic.topic_name, A::CREATE))
            }
            // The name server only waits for the deletion on the brokers.
            DELETE_TOPIC_IN_BROKER | DELETE_TOPIC_IN_NAMESRV => self.topic(A::DELETE),
            GET_TOPIC_CONFIG | GET_TOPIC_STATS_INFO | QUERY_TOPIC_CONSUME_BY_WHO => self.topic(A::GET),
            GET_ALL_TOPIC_CONFIG
            | GET_ALL_TOPIC_LIST_FROM_NAMESERVER
            | GET_TOPICS_BY_CLUSTER
            | GET_SYSTEM_TOPIC_LIST_FROM_NS
            | GET_SYSTEM_TOPIC_LIST_FROM_BROKER
            | GET_UNIT_TOPIC_LIST..=GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST => R::USER.topic("", "", A::LIST),
            UPDATE_AND_CREATE_SUBSCRIPTIONGROUP => create_group(R::USER, self.body()?),
            UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => {
                self.body::<GroupList>()?.group_config_list.into_iter().fold(R::USER, create_group)
            }
            DELETE_SUBSCRIPTIONGROUP => self.group("groupName", A::DELETE),
            GET_ALL_SUBSCRIPTIONGROUP_CONFIG => R::USER.group("", "", A::LIST),
            GET_SUBSCRIPTIONGROUP_CONFIG | QUERY_TOPICS_BY_CONSUMER => self.group("group", A::GET),
            GET_CONSUMER_CONNECTION_LIST | GET_CONSUMER_RUNNING_INFO => self.group("consumerGroup", A::GET),
            GET_CONSUME_STATS => {
                let topic = self.and_topics(self.group("consumerGroup", A::GET), "topic", A::GET);
                self.and_topics(topic, "topicList", A::GET)
            }
            QUERY_SUBSCRIPTION_BY_CONSUMER => self.and_topics(self.group("group", A::GET), "topic", A::GET),
            QUERY_CONSUME_TIME_SPAN | INVOKE_BROKER_TO_GET_CONSUMER_STATUS => self.both("group", A::GET),
            QUERY_CONSUME_QUEUE | QUERY_CORRECTION_OFFSET => self.topic(A::GET),
            INVOKE_BROKER_TO_RESET_OFFSET => self.both("group", A::UPDATE),
            CLONE_GROUP_OFFSET => {
                let groups = self.group("srcGroup", A::UPDATE).group("", self.field("destGroup"), A::UPDATE);
                // Without a topic, it applies to all.
                groups.topic("", self.field("topic"), A::UPDATE)
            }
            RESUME_CHECK_HALF_MESSAGE => self.topic(A::UPDATE),
            // The leader checks the topic of the message.
            CONSUME_MESSAGE_DIRECTLY => self.group("consumerGroup", A::SUB),
            _ => return None,
        })
    }
}

fn of_cluster(code: i32) -> Option<R> {
    Some(match code {
        GET_BROKER_CONFIG
        | GET_BROKER_RUNTIME_INFO
        | GET_NAMESRV_CONFIG
        | GET_KV_CONFIG
        | GET_KVLIST_BY_NAMESPACE
        | GET_ALL_CONSUMER_OFFSET
        | GET_ALL_DELAY_OFFSET
        | GET_ALL_PRODUCER_INFO
        | GET_PRODUCER_CONNECTION_LIST
        | GET_BROKER_CONSUME_STATS
        | VIEW_BROKER_STATS_DATA => R::cluster(A::GET),
        PUT_KV_CONFIG
        | DELETE_KV_CONFIG
        | REGISTER_BROKER
        | UNREGISTER_BROKER
        | REGISTER_TOPIC_IN_NAMESRV
        | WIPE_WRITE_PERM_OF_BROKER
        | ADD_WRITE_PERM_OF_BROKER
        | CLEAN_EXPIRED_CONSUMEQUEUE
        | CLEAN_UNUSED_TOPIC
        | DELETE_EXPIRED_COMMITLOG => R::cluster(A::UPDATE),
        UPDATE_BROKER_CONFIG | UPDATE_NAMESRV_CONFIG | AUTH_CREATE_USER..=AUTH_LIST_ACL => R::SUPER,
        // Brokers send these to clients, and do not serve them.
        CHECK_TRANSACTION_STATE
        | NOTIFY_CONSUMER_IDS_CHANGED
        | RESET_CONSUMER_CLIENT_OFFSET
        | GET_CONSUMER_STATUS_FROM_CLIENT
        | PUSH_REPLY_MESSAGE_TO_CLIENT => R::SUPER,
        _ => return None,
    })
}

fn subscribe(requirement: R, group: Option<String>, topics: Option<Vec<Topic>>) -> R {
    let group = requirement.group("", &group.unwrap_or_default(), A::SUB);
    topics.into_iter().flatten().fold(group, |all, one| all.topic("", &one.topic.unwrap_or_default(), A::SUB))
}

/// Declares the parts of a JSON body that name resources.
macro_rules! bodies {
    ($($name:ident { $($field:ident: $type:ty),+ })+) => {$(
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct $name {
            $($field: $type,)+
        }
    )+};
}

bodies! {
    Heartbeat { consumer_data_set: Option<Vec<Consumer>> }
    Consumer { group_name: Option<String>, subscription_data_set: Option<Vec<Topic>> }
    Topic { topic: Option<String> }
    Locks { consumer_group: Option<String>, mq_set: Option<Vec<Topic>> }
    Assignment { consumer_group: Option<String>, topic: Option<String> }
    TopicList { topic_config_list: Vec<TopicConfig> }
    TopicConfig { topic_name: String }
    GroupList { group_config_list: Vec<GroupConfig> }
    GroupConfig { group_name: String }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_rule() {
        let body = r#"{"groupName":"g","topicConfigList":[],"groupConfigList":[],"acks":[]}"#;
        let missing =
            ALL.iter().filter(|(code, _)| requirement(&Frame::request(*code).with_body(body)).is_none());
        assert_eq!(Vec::from_iter(missing), [&(0, ""); 0]);
        assert_eq!(requirement(&Frame::request(9_999)), None);
    }

    #[test]
    fn anonymous_tools_may_do_all_but_manage_users_and_addresses() {
        let is_open = |code, namespace| {
            without_user(&Frame::request(code).with("namespace", namespace)).is_open_to_anonymous()
        };
        for code in [SEND_MESSAGE_V2, UPDATE_AND_CREATE_TOPIC, UPDATE_BROKER_CONFIG, PUT_KV_CONFIG, 9_999] {
            assert!(is_open(code, "ORDER_TOPIC_CONFIG"), "{code}");
        }
        assert!((AUTH_CREATE_USER..=AUTH_LIST_ACL).all(|code| !is_open(code, "")));
        for namespace in OWN_NAMESPACES {
            assert!(
                !is_open(PUT_KV_CONFIG, namespace) && !is_open(DELETE_KV_CONFIG, namespace),
                "{namespace}"
            );
        }
    }

    #[test]
    fn ambiguous_body_has_no_requirement() {
        let lock = |body: &'static str| requirement(&Frame::request(LOCK_BATCH_MQ).with_body(body));
        let expected = R::USER.group("", "g", A::SUB).topic("", "t", A::SUB);
        assert_eq!(
            lock(r#"{"consumerGroup":"g","clientId":"c","mqSet":[{"topic":"t","queueId":1}]}"#),
            Some(expected)
        );
        assert_eq!(lock(r#"{"consumerGroup":"g","consumerGroup":"h"}"#), None);
        assert_eq!(lock(r#"["g","c",[{"topic":"t"}]]"#), None, "handlers also accept the fields as an array");
    }
}
