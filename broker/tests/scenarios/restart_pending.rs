//! Like `restart`, for delayed messages, transactions, FIFO, dead letters, offsets and settings: killing the
//! node after each request leaves queues and state unchanged and handles valid.

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{
    DeleteSubscriptionGroupRequest, DeleteTopicRequest, ExponentialPolicy, PutSubscriptionGroupRequest,
    PutTopicRequest,
};
use mq_protocol::v2;
use mq_protocol::v2::TransactionResolution::{Commit, Rollback};

use crate::pop::{bodies, forward, grouped, named_queue, put};
use crate::restart::state;
use crate::support::{
    Client, OK, admin, code, dev_config, message, put_group, put_topic, receive, receive_and_hold, resource,
    start,
};

/// A node that is killed and restarted after each step.
struct Node {
    broker: Vec<Broker>,
    config: Config,
    steps: u32,
}

impl Node {
    async fn check_restart(&mut self, after: &str) {
        let before = state(&self.config).await;
        self.broker.remove(0).kill().await;
        self.broker = start(std::slice::from_ref(&self.config)).await;
        assert_eq!(state(&self.config).await, before, "killed after {after}");
        self.steps += 1;
    }

    async fn topic(&mut self, change: PutTopicRequest, step: &str) {
        let result = admin(&self.config).put_topic(change).await.expect("a response").into_inner();
        assert_eq!((result.code, result.changed), (OK, true), "{step}: {}", result.message);
        self.check_restart(step).await;
    }

    async fn group(&mut self, change: PutSubscriptionGroupRequest, step: &str) {
        put(&self.config, change).await;
        self.check_restart(step).await;
    }
}

fn typed_message(topic: &str, kind: v2::MessageType) -> v2::Message {
    let mut message = message(topic, kind.as_str_name());
    message.system_properties.get_or_insert_default().message_type = kind as i32;
    message
}

async fn delay_and_recall(node: &mut Node, client: &Client) {
    put_topic(&node.config, "d", v2::MessageType::Delay).await;
    let mut delayed = typed_message("d", v2::MessageType::Delay);
    let due = prost_types::Timestamp { seconds: crate::delay::now_ms() / 1_000 + 3_600, nanos: 0 };
    delayed.system_properties.get_or_insert_default().delivery_timestamp = Some(due);
    let sent = client.send(delayed).await;
    assert_eq!(code(&sent.status), OK);
    node.check_restart("a delayed send").await;
    let recall = v2::RecallMessageRequest {
        topic: resource("d"),
        recall_handle: sent.entries[0].recall_handle.clone(),
    };
    for step in ["a recall", "a duplicate recall"] {
        let response = client.stub.clone().recall_message(client.request(recall.clone())).await;
        assert_eq!(code(&response.expect("a response").into_inner().status), OK, "{step}");
        node.check_restart(step).await;
    }
}

async fn transactions(node: &mut Node, client: &Client) {
    put_topic(&node.config, "x", v2::MessageType::Transaction).await;
    for (resolution, other) in [(Commit, Rollback), (Rollback, Commit)] {
        let sent = client.send(typed_message("x", v2::MessageType::Transaction)).await;
        assert_eq!(code(&sent.status), OK);
        node.check_restart("a half message").await;
        let end = async |resolution| {
            let request = v2::EndTransactionRequest {
                topic: resource("x"),
                transaction_id: sent.entries[0].transaction_id.clone(),
                resolution: resolution as i32,
                ..Default::default()
            };
            let response = client.stub.clone().end_transaction(client.request(request)).await;
            code(&response.expect("a response").into_inner().status)
        };
        assert_eq!(end(resolution).await, OK);
        node.check_restart("the end of a transaction").await;
        assert_eq!((end(resolution).await, end(other).await), (OK, 40_008), "the first resolution wins");
    }
    let (_, visible) = client.receive(receive_and_hold("g", "x", 500)).await;
    assert_eq!(visible.len(), 1, "the committed one");
}

async fn fifo_and_dead_letters(node: &mut Node, client: &Client) {
    put_topic(&node.config, "f", v2::MessageType::Fifo).await;
    put_topic(&node.config, "p", v2::MessageType::Priority).await;
    let ordered = PutSubscriptionGroupRequest { name: "o".into(), ordered: Some(true), ..Default::default() };
    node.group(ordered, "an ordered group").await;
    for body in ["1", "2", "3"] {
        client.store(grouped("f", "only", body)).await;
    }
    let mut urgent = typed_message("p", v2::MessageType::Priority);
    urgent.system_properties.get_or_insert_default().priority = Some(7);
    client.store(urgent).await;
    node.check_restart("sends with message group and priority").await;
    let attempt = v2::ReceiveMessageRequest { attempt_id: Some("a".into()), ..receive("o", "f", 500) };
    let (_, held) = client.receive(attempt.clone()).await;
    assert_eq!(bodies(&held), ["1"]);
    node.check_restart("a receive of an ordered group").await;
    let (_, same) = client.receive(attempt).await;
    assert_eq!((bodies(&same), crate::support::attempt(&same[0])), (vec!["1".to_owned()], 1));
    for step in ["a dead letter", "a duplicate dead-letter request"] {
        assert_eq!(forward(client, "o", &same[0]).await, OK, "{step}");
        node.check_restart(step).await;
    }
    let (_, dead) = client.receive(receive_and_hold("g", "%DLQ%o", 500)).await;
    assert_eq!(bodies(&dead), ["1"]);
    let (_, next) = client.receive(receive_and_hold("o", "f", 500)).await;
    assert_eq!(bodies(&next), ["2"]);
}

async fn offsets(node: &mut Node, client: &Client) {
    put_topic(&node.config, "t", v2::MessageType::Normal).await;
    for number in 0..8 {
        client.store(message("t", number.to_string())).await;
    }
    let update =
        v2::UpdateOffsetRequest { group: resource("g"), message_queue: named_queue("t", 1), offset: 1 };
    let response = client.stub.clone().update_offset(client.request(update)).await.expect("a response");
    assert_eq!(code(&response.into_inner().status), OK);
    node.check_restart("an offset").await;
    let (status, pulled, _) = crate::pop::pull(client, 0, None).await;
    assert_eq!((status, pulled.len()), (OK, 2));
    node.check_restart("a pull").await;
    let get = v2::GetOffsetRequest { group: resource("g"), message_queue: named_queue("t", 1) };
    let committed =
        client.stub.clone().get_offset(client.request(get)).await.expect("a response").into_inner();
    assert_eq!((code(&committed.status), committed.offset), (OK, 1));
    let (reset_code, _) = crate::reset::reset(&node.config, crate::reset::to_time(u64::MAX)).await;
    assert_eq!(reset_code, OK);
    node.check_restart("a reset by time").await;
    assert_eq!(client.receive(receive_and_hold("g", "t", 300)).await.0, 40_401);
}

async fn settings(node: &mut Node) {
    let topic = |name: &str| PutTopicRequest { name: name.into(), ..Default::default() };
    node.topic(PutTopicRequest { queues: Some(6), ..topic("t") }, "more queues").await;
    node.topic(PutTopicRequest { permission: Some(4), ..topic("t") }, "another permission").await;
    let more = PutTopicRequest { queues: Some(6), allow_reorder: true, ..topic("f") };
    node.topic(more, "more queues of a FIFO topic").await;
    let group = || PutSubscriptionGroupRequest { name: "s".into(), ..Default::default() };
    let exponential = ExponentialPolicy { initial_ms: 1_000, max_ms: 9_000, multiplier_percent: 300 };
    for (change, step) in [
        (
            PutSubscriptionGroupRequest { from_latest: Some(true), ..group() },
            "a group that begins at the end",
        ),
        (PutSubscriptionGroupRequest { max_attempts: Some(5), ..group() }, "the attempts of a group"),
        (PutSubscriptionGroupRequest { retry_pauses_ms: vec![1_000, 7_000], ..group() }, "a custom backoff"),
        (PutSubscriptionGroupRequest { exponential: Some(exponential), ..group() }, "an exponential backoff"),
        (PutSubscriptionGroupRequest { ordered: Some(true), ..group() }, "ordered consumption"),
        (PutSubscriptionGroupRequest { consume_enabled: Some(false), ..group() }, "disabling consumption"),
    ] {
        node.group(change, step).await;
    }
    let request = DeleteSubscriptionGroupRequest { name: "s".into(), ..Default::default() };
    let result =
        admin(&node.config).delete_subscription_group(request).await.expect("a response").into_inner();
    assert_eq!(result.code, OK);
    node.check_restart("a group deleted").await;
    let request = DeleteTopicRequest { name: "f".into(), ..Default::default() };
    assert_eq!(admin(&node.config).delete_topic(request).await.expect("a response").into_inner().code, OK);
    node.check_restart("a topic deleted with messages in flight").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_preserves_pending_messages_offsets_and_settings() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let broker = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let mut node = Node { broker, config, steps: 0 };
    put_group(&node.config, "g").await;
    delay_and_recall(&mut node, &client).await;
    transactions(&mut node, &client).await;
    fifo_and_dead_letters(&mut node, &client).await;
    offsets(&mut node, &client).await;
    settings(&mut node).await;
    assert_eq!(node.steps, 26);
    node.broker.remove(0).stop().await;
}
