//! Transactions: invisible until committed, ended once, at any node, and checked back through any producer.

use std::time::{Duration, Instant};

use mq_broker::{Broker, Config};
use mq_protocol::cluster::{ListGivenUpRequest, QueueOffsetsRequest};
use mq_protocol::v2;
use mq_protocol::v2::TransactionResolution::{Commit, Rollback};
use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::support::{
    Client, OK, admin, cluster, code, leader, message, put_group, put_topic, receive, resource, start, until,
};

const OVER: i32 = v2::Code::InvalidTransactionId as i32;

pub fn half(topic: &str) -> v2::Message {
    let mut message = message(topic, "half");
    let system = message.system_properties.get_or_insert_default();
    system.message_type = v2::MessageType::Transaction as i32;
    system.keys = vec!["order".to_owned()];
    message
}

/// Sends a half message; its transaction id.
async fn prepare(client: &Client) -> String {
    let answer = client.send(half("t")).await;
    assert_eq!(code(&answer.status), OK, "{:?}", answer.status);
    assert!(!answer.entries[0].transaction_id.is_empty());
    answer.entries[0].transaction_id.clone()
}

async fn end(client: &Client, id: &str, resolution: v2::TransactionResolution) -> i32 {
    end_in("t", client, id, resolution).await
}

/// Ends a transaction of the topic; the code.
pub async fn end_in(topic: &str, client: &Client, id: &str, resolution: v2::TransactionResolution) -> i32 {
    let request = v2::EndTransactionRequest {
        topic: resource(topic),
        message_id: "m".into(),
        transaction_id: id.to_owned(),
        resolution: resolution as i32,
        ..Default::default()
    };
    let answer = client.stub.clone().end_transaction(client.request(request)).await.expect("answered");
    code(&answer.into_inner().status)
}

/// Messages in the topic.
async fn shown(config: &Config) -> u64 {
    let request = QueueOffsetsRequest { topic: "t".into(), ..Default::default() };
    let answer = admin(config).queue_offsets(request).await.expect("answered").into_inner();
    answer.topic.expect("known").queue_info.iter().map(|queue| queue.max_offset).sum()
}

/// A producer's stream; what the server asks comes out of the receiver.
async fn producer(
    config: &Config,
) -> (mpsc::Sender<v2::TelemetryCommand>, mpsc::Receiver<(Instant, String)>) {
    let client = Client::of(config);
    let (out, stream) = mpsc::channel(8);
    let mut request = client.request(ReceiverStream::new(stream));
    request.metadata_mut().remove("grpc-timeout");
    let mut answers = client.stub.clone().telemetry(request).await.expect("a stream").into_inner();
    let publishing = v2::Publishing { topics: resource("t").into_iter().collect(), ..Default::default() };
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::Producer as i32),
        pub_sub: Some(PubSub::Publishing(publishing)),
        ..v2::Settings::default()
    };
    let command = v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
    out.send(command).await.expect("open");
    let first = answers.message().await.expect("a stream").expect("an answer");
    assert_eq!(code(&first.status), OK);
    let (asked, asks) = mpsc::channel(64);
    mq_runtime::tasks::spawn("a producer's stream", async move {
        while let Ok(Some(command)) = answers.message().await {
            let Some(Command::RecoverOrphanedTransactionCommand(recover)) = command.command else { continue };
            let message = recover.message.expect("the whole message");
            let system = message.system_properties.expect("its properties");
            assert!(message.body.starts_with(b"half") && system.body_digest.is_some());
            assert_eq!(system.message_type, v2::MessageType::Transaction as i32);
            if asked.send((Instant::now(), recover.transaction_id)).await.is_err() {
                return;
            }
        }
    });
    (out, asks)
}

async fn next(asks: &mut mpsc::Receiver<(Instant, String)>) -> (Instant, String) {
    tokio::time::timeout(Duration::from_secs(5), asks.recv()).await.expect("asked in time").expect("open")
}

fn with_checks(mut configs: Vec<Config>, after_ms: u64, max: u32) -> Vec<Config> {
    for config in &mut configs {
        config.limits.transaction_check_after_ms = after_ms;
        config.limits.transaction_check_interval_ms = 300;
        config.limits.transaction_checks_max = max;
    }
    configs
}

/// RB-92, RB-93, checks 65, 66, 70, 71: through any node, over a change of leaders, the first end counts.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_ended_once_at_any_node_and_after_the_leader_is_gone() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = with_checks(cluster(folder.path(), 3), 60_000, 15);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    put_group(&configs[0], "g").await;
    let place = leader(&brokers).expect("a leader");
    let survivors = [(place + 1) % 3, (place + 2) % 3];
    let (client, other) = (Client::of(&configs[place]), Client::of(&configs[survivors[0]]));
    let [committed, rolled_back, later] =
        [prepare(&client).await, prepare(&other).await, prepare(&client).await];
    assert_eq!(shown(&configs[place]).await, 0, "half messages are invisible");
    for (id, first, second) in [(&committed, Commit, Rollback), (&rolled_back, Rollback, Commit)] {
        assert_eq!(end(&other, id, first).await, OK);
        assert_eq!(end(&client, id, first).await, OK, "repeated");
        assert_eq!(end(&other, id, second).await, OVER, "the first end counts");
    }
    assert_eq!(end(&client, "broken", Commit).await, OVER);
    assert_eq!(shown(&configs[place]).await, 1);
    brokers.remove(place).kill().await;
    until("another leads", async || leader(&brokers).is_some()).await;
    until("the old id commits", async || end(&other, &later, Commit).await == OK).await;
    assert_eq!(end(&other, &committed, Commit).await, OK);
    assert_eq!(end(&other, &committed, Rollback).await, OVER);
    assert_eq!(shown(&configs[survivors[0]]).await, 2);
    let (status, messages) = other.receive(receive("g", "t", 2_000)).await;
    assert_eq!((status, messages[0].body.as_ref()), (OK, b"half".as_slice()));
    crate::support::stop(brokers).await;
}

/// RB-90, RB-91, RB-94, checks 67, 68: a producer at another node is asked, not before the time, and no more after the end.
#[tokio::test(flavor = "multi_thread")]
async fn any_connected_producer_is_asked_until_the_transaction_is_ended() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = with_checks(cluster(folder.path(), 3), 800, 15);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let place = leader(&brokers).expect("a leader");
    let client = Client::of(&configs[place]);
    let began = Instant::now();
    let [id, ended] = [prepare(&client).await, prepare(&client).await];
    assert_eq!(end(&client, &ended, Rollback).await, OK);
    // The sender has no stream; another producer of the topic is connected to a node that does not lead.
    let (_stream, mut asks) = producer(&configs[(place + 1) % 3]).await;
    let (first, asked) = next(&mut asks).await;
    assert!(first - began >= Duration::from_millis(800), "asked after {:?}", first - began);
    let (second, again) = next(&mut asks).await;
    assert!(second - first >= Duration::from_millis(250), "asked again after {:?}", second - first);
    assert_eq!((&asked, &again), (&id, &id), "an ended one is not asked for");
    assert_eq!(end(&client, &asked, Commit).await, OK);
    assert_eq!(shown(&configs[place]).await, 1);
    tokio::time::sleep(Duration::from_millis(400)).await;
    while asks.try_recv().is_ok() {}
    let more = tokio::time::timeout(Duration::from_secs(1), asks.recv()).await;
    assert!(more.is_err(), "nobody is asked after the end: {more:?}");
    crate::support::stop(brokers).await;
}

/// RB-90 (scaled: 60, checks every 300 ms): over the death of the leader and a restart of all nodes.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_asked_for_what_was_ended_whoever_leads() {
    let _turn = crate::support::turn().await;
    ended_ones_are_left_alone(60, 300).await;
}

/// RB-90 in full: 1,000, checks every 2 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; part of `make long`"]
async fn nobody_is_asked_for_a_thousand_that_were_ended() {
    ended_ones_are_left_alone(1_000, 2_000).await;
}

/// Commits and rolls back so many transactions at once, through all nodes; a few stay open, and only these are asked for.
async fn ended_ones_are_left_alone(count: usize, interval_ms: u64) {
    let folder = tempfile::tempdir().expect("a folder");
    // None is due while they are ended.
    let after_ms = interval_ms + 20 * count as u64;
    let mut configs = with_checks(cluster(folder.path(), 3), after_ms, 1_000);
    configs.iter_mut().for_each(|config| config.limits.transaction_check_interval_ms = interval_ms);
    let mut brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let clients: Vec<Client> = configs.iter().map(Client::of).collect();
    let ids = futures::future::join_all((0..count + 3).map(|n| prepare(&clients[n % 3]))).await;
    let (open, ended) = ids.split_at(3);
    let resolution = |n: usize| if n.is_multiple_of(2) { Commit } else { Rollback };
    let ends = (0..).zip(ended).map(|(n, id)| end(&clients[(n + 1) % 3], id, resolution(n)));
    assert_eq!(futures::future::join_all(ends).await, vec![OK; count]);
    let dead = leader(&brokers).expect("a leader");
    brokers.remove(dead).kill().await;
    until("another leads", async || leader(&brokers).is_some()).await;
    // Three periods of checks, beside the time until the first.
    let listen = Duration::from_millis(after_ms + 3 * interval_ms);
    let asked_for = async |config: &Config, listen: Duration| {
        let (_stream, mut asks) = producer(config).await;
        let (until, mut asked) = (Instant::now() + listen, std::collections::BTreeSet::new());
        while let Ok(Some((_, id))) = tokio::time::timeout_at(until.into(), asks.recv()).await {
            asked.insert(id);
        }
        asked
    };
    let all_open: std::collections::BTreeSet<String> = open.iter().cloned().collect();
    assert_eq!(asked_for(&configs[(dead + 1) % 3], listen).await, all_open);
    for broker in brokers {
        broker.kill().await;
    }
    let brokers = crate::support::join(&configs).await;
    until("one leads again", async || leader(&brokers).is_some()).await;
    assert_eq!(asked_for(&configs[0], Duration::from_millis(3 * interval_ms + 500)).await, all_open);
    assert_eq!(shown(&configs[leader(&brokers).expect("a leader")]).await, count.div_ceil(2) as u64);
    crate::support::stop(brokers).await;
}

/// RB-89, RB-95, check 69 (scaled: 2 checks): nobody knows; given up after real checks, listed, counted, never shown.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_transaction_is_given_up_after_its_checks_and_listed() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = with_checks(cluster(folder.path(), 1), 200, 2);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::of(&configs[0]);
    let id = prepare(&client).await;
    // Nobody is there to ask: that counts for nothing.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let listed = async || {
        let answer = admin(&configs[0]).list_given_up(ListGivenUpRequest::default()).await.expect("answered");
        answer.into_inner()
    };
    assert_eq!(listed().await.total, 0);
    let (_stream, mut asks) = producer(&configs[0]).await;
    for _ in 0..2 {
        assert_eq!(next(&mut asks).await.1, id);
    }
    until("it is given up", async || listed().await.total == 1).await;
    let given_up = listed().await.transactions.remove(0);
    assert_eq!((given_up.topic.as_str(), given_up.checks), ("t", 2));
    assert_eq!(given_up.keys, ["order"]);
    assert!(asks.try_recv().is_err(), "two checks in all");
    assert_eq!(end(&client, &id, Commit).await, OVER);
    assert_eq!(shown(&configs[0]).await, 0);
    crate::support::stop(brokers).await;
}

/// RB-89, RB-95: nobody is there to ask, for as long as is allowed; given up without a check, listed, counted, never shown.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_whose_producers_never_return_is_given_up_at_its_age() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = with_checks(cluster(folder.path(), 1), 200, 15);
    configs[0].limits.transaction_age_ms_max = 1_500;
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::of(&configs[0]);
    let prepared = Instant::now();
    let id = prepare(&client).await;
    let listed = async || {
        let answer = admin(&configs[0]).list_given_up(ListGivenUpRequest::default()).await.expect("answered");
        answer.into_inner()
    };
    until("it is given up", async || listed().await.total == 1).await;
    assert!(prepared.elapsed() >= Duration::from_millis(1_400), "after {:?}", prepared.elapsed());
    let given_up = listed().await.transactions.remove(0);
    assert_eq!(
        (given_up.topic.as_str(), given_up.checks, &given_up.keys[..]),
        ("t", 0, &["order".to_owned()][..])
    );
    assert_eq!(end(&client, &id, Commit).await, OVER);
    assert_eq!(shown(&configs[0]).await, 0);
    crate::support::stop(brokers).await;
}

/// RB-39, RB-94: half messages whose producers are away cost nothing in the log, and are asked for soon when one comes.
#[tokio::test(flavor = "multi_thread")]
async fn half_messages_without_a_producer_write_nothing() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = with_checks(cluster(folder.path(), 1), 200, 15);
    let brokers: Vec<Broker> = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::of(&configs[0]);
    let mut open = std::collections::BTreeSet::new();
    for _ in 0..100 {
        open.insert(prepare(&client).await);
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let last = || brokers[0].groups().iter().next().expect("one group").raft.status().last;
    let before = last();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(last(), before, "nothing was written");
    let (_stream, mut asks) = producer(&configs[0]).await;
    let connected = Instant::now();
    while !open.is_empty() {
        let (at, id) = next(&mut asks).await;
        open.remove(&id);
        assert!(at - connected < Duration::from_secs(4), "{} are not asked for yet", open.len());
    }
    crate::support::stop(brokers).await;
}

/// RB-94, checks 67, 68: the only producer is connected to a broker that is no member of the topic's broker group.
#[tokio::test(flavor = "multi_thread")]
async fn producer_that_is_connected_outside_of_the_group_is_asked() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let configs = with_checks(crate::registry::two_nodes_apart(folder.path()).await, 300, 15);
    let mut brokers = Vec::new();
    for config in &configs {
        brokers.extend(start(std::slice::from_ref(config)).await);
    }
    put_topic(&configs[0], "t", v2::MessageType::Transaction).await;
    let client = Client::of(&configs[0]);
    let (_stream, mut asks) = producer(&configs[1]).await;
    let largest = v2::Message { body: "half".repeat(1 << 20).into(), ..half("t") };
    let id = client.send(largest).await.entries.remove(0).transaction_id;
    assert_eq!(next(&mut asks).await.1, id);
    assert_eq!(end(&client, &id, Commit).await, OK);
    assert_eq!(shown(&configs[0]).await, 1);
    crate::support::stop(brokers).await;
}
