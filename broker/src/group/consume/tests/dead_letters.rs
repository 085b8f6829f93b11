//! Tests failed deliveries: attempt limits, the dead-letter queue, and log overhead.

use super::push::{set_group, start_maintenance};
use super::*;
use crate::state::READ;

/// Returns a receive request whose messages become visible again after 300 ms.
fn short_invisible(group: &str, topic: &str) -> Receive {
    Receive {
        group: group.to_owned(),
        topic: topic.to_owned(),
        invisible: Some(Duration::from_millis(300)),
        ..poll(NEVER_MS)
    }
}

/// Waits for the dead-letter topic of `g` and receives `count` messages from it.
pub(super) async fn dead_letters(node: &Node, count: usize) -> Vec<Delivered> {
    let reader = SubscriptionGroupCommand {
        action: subscription_group_command::Action::Upsert as i32,
        name: "reader".to_owned(),
        ..SubscriptionGroupCommand::default()
    };
    node.propose(vec![EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, 1, &[&reader.encode_to_vec()])]).await;
    wait_until("the dead-letter topic exists", || node.view.topic("", "%DLQ%g").is_some()).await;
    let (mut found, until) = (Vec::new(), deadline());
    while found.len() < count {
        assert!(Instant::now() < until, "{} of {count} dead letters", found.len());
        let receive = Receive { invisible: Some(NEVER), ..short_invisible("reader", "%DLQ%g") };
        found.extend(node.receive(receive).await);
    }
    found
}

/// The message is dead-lettered promptly after its last attempt, even without a further receive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_is_dead_lettered_after_its_last_attempt() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let maintenance = start_maintenance(&mut node, ConsumeSection::default());
    set_group(&node, |group| group.max_attempts = Some(3)).await;
    node.send([(0, "tag", "m".to_owned())]).await;
    for attempt in 1..=3 {
        let delivered = node.receive(short_invisible("g", "t")).await;
        assert_eq!(system(&delivered[0]).delivery_attempt(), attempt);
    }
    let began = Instant::now();
    let dead = dead_letters(&node, 1).await;
    assert!(began.elapsed() < speed_bound(Duration::from_secs(5)), "{:?}", began.elapsed());
    assert_eq!(bodies(&dead), ["m"]);
    let origin = system(&dead[0]).dead_letter_queue.clone().expect("an origin");
    assert_eq!((origin.topic.as_str(), origin.message_id.as_str()), ("t", super::message_id("m").as_str()));
    assert_eq!(
        (system(&dead[0]).tag(), system(&dead[0]).delivery_attempt()),
        ("tag", 4),
        "three original attempts plus this one"
    );
    assert!(node.receive(poll(500)).await.is_empty(), "no fourth delivery");
    let topic = node.view.topic("", "%DLQ%g").expect("exists");
    assert_eq!((topic.queues, topic.permission & READ), (1, READ));
    maintenance.stopping.cancel();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_group_continues_after_a_dead_letter() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let maintenance = start_maintenance(&mut node, ConsumeSection::default());
    set_group(&node, |group| (group.ordered, group.max_attempts) = (Some(true), Some(2))).await;
    let items = (1..=3).map(|number| super::order::grouped(0, "only", &format!("m{number}"))).collect();
    node.propose(items).await;
    let mut seen = Vec::new();
    for expected in ["m1", "m1"] {
        let delivered = node.receive(short_invisible("g", "t")).await;
        assert_eq!(bodies(&delivered), [expected]);
        seen.push(system(&delivered[0]).delivery_attempt());
    }
    assert_eq!(seen, [1, 2]);
    for expected in ["m2", "m3"] {
        let delivered = node.receive(Receive { invisible: Some(NEVER), ..short_invisible("g", "t") }).await;
        assert_eq!(bodies(&delivered), [expected]);
        assert!(node.ack(&[handle(&delivered[0])]).await[0].is_ok());
    }
    assert_eq!(bodies(&dead_letters(&node, 1).await), ["m1"]);
    maintenance.stopping.cancel();
    node.stop().await;
}

/// A delivery is dead-lettered once, however often that is requested. Stale handles are rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_to_the_dead_letter_queue_is_idempotent() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Node::with_topic(dir.path(), 1).await;
    node.send([(0, "", "m".to_owned())]).await;
    let first = node.receive(poll(NEVER_MS)).await;
    let forward = |handle: String| {
        let consumer = Arc::clone(&node.consumer);
        async move { consumer.forward_to_dead_letter_queue(SUBSCRIPTION, &handle, deadline()).await }
    };
    let changed = node.consumer.change_invisible(SUBSCRIPTION, handle(&first[0]), NEVER, None, deadline());
    let changed = changed.await.expect("changed");
    let stale = forward(handle(&first[0]).to_owned()).await;
    assert!(matches!(stale, Err(BrokerError::InvalidHandle { .. })), "{stale:?}");
    let (one, other) = tokio::join!(forward(changed.clone()), forward(changed.clone()));
    one.expect("forwarded");
    other.expect("forwarded");
    forward(changed.clone()).await.expect("a duplicate succeeds");
    assert!(node.ack(&[&changed]).await[0].is_ok(), "already completed");
    assert_eq!(bodies(&dead_letters(&node, 1).await), ["m"]);
    assert!(
        node.receive(Receive { poll_until: after_ms(500), ..short_invisible("reader", "%DLQ%g") })
            .await
            .is_empty()
    );
    node.stop().await;
}

/// Measures log overhead with a consumer that always fails: 1 KiB messages, 100 in flight, 17 deliveries
/// each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_overhead_of_a_failing_message_is_bounded() {
    const MESSAGES: u64 = 100;
    let dir = tempfile::tempdir().expect("temp dir");
    let mut node = Node::with_topic(dir.path(), 4).await;
    let maintenance = start_maintenance(&mut node, ConsumeSection::default());
    let end = || node.view.shared().log.end().0;
    let begin = end();
    let body = |number: u64| format!("{number:04}{}", "x".repeat(1_020));
    node.send((0..MESSAGES).map(|number| (number as u32 % 4, "", body(number)))).await;
    let stored = end() - begin;
    for attempt in 1..=17 {
        let mut got = Vec::new();
        while got.len() < MESSAGES as usize {
            let delivered = node.receive(poll(NEVER_MS)).await;
            assert!(!delivered.is_empty(), "attempt {attempt}: {} of {MESSAGES}", got.len());
            assert!(delivered.iter().all(|one| system(one).delivery_attempt() == attempt));
            got.extend(delivered);
        }
        let nacks = got.iter().map(|one| {
            node.consumer.change_invisible(SUBSCRIPTION, handle(one), Duration::ZERO, None, deadline())
        });
        for changed in futures::future::join_all(nacks).await {
            changed.expect("nacked");
        }
    }
    dead_letters(&node, MESSAGES as usize).await;
    maintenance.stopping.cancel();
    let (record, extra) = (stored / MESSAGES, (end() - begin - stored) / MESSAGES);
    println!(
        "bytes per message in the CommitLog: {record} for the message, {extra} for 17 deliveries and the dead letter"
    );
    assert!(extra <= 17 * 256, "{extra} bytes");
    node.stop().await;
}
