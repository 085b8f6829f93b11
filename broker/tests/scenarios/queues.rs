//! Reading queues by offset: from the leader after a read barrier, and locally on each member.

use std::collections::BTreeMap;

use crate::support::{
    Client, OK, admin, message, put_topic, stable_leader, started_with, wait_for_leader, wait_until,
};
use mq_broker::config::Config;
use mq_protocol::cluster::{DeleteTopicRequest, QueueOffsetsRequest, ReadQueueRequest, ReadQueueResponse};
use mq_protocol::message::Record;
use mq_protocol::v2;
use mq_timing::speed_bounds;

fn read_request(topic: &str, queue: u32) -> ReadQueueRequest {
    ReadQueueRequest { topic: topic.into(), queue, ..Default::default() }
}

async fn read(config: &Config, request: ReadQueueRequest) -> ReadQueueResponse {
    admin(config).read_queue(request).await.expect("a response").into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_has_the_same_records_at_the_same_offsets() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    let leader_index = wait_for_leader(&brokers).await;
    let follower = (leader_index + 1) % 3;
    put_topic(&configs[leader_index], "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&configs[leader_index]);
    let mut sent = BTreeMap::new();
    for number in 0..40 {
        let mut message = message("t", format!("body {number}"));
        message.user_properties = [("number".to_owned(), number.to_string())].into();
        sent.insert(
            format!("body {number}"),
            message.system_properties.clone().expect("field is set").message_id,
        );
        client.store(message).await;
    }

    // A follower forwards the read to the leader, which returns every acknowledged message.
    let mut found = BTreeMap::new();
    for queue in 0..4 {
        let response = read(&configs[follower], read_request("t", queue)).await;
        assert_eq!(response.result.as_ref().map(|result| result.code), Some(OK), "{:?}", response.result);
        assert_eq!((response.min_offset, response.max_offset), (0, response.records.len() as u64));
        assert_eq!(response.node_id, leader_index as u64 + 1);
        for (index, record) in response.records.iter().enumerate() {
            assert_eq!(record.offset, index as u64, "no holes");
            let body = String::from_utf8_lossy(&record.body).into_owned();
            assert_eq!(body, format!("body {}", record.properties["number"]));
            found.insert(body, record.message_id.clone());
        }
    }
    assert_eq!(found, sent, "all of them, each with its own id");

    for queue in 0..4 {
        let raw = ReadQueueRequest { raw: true, local: true, ..read_request("t", queue) };
        let on_leader = read(&configs[leader_index], raw.clone()).await;
        for (index, config) in configs.iter().enumerate() {
            wait_until("the member has applied it", async || {
                read(config, raw.clone()).await.applied_index >= on_leader.applied_index
            })
            .await;
            let local = read(config, raw.clone()).await;
            assert_eq!(local.node_id, index as u64 + 1, "served locally");
            assert_eq!(local.records, on_leader.records, "the same bytes at the same offsets");
        }
        for record in &on_leader.records {
            let parsed = Record::parse(&record.record).expect("a record");
            assert_eq!((parsed.queue_offset, parsed.physical_offset), (record.offset, record.log_offset));
            assert_eq!((parsed.store_timestamp, parsed.topic), (record.store_time, "t"));
        }
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_offsets_queues_and_topics_are_distinguished() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    for number in 0..12 {
        Client::for_node(&configs[0])
            .store(message("t", vec![number; if speed_bounds() { 1 << 20 } else { 1 << 10 }]))
            .await;
    }
    let at = |from, max| ReadQueueRequest { from, max, ..read_request("t", 0) };
    let max_offset = read(&configs[0], at(0, 0)).await.max_offset;
    assert!(max_offset >= 3, "sends are spread round-robin: {max_offset}");
    let one = read(&configs[0], at(max_offset - 1, 5)).await;
    assert_eq!(one.records.iter().map(|record| record.offset).collect::<Vec<_>>(), [max_offset - 1]);
    let at_end = read(&configs[0], at(max_offset, 5)).await;
    assert_eq!(
        (at_end.records.len(), at_end.max_offset),
        (0, max_offset),
        "reading at the end is not an error"
    );
    assert_eq!(read(&configs[0], at(u64::MAX, 5)).await.records.len(), 0);

    let code = |response: ReadQueueResponse| response.result.map(|result| result.code);
    assert_eq!(code(read(&configs[0], read_request("t", 4)).await), Some(40_000));
    assert_eq!(code(read(&configs[0], read_request("no", 0)).await), Some(40_402));
    let local = ReadQueueRequest { local: true, ..read_request("no", 0) };
    assert_eq!(code(read(&configs[0], local).await), Some(40_402));

    let request = QueueOffsetsRequest { topic: "t".into(), ..Default::default() };
    let offsets = admin(&configs[0]).queue_offsets(request).await.expect("a response").into_inner();
    let queues = offsets.topic.expect("the topic exists").queue_info;
    assert_eq!(queues.iter().map(|queue| queue.max_offset).sum::<u64>(), 12);
    assert_eq!((queues.len(), offsets.last_store_times.len()), (4, 4));
    assert!(offsets.last_store_times.iter().all(|time| *time > 1_000_000_000_000), "each holds a message");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_being_deleted_never_looks_empty() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    let (config, client) = (&configs[0], Client::for_node(&configs[0]));
    for _ in 0..20 {
        put_topic(config, "t", v2::MessageType::Normal).await;
        for _ in 0..4 {
            client.store(message("t", "body")).await;
        }
        let read_until_deleted = |_| async {
            let mut admin = admin(config);
            loop {
                let request = QueueOffsetsRequest { topic: "t".into(), local: true, ..Default::default() };
                let response = admin.queue_offsets(request).await.expect("a response").into_inner();
                let Some(topic) = response.topic else { return response.result.map(|result| result.code) };
                assert_eq!(topic.queue_info.iter().map(|queue| queue.max_offset).sum::<u64>(), 4);
            }
        };
        let readers = futures::future::join_all((0..8).map(read_until_deleted));
        let request = DeleteTopicRequest { name: "t".into(), ..Default::default() };
        let delete = async { admin(config).delete_topic(request).await.expect("a response") };
        let (codes, _) = tokio::join!(readers, delete);
        assert_eq!(codes, [Some(v2::Code::TopicNotFound as i32); 8]);
    }
    crate::support::stop(brokers).await;
}
