//! State that needs feature level 4: members, queue locks, committed and reset offsets, and send-backs.

use mq_protocol::v2::MessageType;
use mq_remoting::{Client, Frame, request, response};
use serde_json::{Value, json};

use super::archive::wait_for;
use super::phase::Phase;
use crate::remoting::support::{bodies, ok, property, pull, records, send};

/// The delay level of one hour.
const HOUR_LEVEL: i32 = 17;
const DEAD_LETTER_LEVEL: i32 = -1;
const GROUPS: [&str; 3] = ["readers", "fenced", "resumed"];

/// A remoting connection that works on the only queue of the phase's topic `remoting`.
struct Consumer<'a> {
    phase: &'a Phase,
    client: Client,
    topic: String,
}

impl<'a> Consumer<'a> {
    async fn connect(phase: &'a Phase) -> Self {
        let client = Client::connect(&phase.api_address).await.expect("connects");
        Self { phase, client, topic: phase.name("remoting") }
    }

    fn request(&self, code: i32, group: &str) -> Frame {
        let group = self.phase.name(group);
        Frame::request(code)
            .with("topic", &self.topic)
            .with("queueId", 0)
            .with("consumerGroup", &group)
            .with("group", group)
    }

    async fn ok(&mut self, request: Frame) -> Frame {
        ok(&mut self.client, request).await
    }

    async fn heartbeat(&mut self, client_id: &str, groups: &[&str]) {
        let subscriptions = json!([{ "topic": self.topic, "subString": "red", "subVersion": 7 }]);
        let consumer = |group: &&str| json!({ "groupName": self.phase.name(group), "subscriptionDataSet": subscriptions });
        let body = json!({ "clientID": client_id, "consumerDataSet": groups.iter().map(consumer).collect::<Value>() });
        self.ok(Frame::request(request::HEART_BEAT).with_json(&body)).await;
    }

    /// Returns whether the client holds the lock.
    async fn lock(&mut self, client_id: &str) -> bool {
        let queues = json!([{ "topic": self.topic, "brokerName": "broker-a", "queueId": 0 }]);
        let body =
            json!({ "consumerGroup": self.phase.name("readers"), "clientId": client_id, "mqSet": queues });
        let response = self.ok(Frame::request(request::LOCK_BATCH_MQ).with_json(&body)).await;
        response.json::<Value>().expect("JSON")["lockOKMQSet"] == queues
    }

    /// Sends a message and returns its physical offset.
    async fn send(&mut self, body: &'static str, tag: &str) -> u64 {
        let response = self.ok(send(&self.topic, 0, body, &[("TAGS", tag)])).await;
        mq_protocol::message::id::offset_of_message_id(response.text("msgId").expect("an id"))
            .expect("an offset")
    }

    async fn send_back(&mut self, offset: u64, level: i32) {
        let request = self.request(request::CONSUMER_SEND_MSG_BACK, "readers");
        self.ok(request.with("offset", offset).with("delayLevel", level)).await;
    }

    async fn commit(&mut self, group: &str, offset: u64) -> i32 {
        let request = self.request(request::UPDATE_CONSUMER_OFFSET, group).with("commitOffset", offset);
        self.client.call(request).await.expect("a response").code
    }

    async fn committed(&mut self, group: &str) -> u64 {
        self.ok(self.request(request::QUERY_CONSUMER_OFFSET, group))
            .await
            .number("offset")
            .expect("an offset")
    }

    /// Waits for `count` messages in a topic of `readers` and returns their bodies.
    async fn failed(&mut self, prefix: &str, count: usize) -> Vec<String> {
        let group = self.phase.name("readers");
        let request = pull(&group, &format!("{prefix}{group}"), 0, 0, 0);
        let what = format!("{count} messages in {prefix}{group}");
        let response = wait_for(&what, async || {
            self.client.call(request.clone()).await.ok().filter(|response| records(response).len() >= count)
        });
        let response = response.await;
        for record in records(&response) {
            assert_eq!(
                (record.reconsume_times, property(&record, "RETRY_TOPIC")),
                (1, Some(self.topic.as_str()))
            );
        }
        bodies(&response)
    }
}

/// Writes a record that only a send-back needs when retention deletes its segment.
pub async fn write_before_purge(phase: &Phase) {
    phase.create_topic("remoting", MessageType::Normal).await;
    phase.put_group("readers", Default::default()).await;
    let mut consumer = Consumer::connect(phase).await;
    let offset = consumer.send("relocated-retry", "red").await;
    consumer.send_back(offset, HOUR_LEVEL).await;
}

pub async fn write(phase: &Phase) {
    let mut consumer = Consumer::connect(phase).await;
    for (body, tag, level) in [("dead", "red", DEAD_LETTER_LEVEL), ("retry", "blue", HOUR_LEVEL)] {
        let offset = consumer.send(body, tag).await;
        consumer.send_back(offset, level).await;
    }
    consumer.send("last", "red").await;

    consumer.heartbeat("former", &["readers"]).await;
    consumer.ok(consumer.request(request::UNREGISTER_CLIENT, "readers").with("clientID", "former")).await;
    consumer.heartbeat("member", &GROUPS).await;
    assert!(consumer.lock("member").await);

    for group in GROUPS {
        assert_eq!(consumer.commit(group, 3).await, response::SUCCESS);
    }
    for group in ["fenced", "resumed"] {
        consumer.ok(consumer.request(request::INVOKE_BROKER_TO_RESET_OFFSET, group).with("offset", 1)).await;
    }
    consumer.ok(pull(&phase.name("resumed"), &consumer.topic, 0, 1, 0)).await;
    consumer.failed("%DLQ%", 1).await;
}

pub async fn check(phase: &Phase) {
    let mut consumer = Consumer::connect(phase).await;
    assert!(!consumer.lock("other").await && consumer.lock("member").await);
    let list = consumer.ok(consumer.request(request::GET_CONSUMER_LIST_BY_GROUP, "readers")).await;
    assert_eq!(list.json::<Value>(), Ok(json!({ "consumerIdList": ["member"] })));
    let without_filter = pull(&phase.name("readers"), &consumer.topic, 0, 1, 0).with("sysFlag", 0);
    assert_eq!(
        bodies(&consumer.ok(without_filter).await),
        ["dead", "last"],
        "the stored subscription applies"
    );

    assert_eq!(consumer.committed("readers").await, 3);
    assert_ne!(consumer.commit("fenced", 4).await, response::SUCCESS);
    assert_eq!([consumer.committed("fenced").await, consumer.committed("resumed").await], [1, 1]);
    assert_eq!(consumer.commit("resumed", 2).await, response::SUCCESS);
    assert_eq!(consumer.failed("%DLQ%", 1).await, ["dead"]);
}

pub async fn check_after_expiry(phase: &Phase) {
    let mut consumer = Consumer::connect(phase).await;
    assert_eq!(consumer.failed("%RETRY%", 2).await, ["relocated-retry", "retry"]);
    assert!(consumer.lock("other").await);
}
