//! Concurrent sends are batched, but each keeps its own sequence and result.

use std::time::Duration;

use crate::mock::{MockCluster, SendRecord, Step, TOPIC};
use mq_client::{Message, NotStored, SendError};
use mq_timing::DEADLINE;

fn message(body: impl Into<String>) -> Message {
    Message::new(TOPIC, body.into())
}

/// Sends the bodies concurrently, starting them in order.
async fn send_all(
    producer: &mq_client::Producer,
    bodies: impl IntoIterator<Item = String>,
) -> Vec<Result<mq_client::SendReceipt, SendError>> {
    futures::future::join_all(bodies.into_iter().map(|body| producer.send(message(body)))).await
}

/// Sends four messages. The first blocks the only request slot, so the other three form one batch.
async fn send_one_then_batch(
    mock: &MockCluster,
    producer: &mq_client::Producer,
) -> Vec<Result<mq_client::SendReceipt, SendError>> {
    mock.state.lock().script.push_front(Step::Block);
    let first = producer.send(message("m0"));
    let others = async {
        mock.wait_for_sends(1).await;
        let others = send_all(producer, bodies(4).into_iter().skip(1));
        tokio::pin!(others);
        assert!(futures::poll!(&mut others).is_pending(), "the messages should be queued");
        mock.release();
        others.await
    };
    let (first, others) = tokio::join!(first, others);
    std::iter::once(first).chain(others).collect()
}

fn bodies(count: usize) -> Vec<String> {
    (0..count).map(|i| format!("m{i}")).collect()
}

#[tokio::test]
async fn queued_messages_are_batched_with_individual_receipts() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(2).build().expect("valid settings");
    let outcomes = send_all(&producer, bodies(1_000)).await;
    let log = mock.log();
    assert_eq!(log.len(), 1_000);
    for (index, outcome) in outcomes.into_iter().enumerate() {
        let offset = usize::try_from(outcome.expect("stored").offset).expect("small");
        assert_eq!(log[offset], format!("m{index}"));
    }
    let sends = mock.sends();
    assert!(sends.len() < 60, "{} requests for 1,000 messages", sends.len());
    let mut uses = vec![0; 1_001];
    for send in &sends {
        assert!(send.bodies.len() <= 256);
        assert!(send.producer_header.floor <= send.producer_header.first_sequence);
        assert!(send.sequences().end <= send.producer_header.floor + 1_024);
        send.sequences().for_each(|sequence| uses[usize::try_from(sequence).expect("small")] += 1);
    }
    assert!(uses[1..].iter().all(|times| *times == 1), "each sequence must be used exactly once");
}

#[tokio::test]
async fn queues_are_selected_round_robin_and_reported_in_receipts() {
    let mock = MockCluster::start();
    let producer = mock.client().producer().timeout(DEADLINE).build().expect("valid settings");
    let mut queues = Vec::new();
    for body in bodies(8) {
        queues.push(producer.send(message(body)).await.expect("stored").queue.expect("chosen"));
    }
    assert_eq!(queues, [0, 1, 2, 3, 0, 1, 2, 3]);
    let requested: Vec<_> = mock.sends().iter().flat_map(|send| send.queues.clone()).collect();
    assert_eq!(requested, [0, 1, 2, 3, 0, 1, 2, 3]);
}

#[tokio::test]
async fn batches_respect_the_size_limit() {
    let mock = MockCluster::start();
    let producer = mock
        .client()
        .producer()
        .timeout(DEADLINE)
        .requests_in_flight(1)
        .compression(false)
        .build()
        .expect("valid settings");
    let big: Vec<String> = (0..6).map(|i| format!("{i}{}", "x".repeat(100 * 1024))).collect();
    assert!(send_all(&producer, big).await.iter().all(Result::is_ok));
    assert!(mock.sends().iter().all(|send| send.bodies.len() <= 2));
}

#[tokio::test]
async fn outstanding_sequence_pins_the_floor() {
    let mock = MockCluster::start();
    let producer = mock.client().producer().timeout(DEADLINE).build().expect("valid settings");
    mock.script([Step::Block]);
    let slow = producer.send(message("slow"));
    let others = async {
        mock.wait_for_sends(1).await;
        for body in bodies(5) {
            producer.send(message(body)).await.expect("stored");
        }
        mock.release();
    };
    let (slow, ()) = tokio::join!(slow, others);
    slow.expect("stored");
    producer.send(message("last")).await.expect("stored");
    let sends = mock.sends();
    assert!(sends[..6].iter().all(|send| send.producer_header.floor == 1), "sequence 1 was outstanding");
    assert_eq!(sends[6].producer_header.floor, 7);
}

#[tokio::test]
async fn no_more_than_1024_sequences_are_outstanding() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(16).build().expect("valid settings");
    // The first request hangs until the others have used up the window.
    mock.script([Step::Slow(Duration::from_millis(300))]);
    let outcomes = send_all(&producer, bodies(3_000)).await;
    assert!(outcomes.iter().all(Result::is_ok));
    for send in mock.sends() {
        assert!(send.sequences().end <= send.producer_header.floor + 1_024, "{:?}", send.producer_header);
    }
}

#[tokio::test]
async fn rejected_message_does_not_fail_its_batch() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(1).build().expect("valid settings");
    mock.script([Step::RejectSecond(43_101)]);
    let outcomes = send_one_then_batch(&mock, &producer).await;
    let rejected: Vec<_> = outcomes.iter().map(Result::is_err).collect();
    assert_eq!(rejected, [false, false, true, false]);
    assert!(matches!(&outcomes[2], Err(SendError::NotStored { why: NotStored::Refused(_), .. })));
    assert_eq!(mock.log(), ["m0", "m1", "m3"]);
}

#[tokio::test]
async fn rejected_batch_is_retried_message_by_message() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(1).build().expect("valid settings");
    mock.script([Step::RejectBatch(40_007), Step::Slow(Duration::ZERO), Step::Reject(40_007, None)]);
    let outcomes = send_one_then_batch(&mock, &producer).await;
    let rejected: Vec<_> = outcomes.iter().map(Result::is_err).collect();
    assert_eq!(rejected, [false, false, true, false]);
    assert_eq!(mock.log(), ["m0", "m1", "m3"]);
    let sends = mock.sends();
    assert_eq!(sends.last().expect("sends").sequences(), 4..5, "each kept its sequence");
}

#[tokio::test]
async fn only_entries_with_an_unknown_outcome_are_retried() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(1).build().expect("valid settings");
    mock.script([Step::RejectSecond(50_400)]);
    let outcomes = send_one_then_batch(&mock, &producer).await;
    assert!(outcomes.iter().all(Result::is_ok));
    let sends = mock.sends();
    let ranges: Vec<_> = sends.iter().map(crate::mock::SendRecord::sequences).collect();
    assert_eq!(ranges, [1..2, 2..5, 3..4]);
    assert_eq!(sends[2].producer_header.floor, 3);
    assert_eq!(mock.log(), ["m0", "m1", "m3", "m2"]);
}

#[tokio::test]
async fn message_that_expires_in_the_queue_is_not_stored() {
    let mock = MockCluster::start();
    let producer =
        mock.client().producer().timeout(DEADLINE).requests_in_flight(1).build().expect("valid settings");
    mock.script([Step::Block]);
    let first = producer.send(message("first"));
    let second = async {
        mock.wait_for_sends(1).await;
        let second = producer.send_within(message("second"), Duration::from_millis(100)).await;
        mock.release();
        second
    };
    let (first, second) = tokio::join!(first, second);
    first.expect("stored");
    assert!(matches!(second, Err(SendError::NotStored { why: NotStored::Unavailable(_), .. })), "{second:?}");
    producer.send(message("third")).await.expect("stored");
    assert_eq!(mock.log(), ["first", "third"]);
}

/// Sends one message to each of four topics, and returns the requests that carried them.
async fn send_to_four_topics(accepts_mixed: bool, script: &[Step]) -> Vec<SendRecord> {
    let mock = MockCluster::start();
    mock.state.lock().accepts_mixed = accepts_mixed;
    let producer = mock.client().producer().timeout(DEADLINE).build().expect("valid settings");
    let topics = ["a", "b", "c", "d"];
    for topic in topics {
        producer.send(Message::new(topic, "first")).await.expect("stored");
    }
    mock.state.lock().script.extend(script.iter().cloned());
    let receipts =
        futures::future::try_join_all(topics.map(|topic| producer.send(Message::new(topic, topic)))).await;
    let log = mock.log();
    assert_eq!(log.len(), 8, "each message is stored once: {log:?}");
    for receipt in receipts.expect("stored") {
        assert_eq!(log[usize::try_from(receipt.offset).expect("small")], receipt.topic);
    }
    mock.sends().split_off(4)
}

#[tokio::test]
async fn topics_share_a_request_only_if_the_broker_accepts_that() {
    assert_eq!(send_to_four_topics(false, &[]).await.len(), 4);
    assert_eq!(send_to_four_topics(true, &[]).await.len(), 1);
}

#[tokio::test]
async fn a_failed_request_of_several_topics_is_retried_by_topic() {
    for (step, retries, keeps_sequences) in [
        (Step::StoreAndDisconnect, 4, true),
        (Step::StoreAndRespond(50_400), 4, true),
        (Step::Reject(40_300, None), 4, false),
        (Step::RejectSecond(42_900), 1, false),
    ] {
        let sends = send_to_four_topics(true, std::slice::from_ref(&step)).await;
        assert_eq!((sends[0].bodies.len(), sends.len()), (4, 1 + retries), "{step:?}");
        for retry in &sends[1..] {
            assert_eq!(sends[0].sequences().contains(&retry.sequences().start), keeps_sequences, "{step:?}");
        }
    }
}
