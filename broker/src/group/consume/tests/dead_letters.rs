//! Deliveries without success: how many there are, where they end, and what they cost.

use super::push::{keep, set_group};
use super::*;
use crate::state::READ;

fn short(group: &str, topic: &str) -> Receive {
    Receive {
        group: group.to_owned(),
        topic: topic.to_owned(),
        invisible: Some(Duration::from_millis(300)),
        ..poll(3_000)
    }
}

/// A reader's receive from the dead letter topic of `g`, once there is one.
pub(super) async fn dead_letters(node: &Node, wanted: usize) -> Vec<Delivered> {
    let reader = SubscriptionGroupCommand {
        action: subscription_group_command::Action::Upsert as i32,
        name: "reader".to_owned(),
        ..SubscriptionGroupCommand::default()
    };
    node.propose(vec![EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, 1, &[&reader.encode_to_vec()])]).await;
    let until = soon(15_000);
    while node.view.topic("", "%DLQ%g").is_none() {
        assert!(Instant::now() < until, "no dead letter topic within 15 s");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut found = Vec::new();
    while found.len() < wanted {
        assert!(Instant::now() < until, "{} of {wanted} dead letters within 15 s", found.len());
        let receive = Receive { invisible: Some(Duration::from_secs(60)), ..short("reader", "%DLQ%g") };
        found.extend(node.receive(receive).await);
    }
    found
}

/// RB-67, RB-79: as often as allowed, then at once in the dead letter queue, though nobody receives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_its_last_attempt_a_message_is_in_the_dead_letter_queue() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let kept = keep(&mut node, ConsumeSection::default());
    set_group(&node, |group| group.max_attempts = Some(3)).await;
    node.send([(0, "tag", "m".to_owned())]).await;
    for attempt in 1..=3 {
        let delivered = node.receive(short("g", "t")).await;
        assert_eq!(system(&delivered[0]).delivery_attempt(), attempt);
    }
    let began = Instant::now();
    let dead = dead_letters(&node, 1).await;
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_eq!(bodies(&dead), ["m"]);
    let origin = system(&dead[0]).dead_letter_queue.clone().expect("an origin");
    assert_eq!((origin.topic.as_str(), origin.message_id.as_str()), ("t", super::message_id("m").as_str()));
    assert_eq!(
        (system(&dead[0]).tag(), system(&dead[0]).delivery_attempt()),
        ("tag", 4),
        "three there, one here"
    );
    assert!(node.receive(poll(500)).await.is_empty(), "no fourth delivery");
    let topic = node.view.topic("", "%DLQ%g").expect("there");
    assert_eq!((topic.queues, topic.permission & READ), (1, READ));
    kept.stopping.cancel();
    node.stop().await;
}

/// RB-77, check 53: in an ordered group the next message follows when the one before it is a dead letter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_message_of_an_ordered_group_follows_a_dead_letter() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let kept = keep(&mut node, ConsumeSection::default());
    set_group(&node, |group| (group.ordered, group.max_attempts) = (Some(true), Some(2))).await;
    let items = (1..=3).map(|number| super::order::grouped(0, "only", &format!("m{number}"))).collect();
    node.propose(items).await;
    let mut seen = Vec::new();
    for expected in ["m1", "m1"] {
        let delivered = node.receive(short("g", "t")).await;
        assert_eq!(bodies(&delivered), [expected]);
        seen.push(system(&delivered[0]).delivery_attempt());
    }
    assert_eq!(seen, [1, 2]);
    for expected in ["m2", "m3"] {
        let delivered =
            node.receive(Receive { invisible: Some(Duration::from_secs(20)), ..short("g", "t") }).await;
        assert_eq!(bodies(&delivered), [expected]);
        assert!(node.ack(&[handle(&delivered[0])]).await[0].is_ok());
    }
    assert_eq!(bodies(&dead_letters(&node, 1).await), ["m1"]);
    kept.stopping.cancel();
    node.stop().await;
}

/// RB-80: a delivery is given up once, whoever asks how often; handles of before are refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn giving_up_a_delivery_again_changes_nothing() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::with_topic(dir.path(), 1).await;
    node.send([(0, "", "m".to_owned())]).await;
    let first = node.receive(poll(2_000)).await;
    let give_up = |handle: String| {
        let consumer = Arc::clone(&node.consumer);
        async move { consumer.forward_to_dead_letter_queue(SUBSCRIPTION, &handle, soon(5_000)).await }
    };
    let changed = node.consumer.change_invisible(
        SUBSCRIPTION,
        handle(&first[0]),
        Duration::from_secs(20),
        None,
        soon(5_000),
    );
    let changed = changed.await.expect("changed");
    let stale = give_up(handle(&first[0]).to_owned()).await;
    assert!(matches!(stale, Err(BrokerError::InvalidHandle { .. })), "{stale:?}");
    let (one, other) = tokio::join!(give_up(changed.clone()), give_up(changed.clone()));
    one.expect("given up");
    other.expect("given up");
    give_up(changed.clone()).await.expect("still OK");
    assert!(node.ack(&[&changed]).await[0].is_ok(), "it is settled");
    assert_eq!(bodies(&dead_letters(&node, 1).await), ["m"]);
    assert!(node.receive(Receive { poll_until: soon(500), ..short("reader", "%DLQ%g") }).await.is_empty());
    node.stop().await;
}

/// The budget: a consumer that always fails, 1 KiB messages, 100 in flight, 17 deliveries each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_always_fails_costs_little_beside_its_record() {
    const MESSAGES: u64 = 100;
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 4).await;
    let kept = keep(&mut node, ConsumeSection::default());
    let end = || node.view.shared().log.end().0;
    let begin = end();
    let body = |number: u64| format!("{number:04}{}", "x".repeat(1_020));
    node.send((0..MESSAGES).map(|number| (number as u32 % 4, "", body(number)))).await;
    let stored = end() - begin;
    for attempt in 1..=17 {
        let mut got = Vec::new();
        while got.len() < MESSAGES as usize {
            let receive = Receive { invisible: Some(Duration::from_secs(30)), ..poll(5_000) };
            let delivered = node.receive(receive).await;
            assert!(!delivered.is_empty(), "attempt {attempt}: {} of {MESSAGES}", got.len());
            assert!(delivered.iter().all(|one| system(one).delivery_attempt() == attempt));
            got.extend(delivered);
        }
        let give_back = got.iter().map(|one| {
            node.consumer.change_invisible(SUBSCRIPTION, handle(one), Duration::ZERO, None, soon(20_000))
        });
        for changed in futures::future::join_all(give_back).await {
            changed.expect("given back");
        }
    }
    dead_letters(&node, MESSAGES as usize).await;
    kept.stopping.cancel();
    let (record, extra) = (stored / MESSAGES, (end() - begin - stored) / MESSAGES);
    println!(
        "bytes per message in the CommitLog: {record} for the message, {extra} for 17 deliveries and the dead letter"
    );
    assert!(extra <= 17 * 256, "{extra} bytes");
    node.stop().await;
}
