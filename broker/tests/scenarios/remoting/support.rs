//! Builds remoting requests and reads their responses.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_broker::{Broker, Config};
use mq_protocol::message::properties::{self, PropertiesBuilder};
use mq_protocol::message::record::{self, Record};
use mq_remoting::{Client, Frame, request, response};
use mq_timing::{DEADLINE, speed_bounds};

use crate::support::{Cluster, wait_for_leader};

impl Cluster {
    /// Returns the first name server's response to a request.
    pub async fn ask(&self, request: Frame) -> Frame {
        let client = Client::connect(&self.name_servers[0].api_address().to_string()).await;
        client.expect("connects").call(request).await.expect("a response")
    }
}

/// Connects to the remoting port of a node with one broker group.
pub async fn connect(config: &Config) -> Client {
    let mut client = Client::connect(&config.api_listen).await.expect("connects");
    client.timeout = DEADLINE;
    client
}

/// Waits for a leader and returns whether a request that has waited for it from `since` must have reached it.
///
/// A broker may give up on such a request after 1.8 s, which only speed bounds require an election to meet.
pub async fn elected_in_time(brokers: &[Broker], since: Instant) -> bool {
    wait_for_leader(brokers).await;
    speed_bounds() || since.elapsed() < Duration::from_millis(1_400)
}

/// Returns the response to a request, which must succeed.
pub async fn ok(client: &mut Client, request: Frame) -> Frame {
    let code = request.code;
    let response = client.call(request).await.expect("a response");
    assert_eq!(response.code, response::SUCCESS, "request {code}: {}", response.remark);
    response
}

pub fn encode_properties(properties: &[(&str, &str)]) -> String {
    let mut builder = PropertiesBuilder::new();
    properties.iter().for_each(|(key, value)| builder.push(key, value).expect("no separator"));
    String::from_utf8(builder.finish()).expect("UTF-8")
}

/// Builds a send. The message gets a new id unless `properties` has a `UNIQ_KEY`.
pub fn send(topic: &str, queue: u32, body: impl Into<Bytes>, properties: &[(&str, &str)]) -> Frame {
    let id = format!("{:032X}", mq_runtime::random::u64());
    let id = [("UNIQ_KEY", id.as_str())];
    let id = if properties.iter().any(|(key, _)| *key == "UNIQ_KEY") { &[][..] } else { &id };
    Frame::request(request::SEND_MESSAGE_V2)
        .with("a", "producers")
        .with("b", topic)
        .with("c", "TBW102")
        .with("d", 4)
        .with("e", queue)
        .with("f", 0)
        .with("g", 1_700_000_000_000_u64)
        .with("h", 0)
        .with("i", encode_properties(&[id, properties].concat()))
        .with_body(body)
}

/// Builds a pull of all tags that waits for up to `suspend_ms`.
pub fn pull(group: &str, topic: &str, queue: u32, offset: u64, suspend_ms: u64) -> Frame {
    Frame::request(request::PULL_MESSAGE)
        .with("consumerGroup", group)
        .with("topic", topic)
        .with("queueId", queue)
        .with("queueOffset", offset)
        .with("maxMsgNums", 32)
        .with("sysFlag", if suspend_ms > 0 { 6 } else { 4 })
        .with("commitOffset", 0)
        .with("suspendTimeoutMillis", suspend_ms)
        .with("subscription", "*")
        .with("subVersion", 0)
        .with("expressionType", "TAG")
}

/// Parses the messages in a frame's body.
pub fn records(frame: &Frame) -> Vec<Record<'_>> {
    let (mut rest, mut records) = (&frame.body[..], Vec::new());
    while !rest.is_empty() {
        let (first, others) = rest.split_at(record::total_size(rest).expect("a complete record"));
        records.push(Record::parse(first).expect("a valid record"));
        rest = others;
    }
    records
}

pub fn bodies(frame: &Frame) -> Vec<String> {
    records(frame).iter().map(|record| String::from_utf8_lossy(record.body).into_owned()).collect()
}

pub fn property<'a>(record: &Record<'a>, key: &str) -> Option<&'a str> {
    properties::find(record.properties, key)
}
