//! Every RPC and request code, with a request and the least permission that suffices for it.
//!
//! The permissions are RocketMQ 5's where it has a rule. They are stated here independently of the servers' own table.
//! Requests that would damage the cluster if they succeeded name a member or broker group that does not exist.

use mq_protocol::cluster as c;
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::forward::{self, forward_request::Operation};
use mq_protocol::message::id::offset_message_id;
use mq_protocol::v2;
use mq_remoting::request::*;
use serde_json::json;

use super::new_user;
use super::requests::*;
use super::wire::Request;

#[derive(Debug, Clone, Copy)]
pub enum Need {
    AnyUser,
    /// One of the actions on each resource, in the notation of [`super::rules`].
    Rules(&'static str),
    Super,
    Node,
    /// No server implements it, so it takes a Super user to learn that.
    Unserved,
}

use Need::{AnyUser, Node, Rules, Super, Unserved};

const PUBLISH: Need = Rules("Pub Topic:orders");
const CONSUME: Need = Rules("Sub Topic:orders, Sub Group:readers");
const RECEIVE: Need = Rules("Sub Topic:orders, Sub Group:receivers");
const JOIN: Need = Rules("Sub Group:readers");
const ROUTE: Need = Rules("Pub|Sub|Get Topic:orders");
const READ: Need = Rules("Sub|Get Topic:orders");
const READ_OFFSET: Need = Rules("Sub|Get Topic:orders, Sub|Get Group:readers");
const COMMIT: Need = Rules("Sub|Update Topic:orders, Sub|Update Group:readers");
const RESET: Need = Rules("Update Topic:orders, Update Group:readers");
const GET_TOPIC: Need = Rules("Get Topic:orders");
const GET_GROUP: Need = Rules("Get Group:readers");
const GET_BOTH: Need = Rules("Get Topic:orders, Get Group:readers");
const LIST_TOPICS: Need = Rules("List Topic:*");
const LIST_GROUPS: Need = Rules("List Group:*");
const GET_CLUSTER: Need = Rules("Get Cluster:local");
const UPDATE_CLUSTER: Need = Rules("Update Cluster:local");

type Rows = Vec<(Need, Request)>;

/// Returns the rows. `offset` is the physical offset of a message in the topic `orders`.
pub fn rows(offset: u64) -> Rows {
    let parts = [
        rocketmq_rpcs(),
        broker_rpcs(offset),
        cluster_rpcs(),
        client_codes(offset),
        admin_codes(offset),
        other_codes(),
    ];
    parts.concat()
}

#[rustfmt::skip]
fn rocketmq_rpcs() -> Rows {
    let (topic, group, queue) = (|| resource("orders"), || resource("readers"), || queue("orders"));
    vec![
        (ROUTE, messaging("QueryRoute", message!(v2::QueryRouteRequest { topic: topic() }))),
        (AnyUser, messaging("Heartbeat", message!(v2::HeartbeatRequest { client_type: v2::ClientType::Producer }))),
        (JOIN, messaging("Heartbeat", message!(v2::HeartbeatRequest { group: group(), client_type: v2::ClientType::PushConsumer }))),
        (PUBLISH, send_normal("orders")),
        (CONSUME, messaging("QueryAssignment", message!(v2::QueryAssignmentRequest { topic: topic(), group: group() }))),
        // A group cannot receive from a topic that it also pulls.
        (RECEIVE, receive("receivers", "orders", 0)),
        (CONSUME, ack("readers", "orders", "handle")),
        (CONSUME, dead_letter("readers", "orders", "handle")),
        (CONSUME, change_invisible("readers", "orders", "handle")),
        (CONSUME, messaging("PullMessage", message!(v2::PullMessageRequest { group: group(), message_queue: queue(), batch_size: 1 }))),
        (COMMIT, messaging("UpdateOffset", message!(v2::UpdateOffsetRequest { group: group(), message_queue: queue(), offset: 1 }))),
        (READ_OFFSET, messaging("GetOffset", message!(v2::GetOffsetRequest { group: group(), message_queue: queue() }))),
        // Producers probe a broker group with it.
        (ROUTE, messaging("QueryOffset", message!(v2::QueryOffsetRequest { message_queue: queue() }))),
        (PUBLISH, end_transaction("orders", "id", v2::TransactionResolution::Commit)),
        (PUBLISH, recall("orders", "handle")),
        (PUBLISH, producer_settings(&["orders"])),
        (CONSUME, consumer_settings("readers", &["orders"])),
        (AnyUser, messaging("NotifyClientTermination", ())),
        (JOIN, messaging("NotifyClientTermination", message!(v2::NotifyClientTerminationRequest { group: group() }))),
        (CONSUME, messaging("SyncLiteSubscription", message!(v2::SyncLiteSubscriptionRequest { topic: topic(), group: group(), lite_topic_set: ["a".to_owned()] }))),
    ]
}

#[rustfmt::skip]
fn broker_rpcs(offset: u64) -> Rows {
    let admin = |method: &str| format!("BrokerAdmin/{method}");
    let new_topic = || message!(c::PutTopicRequest { name: "new" });
    let route = Operation::Route(forward::RouteRequest { topic: message!(forward::Resource { name: "orders" }) });
    vec![
        // Clients find leaders with it.
        (AnyUser, rpc(&admin("GetStatus"), ())),
        (GET_CLUSTER, rpc(&admin("GetConfig"), ())),
        (GET_CLUSTER, rpc("ClientAdmin/ListAllClients", ())),
        (Rules("Create Topic:new"), rpc(&admin("PutTopic"), new_topic())),
        (Rules("Create Topic:new"), rpc("PlacementAdmin/PlaceTopic", message!(c::PlaceTopicRequest { topic: new_topic() }))),
        (Rules("Delete Topic:old"), rpc(&admin("DeleteTopic"), message!(c::DeleteTopicRequest { name: "old" }))),
        (LIST_TOPICS, rpc(&admin("ListTopics"), ())),
        (Rules("Create Group:new"), rpc(&admin("PutSubscriptionGroup"), message!(c::PutSubscriptionGroupRequest { name: "new" }))),
        (Rules("Delete Group:old"), rpc(&admin("DeleteSubscriptionGroup"), message!(c::DeleteSubscriptionGroupRequest { name: "old" }))),
        (LIST_GROUPS, rpc(&admin("ListSubscriptionGroups"), ())),
        (Rules("Sub|Get|List Group:readers"), rpc(&admin("ListSubscriptionGroups"), message!(c::ListSubscriptionGroupsRequest { name: "readers" }))),
        (GET_CLUSTER, rpc(&admin("MarkDigest"), ())),
        (GET_CLUSTER, rpc(&admin("ReadDigest"), ())),
        (UPDATE_CLUSTER, rpc(&admin("DeleteExpiredCommitLog"), ())),
        (UPDATE_CLUSTER, rpc("ClockAdmin/CorrectTime", ())),
        (UPDATE_CLUSTER, rpc(&admin("TransferLeadership"), message!(c::TransferLeadershipRequest { target: 99_u64 }))),
        (READ, rpc(&admin("ReadQueue"), message!(c::ReadQueueRequest { topic: "orders" }))),
        (READ, rpc(&admin("QueueOffsets"), message!(c::QueueOffsetsRequest { topic: "orders" }))),
        (READ, rpc(&admin("FindMessages"), message!(c::FindMessagesRequest { topic: "orders", by: By::Key("k".into()) }))),
        (READ, rpc(&admin("FindMessages"), message!(c::FindMessagesRequest { topic: "orders", by: By::LogOffset(offset) }))),
        (GET_CLUSTER, rpc(&admin("ListGivenUp"), ())),
        (RESET, rpc(&admin("ResetOffset"), message!(c::ResetOffsetRequest { topic: "orders", subscription_group: "readers", to: To::StoreTime(0) }))),
        (GET_GROUP, rpc(&admin("ListClients"), message!(c::ListClientsRequest { of: Of::SubscriptionGroup("readers".into()) }))),
        (GET_TOPIC, rpc(&admin("ListClients"), message!(c::ListClientsRequest { of: Of::Topic("orders".into()) }))),
        (GET_CLUSTER, rpc("PlacementAdmin/GetBacklog", ())),
        (GET_CLUSTER, rpc("MessageAdmin/GetConsumerProgress", ())),
        (GET_GROUP, rpc("MessageAdmin/GetConsumerProgress", message!(c::GetConsumerProgressRequest { consumer_group: "readers" }))),
        (GET_BOTH, rpc("MessageAdmin/GetConsumerProgress", message!(c::GetConsumerProgressRequest { consumer_group: "readers", topic: "orders" }))),
        (READ, rpc("MessageAdmin/ReadTopic", message!(c::ReadTopicRequest { topic: "orders" }))),
        (Rules("Sub|Get Topic:%DLQ%readers"), rpc("MessageAdmin/ListDeadLetters", message!(c::ListDeadLettersRequest { consumer_group: "readers" }))),
        (Rules("Update Group:readers, Sub|Get Topic:%DLQ%readers"), rpc("MessageAdmin/RedriveDeadLetters", message!(c::RedriveDeadLettersRequest { consumer_group: "readers", all: true }))),
        (READ_OFFSET, rpc("MessageAdmin/ExplainMessage", message!(c::ExplainMessageRequest { topic: "orders", consumer_group: "readers", by: c::explain_message_request::By::Key("k".into()) }))),
        (CONSUME, rpc("QueueSharing/SyncQueues", message!(c::SyncQueuesRequest { broker_group: "broker-a", consumer_group: "readers", topic: "orders" }))),
        (RESET, rpc("SubscriptionAdmin/EndSubscription", message!(c::EndSubscriptionRequest { topic: "orders", consumer_group: "readers" }))),
        (Node, rpc("SubscriptionAdmin/ExchangeSubscriptions", ())),
        (Node, rpc("HandoverAdmin/GetPredecessor", ())),
        (Node, rpc("HandoverAdmin/GetUnsettled", ())),
        (Node, rpc("HandoverAdmin/AnnounceReset", ())),
        (Node, rpc(&admin("CheckTransaction"), message!(c::CheckTransactionRequest { topic: "orders" }))),
        (Node, rpc(&admin("ConfirmDeliveries"), ())),
        (Node, rpc("Forwarding/Forward", message!(forward::ForwardRequest { operation: route }))),
        (Node, rpc("Multiplexing/Multiplex", message!(forward::MultiplexRequest { id: 1_u64 }))),
    ]
}

#[rustfmt::skip]
fn cluster_rpcs() -> Rows {
    let nobody = || message!(c::MemberRequest { id: 99_u64 });
    let mut rows = vec![
        (GET_CLUSTER, rpc("MemberAdmin/ListMembers", ())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/AddMember", message!(c::AddMemberRequest { group: "absent", node: "b9" }))),
        (UPDATE_CLUSTER, rpc("MemberAdmin/PromoteMember", nobody())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/DemoteMember", nobody())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/RemoveMember", nobody())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/TransferLeader", nobody())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/AcceptDataLoss", nobody())),
        (UPDATE_CLUSTER, rpc("MemberAdmin/UpdateMemberAddress", message!(c::UpdateMemberAddressRequest { id: 99_u64 }))),
        (UPDATE_CLUSTER, rpc("MemberAdmin/RaiseFeatureLevel", message!(c::RaiseFeatureLevelRequest { level: 1_u32 }))),
        (UPDATE_CLUSTER, rpc("Kv/PutKv", message!(c::PutKvRequest { namespace: "app", key: "new", value: "1" }))),
        (UPDATE_CLUSTER, rpc("Kv/DeleteKv", message!(c::DeleteKvRequest { namespace: "app", key: "old" }))),
        (GET_CLUSTER, rpc("Kv/GetKv", message!(c::GetKvRequest { namespace: "app", key: "old" }))),
        (GET_CLUSTER, rpc("Kv/ListKv", ())),
        (GET_CLUSTER, rpc("Kv/WatchKv", message!(c::WatchKvRequest { after: 0_u64 }))),
        (Node, rpc("Registry/Report", message!(c::ReportRequest { cluster: "other", broker_group: "absent" }))),
        (AnyUser, rpc("Registry/GetCluster", ())),
        (ROUTE, rpc("Registry/GetTopicRoute", message!(c::GetTopicRouteRequest { name: "orders" }))),
        (LIST_TOPICS, rpc("Registry/ListTopicRoutes", ())),
        (GET_CLUSTER, rpc("Registry/GetNameStatus", ())),
        (GET_CLUSTER, rpc("Registry/MarkNameDigest", ())),
        (GET_CLUSTER, rpc("Registry/ReadNameDigest", ())),
        (UPDATE_CLUSTER, rpc("RegistryAdmin/ForgetBrokerGroup", message!(c::ForgetBrokerGroupRequest { broker_group: "absent" }))),
        (Super, rpc("AclAdmin/ChangeAcl", message!(c::ChangeAclRequest { changes: new_user("new", "All *") }))),
        (Super, rpc("AclAdmin/ListUsers", ())),
        (Super, rpc("Backup/CopyGroup", message!(c::CopyGroupRequest { group: "absent" }))),
        (Super, rpc("SettingsAdmin/UpdateSettings", ())),
        (Node, rpc("AclSync/GetAclTable", ())),
    ];
    // These name no Raft group, so a node rejects them without acting.
    let raft = "Control/Heartbeat Control/RequestVote Control/RequestPreVote Control/TransferLeader Control/ReadIndex \
        Control/LeaderGone Control/Hold Control/Probe Control/ProposeIdentity Control/Invite Append/Append \
        Bulk/FetchFrames Bulk/OpenSnapshot Bulk/FetchSnapshot Bulk/InstallSnapshot";
    rows.extend(raft.split(' ').map(|name| (Node, rpc(&format!("Raft{name}"), ()))));
    rows
}

#[rustfmt::skip]
fn client_codes(offset: u64) -> Rows {
    let of_queue = |code, more: &str| remoting(code, &format!("topic=orders queueId=0 {more}"));
    let consumer = json!({ "topic": "orders", "consumerGroup": "readers", "clientId": "tester", "mode": "PULL" });
    let filter = json!({ "clientId": "tester", "group": "readers", "subscriptionData": { "topic": "orders", "subString": "*" } });
    vec![
        (PUBLISH, send_frame(SEND_MESSAGE, "orders", "").into()),
        (PUBLISH, send_v2("orders", "")),
        (JOIN, send_v2("%RETRY%readers", "")),
        (PUBLISH, send_frame(SEND_BATCH_MESSAGE, "orders", "").into()),
        (Rules("Pub Topic:local_REPLY_TOPIC"), send_frame(SEND_REPLY_MESSAGE, "local_REPLY_TOPIC", "REPLY_TO_CLIENT=absent").into()),
        (Rules("Pub Topic:local_REPLY_TOPIC"), send_frame(SEND_REPLY_MESSAGE_V2, "local_REPLY_TOPIC", "REPLY_TO_CLIENT=absent").into()),
        (PUBLISH, remoting(RECALL_MESSAGE, "topic=orders producerGroup=producers recallHandle=handle")),
        (PUBLISH, remoting(END_TRANSACTION, "topic=orders producerGroup=producers tranStateTableOffset=1 commitLogOffset=1 commitOrRollback=8")),
        (CONSUME, pull(PULL_MESSAGE, "readers", "orders")),
        (JOIN, pull(PULL_MESSAGE, "readers", "%RETRY%readers")),
        (CONSUME, pull(LITE_PULL_MESSAGE, "readers", "orders")),
        (CONSUME, remoting(CONSUMER_SEND_MSG_BACK, "group=readers originTopic=orders delayLevel=18").with("offset", offset)),
        // A group cannot pop a topic that it also pulls.
        (RECEIVE, of_queue(POP_MESSAGE, "consumerGroup=receivers maxMsgNums=1 invisibleTime=60000 pollTime=0 initMode=0")),
        (RECEIVE, of_queue(NOTIFICATION, "consumerGroup=receivers pollTime=0")),
        (CONSUME, of_queue(ACK_MESSAGE, "consumerGroup=readers offset=0 extraInfo=handle")),
        (CONSUME, of_queue(CHANGE_MESSAGE_INVISIBLETIME, "consumerGroup=readers offset=0 extraInfo=handle invisibleTime=1")),
        (CONSUME, with_json(BATCH_ACK_MESSAGE, json!({ "acks": [{ "c": "readers", "t": "orders", "q": 0, "rq": 0, "so": 0, "b": "AQ==" }] }))),
        (READ_OFFSET, of_queue(QUERY_CONSUMER_OFFSET, "consumerGroup=readers")),
        (COMMIT, of_queue(UPDATE_CONSUMER_OFFSET, "consumerGroup=readers commitOffset=1")),
        // RocketMQ demands Get, but its consumers send these to find where to start.
        (READ, of_queue(SEARCH_OFFSET_BY_TIMESTAMP, "timestamp=1")),
        (READ, of_queue(GET_MAX_OFFSET, "")),
        (READ, of_queue(GET_MIN_OFFSET, "")),
        (READ, of_queue(GET_EARLIEST_MSG_STORETIME, "")),
        (READ, remoting(QUERY_MESSAGE, "topic=orders key=k maxNum=1 beginTimestamp=0 endTimestamp=1")),
        (READ, remoting(VIEW_MESSAGE_BY_ID, "topic=orders").with("offset", offset)),
        (AnyUser, heartbeat("tester", &[]).into()),
        (CONSUME, heartbeat("tester", &[("readers", &["orders", "%RETRY%readers"])]).into()),
        (Rules("Sub|Get Group:readers"), remoting(GET_CONSUMER_LIST_BY_GROUP, "consumerGroup=readers")),
        (CONSUME, locks(LOCK_BATCH_MQ, "readers", &["orders"])),
        (CONSUME, locks(UNLOCK_BATCH_MQ, "readers", &["orders"])),
        (AnyUser, with_json(CHECK_CLIENT_CONFIG, filter)),
        (CONSUME, with_json(QUERY_ASSIGNMENT, consumer.clone())),
        (CONSUME, with_json(SET_MESSAGE_REQUEST_MODE, consumer)),
        (AnyUser, remoting(UNREGISTER_CLIENT, "clientID=tester producerGroup=producers")),
        (JOIN, remoting(UNREGISTER_CLIENT, "clientID=tester consumerGroup=readers")),
        (ROUTE, remoting(GET_ROUTEINFO_BY_TOPIC, "topic=orders")),
        (Rules("Pub|Sub|Get Group:readers"), remoting(GET_ROUTEINFO_BY_TOPIC, "topic=%RETRY%readers")),
        (AnyUser, remoting(GET_ROUTEINFO_BY_TOPIC, "topic=TBW102")),
        (AnyUser, remoting(GET_BROKER_CLUSTER_INFO, "")),
    ]
}

#[rustfmt::skip]
fn admin_codes(offset: u64) -> Rows {
    let id = offset_message_id(([127, 0, 0, 1], 1).into(), offset);
    vec![
        (Rules("Create Topic:new"), remoting(UPDATE_AND_CREATE_TOPIC, "topic=new readQueueNums=8 writeQueueNums=8 perm=6")),
        (Rules("Create Topic:new"), topic_list(&["new"])),
        (Rules("Delete Topic:old"), remoting(DELETE_TOPIC_IN_BROKER, "topic=old")),
        (Rules("Create Group:new"), with_json(UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, json!({ "groupName": "new" }))),
        (Rules("Create Group:new"), group_list(&["new"])),
        (Rules("Delete Group:old"), remoting(DELETE_SUBSCRIPTIONGROUP, "groupName=old")),
        (GET_TOPIC, remoting(GET_TOPIC_CONFIG, "topic=orders")),
        (GET_TOPIC, remoting(GET_TOPIC_STATS_INFO, "topic=orders")),
        (GET_TOPIC, remoting(QUERY_TOPIC_CONSUME_BY_WHO, "topic=orders")),
        (GET_GROUP, remoting(GET_SUBSCRIPTIONGROUP_CONFIG, "group=readers")),
        (GET_GROUP, remoting(GET_CONSUMER_CONNECTION_LIST, "consumerGroup=readers")),
        (GET_GROUP, remoting(GET_CONSUMER_RUNNING_INFO, "consumerGroup=readers clientId=absent")),
        (GET_GROUP, remoting(QUERY_TOPICS_BY_CONSUMER, "group=readers")),
        (GET_GROUP, remoting(GET_CONSUME_STATS, "consumerGroup=readers")),
        (GET_BOTH, remoting(GET_CONSUME_STATS, "consumerGroup=readers topic=orders")),
        (GET_BOTH, remoting(QUERY_CONSUME_TIME_SPAN, "group=readers topic=orders")),
        (GET_BOTH, remoting(QUERY_SUBSCRIPTION_BY_CONSUMER, "group=readers topic=orders")),
        (GET_BOTH, remoting(INVOKE_BROKER_TO_GET_CONSUMER_STATUS, "group=readers topic=orders clientAddr=absent")),
        (RESET, remoting(INVOKE_BROKER_TO_RESET_OFFSET, "group=readers topic=orders timestamp=0 isForce=true")),
        (Rules("Update Topic:*, Update Group:readers, Update Group:old"), remoting(CLONE_GROUP_OFFSET, "srcGroup=old destGroup=readers")),
        (Rules("Update Topic:orders, Update Group:readers, Update Group:old"), remoting(CLONE_GROUP_OFFSET, "srcGroup=old destGroup=readers topic=orders")),
        (Rules("Sub|Get Topic:orders, Sub Group:readers"), remoting(CONSUME_MESSAGE_DIRECTLY, "consumerGroup=readers topic=orders clientId=absent").with("msgId", id)),
        (LIST_TOPICS, remoting(GET_ALL_TOPIC_CONFIG, "")),
        (LIST_TOPICS, remoting(GET_ALL_TOPIC_LIST_FROM_NAMESERVER, "")),
        (LIST_TOPICS, remoting(GET_TOPICS_BY_CLUSTER, "cluster=local")),
        (LIST_TOPICS, remoting(GET_SYSTEM_TOPIC_LIST_FROM_NS, "")),
        (LIST_TOPICS, remoting(GET_SYSTEM_TOPIC_LIST_FROM_BROKER, "")),
        (LIST_TOPICS, remoting(GET_UNIT_TOPIC_LIST, "")),
        (LIST_TOPICS, remoting(GET_HAS_UNIT_SUB_TOPIC_LIST, "")),
        (LIST_TOPICS, remoting(GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST, "")),
        (LIST_GROUPS, remoting(GET_ALL_SUBSCRIPTIONGROUP_CONFIG, "")),
        (GET_CLUSTER, remoting(GET_BROKER_CONFIG, "")),
        (GET_CLUSTER, remoting(GET_NAMESRV_CONFIG, "")),
        (Super, remoting(UPDATE_BROKER_CONFIG, "")),
        (Super, remoting(UPDATE_NAMESRV_CONFIG, "")),
        (GET_CLUSTER, remoting(GET_BROKER_RUNTIME_INFO, "")),
        (GET_CLUSTER, remoting(GET_BROKER_CONSUME_STATS, "isOrder=false")),
        (GET_CLUSTER, remoting(VIEW_BROKER_STATS_DATA, "statsName=TOPIC_PUT_NUMS statsKey=orders")),
        (GET_CLUSTER, remoting(GET_PRODUCER_CONNECTION_LIST, "producerGroup=producers")),
        (GET_CLUSTER, remoting(GET_ALL_PRODUCER_INFO, "")),
        (GET_CLUSTER, remoting(GET_KV_CONFIG, "namespace=app key=old")),
        (GET_CLUSTER, remoting(GET_KVLIST_BY_NAMESPACE, "namespace=app")),
        (UPDATE_CLUSTER, remoting(PUT_KV_CONFIG, "namespace=app key=new value=1")),
        (UPDATE_CLUSTER, remoting(DELETE_KV_CONFIG, "namespace=app key=old")),
        (UPDATE_CLUSTER, remoting(WIPE_WRITE_PERM_OF_BROKER, "brokerName=broker-a")),
        (UPDATE_CLUSTER, remoting(ADD_WRITE_PERM_OF_BROKER, "brokerName=broker-a")),
        // RocketMQ demands Update on the cluster, but here it only confirms the deletion on the brokers.
        (Rules("Delete Topic:absent"), remoting(DELETE_TOPIC_IN_NAMESRV, "topic=absent")),
        (UPDATE_CLUSTER, remoting(DELETE_EXPIRED_COMMITLOG, "")),
        (UPDATE_CLUSTER, remoting(CLEAN_EXPIRED_CONSUMEQUEUE, "")),
        (UPDATE_CLUSTER, remoting(CLEAN_UNUSED_TOPIC, "")),
    ]
}

#[rustfmt::skip]
fn other_codes() -> Rows {
    // These report any failure with the code of a denial, so each must succeed however often it is repeated.
    let user = json!({ "username": "made", "password": super::wire::SECRET_PREFIX, "userType": "Super" });
    let entry = json!({ "resource": "*", "actions": ["All"], "decision": "Allow" });
    let acl = json!({ "subject": "User:old", "policies": [{ "entries": [entry] }] });
    let mut rows = vec![
        (Super, with_json(AUTH_CREATE_USER, user.clone()).with("username", "made")),
        (Super, with_json(AUTH_UPDATE_USER, user).with("username", "made")),
        (Super, remoting(AUTH_GET_USER, "username=old")),
        (Super, remoting(AUTH_LIST_USER, "")),
        (Super, with_json(AUTH_CREATE_ACL, acl.clone()).with("subject", "User:old")),
        (Super, with_json(AUTH_UPDATE_ACL, acl).with("subject", "User:old")),
        (Super, remoting(AUTH_GET_ACL, "subject=User:old")),
        (Super, remoting(AUTH_LIST_ACL, "")),
        (Super, remoting(AUTH_DELETE_ACL, "subject=User:old")),
        (Super, remoting(AUTH_DELETE_USER, "username=doomed")),
    ];
    let unserved = [
        // Servers send these to clients.
        CHECK_TRANSACTION_STATE, NOTIFY_CONSUMER_IDS_CHANGED, RESET_CONSUMER_CLIENT_OFFSET, GET_CONSUMER_STATUS_FROM_CLIENT,
        PUSH_REPLY_MESSAGE_TO_CLIENT,
        GET_ALL_CONSUMER_OFFSET, GET_ALL_DELAY_OFFSET, REGISTER_BROKER,
        UNREGISTER_BROKER, REGISTER_TOPIC_IN_NAMESRV, QUERY_CORRECTION_OFFSET, QUERY_CONSUME_QUEUE, RESUME_CHECK_HALF_MESSAGE,
    ];
    rows.extend(unserved.map(|code| (Unserved, remoting(code, "topic=orders consumerGroup=readers"))));
    rows
}
