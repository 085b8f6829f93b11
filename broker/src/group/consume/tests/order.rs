//! Tests ordered groups: one message per message group at a time, and retried receives.

use mq_protocol::feature_level::INDEPENDENT_DELIVERIES;

use super::blocking::postpone;
use super::*;

/// Returns a message that belongs to `message_group`.
pub(super) fn grouped(queue: u32, message_group: &str, body: &str) -> EncodedItem {
    grouped_with_id(queue, message_group, body, body)
}

pub(super) fn grouped_with_id(queue: u32, message_group: &str, id: &str, body: &str) -> EncodedItem {
    let host = SocketAddr::from(([127, 0, 0, 1], 8081));
    let system = v2::SystemProperties {
        message_id: id.to_owned(),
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

pub(super) async fn ordered(dir: &Path, queues: u32) -> Node {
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

/// Sends messages to queue 0. The first letter of each body is its message group.
async fn send(node: &Node, bodies: &[&str]) {
    node.propose(bodies.iter().map(|body| grouped(0, &body[..1], body)).collect()).await;
}

/// Receives exactly these messages.
async fn expect(node: &Node, expected: &[&str]) -> Vec<Delivered> {
    let poll_ms = if expected.is_empty() { 100 } else { NEVER_MS };
    let delivered = node.receive(poll(poll_ms)).await;
    assert_eq!(bodies(&delivered), expected);
    delivered
}

async fn ack(node: &Node, delivered: &[Delivered]) {
    assert!(node.ack(&delivered.iter().map(handle).collect::<Vec<_>>()).await.iter().all(Result::is_ok));
}

/// Returns an ordered group at the feature level before message groups were tracked.
async fn ordered_at_level_2(dir: &Path) -> Node {
    Node::start_with(dir, Limits { max_feature_level: 2, ..Limits::default() }).await.stop().await;
    let node = ordered(dir, 1).await;
    assert_eq!(node.raft.status().feature_level, 2);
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
    let (shared, seen_by_all, until) = (&node, &seen, deadline());
    let one = |client: &'static str| async move {
        while seen_by_all.lock().len() < 200 {
            let delivered = shared.receive(poll_as(client, "", 300)).await;
            if delivered.is_empty() {
                assert!(Instant::now() < until, "received only {:?}", seen_by_all.lock());
                continue;
            }
            assert_eq!(delivered.len(), 1, "one message per message group at a time");
            seen_by_all.lock().push(bodies(&delivered).remove(0));
            assert!(shared.ack(&[handle(&delivered[0])]).await[0].is_ok());
        }
    };
    tokio::join!(one("a"), one("b"), one("c"));
    let expected: Vec<_> = (0..200).map(|number| format!("{number:03}")).collect();
    assert_eq!(*seen.lock(), expected);
    expect(&node, &[]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_level_2_an_unacked_batch_blocks_its_queue_and_is_redelivered_in_order() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered_at_level_2(dir.path()).await;
    let items =
        ["a", "b", "c", "a", "d"].iter().zip(0..).map(|(group, n)| grouped(0, group, &format!("{n}{group}")));
    node.propose(items.collect()).await;
    let first = node.receive(poll_as("x", "", NEVER_MS)).await;
    assert_eq!(bodies(&first), ["0a", "1b", "2c"], "up to the second message of a message group");
    assert!(node.ack(&[handle(&first[1])]).await[0].is_ok());
    assert!(node.receive(poll_as("y", "", 500)).await.is_empty(), "two messages of the batch are in flight");
    node.skip(NEVER_MS);
    let second = node.receive(poll_as("x", "", NEVER_MS)).await;
    assert_eq!(bodies(&second), ["0a", "2c"], "the rest of the batch, in order");
    assert!(second.iter().all(|one| system(one).delivery_attempt() == 2));
    assert!(node.ack(&[handle(&second[0]), handle(&second[1])]).await.iter().all(Result::is_ok));
    assert_eq!(bodies(&node.receive(poll_as("x", "", NEVER_MS)).await), ["3a", "4d"]);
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
    assert!(at.elapsed() < speed_bound(Duration::from_secs(2)), "{:?}", at.elapsed());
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacked_and_postponed_messages_block_only_their_message_group() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    send(&node, &["a1", "b1", "a2", "b2", "c1", "c2"]).await;
    let first = expect(&node, &["a1", "b1", "c1"]).await;
    postpone(&node, &first[1..2], 3_600_000).await;
    postpone(&node, &first[2..], 0).await;
    ack(&node, &expect(&node, &["c1"]).await).await;
    send(&node, &["a3", "d1"]).await;
    expect(&node, &["c2", "d1"]).await;
    expect(&node, &[]).await;
    ack(&node, &first[..1]).await;
    assert_eq!(node.consumer.committed(SUBSCRIPTION, 0).expect("leads"), Some(1));
    expect(&node, &["a2"]).await;
    node.consumer.commit_offset(SUBSCRIPTION, 0, 3, deadline()).await.expect("reset");
    expect(&node, &["b2", "c1", "a3", "d1"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_group_is_delivered_behind_50_000_blocked_messages() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    send(&node, &["a1", "a2"]).await;
    let blocking = expect(&node, &["a1"]).await;
    for _ in 0..50 {
        node.propose(vec![grouped(0, "a", "a3"); 1_000]).await;
    }
    send(&node, &["b1", "b2"]).await;
    ack(&node, &expect(&node, &["b1"]).await).await;
    node.kill().await;
    let node = Node::start(dir.path()).await;
    // Without a long poll there is only one selection, which could not scan all blocked messages.
    assert_eq!(bodies(&node.receive(poll(0)).await), ["b2"]);
    assert_eq!(node.view.in_flight(), 2);
    ack(&node, &blocking).await;
    expect(&node, &["a2"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliveries_from_level_2_block_only_their_message_group_after_the_raise() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered_at_level_2(dir.path()).await;
    send(&node, &["a1", "b1", "a2", "b2", "c1"]).await;
    let first = expect(&node, &["a1", "b1"]).await;
    ack(&node, &first[1..]).await;
    expect(&node, &[]).await;
    let raise = node.raft.raise_feature_level(INDEPENDENT_DELIVERIES, deadline());
    let (_, raised) = tokio::join!(expect(&node, &["b2", "c1"]), raise);
    raised.expect("raised");
    ack(&node, &first[..1]).await;
    expect(&node, &["a2"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_without_a_message_group_keep_queue_order() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    send(&node, &["a1", "a2"]).await;
    node.send(["1", "2"].map(|body| (0, "", body.to_owned()))).await;
    ack(&node, &expect(&node, &["a1"]).await).await;
    ack(&node, &expect(&node, &["a2"]).await).await;
    let batch = expect(&node, &["1", "2"]).await;
    node.send([(0, "", "3".to_owned())]).await;
    postpone(&node, &batch[1..], 0).await;
    expect(&node, &[]).await;
    postpone(&node, &batch[..1], 0).await;
    ack(&node, &expect(&node, &["1", "2"]).await).await;
    expect(&node, &["3"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_messages_follow_changes_of_the_filter_and_the_group() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    send(&node, &["a1", "a2", "a3", "a4", "a5"]).await;
    ack(&node, &expect(&node, &["a1"]).await).await;
    let filter = Filter::sql("UNIQ_KEY = 'a4'").expect("valid SQL");
    let matching = node.receive(Receive { filter, ..poll(NEVER_MS) }).await;
    assert_eq!(bodies(&matching), ["a4"]);
    push::set_group(&node, |group| group.ordered = Some(false)).await;
    tokio::join!(expect(&node, &["a5"]), ack(&node, &matching));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_consumer_gets_each_message_group_in_its_own_response() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 1).await;
    send(&node, &["a1", "a2", "b1", "c1"]).await;
    for expected in ["a1", "b1", "c1"] {
        let push = Receive { auto_renew: true, ..poll_as("x", expected, 5_000) };
        assert_eq!(bodies(&node.receive(push).await), [expected]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_failing_consumers_keep_every_message_group_in_order() {
    const MESSAGES: u32 = 200;
    let dir = tempfile::tempdir().expect("temp dir");
    let node = ordered(dir.path(), 2).await;
    let random = |seed: String| crc32c::crc32c(seed.as_bytes()) >> 8;
    let mut owed = BTreeMap::<String, BTreeSet<String>>::new();
    let items = (0..MESSAGES).map(|number| {
        let (group, body) = (random(number.to_string()) % 7, format!("{number:03}"));
        owed.entry(group.to_string()).or_default().insert(body.clone());
        grouped(group % 2, &group.to_string(), &body)
    });
    node.propose(items.collect()).await;
    let (owed, until) = (parking_lot::Mutex::new(owed), deadline());
    let consume = async |batch: usize| {
        while owed.lock().values().any(|bodies| !bodies.is_empty()) {
            assert!(Instant::now() < until, "undelivered: {:?}", owed.lock());
            for one in node.receive(Receive { batch, ..poll(200) }).await {
                let (group, attempt) =
                    (system(&one).message_group().to_owned(), system(&one).delivery_attempt());
                let (one, first) = ([one], owed.lock()[&group].first().cloned());
                assert_eq!(bodies(&one).pop(), first, "message group {group}");
                if attempt < 4 && random(format!("{first:?} {attempt}")) % 4 == 0 {
                    postpone(&node, &one, 0).await;
                } else {
                    owed.lock().entry(group).or_default().pop_first();
                    ack(&node, &one).await;
                }
            }
        }
    };
    tokio::join!(consume(1), consume(2), consume(32));
    assert_eq!(node.view.in_flight(), 0);
    node.stop().await;
}
