//! Transactions: invisible until committed, resolved once through any node, and checked through any producer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{ListGivenUpRequest, QueueOffsetsRequest};
use mq_protocol::v2;
use mq_protocol::v2::TransactionResolution::{Commit, Rollback};
use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use mq_timing::{DEADLINE, speed_bound, speed_bounds};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::support::{
    Client, OK, admin, cluster, code, leader, message, put_group, put_topic, receive, resource, start,
    wait_for_leader, wait_until,
};

const INVALID_TRANSACTION: i32 = v2::Code::InvalidTransactionId as i32;

pub fn half(topic: &str) -> v2::Message {
    let mut message = message(topic, "half");
    let system = message.system_properties.get_or_insert_default();
    system.message_type = v2::MessageType::Transaction as i32;
    system.keys = vec!["order".to_owned()];
    message
}

/// Sends a half message and returns its transaction id.
async fn prepare(client: &Client) -> String {
    let response = client.send(half("t")).await;
    assert_eq!(code(&response.status), OK, "{:?}", response.status);
    assert!(!response.entries[0].transaction_id.is_empty());
    response.entries[0].transaction_id.clone()
}

async fn end(client: &Client, id: &str, resolution: v2::TransactionResolution) -> i32 {
    end_in("t", client, id, resolution).await
}

/// Ends a transaction on `topic` and returns the status code.
pub async fn end_in(topic: &str, client: &Client, id: &str, resolution: v2::TransactionResolution) -> i32 {
    let request = v2::EndTransactionRequest {
        topic: resource(topic),
        message_id: "m".into(),
        transaction_id: id.to_owned(),
        resolution: resolution as i32,
        ..Default::default()
    };
    let response = client.stub.clone().end_transaction(client.request(request)).await.expect("a response");
    code(&response.into_inner().status)
}

/// Returns the number of visible messages in topic `t`.
async fn visible_count(config: &Config) -> u64 {
    let request = QueueOffsetsRequest { topic: "t".into(), ..Default::default() };
    let response = admin(config).queue_offsets(request).await.expect("a response").into_inner();
    response.topic.expect("the topic exists").queue_info.iter().map(|queue| queue.max_offset).sum()
}

/// Opens a producer's telemetry stream. The receiver yields the time and transaction id of each check.
async fn producer(
    config: &Config,
) -> (mpsc::Sender<v2::TelemetryCommand>, mpsc::Receiver<(Instant, String)>) {
    producer_of(Client::for_node(config), "t").await
}

async fn producer_of(
    client: Client,
    topic: &str,
) -> (mpsc::Sender<v2::TelemetryCommand>, mpsc::Receiver<(Instant, String)>) {
    let (sender, stream) = mpsc::channel(8);
    let mut request = client.request(ReceiverStream::new(stream));
    request.metadata_mut().remove("grpc-timeout");
    let mut responses = client.stub.clone().telemetry(request).await.expect("a stream").into_inner();
    let publishing = v2::Publishing { topics: resource(topic).into_iter().collect(), ..Default::default() };
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::Producer as i32),
        pub_sub: Some(PubSub::Publishing(publishing)),
        ..v2::Settings::default()
    };
    let command = v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
    sender.send(command).await.expect("open");
    let first = responses.message().await.expect("a stream").expect("a response");
    assert_eq!(code(&first.status), OK);
    let (check_sender, checks) = mpsc::channel(1_024);
    mq_runtime::tasks::spawn("a producer's stream", async move {
        while let Ok(Some(command)) = responses.message().await {
            let Some(Command::RecoverOrphanedTransactionCommand(recover)) = command.command else { continue };
            let message = recover.message.expect("the whole message");
            assert!(!message.user_properties.contains_key("PGROUP"));
            let system = message.system_properties.expect("its properties");
            assert!(message.body.starts_with(b"half") && system.body_digest.is_some());
            assert_eq!(system.message_type, v2::MessageType::Transaction as i32);
            if check_sender.send((Instant::now(), recover.transaction_id)).await.is_err() {
                return;
            }
        }
    });
    (sender, checks)
}

async fn next_check(checks: &mut mpsc::Receiver<(Instant, String)>) -> (Instant, String) {
    tokio::time::timeout(speed_bound(Duration::from_secs(5)), checks.recv())
        .await
        .expect("a check arrives in time")
        .expect("open")
}

fn with_checks(mut configs: Vec<Config>, after_ms: u64, max: u32) -> Vec<Config> {
    for config in &mut configs {
        config.limits.transaction_check_after_ms = after_ms;
        config.limits.transaction_check_interval_ms = 300;
        config.limits.transaction_checks_max = max;
    }
    configs
}

/// The first resolution wins, through any node and across a leader change.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_resolved_once_through_any_node_and_across_failover() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = with_checks(cluster(dir.path(), 3), 60_000, 15);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let survivors = [(leader_index + 1) % 3, (leader_index + 2) % 3];
    let (client, other) =
        (Client::for_node(&configs[leader_index]), Client::for_node(&configs[survivors[0]]));
    let [committed, rolled_back, later] =
        [prepare(&client).await, prepare(&other).await, prepare(&client).await];
    assert_eq!(visible_count(&configs[leader_index]).await, 0, "half messages are invisible");
    for (id, first, second) in [(&committed, Commit, Rollback), (&rolled_back, Rollback, Commit)] {
        assert_eq!(end(&other, id, first).await, OK);
        assert_eq!(end(&client, id, first).await, OK, "a retry succeeds");
        assert_eq!(end(&other, id, second).await, INVALID_TRANSACTION, "the first resolution wins");
    }
    assert_eq!(end(&client, "broken", Commit).await, INVALID_TRANSACTION);
    assert_eq!(visible_count(&configs[leader_index]).await, 1);
    brokers.remove(leader_index).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    wait_until("the old id commits", async || end(&other, &later, Commit).await == OK).await;
    assert_eq!(end(&other, &committed, Commit).await, OK);
    assert_eq!(end(&other, &committed, Rollback).await, INVALID_TRANSACTION);
    assert_eq!(visible_count(&configs[survivors[0]]).await, 2);
    let (status, messages) = other.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages[0].body.as_ref()), (OK, b"half".as_slice()));
    crate::support::stop(brokers).await;
}

/// A producer on another node is checked, not before the check delay and not after the transaction ends.
#[tokio::test(flavor = "multi_thread")]
async fn any_connected_producer_is_checked_until_the_transaction_ends() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = with_checks(cluster(dir.path(), 3), 800, 1_000);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let leader_index = wait_for_leader(&brokers).await;
    let client = Client::for_node(&configs[leader_index]);
    let start_time = Instant::now();
    let [id, ended] = [prepare(&client).await, prepare(&client).await];
    assert_eq!(end(&client, &ended, Rollback).await, OK);
    // The sender has no telemetry stream. Another producer of the topic is connected to a follower.
    let (_stream, mut checks) = producer(&configs[(leader_index + 1) % 3]).await;
    let (first, checked) = next_check(&mut checks).await;
    assert!(first - start_time >= Duration::from_millis(800), "checked after {:?}", first - start_time);
    let (second, rechecked) = next_check(&mut checks).await;
    // A delay in reading the first check shortens the measured interval.
    let earliest = if speed_bounds() { first } else { start_time + Duration::from_millis(800) };
    assert!(second - earliest >= Duration::from_millis(250), "checked again after {:?}", second - earliest);
    assert_eq!((&checked, &rechecked), (&id, &id), "an ended transaction is not checked");
    assert_eq!(end(&client, &checked, Commit).await, OK);
    assert_eq!(visible_count(&configs[leader_index]).await, 1);
    // Checks that were due before the commit may still be in transit.
    let (due, mut received) = (1 + (start_time.elapsed().as_millis() - 800) / 250, 2);
    while let Ok(more) = tokio::time::timeout(Duration::from_secs(1), checks.recv()).await {
        received += 1;
        assert!(received <= due, "checked after the commit: {more:?}");
    }
    crate::support::stop(brokers).await;
}

/// Scaled down to 60 transactions, checked every 300 ms. Covers a leader failure and a full restart.
#[tokio::test(flavor = "multi_thread")]
async fn ended_transactions_are_not_checked_after_failover() {
    let _permit = crate::support::test_permit().await;
    assert_only_open_transactions_are_checked(60, 300).await;
}

/// Full scale: 1,000 transactions, checked every 2 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; see `.ci/job long:list`"]
async fn thousand_ended_transactions_are_not_checked_after_failover() {
    assert_only_open_transactions_are_checked(1_000, 2_000).await;
}

/// Ends `count` transactions concurrently through all nodes and asserts that only the three left open are
/// checked.
async fn assert_only_open_transactions_are_checked(count: usize, interval_ms: u64) {
    let dir = tempfile::tempdir().expect("a directory");
    // No check becomes due while the transactions are being ended.
    let after_ms = interval_ms + 20 * count as u64;
    let mut configs = with_checks(cluster(dir.path(), 3), after_ms, 1_000);
    configs.iter_mut().for_each(|config| config.limits.transaction_check_interval_ms = interval_ms);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let clients: Vec<Client> = configs.iter().map(Client::for_node).collect();
    let ids = futures::future::join_all((0..count + 3).map(|n| prepare(&clients[n % 3]))).await;
    let (open, ended) = ids.split_at(3);
    let resolution = |n: usize| if n.is_multiple_of(2) { Commit } else { Rollback };
    let ends = (0..).zip(ended).map(|(n, id)| end(&clients[(n + 1) % 3], id, resolution(n)));
    assert_eq!(futures::future::join_all(ends).await, vec![OK; count]);
    let dead = wait_for_leader(&brokers).await;
    brokers.remove(dead).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    // The delay before the first check, plus three check intervals.
    let listen = Duration::from_millis(after_ms + 3 * interval_ms);
    let checked_ids = async |config: &Config, listen: Duration| {
        let (_stream, mut checks) = producer(config).await;
        let (deadline, mut checked) = (Instant::now() + listen, BTreeSet::new());
        while let Ok(Some((_, id))) = tokio::time::timeout_at(deadline.into(), checks.recv()).await {
            checked.insert(id);
        }
        while checked.len() < open.len() {
            assert!(deadline.elapsed() < DEADLINE, "only {checked:?} are checked");
            checked.insert(next_check(&mut checks).await.1);
        }
        checked
    };
    let all_open: BTreeSet<String> = open.iter().cloned().collect();
    assert_eq!(checked_ids(&configs[(dead + 1) % 3], listen).await, all_open);
    for broker in brokers {
        broker.kill().await;
    }
    let brokers = crate::support::join(&configs).await;
    wait_until("a leader is elected", async || leader(&brokers).is_some()).await;
    assert_eq!(checked_ids(&configs[0], Duration::from_millis(3 * interval_ms + 500)).await, all_open);
    assert_eq!(visible_count(&configs[wait_for_leader(&brokers).await]).await, count.div_ceil(2) as u64);
    crate::support::stop(brokers).await;
}

/// Scaled down to 2 checks. Only checks sent to a producer count. The expired transaction is listed and never
/// becomes visible.
#[tokio::test(flavor = "multi_thread")]
async fn unresolved_transaction_expires_after_its_checks_and_is_listed() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = with_checks(cluster(dir.path(), 1), 200, 2);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::for_node(&configs[0]);
    let id = prepare(&client).await;
    // Time without a connected producer uses up no checks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let listed = async || {
        let response =
            admin(&configs[0]).list_given_up(ListGivenUpRequest::default()).await.expect("a response");
        response.into_inner()
    };
    assert_eq!(listed().await.total, 0);
    let (_stream, mut checks) = producer(&configs[0]).await;
    for _ in 0..2 {
        assert_eq!(next_check(&mut checks).await.1, id);
    }
    wait_until("the transaction expires", async || listed().await.total == 1).await;
    let expired = listed().await.transactions.remove(0);
    assert_eq!((expired.topic.as_str(), expired.checks), ("t", 2));
    assert_eq!(expired.keys, ["order"]);
    assert!(checks.try_recv().is_err(), "two checks in all");
    assert_eq!(end(&client, &id, Commit).await, INVALID_TRANSACTION);
    assert_eq!(visible_count(&configs[0]).await, 0);
    crate::support::stop(brokers).await;
}

/// The transaction expires without a check, is listed and never becomes visible.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_without_a_producer_expires_at_its_maximum_age() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = with_checks(cluster(dir.path(), 1), 200, 15);
    configs[0].limits.transaction_age_ms_max = 1_500;
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::for_node(&configs[0]);
    let prepared = Instant::now();
    let id = prepare(&client).await;
    let listed = async || {
        let response =
            admin(&configs[0]).list_given_up(ListGivenUpRequest::default()).await.expect("a response");
        response.into_inner()
    };
    wait_until("the transaction expires", async || listed().await.total == 1).await;
    assert!(prepared.elapsed() >= Duration::from_millis(1_400), "after {:?}", prepared.elapsed());
    let expired = listed().await.transactions.remove(0);
    assert_eq!(
        (expired.topic.as_str(), expired.checks, &expired.keys[..]),
        ("t", 0, &["order".to_owned()][..])
    );
    assert_eq!(end(&client, &id, Commit).await, INVALID_TRANSACTION);
    assert_eq!(visible_count(&configs[0]).await, 0);
    crate::support::stop(brokers).await;
}

/// They are checked soon after a producer connects.
#[tokio::test(flavor = "multi_thread")]
async fn half_messages_without_a_producer_write_nothing() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = with_checks(cluster(dir.path(), 1), 200, 15);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::for_node(&configs[0]);
    let mut open = BTreeSet::new();
    for _ in 0..100 {
        open.insert(prepare(&client).await);
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let last = || brokers[0].groups().iter().next().expect("one group").raft.status().last;
    let before = last();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(last(), before, "nothing was written");
    let (_stream, mut checks) = producer(&configs[0]).await;
    let connected = Instant::now();
    while !open.is_empty() {
        let (at, id) = next_check(&mut checks).await;
        open.remove(&id);
        assert!(
            at - connected < speed_bound(Duration::from_secs(4)),
            "{} transactions are still unchecked",
            open.len()
        );
    }
    crate::support::stop(brokers).await;
}

/// The only producer is connected to a broker outside the topic's broker group.
#[tokio::test(flavor = "multi_thread")]
async fn producer_outside_the_broker_group_is_checked() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = with_checks(crate::mock_name_server::two_nodes_apart(dir.path()).await, 300, 1_000);
    let mut brokers = Vec::new();
    for config in &configs {
        brokers.extend(start(std::slice::from_ref(config)).await);
    }
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::for_node(&configs[0]);
    let (_stream, mut checks) = producer(&configs[1]).await;
    let largest = v2::Message { body: "half".repeat(1 << 20).into(), ..half("t") };
    let id = client.send(largest).await.entries.remove(0).transaction_id;
    assert_eq!(next_check(&mut checks).await.1, id);
    assert_eq!(end(&client, &id, Commit).await, OK);
    assert_eq!(visible_count(&configs[0]).await, 1);
    crate::support::stop(brokers).await;
}

/// A silent producer is connected to the leader, and the sender of 98 open transactions to a follower.
#[tokio::test(flavor = "multi_thread")]
async fn sender_is_checked_first_and_the_other_producers_in_rotation() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = with_checks(cluster(dir.path(), 3), 300, 1_000);
    configs.iter_mut().for_each(|config| config.limits.transaction_check_interval_ms = 1_000);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let leader_index = wait_for_leader(&brokers).await;
    let [at_leader, at_follower, at_other] = [0, 1, 2].map(|step| &configs[(leader_index + step) % 3]);
    let (_silent, mut silent_checks) = producer(at_leader).await;
    let (_sender, mut sender_checks) = producer(at_follower).await;
    let (_other, mut other_checks) = producer(at_other).await;
    let sender = Client::for_node(at_follower);
    // The leader waits a second for the sender, so only a slow machine can let another producer's check overtake.
    let is_in_turn = |prepared: Instant, senders: Instant, others: Instant| {
        senders < others || !speed_bounds() && others >= prepared + Duration::from_secs(1)
    };
    let prepared = Instant::now();
    let mut open = BTreeSet::from_iter(futures::future::join_all((0..98).map(|_| prepare(&sender))).await);
    let mut first_checks = BTreeMap::new();
    while !open.is_empty() {
        let (at, id) = next_check(&mut sender_checks).await;
        assert_eq!(end(&sender, &id, Commit).await, OK);
        open.remove(&id);
        first_checks.entry(id).or_insert(at);
    }
    while let Ok((at, id)) = silent_checks.try_recv() {
        assert!(is_in_turn(prepared, first_checks[&id], at), "the silent producer was asked first");
    }
    assert_eq!(visible_count(at_leader).await, 98);

    // If the sender stays silent, each of the others is asked too, but later.
    let prepared = Instant::now();
    let id = prepare(&sender).await;
    let checked_at = async |checks: &mut mpsc::Receiver<(Instant, String)>| loop {
        let (at, checked) = next_check(checks).await;
        if checked == id {
            return at;
        }
    };
    let first = checked_at(&mut sender_checks).await;
    for checks in [&mut silent_checks, &mut other_checks] {
        assert!(is_in_turn(prepared, first, checked_at(checks).await), "another producer was asked first");
    }

    // A producer need not announce the topics to which it sends.
    let unannounced = || Client { id: "unannounced".into(), ..Client::for_node(at_other) };
    let (_stream, mut checks) = producer_of(unannounced(), "other").await;
    let id = prepare(&unannounced()).await;
    assert_eq!(next_check(&mut checks).await.1, id);
    crate::support::stop(brokers).await;
}
