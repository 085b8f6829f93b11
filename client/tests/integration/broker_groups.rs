//! Sends to and receives from a topic in three broker groups, while they fail, drain and change.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use mq_client::{FilterExpression, Message, NotStored, Producer, ReceiveError, SendError, SimpleConsumer};
use tokio::time::Instant;

use crate::mock::clock::simulate_time;
use crate::mock::layout::{MockGroups, NAMES, placed};
use crate::mock::messaging::ReceiveStep;
use crate::mock::{Step, TOPIC};

const INVISIBLE: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(20);

fn producer(mock: &MockGroups) -> Producer {
    mock.client().producer().build().expect("valid settings")
}

fn consumer(mock: &MockGroups) -> SimpleConsumer {
    let consumer = mock.client().simple_consumer("readers").subscribe(TOPIC, FilterExpression::all());
    consumer.build().expect("valid settings")
}

/// Sends the numbers concurrently and returns the broker groups that stored them.
async fn send(producer: &Producer, numbers: Range<u32>) -> Vec<String> {
    let sends = numbers.map(|number| producer.send(Message::new(TOPIC, number.to_string())));
    let receipts = try_join_all(sends).await.expect("stored");
    receipts.into_iter().map(|receipt| receipt.broker_group).collect::<BTreeSet<_>>().into_iter().collect()
}

async fn send_until_all_groups_are_used(producer: &Producer) {
    let started = Instant::now();
    while send(producer, 0..6).await != NAMES {
        assert!(started.elapsed() < LONG, "a broker group gets no messages");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn stored(mock: &MockGroups) -> Vec<u32> {
    let logs = mock.groups.iter().flat_map(|group| group.log());
    let mut numbers: Vec<_> = logs.map(|body| body.parse().expect("a number")).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns a message group that `broker-a` has as long as it is in the placement.
fn key_in_first_group() -> String {
    (0..).map(|n| format!("key-{n}")).find(|key| placed(&NAMES, key) == Some(NAMES[0])).expect("a key")
}

#[tokio::test]
async fn message_groups_follow_the_placement_header() {
    simulate_time();
    for placement in [&NAMES[1..], &[]] {
        let mock = MockGroups::start();
        mock.layout.lock().placement = placement.to_vec();
        let producer = producer(&mock);
        for key in (0..20).map(|n| format!("key-{n}")) {
            let receipt = producer.send(Message::new(TOPIC, "m").message_group(&key)).await.expect("stored");
            let owner = placed(placement, &key).or(placed(&NAMES, &key));
            assert_eq!((Some(receipt.broker_group.as_str()), receipt.attempts), (owner, 1));
        }
    }
}

#[tokio::test]
async fn message_group_stays_with_a_closed_missing_or_unavailable_broker_group() {
    simulate_time();
    let message = || Message::new(TOPIC, "0").message_group(key_in_first_group());
    let mock = MockGroups::start();
    mock.layout.lock().copies[0].write_queues = 0;
    let result = producer(&mock).send(message()).await;
    assert!(matches!(result, Err(SendError::NotStored { why: NotStored::Refused(_), .. })), "{result:?}");

    mock.layout.lock().placement = NAMES.to_vec();
    mock.layout.lock().copies[0].exists = false;
    mock.groups[0].state.lock().no_quorum = true;
    let result = producer(&mock).send_within(message(), Duration::from_millis(1_800)).await;
    assert!(result.is_err(), "{result:?}");
    assert!(mock.groups[1..].iter().all(|group| group.sends().is_empty()));
}

#[tokio::test]
async fn message_group_follows_a_new_placement_in_order() {
    simulate_time();
    let mock = MockGroups::start();
    mock.layout.lock().placement = NAMES.to_vec();
    let (producer, key) = (producer(&mock), key_in_first_group());
    let send =
        |number: u64| producer.send_within(Message::new(TOPIC, number.to_string()).message_group(&key), LONG);
    send(0).await.expect("stored");
    mock.layout.lock().placement = NAMES[1..].to_vec();
    // The first 600 exceed a batch. The others are sent before, during and after the move.
    let sends = async {
        let running = futures::stream::FuturesUnordered::new();
        for number in 1..=700 {
            let mut next = Box::pin(send(number));
            assert!(futures::poll!(&mut next).is_pending());
            running.push(next);
            if number > 600 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        futures::TryStreamExt::try_collect::<Vec<_>>(running).await
    };
    sends.await.expect("stored");
    let owner = NAMES.iter().position(|name| Some(*name) == placed(&NAMES[1..], &key)).expect("placed");
    assert_eq!(mock.groups[0].log(), ["0"]);
    assert_eq!(mock.groups[owner].log(), (1..=700).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn draining_and_deleting_copies_fails_no_send() {
    simulate_time();
    for preserve_order in [false, true] {
        let mock = MockGroups::start();
        let producer =
            mock.client().producer().preserve_order(preserve_order).build().expect("valid settings");
        assert_eq!(send(&producer, 0..6).await, NAMES);
        mock.layout.lock().copies[0].write_queues = 0;
        mock.layout.lock().copies[1].exists = false;
        assert_eq!(send(&producer, 6..1_000).await, ["broker-c"]);
        assert_eq!(stored(&mock), (0..1_000).collect::<Vec<_>>());
    }
}

fn assert_each_log_is_in_order(mock: &MockGroups) {
    for group in &mock.groups {
        let log: Vec<u32> = group.log().iter().map(|body| body.parse().expect("a number")).collect();
        assert!(log.is_sorted(), "{log:?}");
    }
}

#[tokio::test]
async fn preserved_order_survives_a_drain_and_an_outage() {
    simulate_time();
    for outage in [false, true] {
        let mock = MockGroups::start();
        let producer = mock.client().producer().preserve_order(true).build().expect("valid settings");
        let send = |numbers: Range<u32>| {
            let sends = numbers.map(|number| producer.send(Message::new(TOPIC, number.to_string())));
            futures::TryStreamExt::try_collect::<Vec<_>>(futures::stream::FuturesUnordered::from_iter(sends))
        };
        send(0..900).await.expect("stored");
        assert!(mock.groups.iter().all(|group| !group.log().is_empty()), "the load is spread");
        if outage {
            mock.groups[0].state.lock().no_quorum = true;
        } else {
            mock.layout.lock().copies[0].write_queues = 0;
        }
        let attempts = mock.groups[0].sends().len();
        send(900..1_800).await.expect("stored");
        assert!(mock.groups[0].sends().len() > attempts, "some messages had to move");
        assert_eq!(stored(&mock), (0..1_800).collect::<Vec<_>>());
        assert_each_log_is_in_order(&mock);
    }
}

#[tokio::test]
async fn preserved_order_fails_a_message_that_would_move_behind_a_later_one() {
    simulate_time();
    let mock = MockGroups::start();
    mock.layout.lock().placement = NAMES[..2].to_vec();
    let producer = mock.client().producer().preserve_order(true).build().expect("valid settings");
    let message = |body: &'static str, owner: usize| {
        let mut keys = (0..).map(|n| format!("key-{n}"));
        let key = keys.find(|key| placed(&NAMES[..2], key) == Some(NAMES[owner])).expect("a key");
        Message::new(TOPIC, body).message_group(key)
    };
    producer.send(message("0", 1)).await.expect("stored");
    mock.layout.lock().placement = vec![NAMES[1]];
    let (first, second) =
        tokio::join!(biased; producer.send(message("1", 0)), producer.send(message("2", 1)));
    assert!(matches!(first, Err(SendError::NotStored { .. })), "{first:?}");
    second.expect("stored");
    producer.send(message("3", 0)).await.expect("stored");
    assert_eq!(mock.groups[1].log(), ["0", "2", "3"]);
}

#[tokio::test]
async fn every_given_broker_is_asked_for_a_route() {
    simulate_time();
    let mock = MockGroups::start();
    for other in [0, 2] {
        mock.layout.lock().copies[other].exists = false;
        mock.groups[other].state.lock().no_routes = true;
    }
    assert_eq!(send(&producer(&mock), 0..3).await, ["broker-b"]);
}

#[tokio::test]
async fn close_releases_the_messages_of_a_poll_that_follows_a_failure() {
    simulate_time();
    let mock = MockGroups::start();
    let consumer = consumer(&mock);
    mock.groups[0].state.lock().no_quorum = true;
    consumer.receive(1, INVISIBLE, Duration::from_millis(700)).await.expect("receive");
    mock.groups[0].state.lock().receive.push_back(ReceiveStep::Late(Duration::from_millis(1_200), "late"));
    mock.groups[0].state.lock().no_quorum = false;
    let started = Instant::now();
    while !mock.groups[0].state.lock().receive.is_empty() {
        assert!(started.elapsed() < LONG, "the broker group is not polled again");
        assert!(consumer.receive(1, INVISIBLE, Duration::ZERO).await.expect("receive").is_empty());
    }
    consumer.close().await;
    assert_eq!(mock.groups[0].state.lock().changed, [("handle of late".to_owned(), Duration::ZERO)]);
}

#[tokio::test]
async fn late_messages_get_the_requested_invisible_duration_or_are_omitted() {
    simulate_time();
    for (code, expected) in [(20_000, &["changed handle of late"][..]), (40_013, &[])] {
        let mock = MockGroups::start();
        let consumer = consumer(&mock);
        mock.groups[0].state.lock().receive.push_back(ReceiveStep::Late(Duration::from_millis(800), "late"));
        mock.groups[0].state.lock().changes.push_back(code);
        mock.groups[1].state.lock().receive.push_back(ReceiveStep::Messages(vec!["prompt"]));
        assert_eq!(consumer.receive(1, INVISIBLE, LONG).await.expect("receive")[0].body(), "prompt");
        let late = consumer.receive(1, 2 * INVISIBLE, Duration::from_secs(1)).await.expect("receive");
        assert_eq!(Vec::from_iter(late.iter().map(|message| message.receipt_handle())), expected);
        assert_eq!(mock.groups[0].state.lock().changed, [("handle of late".to_owned(), 2 * INVISIBLE)]);
    }
}

#[tokio::test]
async fn only_write_queues_are_used_and_a_new_broker_group_is_found() {
    simulate_time();
    let mock = MockGroups::start();
    mock.layout.lock().copies[0].write_queues = 2;
    mock.layout.lock().copies[2].exists = false;
    let producer = producer(&mock);
    assert_eq!(send(&producer, 0..40).await, NAMES[..2]);
    let queues: BTreeSet<_> = mock.groups[0].sends().into_iter().flat_map(|send| send.queues).collect();
    assert_eq!(queues, BTreeSet::from([0, 1]));
    mock.layout.lock().copies[2].exists = true;
    send_until_all_groups_are_used(&producer).await;
}

#[tokio::test]
async fn sends_leave_a_broker_group_without_a_quorum_and_return() {
    simulate_time();
    let mock = MockGroups::start();
    let producer = producer(&mock);
    assert_eq!(send(&producer, 0..6).await, NAMES);
    mock.groups[1].state.lock().no_quorum = true;
    let started = Instant::now();
    assert_eq!(send(&producer, 6..60).await, ["broker-a", "broker-c"]);
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    let attempts = mock.groups[1].sends().len();
    send(&producer, 60..100).await;
    assert_eq!(mock.groups[1].sends().len(), attempts, "no message is used as a probe");
    assert_eq!(stored(&mock), (0..100).collect::<Vec<_>>());
    mock.groups[1].state.lock().no_quorum = false;
    send_until_all_groups_are_used(&producer).await;
}

#[tokio::test]
async fn unknown_outcome_stays_in_its_broker_group_while_queued_messages_leave() {
    simulate_time();
    let mock = MockGroups::start();
    let producer = mock.client().producer().requests_in_flight(1).build().expect("valid settings");
    mock.groups[0].script([Step::StoreAndRespond(50_400)]);
    mock.groups[0].script(vec![Step::Reject(50_002, None); 1_000]);
    let first = producer.send_within(Message::new(TOPIC, "0"), Duration::from_secs(3));
    let others = async {
        mock.groups[0].wait_for_sends(1).await;
        send(&producer, 1..30).await
    };
    let (first, others) = tokio::join!(first, others);
    assert!(first.is_err_and(|error| error.is_unknown()));
    assert_eq!(others, NAMES[1..]);
    assert_eq!(stored(&mock), (0..30).collect::<Vec<_>>());
}

#[tokio::test]
async fn receive_polls_every_broker_group_briefly_and_takes_only_what_it_returns() {
    simulate_time();
    let mock = MockGroups::start();
    let consumer = consumer(&mock);
    let store = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        for group in &mock.groups {
            group.state.lock().receive.push_back(ReceiveStep::Messages(vec!["m"]));
        }
    };
    let (first, ()) = tokio::join!(consumer.receive(1, INVISIBLE, LONG), store);
    let mut messages = first.expect("receive");
    while messages.len() < 3 {
        let next = consumer.receive(1, INVISIBLE, LONG).await.expect("receive");
        assert_eq!(next.len(), 1);
        messages.extend(next);
    }
    assert!(consumer.ack_all(&messages).await.iter().all(Result::is_ok));
    let mut round = Duration::ZERO;
    for group in &mock.groups {
        let state = group.state.lock();
        assert_eq!(state.acked, ["handle of m"]);
        round += state.longest_poll;
    }
    assert!(round <= Duration::from_millis(600), "{round:?}");
}

#[tokio::test]
async fn receive_skips_failed_broker_groups() {
    simulate_time();
    let mut mock = MockGroups::start();
    let consumer = consumer(&mock);
    mock.groups[0].kill(0);
    mock.groups[1].state.lock().receive.extend(vec![ReceiveStep::Hang; 100]);
    mock.groups[2].state.lock().receive.extend(vec![ReceiveStep::Messages(vec!["m"]); 30]);
    let started = Instant::now();
    for _ in 0..30 {
        assert_eq!(consumer.receive(1, INVISIBLE, LONG).await.expect("receive").len(), 1);
    }
    assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
    assert!(consumer.receive(1, INVISIBLE, Duration::ZERO).await.expect("one responds").is_empty());
    mock.groups[2].kill(0);
    // A response at the instant when a receive starts would count for it.
    tokio::time::sleep(Duration::from_millis(1)).await;
    let error = consumer.receive(1, INVISIBLE, Duration::ZERO).await.expect_err("none responds");
    assert!(matches!(error, ReceiveError::Unavailable(_)), "{error:?}");
}

#[tokio::test]
async fn messages_of_an_overdue_poll_are_returned_later() {
    simulate_time();
    let mock = MockGroups::start();
    let consumer = consumer(&mock);
    mock.groups[0].state.lock().receive.push_back(ReceiveStep::Late(Duration::from_millis(800), "late"));
    mock.groups[1].state.lock().receive.push_back(ReceiveStep::Messages(vec!["prompt"]));
    let mut received = BTreeSet::new();
    for _ in 0..2 {
        let messages = consumer.receive(1, INVISIBLE, LONG).await.expect("receive");
        received.extend(
            messages.iter().map(|message| (message.broker_group().to_owned(), message.body().clone())),
        );
    }
    assert_eq!(received, [(NAMES[0].into(), "late".into()), (NAMES[1].into(), "prompt".into())].into());
}

#[tokio::test]
async fn receive_follows_retired_and_added_broker_groups() {
    simulate_time();
    let mock = MockGroups::start();
    let consumers = [consumer(&mock), consumer(&mock)];
    let exists = |flags: [bool; 3]| {
        mock.layout.lock().copies.iter_mut().zip(flags).for_each(|(copy, exists)| copy.exists = exists);
    };
    // Both consumers learn a route; the first one's only broker group is then retired.
    for (consumer, flags) in consumers.iter().zip([[true, false, false], [true, true, false]]) {
        exists(flags);
        assert!(consumer.receive(1, INVISIBLE, Duration::ZERO).await.expect("receive").is_empty());
    }
    exists([false, true, true]);
    mock.groups[2].state.lock().receive.extend(vec![ReceiveStep::Messages(vec!["m"]); 2]);
    for messages in join_all(consumers.iter().map(|consumer| consumer.receive(1, INVISIBLE, LONG))).await {
        assert_eq!(messages.expect("receive")[0].broker_group(), "broker-c");
    }
}
