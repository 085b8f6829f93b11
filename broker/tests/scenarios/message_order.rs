//! Message order in priority and FIFO topics.

use mq_protocol::v2;

use crate::support::{Client, OK, message, put_group, put_topic, receive};

fn prioritised(priority: i32) -> v2::Message {
    let mut message = message("p", priority.to_string());
    let system = message.system_properties.get_or_insert_default();
    (system.message_type, system.priority) = (v2::MessageType::Priority as i32, Some(priority));
    message
}

#[tokio::test(flavor = "multi_thread")]
async fn higher_priority_is_delivered_first() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_topic(&configs[0], "p", v2::MessageType::Priority).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    for priority in [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 3, 0, 99] {
        client.store(prioritised(priority)).await;
    }
    let (status, messages) = client.receive(receive("g", "p", 2_000)).await;
    assert_eq!((status, messages.len()), (OK, 13));
    let order: Vec<_> = messages.iter().map(|message| message.body.clone()).collect();
    assert_eq!(
        (&order[..2], &order[12]),
        ([&b"3"[..], b"99"].map(bytes::Bytes::from).as_slice(), &"0".into())
    );
    crate::support::stop(brokers).await;
}

/// A message group maps to one queue, regardless of the requested queue id, and keeps its order there.
#[tokio::test(flavor = "multi_thread")]
async fn message_group_uses_one_queue_through_any_node() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "f", v2::MessageType::Fifo).await;
    let mut offsets = Vec::new();
    for number in 0..30_i32 {
        let client = Client::for_node(&configs[number as usize % 3]);
        let mut message = message("f", number.to_string());
        let system = message.system_properties.get_or_insert_default();
        system.message_type = v2::MessageType::Fifo as i32;
        (system.message_group, system.queue_id) = (Some("orders".into()), number % 4);
        offsets.push(client.store(message).await);
    }
    assert_eq!(offsets, (0..30).collect::<Vec<_>>(), "consecutive offsets in one queue");
    crate::support::stop(brokers).await;
}
