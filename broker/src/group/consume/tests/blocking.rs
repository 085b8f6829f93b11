//! Tests that large, retried and postponed messages hold up no others, and receives for one queue.

use mq_protocol::MessageType;
use mq_protocol::cluster::{ChangeInvisibleCommand, DeliverCommand, QueueRef};

use super::super::ack::encode_item;
use super::*;
use crate::state::MAX_IN_FLIGHT_PER_QUEUE;

/// Ends the invisible duration of deliveries after `ms`.
pub(super) async fn postpone(node: &Node, delivered: &[Delivered], ms: u64) {
    for one in delivered {
        node.consumer
            .change_invisible(SUBSCRIPTION, handle(one), Duration::from_millis(ms), None, deadline())
            .await
            .expect("changed");
    }
}

fn sizes(delivered: &[Delivered]) -> Vec<usize> {
    delivered.iter().map(|one| one.message.body.len()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_near_the_grpc_limit_is_delivered_alone() {
    const LARGE: usize = 4 << 20;
    for ordered in [false, true] {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = Node::with_topic(dir.path(), 1).await;
        push::set_group(&node, |group| group.ordered = Some(ordered)).await;
        let message = |size: usize| order::grouped_with_id(0, &size.to_string(), "id", &"x".repeat(size));
        node.propose([1, 2, LARGE, 3, 4].map(message).to_vec()).await;
        for attempt in 1..=2 {
            let mut all = Vec::new();
            for expected in [&[1, 2][..], &[LARGE], &[3, 4]] {
                let delivered = node.receive(poll(NEVER_MS)).await;
                assert_eq!(sizes(&delivered), expected, "ordered: {ordered}, attempt {attempt}");
                all.extend(delivered);
            }
            assert!(all.iter().all(|one| system(one).delivery_attempt() == attempt));
            postpone(&node, &all, 0).await;
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_do_not_starve_a_large_message() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Node::with_topic(dir.path(), 1).await;
    node.send([(0, "", "x".to_owned()), (0, "", "x".repeat(4 << 20))]).await;
    postpone(&node, &node.receive(poll(NEVER_MS)).await, 0).await;
    assert_eq!(sizes(&node.receive(poll(NEVER_MS)).await), [4 << 20]);
    assert_eq!(sizes(&node.receive(poll(NEVER_MS)).await), [1]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_keep_their_priority() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Node::with_topic(dir.path(), 3).await;
    let priority = TopicCommand {
        action: topic_command::Action::Upsert as i32,
        name: "t".to_owned(),
        message_type: Some(MessageType::Priority as u32),
        ..TopicCommand::default()
    };
    assert_eq!(node.propose(vec![encode_item(command::TOPIC, &priority)]).await[0].code(), Code::Ok);
    node.send([(0, "", "low retry".to_owned()), (1, "", "middle retry".to_owned())]).await;
    postpone(&node, &node.receive(poll(NEVER_MS)).await, 0).await;
    node.send([(0, "low"), (1, "middle"), (2, "high")].map(|(queue, body)| (queue, "", body.to_owned())))
        .await;
    for expected in ["high", "middle retry", "middle", "low retry", "low"] {
        assert_eq!(bodies(&node.receive(Receive { batch: 1, ..poll(NEVER_MS) }).await), [expected]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postponed_retries_do_not_hold_up_new_messages() {
    const LIMIT: u64 = MAX_IN_FLIGHT_PER_QUEUE;
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Node::with_topic(dir.path(), 1).await;
    let queue = Some(QueueRef { topic_id: 1, incarnation: 1, queue: 0 });
    for from in [0, LIMIT] {
        for _ in 0..LIMIT / 1_000 {
            node.propose(vec![message(0, "", "failing".to_owned()); 1_000]).await;
        }
        let deliver = DeliverCommand {
            group_id: 1,
            group_incarnation: 1,
            queue,
            expected_cursor: from,
            next_cursor: from + LIMIT,
            taken: (from..from + LIMIT).collect(),
            invisible_ms: 3_600_000,
            ..DeliverCommand::default()
        };
        let result = node.propose(vec![encode_item(command::DELIVER, &deliver)]).await.remove(0);
        assert_eq!(result.code(), Code::Ok);
        if from == LIMIT {
            node.send([(0, "", "new".to_owned())]).await;
            let limited = node.consumer.receive(poll(5_000)).await;
            assert!(matches!(limited, Err(BrokerError::Busy { .. })), "unacknowledged: {limited:?}");
        }
        for positions in deliver.taken.chunks(1_000) {
            let change = |&position: &u64| ChangeInvisibleCommand {
                group_id: 1,
                group_incarnation: 1,
                queue,
                position,
                deliver_index: result.index,
                invisible_ms: 3_600_000,
                ..ChangeInvisibleCommand::default()
            };
            let changes =
                positions.iter().map(|position| encode_item(command::CHANGE_INVISIBLE, &change(position)));
            node.propose(changes.collect()).await;
        }
    }
    assert_eq!(bodies(&node.receive(poll(NEVER_MS)).await), ["new"]);
    assert_eq!(node.view.in_flight(), 2 * LIMIT + 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receive_for_one_queue_returns_that_queue_only() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = order::ordered(dir.path(), 2).await;
    node.propose(vec![order::grouped(0, "a", "zero"), order::grouped(1, "b", "one")]).await;
    let from =
        |queue, poll_ms| Receive { queue: Some(queue), attempt_id: "same".to_owned(), ..poll(poll_ms) };
    assert_eq!(bodies(&node.receive(from(1, 5_000)).await), ["one"]);
    assert_eq!(bodies(&node.receive(from(0, 5_000)).await), ["zero"], "no duplicate from another queue");
    let again = node.receive(from(1, 5_000)).await;
    assert_eq!(bodies(&again), ["one"]);
    postpone(&node, &again, 0).await;
    let other = Receive { attempt_id: String::new(), ..from(0, 100) };
    assert!(node.receive(other).await.is_empty(), "no retry from another queue");
    let error = node.consumer.receive(from(2, 5_000)).await.expect_err("no such queue").to_string();
    assert!(error.contains("queue 2 does not exist") && error.contains("2 queues"), "{error}");
    node.stop().await;
}
