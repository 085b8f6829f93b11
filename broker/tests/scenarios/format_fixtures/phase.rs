//! The client that writes and checks one phase of a fixture.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{
    PutSubscriptionGroupRequest, PutTopicRequest, ReadQueueRequest, ReadQueueResponse,
};
use mq_protocol::v2;
use tonic::transport::Channel;

use super::archive::{assert_ok, connect, wait_for};
use crate::support::{Client, OK, code, message};

/// The duration of every timer that is still running in a fixture.
pub const HOUR_MS: u64 = 3_600_000;

/// Receipt handles, recall handles and transaction ids issued by the writing version.
pub type Tokens = Mutex<BTreeMap<String, String>>;

/// Each phase has its own topics and groups, prefixed with its name.
pub struct Phase {
    pub prefix: &'static str,
    pub client: Client,
    /// Also serves the remoting protocol.
    pub api_address: String,
    api: Channel,
    tokens: Arc<Tokens>,
}

impl Phase {
    pub fn new(prefix: &'static str, api: &str, client: &str, tokens: &Arc<Tokens>) -> Self {
        // The client id is part of the deduplication key, so it must not depend on the port.
        let client = Client { id: format!("{prefix}-client"), ..Client::new(client) };
        Self { prefix, client, api_address: api.to_owned(), api: connect(api), tokens: Arc::clone(tokens) }
    }

    pub fn name(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    pub fn admin(&self) -> BrokerAdminClient<Channel> {
        BrokerAdminClient::new(self.api.clone())
    }

    pub fn save_token(&self, name: &str, token: String) {
        self.tokens.lock().expect("not poisoned").insert(self.name(name), token);
    }

    pub fn token(&self, name: &str) -> String {
        self.tokens.lock().expect("not poisoned")[&self.name(name)].clone()
    }

    /// Creates a topic with one queue.
    pub async fn create_topic(&self, name: &str, message_type: v2::MessageType) {
        let message_type = Some(message_type as u32);
        self.put_topic(name, PutTopicRequest { queues: Some(1), message_type, ..Default::default() }).await;
    }

    pub async fn put_topic(&self, name: &str, settings: PutTopicRequest) {
        let request = PutTopicRequest { name: self.name(name), ..settings };
        assert_ok(self.admin().put_topic(request).await.expect("PutTopic").into_inner());
    }

    pub async fn put_group(&self, name: &str, settings: PutSubscriptionGroupRequest) {
        let request = PutSubscriptionGroupRequest { name: self.name(name), ..settings };
        assert_ok(
            self.admin().put_subscription_group(request).await.expect("PutSubscriptionGroup").into_inner(),
        );
    }

    /// Builds a message whose id is its body, so that sending it again is a duplicate.
    pub fn message(
        &self,
        topic: &str,
        body: &str,
        edit: impl FnOnce(&mut v2::SystemProperties),
    ) -> v2::Message {
        let mut message = message(&self.name(topic), body.to_owned());
        let system = message.system_properties.get_or_insert_default();
        system.message_id = body.to_owned();
        edit(system);
        message
    }

    pub async fn send(&self, message: v2::Message) -> v2::SendResultEntry {
        let mut response = self.client.send(message).await;
        assert_eq!(code(&response.status), OK, "{response:?}");
        response.entries.remove(0)
    }

    /// Sends a normal message and returns its queue offset.
    pub async fn send_text(&self, topic: &str, body: &str) -> i64 {
        self.send(self.message(topic, body, |_| {})).await.offset
    }

    /// Reads queue 0 of a topic, given by its full name.
    pub async fn read_queue(&self, topic: String) -> ReadQueueResponse {
        let request = ReadQueueRequest { topic, ..Default::default() };
        self.admin().read_queue(request).await.expect("ReadQueue").into_inner()
    }

    pub async fn bodies(&self, topic: &str) -> Vec<String> {
        let response = self.read_queue(self.name(topic)).await;
        assert_ok(response.result);
        response.records.iter().map(|record| text(&record.body)).collect()
    }

    /// Waits until the topic has at least `count` messages.
    pub async fn wait_for_bodies(&self, topic: &str, count: usize) -> Vec<String> {
        let what = format!("{count} messages in {}", self.name(topic));
        wait_for(&what, async || Some(self.bodies(topic).await).filter(|bodies| bodies.len() >= count)).await
    }
}

pub fn text(body: &[u8]) -> String {
    String::from_utf8_lossy(body).into_owned()
}

pub fn duration(ms: u64) -> Option<prost_types::Duration> {
    std::time::Duration::from_millis(ms).try_into().ok()
}
