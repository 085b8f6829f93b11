//! Topics, stored messages, the key index, producer sequences and the deduplication window.

use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{DeleteTopicRequest, FindMessagesRequest, ListTopicsRequest, PutTopicRequest};
use mq_protocol::topic_type::MIXED;
use mq_protocol::v2::{self, MessageType};

use super::archive::assert_ok;
use super::phase::{Phase, text};
use crate::support::{OK, code};

const READ_ONLY: u32 = 4;
const READ_WRITE: u32 = 6;

pub async fn write(phase: &Phase) {
    phase.create_topic("normal", MessageType::Normal).await;
    let mut keyed = phase.message("normal", "keyed", |system| {
        system.tag = Some("red".into());
        system.keys = vec!["order-1".into(), "customer-2".into()];
    });
    keyed.user_properties.insert("city".into(), "Zürich".into());
    phase.send(keyed).await;
    assert_eq!(send_idempotent(phase, 1, 1).await, Ok(1));
    for _ in 0..2 {
        assert_eq!(send_idempotent(phase, 2, 1).await, Ok(2));
        assert_eq!(phase.send_text("normal", "deduplicated").await, 3);
    }

    phase.create_topic("lite", MessageType::Lite).await;
    phase.create_topic("priority", MessageType::Priority).await;
    let urgent = phase.message("priority", "urgent", |system| {
        system.message_type = MessageType::Priority as i32;
        system.priority = Some(1);
    });
    phase.send(urgent).await;

    let tenant = || PutTopicRequest { namespace: "tenant".into(), allow_reorder: true, ..Default::default() };
    phase
        .put_topic("mixed", PutTopicRequest { queues: Some(2), message_type: Some(MIXED), ..tenant() })
        .await;
    phase
        .put_topic("mixed", PutTopicRequest { queues: Some(3), permission: Some(READ_ONLY), ..tenant() })
        .await;

    for topic in ["deleted", "recreated"] {
        phase.create_topic(topic, MessageType::Normal).await;
        phase.send_text(topic, "first-incarnation").await;
        let request = DeleteTopicRequest { name: phase.name(topic), ..Default::default() };
        assert_ok(phase.admin().delete_topic(request).await.expect("DeleteTopic").into_inner());
    }
    phase.create_topic("recreated", MessageType::Normal).await;
    phase.send_text("recreated", "second-incarnation").await;
}

pub async fn check(phase: &Phase) {
    check_settings(phase).await;
    assert_eq!(phase.bodies("priority").await, ["urgent"]);
    assert_eq!(phase.bodies("recreated").await, ["second-incarnation"]);

    assert_eq!(phase.send_text("normal", "deduplicated").await, 3, "a duplicate gets the original offset");
    assert_eq!(send_idempotent(phase, 2, 1).await, Ok(2), "a known sequence gets the original offset");
    assert_eq!(send_idempotent(phase, 1, 2).await, Err(v2::Code::ProxyTimeout as i32), "epoch 1 is fenced");
    assert_eq!(send_idempotent(phase, 2, 2).await, Ok(4));
    assert_eq!(phase.bodies("normal").await, ["keyed", "1-1", "2-1", "deduplicated", "2-2"]);

    for by in [By::Key("order-1".into()), By::Key("customer-2".into()), By::MessageId("keyed".into())] {
        let request = FindMessagesRequest { topic: phase.name("normal"), by: Some(by), ..Default::default() };
        let response = phase.admin().find_messages(request).await.expect("FindMessages").into_inner();
        let [found] = &response.messages[..] else { panic!("expected one message: {response:?}") };
        let record = found.record.as_ref().expect("a record");
        assert_eq!(text(&record.body), "keyed");
        assert_eq!([&record.properties["TAGS"], &record.properties["city"]], ["red", "Zürich"]);
    }
}

async fn check_settings(phase: &Phase) {
    let response = phase.admin().list_topics(ListTopicsRequest::default()).await;
    let topics = response.expect("ListTopics").into_inner().topics;
    let settings = |name| {
        let topic = topics.iter().find(|topic| topic.name == phase.name(name))?;
        Some((
            topic.namespace.as_str(),
            topic.message_type,
            topic.queues,
            topic.permission,
            topic.incarnation,
        ))
    };
    for (name, message_type, incarnation) in [
        ("normal", MessageType::Normal, 1),
        ("fifo", MessageType::Fifo, 1),
        ("delay", MessageType::Delay, 1),
        ("transaction", MessageType::Transaction, 1),
        ("lite", MessageType::Lite, 1),
        ("priority", MessageType::Priority, 1),
        ("recreated", MessageType::Normal, 2),
    ] {
        assert_eq!(settings(name), Some(("", message_type as u32, 1, READ_WRITE, incarnation)), "{name}");
    }
    assert_eq!(settings("mixed"), Some(("tenant", MIXED, 3, READ_ONLY, 1)));
    assert_eq!(settings("deleted"), None);
}

/// Sends the body `EPOCH-SEQUENCE` as the phase's native producer. Returns the queue offset or the error code.
async fn send_idempotent(phase: &Phase, epoch: u32, sequence: u64) -> Result<i64, i32> {
    let producer_id = crc32c::crc32c(phase.prefix.as_bytes());
    let client = phase.client.clone().with("x-mq-producer", &format!("{producer_id},{epoch},1,{sequence}"));
    let response = client.send(phase.message("normal", &format!("{epoch}-{sequence}"), |_| {})).await;
    match code(&response.status) {
        OK => Ok(response.entries[0].offset),
        code => Err(code),
    }
}
