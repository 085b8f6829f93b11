//! Tests ordered groups: one message per message group and one batch per queue at a time, and retried
//! receives.

use super::*;

/// Returns a message that belongs to `message_group`.
pub(super) fn grouped(queue: u32, message_group: &str, body: &str) -> EncodedItem {
    let host = SocketAddr::from(([127, 0, 0, 1], 8081));
    let system = v2::SystemProperties {
        message_id: body.to_owned(),
        message_group: Some(message_group.to_owned()),
        ..v2::SystemProperties::default()
    };
    let message = v2::Message {
        topic: Some(v2::Resource { resource_namespace: String::new(), name: "t".to_owned() }),
        system_properties: Some(system),
        body: body.to_owned().into_bytes().into(),
        ..v2::Message::default()
    };
    let arrival = Arrival { queue_id: queue, received_ms: 1, peer: host, store_host: host };
    let trailer =
        Trailer { topic_id: 1, incarnation: 1, origin: Origin::Anonymous, release: Release::AtOnce };
    let encoded = encode_message(&message, &arrival, &trailer).expect("within the limits");
    EncodedItem::new(command::MESSAGE, encoded.flags, 1, &encoded.parts())
}

async fn ordered(dir: &Path, queues: u32) -> Node {
    let node = Node::with_topic(dir, queues).await;
    let command = SubscriptionGroupCommand {
        action: subscription_group_command::Action::Upsert as i32,
        name: "g".to_owned(),
        ordered: Some(true),
        ..SubscriptionGroupCommand::default()
    };
    let item = EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, 1, &[&command.encode_to_vec()]);
    assert_eq!(node.propose(vec![item]).await[0].code(), Code::Ok);
    node
}

fn poll_as(client: &str, attempt_id: &str, poll_ms: u64) -> Receive {
    Receive { client_id: client.to_owned(), attempt_id: attempt_id.to_owned(), ..poll(poll_ms) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_consumers_receive_a_message_group_in_order() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 2).await;
    node.propose((0..200).map(|number| grouped(1, "only", &format!("{number:03}"))).collect()).await;
    let seen = parking_lot::Mutex::new(Vec::new());
    let (shared, seen_by_all) = (&node, &seen);
    let one = |client: &'static str| async move {
        loop {
            let delivered = shared.receive(poll_as(client, "", 1_500)).await;
            if delivered.is_empty() {
                return;
            }
            assert_eq!(delivered.len(), 1, "one message per message group at a time");
            seen_by_all.lock().push(bodies(&delivered).remove(0));
            assert!(shared.ack(&[handle(&delivered[0])]).await[0].is_ok());
        }
    };
    tokio::join!(one("a"), one("b"), one("c"));
    let expected: Vec<_> = (0..200).map(|number| format!("{number:03}")).collect();
    assert_eq!(*seen.lock(), expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacked_batch_blocks_its_queue_and_is_redelivered_in_order() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    let items =
        ["a", "b", "c", "a", "d"].iter().zip(0..).map(|(group, n)| grouped(0, group, &format!("{n}{group}")));
    node.propose(items.collect()).await;
    let short_invisible =
        || Receive { invisible: Some(Duration::from_millis(1_500)), ..poll_as("x", "", 3_000) };
    let first = node.receive(short_invisible()).await;
    assert_eq!(bodies(&first), ["0a", "1b", "2c"], "up to the second message of a message group");
    assert!(node.ack(&[handle(&first[1])]).await[0].is_ok());
    assert!(node.receive(poll_as("y", "", 500)).await.is_empty(), "two messages of the batch are in flight");
    let second = node.receive(short_invisible()).await;
    assert_eq!(bodies(&second), ["0a", "2c"], "the rest of the batch, in order");
    assert!(second.iter().all(|one| system(one).delivery_attempt() == 2));
    assert!(node.ack(&[handle(&second[0]), handle(&second[1])]).await.iter().all(Result::is_ok));
    assert_eq!(bodies(&node.receive(short_invisible()).await), ["3a", "4d"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_receive_gets_the_lost_response_immediately() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut node = ordered(dir.path(), 2).await;
    node.propose(vec![
        grouped(0, "a", "0"),
        grouped(0, "b", "1"),
        grouped(1, "c", "2"),
        grouped(0, "a", "3"),
    ])
    .await;
    let lost = node.receive(poll_as("x", "X", 2_000)).await;
    assert_eq!(lost.len(), 3);
    assert!(node.receive(poll_as("x", "Y", 400)).await.is_empty(), "another receive gets nothing");
    node.kill().await;
    node = Node::start(dir.path()).await;
    let at = Instant::now();
    let again = node.receive(poll_as("x", "X", 5_000)).await;
    assert!(at.elapsed() < Duration::from_secs(2), "{:?}", at.elapsed());
    let sorted = |delivered: &[Delivered]| bodies(delivered).into_iter().collect::<BTreeSet<_>>();
    assert_eq!(sorted(&again), sorted(&lost));
    assert!(again.iter().all(|one| system(one).delivery_attempt() == 1), "no new attempt");
    let handles: Vec<_> = again.iter().map(handle).collect();
    assert!(node.ack(&handles).await.iter().all(Result::is_ok));
    assert_eq!(
        bodies(&node.receive(poll_as("x", "X", 2_000)).await),
        ["3"],
        "the next batch follows the ack"
    );
    node.stop().await;
}
