//! Well-formed requests of both protocols.

use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::{shape, v2};
use mq_remoting::{Frame, request as code};
use prost::Message;
use prost_types::Duration;
use serde_json::{Value, json};

use super::wire::{Reply, Request, Rpc};

/// The body of every message.
pub const BODY: &str = "confidential";

/// Returns a request to the RPC `Service/Method`.
pub fn rpc(name: &str, message: impl Message) -> Request {
    let path = shape::paths().find(|path| path.ends_with(&format!(".{name}")));
    let path = path.unwrap_or_else(|| panic!("there is no RPC {name}")).to_owned();
    Request::Grpc(Rpc { path, messages: vec![message.encode_to_vec().into()], headers: Vec::new() })
}

pub fn messaging(method: &str, message: impl Message) -> Request {
    rpc(&format!("MessagingService/{method}"), message)
}

/// Returns a remoting request with fields such as `topic=orders queueId=0`.
pub fn frame(code: i32, fields: &str) -> Frame {
    let fields = fields.split_whitespace().map(|field| field.split_once('=').expect("name=value"));
    fields.fold(Frame::request(code), |frame, (name, value)| frame.with(name, value))
}

pub fn remoting(code: i32, fields: &str) -> Request {
    frame(code, fields).into()
}

pub fn with_json(code: i32, body: Value) -> Request {
    Frame::request(code).with_json(&body).into()
}

pub fn resource(name: &str) -> v2::Resource {
    message!(v2::Resource { name: name })
}

pub fn queue(topic: &str) -> v2::MessageQueue {
    message!(v2::MessageQueue { topic: resource(topic) })
}

pub fn seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

fn message_id() -> String {
    format!("01{:032X}", mq_runtime::random::u64())
}

/// Sends one message to each topic. A delayed one is due in an hour.
pub fn send(topics: &[&str], kind: v2::MessageType) -> Request {
    let now = std::time::UNIX_EPOCH.elapsed().expect("a time after 1970").as_secs().cast_signed();
    let due = prost_types::Timestamp { seconds: now + 3_600, nanos: 0 };
    let one = |topic: &&str| {
        let system = message!(v2::SystemProperties {
            message_id: message_id(),
            message_type: kind,
            delivery_timestamp: Some(due).filter(|_| kind == v2::MessageType::Delay),
            orphaned_transaction_recovery_duration: (kind == v2::MessageType::Transaction)
                .then(|| seconds(600)),
        });
        message!(v2::Message { topic: resource(topic), system_properties: system, body: BODY })
    };
    messaging("SendMessage", v2::SendMessageRequest { messages: topics.iter().map(one).collect() })
}

pub fn send_normal(topic: &str) -> Request {
    send(&[topic], v2::MessageType::Normal)
}

pub fn receive(group: &str, topic: &str, poll_s: i64) -> Request {
    let request = message!(v2::ReceiveMessageRequest {
        group: resource(group),
        message_queue: v2::MessageQueue { id: -1, ..queue(topic) },
        batch_size: 1,
        invisible_duration: seconds(600),
        long_polling_timeout: seconds(poll_s),
    });
    messaging("ReceiveMessage", request).with("grpc-timeout", "30S")
}

pub fn ack(group: &str, topic: &str, handle: &str) -> Request {
    let entries = [message!(v2::AckMessageEntry { receipt_handle: handle })];
    let request =
        message!(v2::AckMessageRequest { group: resource(group), topic: resource(topic), entries: entries });
    messaging("AckMessage", request)
}

pub fn change_invisible(group: &str, topic: &str, handle: &str) -> Request {
    let request = message!(v2::ChangeInvisibleDurationRequest {
        group: resource(group),
        topic: resource(topic),
        receipt_handle: handle,
        invisible_duration: seconds(600),
    });
    messaging("ChangeInvisibleDuration", request)
}

pub fn dead_letter(group: &str, topic: &str, handle: &str) -> Request {
    let request = message!(v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource(group),
        topic: resource(topic),
        receipt_handle: handle,
    });
    messaging("ForwardMessageToDeadLetterQueue", request)
}

pub fn end_transaction(topic: &str, id: &str, resolution: v2::TransactionResolution) -> Request {
    let request = message!(v2::EndTransactionRequest {
        topic: resource(topic),
        transaction_id: id,
        resolution: resolution
    });
    messaging("EndTransaction", request)
}

pub fn recall(topic: &str, handle: &str) -> Request {
    messaging(
        "RecallMessage",
        message!(v2::RecallMessageRequest { topic: resource(topic), recall_handle: handle }),
    )
}

fn settings(client_type: v2::ClientType, pub_sub: PubSub) -> Request {
    let settings = message!(v2::Settings { client_type: client_type as i32, pub_sub: pub_sub });
    messaging("Telemetry", message!(v2::TelemetryCommand { command: Command::Settings(settings) }))
}

pub fn producer_settings(topics: &[&str]) -> Request {
    let topics: Vec<_> = topics.iter().copied().map(resource).collect();
    settings(v2::ClientType::Producer, PubSub::Publishing(message!(v2::Publishing { topics: topics })))
}

pub fn consumer_settings(group: &str, topics: &[&str]) -> Request {
    let entries: Vec<_> =
        topics.iter().map(|topic| message!(v2::SubscriptionEntry { topic: resource(topic) })).collect();
    let subscription = message!(v2::Subscription { group: resource(group), subscriptions: entries });
    settings(v2::ClientType::SimpleConsumer, PubSub::Subscription(subscription))
}

/// Returns a send or reply in the producer group `producers`, with further properties such as `DELAY=18`.
pub fn send_frame(code: i32, topic: &str, properties: &str) -> Frame {
    let properties = format!("UNIQ_KEY={} {properties} ", message_id()).replace("  ", " ");
    let properties = properties.replace('=', "\u{1}").replace(' ', "\u{2}");
    let request = if matches!(code, code::SEND_MESSAGE | code::SEND_REPLY_MESSAGE) {
        let fields = "producerGroup=producers queueId=0 sysFlag=0 bornTimestamp=1 flag=0";
        frame(code, fields).with("topic", topic).with("properties", properties)
    } else {
        frame(code, "a=producers e=0 f=0 g=1 h=0").with("b", topic).with("i", properties)
    };
    if code != code::SEND_BATCH_MESSAGE {
        return request.with_body(BODY);
    }
    request.with_body([&[0; 16][..], &(BODY.len() as u32).to_be_bytes(), BODY.as_bytes(), &[0; 2]].concat())
}

pub fn send_v2(topic: &str, properties: &str) -> Request {
    send_frame(code::SEND_MESSAGE_V2, topic, properties).into()
}

/// Returns the physical offset in the response to a remoting send.
pub fn physical_offset(sent: &Reply) -> u64 {
    let id = sent.fields.get("msgId").unwrap_or_else(|| panic!("the send failed: {sent:?}"));
    mq_protocol::message::id::offset_of_message_id(id).expect("an offset message id")
}

/// Pulls from the start of queue 0.
pub fn pull(code: i32, group: &str, topic: &str) -> Request {
    let fields = "queueId=0 queueOffset=0 maxMsgNums=32 sysFlag=4 subscription=*";
    remoting(code, fields).with("consumerGroup", group).with("topic", topic)
}

/// Registers the client in the producer group `producers`, and in each consumer group with its topics.
pub fn heartbeat(client: &str, consumers: &[(&str, &[&str])]) -> Frame {
    let consumer = |(group, topics): &(&str, &[&str])| {
        let topics: Vec<_> = topics.iter().map(|topic| json!({ "topic": topic, "subString": "*" })).collect();
        json!({ "groupName": group, "subscriptionDataSet": topics })
    };
    Frame::request(code::HEART_BEAT).with_json(&json!({
        "clientID": client,
        "producerDataSet": [{ "groupName": "producers" }],
        "consumerDataSet": consumers.iter().map(consumer).collect::<Vec<_>>(),
    }))
}

pub fn locks(code: i32, group: &str, topics: &[&str]) -> Request {
    let queues: Vec<_> =
        topics.iter().map(|topic| json!({ "topic": topic, "brokerName": "broker-a" })).collect();
    with_json(code, json!({ "consumerGroup": group, "clientId": "tester", "mqSet": queues }))
}

pub fn topic_list(names: &[&str]) -> Request {
    let list: Vec<_> = names.iter().map(|name| json!({ "topicName": name })).collect();
    with_json(code::UPDATE_AND_CREATE_TOPIC_LIST, json!({ "topicConfigList": list }))
}

pub fn group_list(names: &[&str]) -> Request {
    let list: Vec<_> = names.iter().map(|name| json!({ "groupName": name })).collect();
    with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, json!({ "groupConfigList": list }))
}
