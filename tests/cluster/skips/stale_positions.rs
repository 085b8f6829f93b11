//! Consumers that keep their position across a restore, forced recovery or accepted data loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use mq_client::{FilterExpression, PullConsumer, PullError};
use mq_protocol::v2;
use mq_tests::{CommandExt, TIMEOUT, command, wait_until};
use tokio::runtime::Runtime;

use super::QueueId;
use super::grpc::GrpcConsumer;
use super::java::{JavaConsumer, Position, Style};
use super::node::{Node, SEGMENT_BYTES, TOPIC, number};
use super::reports::{assert_caught_up, assert_passed, count};
use crate::backup::fixture::unpack;
use crate::recovery::{discard_log, server};

const QUEUE: QueueId = ("broker-a", 0);
/// The numbers of the messages at offsets 0 to 9, at 10 to 19 before the recovery, and at 10 to 24 after it.
const KEPT: RangeInclusive<u64> = 100..=109;
const LOST: RangeInclusive<u64> = 110..=119;
const NEW: RangeInclusive<u64> = 210..=224;

fn start() -> Node {
    let node = Node::prepare(&["broker-a"]);
    node.start();
    node.admin(&format!("topic create -t {TOPIC} --queues 1")).run();
    node
}

/// Returns the new end of the queue.
fn send(node: &Node, numbers: RangeInclusive<u64>) -> usize {
    numbers.fold(0, |_, number| node.send(QUEUE, number) + 1)
}

/// Polls until the last of `expected` arrives, and asserts that exactly those did.
#[track_caller]
fn assert_reads(name: &str, expected: RangeInclusive<u64>, mut poll: impl FnMut() -> Vec<u64>) {
    let mut numbers = Vec::new();
    wait_until(&format!("{name} gets {expected:?}"), || {
        numbers.extend(poll());
        numbers.contains(expected.end())
    });
    assert_eq!(numbers, Vec::from_iter(expected), "{name}");
}

fn poll_java(consumer: &mut JavaConsumer<'_>) -> Vec<u64> {
    consumer.heartbeat(QUEUE.0);
    consumer.commit(QUEUE);
    let numbers = consumer.pull(QUEUE, 32).numbers;
    consumer.commit(QUEUE);
    numbers
}

/// Reads until the message `last` is committed. A recovery, like a reset, can void a commit and so repeat messages.
fn read_and_commit(runtime: &Runtime, consumer: &mut PullConsumer, last: u64) -> BTreeSet<u64> {
    let mut read = BTreeMap::new();
    wait_until("the Rust consumer commits the last message", || {
        runtime.block_on(async {
            let messages = consumer.poll(32, Duration::from_millis(200)).await.expect("failed to poll");
            read.extend(messages.into_iter().map(|message| (number(message.body()), message)));
            let result = consumer.commit().await;
            assert!(matches!(result, Ok(()) | Err(PullError::CommitRejected(_))), "{result:?}");
            let Some(message) = read.get(&last) else { return false };
            let committed =
                consumer.committed(&message.message_queue()).await.expect("failed to read the offset");
            committed == Some(message.queue_offset() + 1)
        })
    });
    read.into_keys().collect()
}

/// Runs a consumer of each kind through a recovery, which returns its standard error.
fn check_recovery<T>(node: &Node, save: impl FnOnce() -> T, recover: impl FnOnce(T) -> String) {
    let runtime = Runtime::new().expect("a runtime");
    let mut rust = runtime.block_on(async {
        let client = node.cluster.client().build().expect("valid");
        let builder = client.pull_consumer("rust").subscribe(TOPIC, FilterExpression::all());
        builder.timeout(TIMEOUT).session_timeout(TIMEOUT).start().await.expect("failed to start")
    });
    let (raw, mut position) = (GrpcConsumer::new(node, "raw"), 0);
    let mut push = JavaConsumer::new(node, "push", Style::Push, "*");
    let mut lite = JavaConsumer::new(node, "lite", Style::LitePull, "*");
    let mut read = |expected: RangeInclusive<u64>| {
        assert_eq!(read_and_commit(&runtime, &mut rust, *expected.end()), expected.clone().collect());
        assert_reads("raw", expected.clone(), || {
            let numbers;
            (numbers, position) = raw.pull(QUEUE, position, 32);
            raw.commit(QUEUE, position).expect("failed to commit");
            numbers
        });
        assert_reads("push", expected.clone(), || poll_java(&mut push));
        assert_reads("lite", expected, || poll_java(&mut lite));
    };
    send(node, KEPT);
    read(KEPT);
    let saved = save();
    send(node, LOST);
    read(LOST);
    let warning = recover(saved);
    assert!(
        ["warning", "Broadcasting", "resetOffsetByTime"].iter().all(|word| warning.contains(word)),
        "{warning}"
    );
    assert_eq!(send(node, NEW), 25);
    assert_eq!(raw.commit(QUEUE, 20).expect_err("a stale commit").code(), v2::Code::IllegalOffset);
    read(NEW);
    assert_caught_up(node, &["rust", "raw", "push", "lite"], 0);
}

#[test]
fn running_consumers_get_all_new_messages_after_a_restore() {
    let node = start();
    check_recovery(&node, || node.back_up("backup"), |backup| node.restore(&backup));
}

#[test]
fn running_consumers_get_all_new_messages_after_a_forced_recovery() {
    let node = start();
    let (cluster, data) = (&node.cluster, node.cluster.path("b1", "data"));
    // An earlier copy of the data directory stands for a survivor that lags.
    let save = || {
        let copy = cluster.scratch("survivor");
        cluster.kill(&["b1"]);
        command("cp", "-a").arg(&data).arg(&copy).run();
        node.start();
        copy
    };
    check_recovery(&node, save, |copy| {
        cluster.kill(&["b1"]);
        cluster.wipe("b1");
        command("mv", "").arg(copy).arg(&data).run();
        let recovered = server(cluster, "b1", "force-recover --yes").assert().success();
        node.start();
        String::from_utf8_lossy(&recovered.get_output().stderr).into_owned()
    });
}

#[test]
fn running_consumers_get_all_new_messages_after_an_accepted_data_loss() {
    let node = start();
    let discard = |()| {
        node.cluster.kill(&["b1"]);
        let warning = discard_log(&node.cluster, "b1", &format!("{:<32}", LOST.start()));
        node.start();
        warning
    };
    check_recovery(&node, || (), discard);
}

#[test]
fn a_consumer_that_was_rewound_after_the_backup_continues_its_replay() {
    let node = start();
    send(&node, KEPT);
    let mut consumers = [("push", Style::Push), ("lite", Style::LitePull)].map(|(group, style)| {
        let mut consumer = JavaConsumer::new(&node, group, style, "*");
        assert_reads(group, KEPT, || poll_java(&mut consumer));
        (group, consumer)
    });
    let backup = node.back_up("backup");
    for (group, consumer) in &mut consumers {
        node.admin(&format!("resetOffsetByTime -g {group} -t {TOPIC} -s 0")).run();
        assert_eq!(consumer.pull(QUEUE, 4).offsets, 0..4);
    }
    node.restore(&backup);
    send(&node, 110..=114);
    for (group, consumer) in &mut consumers {
        assert_reads(group, 104..=114, || poll_java(consumer));
    }
    assert_caught_up(&node, &["push", "lite"], 0);
}

#[test]
fn a_new_leader_accepts_the_first_commit_after_a_restore() {
    let node = start();
    let mut lite = JavaConsumer::new(&node, "lite", Style::LitePull, "*");
    send(&node, KEPT);
    assert_reads("lite", KEPT, || poll_java(&mut lite));
    node.restore(&node.back_up("backup"));
    send(&node, 210..=212);
    lite.heartbeat(QUEUE.0);
    assert_eq!(lite.pull(QUEUE, 32).offsets, 10..13);
    node.cluster.kill(&["b1"]);
    node.start();
    assert!(poll_java(&mut lite).is_empty());
    assert_eq!(lite.stored_offset(QUEUE), Some(13));
}

/// Fills `QUEUE` with 40 messages whose numbers are their offsets, and purges the oldest. Returns the others.
fn refill_and_purge(node: &Node) -> RangeInclusive<u64> {
    assert_eq!(send(node, 0..=39), 40);
    node.admin(&format!("updateBrokerConfig -c local -k retention.log_bytes_max -v {}", 3 * SEGMENT_BYTES))
        .run();
    node.admin("deleteExpiredCommitLog").run();
    let rows = node.admin(&format!("topicStatus -t {TOPIC}")).json();
    assert_eq!(rows[0]["broker_group"], QUEUE.0);
    let min = count(&rows[0]["min"]) as u64;
    assert!((1..35).contains(&min), "{rows}");
    min..=39
}

/// Returns a lite pull consumer that subscribes in another broker group, and so has no offset in `QUEUE`.
fn subscribe_elsewhere(node: &Node) -> JavaConsumer<'_> {
    node.start();
    node.admin(&format!("topic create -t {TOPIC} --queues 1")).run();
    let mut lite = JavaConsumer::new(node, "lite", Style::LitePull, "*");
    lite.heartbeat("broker-b");
    lite.pull(("broker-b", 0), 1);
    lite
}

#[test]
fn a_purge_after_a_restore_still_fences_a_group_without_an_offset() {
    let node = Node::prepare(&["broker-a", "broker-b"]);
    let mut lite = subscribe_elsewhere(&node);
    let backup = node.back_up("backup");
    send(&node, 100..=135);
    assert_reads("lite", 100..=135, || poll_java(&mut lite));
    node.restore(&backup);
    assert_reads("lite", refill_and_purge(&node), || poll_java(&mut lite));

    let mut newer = JavaConsumer::new(&node, "newer", Style::LitePull, "*");
    newer.positions.insert(QUEUE, Position::new(36, None));
    assert_reads("newer", 36..=39, || poll_java(&mut newer));
}

#[test]
fn a_purge_and_restart_still_fences_a_group_that_subscribed_after_the_restore() {
    let node = Node::prepare(&["broker-a", "broker-b"]);
    node.start();
    node.restore(&node.back_up("backup"));
    let mut lite = subscribe_elsewhere(&node);
    lite.positions.insert(QUEUE, Position::new(36, Some(36)));
    let retained = refill_and_purge(&node);
    node.cluster.stop("b1");
    node.start();
    assert_reads("lite", retained, || poll_java(&mut lite));
}

#[test]
fn a_purge_of_a_recreated_topic_still_fences_a_group_without_an_offset() {
    let node = Node::prepare(&["broker-a", "broker-b"]);
    let mut lite = subscribe_elsewhere(&node);
    send(&node, 100..=135);
    assert_reads("lite", 100..=135, || poll_java(&mut lite));
    node.delete_copy(QUEUE.0);
    node.admin(&format!("topic create -t {TOPIC} --broker-group broker-a --queues 1")).run();
    assert_reads("lite", refill_and_purge(&node), || poll_java(&mut lite));
}

#[test]
fn an_offset_query_of_another_client_still_fences_a_group_without_an_offset() {
    let node = Node::prepare(&["broker-a", "broker-b"]);
    let mut lite = subscribe_elsewhere(&node);
    let backup = node.back_up("backup");
    send(&node, LOST);
    assert_reads("lite", LOST, || poll_java(&mut lite));
    node.restore(&backup);
    send(&node, NEW);

    let mut other = JavaConsumer::new(&node, "lite", Style::LitePull, "*");
    other.heartbeat(QUEUE.0);
    assert_eq!(other.position(QUEUE).next, 0);
    assert_reads("lite", NEW, || poll_java(&mut lite));

    // A consumer that has asked has no earlier position, so it may seek.
    let mut newer = JavaConsumer::new(&node, "newer", Style::LitePull, "*");
    newer.heartbeat(QUEUE.0);
    assert_eq!(newer.position(QUEUE).next, 0);
    newer.positions.insert(QUEUE, Position::new(10, None));
    assert_reads("newer", 220..=224, || poll_java(&mut newer));
}

/// Lets a lite pull consumer read 10 messages that `discard` then removes, together with its offset. It prefetches the 15 that
/// replace them, repeats its old commit and stops. With `restart`, the broker restarts after an earlier such commit has set the fence.
fn check_stale_commit<T>(restart: bool, save: impl FnOnce(&Node) -> T, discard: impl FnOnce(&Node, T)) {
    let node = Node::prepare(&["broker-a", "broker-b"]);
    let mut lite = subscribe_elsewhere(&node);
    let saved = save(&node);
    send(&node, LOST);
    assert_reads("lite", LOST, || poll_java(&mut lite));
    discard(&node, saved);
    send(&node, NEW);

    lite.heartbeat(QUEUE.0);
    if restart {
        assert_eq!(lite.commit(QUEUE), Some(10));
        node.cluster.kill(&["b1"]);
        node.start();
        lite.heartbeat(QUEUE.0);
    }
    assert_eq!(lite.prefetch(QUEUE, 32).offsets, 0..15);
    assert_eq!(lite.commit(QUEUE), Some(10));
    lite.stop();
    assert_reads("lite", NEW, || poll_java(&mut lite));
    assert_eq!(lite.stored_offset(QUEUE), Some(15));
}

#[test]
fn a_stale_commit_skips_no_prefetched_message_after_a_restore() {
    for restart in [false, true] {
        check_stale_commit(restart, |node| node.back_up("backup"), |node, backup| _ = node.restore(&backup));
    }
}

#[test]
fn a_stale_commit_skips_no_prefetched_message_of_a_recreated_topic() {
    let recreate = |node: &Node, ()| {
        node.delete_copy(QUEUE.0);
        node.admin(&format!("topic create -t {TOPIC} --broker-group broker-a --queues 1")).run();
    };
    for restart in [false, true] {
        check_stale_commit(restart, |_| (), recreate);
    }
}

#[test]
fn a_consumer_that_insists_on_its_position_skips_with_the_reason_restore() {
    let node = start();
    let (raw, mut lite) =
        (GrpcConsumer::new(&node, "raw"), JavaConsumer::new(&node, "lite", Style::LitePull, "*"));
    send(&node, KEPT);
    assert_eq!(raw.pull(QUEUE, 0, 32), (KEPT.collect(), 10));
    raw.commit(QUEUE, 10).expect("failed to commit");
    assert_reads("lite", KEPT, || poll_java(&mut lite));
    node.restore(&node.back_up("backup"));
    send(&node, NEW);

    // A pull at the stored offset lifts the fence.
    assert_eq!(raw.pull(QUEUE, 10, 1), (vec![210], 11));
    assert_eq!(raw.pull(QUEUE, 20, 32), ((220..=224).collect(), 25));
    raw.commit(QUEUE, 25).expect("failed to commit");
    lite.heartbeat(QUEUE.0);
    assert_eq!(lite.pull(QUEUE, 1).numbers, [210]);
    lite.positions.insert(QUEUE, Position::new(20, Some(20)));
    assert_reads("lite", 220..=224, || poll_java(&mut lite));

    assert_caught_up(&node, &["raw", "lite"], 9);
    for number in [210, 211, 219, 220] {
        let reason = (211..220).contains(&number).then_some("restore");
        ["raw", "lite"].into_iter().for_each(|group| assert_passed(&node, group, number, reason));
    }
}

#[test]
fn a_stale_position_skips_nothing_after_the_restore_of_a_level_7_backup() {
    let nodes = [Style::Push, Style::LitePull].map(|style| {
        let node = Node::prepare(&["broker-a"]);
        node.start_from(&unpack(&node.cluster, "backup"));
        (style, node)
    });
    for (style, node) in nodes {
        let stale = send(&node, NEW) - 5;
        // Only `readers` has an offset in the backup.
        for group in ["strict", "readers"] {
            let mut consumer = JavaConsumer::new(&node, group, style, "*");
            consumer.positions.insert(QUEUE, Position::new(stale, Some(stale)));
            assert_reads(&format!("{group} as {style:?}"), NEW, || {
                // The backup has unconsumed messages too.
                poll_java(&mut consumer).into_iter().filter(|number| NEW.contains(number)).collect()
            });
        }
    }
}
