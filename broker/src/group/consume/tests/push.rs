//! Push consumers: renewal, pauses, and where groups begin.

use super::*;
use crate::group::consume::upkeep;
use crate::group::disk::DiskMonitor;
use crate::group::disk::headroom::Headroom;
use crate::group::{BrokerGroup, OpenState};
use crate::service::clients::tests::context;
use crate::service::clients::{Client, Clients};

/// Renewals within two seconds instead of a minute.
fn fast() -> ConsumeSection {
    ConsumeSection {
        renewed_invisible_ms: 1_500,
        renew_step_ms: 1_500,
        renew_ahead_ms: 700,
        client_silence_ms: 1_500,
        renew_ms_max: 60_000,
        ..ConsumeSection::default()
    }
}

pub(super) struct Kept {
    clients: Arc<Clients>,
    pub(super) stopping: tokio_util::sync::CancellationToken,
}

/// The node's upkeep, as the server runs it, with a consumer of these settings.
pub(super) fn keep(node: &mut Node, settings: ConsumeSection) -> Kept {
    node.consumer = Consumer::new("broker-a", node.raft.clone(), node.view.clone(), settings);
    let headroom = Headroom::new(Path::new("/nowhere"), 64 << 20);
    let disk = Arc::new(DiskMonitor::new(99, Arc::new(headroom)));
    let group =
        Arc::new(BrokerGroup::new("broker-a".into(), node.raft.clone(), 64 << 20, disk, Arc::default()));
    group.set_open(OpenState { view: node.view.clone(), consumer: Arc::clone(&node.consumer) });
    let (clients, stopping) = (Arc::new(Clients::new(10)), tokio_util::sync::CancellationToken::new());
    let known = Arc::clone(&clients);
    mq_runtime::tasks::spawn(
        "upkeep",
        upkeep::run(group, move |id, within| known.seen_within(id, within), stopping.clone()),
    );
    Kept { clients, stopping }
}

fn renewed() -> Receive {
    Receive { auto_renew: true, invisible: None, client_id: "push".to_owned(), ..poll(2_000) }
}

/// The answers with these deliveries reached their client.
pub(super) async fn reached(node: &Node, delivered: &[Delivered]) {
    let handles: Vec<_> = delivered
        .iter()
        .map(|one| mq_protocol::token::ReceiptHandle::decode(handle(one)).expect("its own handle"))
        .collect();
    node.consumer.confirm(&handles, soon(5_000)).await.expect("confirmed");
}

pub(super) async fn set_group(node: &Node, change: impl FnOnce(&mut SubscriptionGroupCommand)) {
    let mut command = SubscriptionGroupCommand {
        action: subscription_group_command::Action::Upsert as i32,
        name: "g".to_owned(),
        ..SubscriptionGroupCommand::default()
    };
    change(&mut command);
    let item = EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, 1, &[&command.encode_to_vec()]);
    assert_eq!(node.propose(vec![item]).await[0].code(), Code::Ok);
}

/// RB-56, RB-57 and check 43, with times 40 times shorter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliveries_are_renewed_while_their_client_is_heard_of_and_not_longer() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let kept = keep(&mut node, fast());
    node.send([(0, "", "m".to_owned())]).await;
    let connected = Arc::default();
    let beat = || {
        let client = Client::new(
            &context(&connected),
            v2::ClientType::PushConsumer as i32,
            &crate::model::resource("", "g"),
        );
        kept.clients.seen("push", client);
    };
    beat();
    let first = node.receive(renewed()).await;
    assert_eq!(bodies(&first), ["m"]);
    reached(&node, &first).await;
    // Three times as long as it was granted.
    for _ in 0..9 {
        beat();
        let other = node.receive(Receive { client_id: "other".to_owned(), ..poll(500) }).await;
        assert!(other.is_empty(), "it is still with the first one");
    }
    let gone = Instant::now();
    let second = node.receive(Receive { client_id: "other".to_owned(), ..poll(8_000) }).await;
    assert_eq!((bodies(&second), system(&second[0]).delivery_attempt()), (vec!["m".to_owned()], 2));
    let after = gone.elapsed();
    assert!(after < Duration::from_millis(3_600), "silence and one step: {after:?}");
    let late = node.ack(&[handle(&first[0])]).await;
    assert!(matches!(late[0], Err(BrokerError::InvalidHandle { .. })), "{late:?}");
    kept.stopping.cancel();
    node.stop().await;
}

/// The handle of a renewed delivery stays the one that the client has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_delivery_is_acked_by_its_first_handle() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let kept = keep(&mut node, ConsumeSection { client_silence_ms: 60_000, ..fast() });
    node.send([(0, "", "m".to_owned())]).await;
    let first = node.receive(renewed()).await;
    reached(&node, &first).await;
    tokio::time::sleep(Duration::from_millis(3_500)).await;
    assert!(node.ack(&[handle(&first[0])]).await[0].is_ok());
    assert!(node.receive(poll(400)).await.is_empty());
    kept.stopping.cancel();
    node.stop().await;
}

/// RB-56: what died on its way comes again after the first invisible time, though its client lives; what the client has
/// stays with it, also under the next leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_what_reached_its_client_is_renewed_also_after_a_kill() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::with_topic(dir.path(), 1).await;
    let lives = || ConsumeSection { client_silence_ms: 60_000, ..fast() };
    let kept = keep(&mut node, lives());
    node.send([(0, "", "has it".to_owned())]).await;
    let first = node.receive(renewed()).await;
    reached(&node, &first).await;
    // Again it says nothing new: no entry of the log.
    let before = node.raft.status().last;
    reached(&node, &first).await;
    assert_eq!(node.raft.status().last, before);
    node.send([(0, "", "lost here".to_owned())]).await;
    assert_eq!(bodies(&node.receive(renewed()).await), ["lost here"]);
    let again = node.receive(poll(5_000)).await;
    assert_eq!((bodies(&again), system(&again[0]).delivery_attempt()), (vec!["lost here".to_owned()], 2));
    assert!(node.ack(&[handle(&again[0])]).await[0].is_ok());
    node.send([(0, "", "lost with the leader".to_owned())]).await;
    assert_eq!(bodies(&node.receive(renewed()).await), ["lost with the leader"]);
    kept.stopping.cancel();
    node.kill().await;
    let mut node = Node::start(dir.path()).await;
    let kept = keep(&mut node, lives());
    let again = node.receive(poll(5_000)).await;
    assert_eq!(bodies(&again), ["lost with the leader"]);
    assert!(node.receive(poll(4_000)).await.is_empty(), "the first one is still with its client");
    assert!(node.ack(&[handle(&first[0])]).await[0].is_ok());
    kept.stopping.cancel();
    node.stop().await;
}

/// RB-66, check 60: a push consumer that asks for no pause gets the one of its group; a simple consumer what it asks for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_consumer_waits_for_the_pause_of_its_group() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::with_topic(dir.path(), 1).await;
    set_group(&node, |group| group.retry_pauses_ms = vec![1_000, 2_000]).await;
    node.send([(0, "", "m".to_owned())]).await;
    let mut delivered = node.receive(renewed()).await;
    for (attempt, pause) in [(2, 1_000), (3, 2_000)] {
        let handle = handle(&delivered[0]).to_owned();
        let change = node.consumer.change_invisible(SUBSCRIPTION, &handle, Duration::ZERO, None, soon(5_000));
        change.await.expect("changed");
        let at = Instant::now();
        delivered =
            node.receive(Receive { poll_until: soon(6_000), deadline: soon(9_000), ..renewed() }).await;
        let after = at.elapsed().as_millis();
        assert_eq!(system(&delivered[0]).delivery_attempt(), attempt);
        assert!((pause - 100..pause + 1_000).contains(&after), "attempt {attempt} after {after} ms");
    }
    let simple = handle(&delivered[0]).to_owned();
    node.consumer
        .change_invisible(SUBSCRIPTION, &simple, Duration::from_secs(4), None, soon(5_000))
        .await
        .expect("more than the pause is as asked");
    assert!(node.receive(poll(2_500)).await.is_empty());
    node.stop().await;
}

/// RB-72
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_begins_at_the_oldest_message_or_where_it_was_made() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::with_topic(dir.path(), 2).await;
    node.send((0..6).map(|number| (number % 2, "", format!("old {number}")))).await;
    let make = |name: &str, from_latest| {
        let command = SubscriptionGroupCommand {
            action: subscription_group_command::Action::Create as i32,
            name: name.to_owned(),
            from_latest: Some(from_latest),
            ..SubscriptionGroupCommand::default()
        };
        EncodedItem::new(command::SUBSCRIPTION_GROUP, 0, 1, &[&command.encode_to_vec()])
    };
    node.propose(vec![make("all", false), make("new", true)]).await;
    node.send([(0, "", "first".to_owned())]).await;
    let topic = TopicCommand {
        action: topic_command::Action::Upsert as i32,
        name: "t".to_owned(),
        queues: Some(4),
        ..TopicCommand::default()
    };
    node.propose(vec![EncodedItem::new(command::TOPIC, 0, 1, &[&topic.encode_to_vec()])]).await;
    node.send([(3, "", "in a later queue".to_owned())]).await;
    let get = |group: &'static str| Receive { group: group.to_owned(), ..poll(700) };
    let mut all = BTreeSet::new();
    let mut new = BTreeSet::new();
    for _ in 0..3 {
        all.extend(bodies(&node.receive(get("all")).await));
        new.extend(bodies(&node.receive(get("new")).await));
    }
    assert_eq!(all.len(), 8, "{all:?}");
    assert_eq!(new.into_iter().collect::<Vec<_>>(), ["first", "in a later queue"]);
    node.stop().await;
}
