//! Atomic batches, selected queues and slow broker groups under faults, and the validation of the producer's requests.

use std::time::Duration;

use futures::future::try_join_all;
use mq_client::{
    BATCH_MESSAGES_MAX, BODY_BYTES_MAX, ConfigError, InvalidMessage, Message, MessageQueue, NotStored,
    Producer, RequestError, Resolution, SendError,
};
use mq_timing::DEADLINE;
use tokio::time::Instant;

use crate::mock::clock::simulate_time;
use crate::mock::layout::{MockGroups, NAMES};
use crate::mock::{MockCluster, Step, TOPIC};

fn message(body: impl ToString) -> Message {
    Message::new(TOPIC, body.to_string())
}

fn producer(mock: &MockCluster) -> Producer {
    mock.client().producer().timeout(DEADLINE).requests_in_flight(1).build().expect("valid settings")
}

#[track_caller]
fn out_of_range<T: std::fmt::Debug>(result: Result<T, SendError>) -> u64 {
    match result {
        Err(SendError::NotStored {
            why: NotStored::Invalid(InvalidMessage::Setting(ConfigError::Range { value, .. })),
            ..
        }) => value,
        other => panic!("expected a value out of range, got {other:?}"),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, SendError>) {
    assert!(matches!(result, Err(SendError::NotStored { why: NotStored::Refused(_), .. })), "{result:?}");
}

#[tokio::test]
async fn batch_is_never_split_and_its_retry_is_stored_once() {
    let mock = MockCluster::start();
    let producer = producer(&mock);
    producer.queues(TOPIC).await.expect("a route");
    // The first step makes the producer retry the sends of a request one by one.
    mock.script([Step::RejectBatch(40_004), Step::StoreAndDisconnect, Step::StoreAndRespond(50_400)]);
    let batch = |number: u64| producer.send_batch((100 * number..100 * number + 100).map(message));
    let batches = try_join_all((0..15).map(batch)).await.expect("stored");
    let offsets: Vec<_> = batches.iter().flatten().map(|receipt| receipt.offset).collect();
    assert_eq!(offsets, (0..1_500).collect::<Vec<_>>());
    assert_eq!(mock.log(), (0..1_500).map(|number| number.to_string()).collect::<Vec<_>>());
    for send in mock.sends() {
        assert!(matches!(send.bodies.len(), 100 | 200), "{}", send.bodies.len());
        assert!(send.queues.chunks(100).all(|queues| queues.iter().all(|queue| *queue == queues[0])));
    }
}

#[tokio::test]
async fn batch_with_mixed_results_is_not_reported_as_rejected() {
    let mock = MockCluster::start();
    mock.script([Step::RejectSecond(40_300), Step::Reject(40_300, None)]);
    let error = producer(&mock).send_batch([1, 2, 3].map(message)).await.expect_err("rejected");
    assert!(error.is_unknown(), "{error}");
}

#[tokio::test]
async fn batch_leaves_a_closed_broker_group_as_a_whole() {
    let mock = MockGroups::start();
    let producer = mock.client().producer().timeout(DEADLINE).build().expect("valid settings");
    producer.queues(TOPIC).await.expect("a route");
    mock.layout.lock().copies[0].write_queues = 0;
    let receipts = producer.send_batch([1, 2, 3].map(message)).await.expect("stored");
    assert_eq!((mock.groups[0].sends().len(), receipts[0].attempts), (1, 2));
    let group = NAMES.iter().position(|name| *name == receipts[0].broker_group).expect("a broker group");
    assert_eq!(mock.groups[group].log(), ["1", "2", "3"]);
}

#[tokio::test]
async fn invalid_batches_and_delays_are_not_sent() {
    let mock = MockCluster::start();
    let producer = producer(&mock);
    assert_eq!(producer.send_batch([]).await, Ok(Vec::new()));
    assert_eq!(out_of_range(producer.send_batch((0..=BATCH_MESSAGES_MAX).map(message)).await), 257);
    let largest = Message::new(TOPIC, vec![0; BODY_BYTES_MAX]);
    assert_eq!(out_of_range(producer.send_batch([message(1), largest]).await), BODY_BYTES_MAX as u64 + 1);
    for other in [Message::new("other", "2"), message(2).message_group("g"), message(2).priority(1)] {
        assert_eq!(out_of_range(producer.send_batch([message(1), other]).await), 2);
    }
    assert_eq!(producer.send_batch([message(1), message("")]).await, Err(InvalidMessage::BodyEmpty.into()));
    assert_eq!(out_of_range(producer.send_after(message(1), Duration::MAX).await), u64::MAX);
    assert!(mock.sends().is_empty());
}

#[tokio::test]
async fn message_for_a_selected_queue_never_moves() {
    for preserve_order in [false, true] {
        let mock = MockGroups::start();
        let producer = mock
            .client()
            .producer()
            .timeout(DEADLINE)
            .preserve_order(preserve_order)
            .build()
            .expect("valid settings");
        let queue = producer.queues(TOPIC).await.expect("a route").remove(6);
        assert_eq!(queue.to_string(), "demo/broker-b/2");
        let send = |number| producer.send(message(number).queue(&queue));
        for (offset, receipt) in (0..).zip(try_join_all((0..600).map(send)).await.expect("stored")) {
            assert_eq!(
                (receipt.broker_group.as_str(), receipt.queue, receipt.offset),
                (NAMES[1], Some(2), offset)
            );
        }
        for wrong in
            [MessageQueue { id: 4, ..queue.clone() }, MessageQueue { topic: "other".into(), ..queue.clone() }]
        {
            assert_refused(producer.send(message(0).queue(&wrong)).await);
        }
        mock.layout.lock().copies[1].write_queues = 0;
        assert_refused(send(600).await);
        assert_eq!(mock.groups.each_ref().map(|group| group.log().len()), [0, 600, 0]);
    }
}

#[tokio::test]
async fn ordered_producer_avoids_a_slow_broker_group() {
    simulate_time();
    let mock = MockGroups::start();
    let producer = mock
        .client()
        .producer()
        .timeout(DEADLINE)
        .preserve_order(true)
        .slow_threshold(Duration::from_millis(100));
    let producer = producer.build().expect("valid settings");
    mock.groups[0].script(vec![Step::Slow(Duration::from_millis(200)); 1_000]);
    let started = Instant::now();
    // Each round has enough requests to pass every broker group.
    while try_join_all((0..1_000).map(|number| producer.send(message(number))))
        .await
        .expect("stored")
        .iter()
        .any(|receipt| receipt.broker_group == NAMES[0])
    {
        assert!(started.elapsed() < Duration::from_secs(30), "the slow group is not avoided");
    }
    assert!(mock.groups[0].sends().len() >= 2);
}

#[tokio::test]
async fn transaction_producer_needs_existing_topics_and_keeps_to_them() {
    let mock = MockCluster::start();
    let client = mock.builder().client_id("c".repeat(255)).build().expect("valid settings");
    let builder = client.producer().transactional(|_| async { Resolution::Unknown });
    let with = |topic| builder.clone().topic(topic);
    for invalid in [builder.clone(), with("a b"), with(TOPIC).check_after(Duration::from_secs(3_601))] {
        assert!(matches!(invalid.start().await, Err(RequestError::Invalid(_))));
    }
    assert!(matches!(with("unknown").start().await, Err(RequestError::Refused(_))));
    let producer = with(TOPIC).start().await.expect("started");
    assert_refused(producer.prepare(Message::new("other", "1")).await);
    let _open = producer.prepare(message(1)).await.expect("prepared");
    let client_id = mock.sends().remove(0).client_id;
    assert!(client_id.len() == 255 && client_id != client.client_id(), "{client_id}");
}
