//! Guarantees across leader changes: lagging members, deleted topics, just-acknowledged changes and retried
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use mq_broker::Broker;
use mq_protocol::cluster::DeleteTopicRequest;
use mq_protocol::v2;
use mq_runtime::random::Random;
use mq_runtime::shutdown::Shutdown;
use mq_timing::DEADLINE;
use tokio::time::timeout;

use crate::support::{
    Client, OK, admin, code, default_waits, deps, digests, join, leader, make_leader, message, put_group,
    put_topic, receive, receive_and_hold, started_with, stored, wait_for_leader, wait_until,
};

/// Receives and acks messages until none are left, and returns their bodies.
pub async fn drain(client: &Client, group: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    loop {
        let (status, messages) = client.receive(receive_and_hold(group, "t", 500)).await;
        if messages.is_empty() {
            assert_eq!(status, 40_401);
            return bodies;
        }
        for message in messages {
            assert_eq!(code(&client.ack(group, &message).await.status), OK);
            bodies.push(String::from_utf8_lossy(&message.body).into_owned());
        }
    }
}

/// Limits the work that must fit into a broker's wait for a leader or a commit.
const IN_FLIGHT_MAX: usize = 32;

/// Starts the requests in order and returns the results. After a third of them, kills the leader as soon as it appends more.
async fn run_while_killing<F: Future>(
    killed: Broker,
    requests: impl ExactSizeIterator<Item = F>,
) -> Vec<F::Output> {
    let before_kill = requests.len() / 3;
    let mut responses = futures::stream::iter(requests).buffered(IN_FLIGHT_MAX);
    let mut results: Vec<_> = responses.by_ref().take(before_kill).collect().await;
    let log_end = |broker: &Broker| broker.groups().only().expect("one group").raft.status().log_end;
    let (before, started) = (log_end(&killed), Instant::now());
    let kill = async {
        while log_end(&killed) == before {
            assert!(started.elapsed() < DEADLINE, "the leader appended nothing");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        killed.kill().await;
    };
    results.extend(tokio::join!(kill, responses.collect::<Vec<_>>()).1);
    results
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_is_not_elected_even_if_it_starts_first() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let lagging = (wait_for_leader(&brokers).await + 1) % 3;
    brokers.remove(lagging).kill().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != lagging).collect();
    wait_until("the remaining two have a leader", async || leader(&brokers).is_some()).await;
    let client = Client::for_node(&configs[others[0]]);
    for number in 0..200 {
        client.store(message("t", format!("{number}"))).await;
    }
    for broker in brokers {
        broker.kill().await;
    }
    let first = Broker::start(configs[lagging].clone(), deps(), Shutdown::new()).await.expect("starts");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!first.groups().iter().any(|group| group.leads()), "a single member must not lead");
    let brokers = join(&others.iter().map(|index| configs[*index].clone()).collect::<Vec<_>>()).await;
    assert!(
        !first.groups().iter().any(|group| group.leads()),
        "a member that missed 200 sends must not lead"
    );
    wait_until("the member has caught up", async || first.readiness()().ready).await;
    assert_eq!(stored(&configs[lagging], "t").await, 200);
    for broker in brokers.into_iter().chain([first]) {
        broker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_topic_does_not_reappear_through_a_member_that_was_down() {
    let (_env, configs, mut brokers) = started_with(3, |config| config.limits.invisible_ms_min = 1_000).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    for group in ["g", "late"] {
        put_group(&configs[0], group).await;
    }
    let client = Client::for_node(&configs[0]);
    for number in 0..8 {
        client.store(message("t", format!("old {number}"))).await;
    }
    // These in-flight messages must not be redelivered in the new incarnation.
    let mut two = receive("g", "t", 1_000);
    let invisible = Duration::from_secs(4);
    two.batch_size = 2;
    two.invisible_duration = invisible.try_into().ok();
    let (_, held) = client.receive(two).await;
    let expired = tokio::time::Instant::now() + invisible + Duration::from_secs(1);
    assert!(!held.is_empty());
    let down = (wait_for_leader(&brokers).await + 1) % 3;
    let up = (down + 1) % 3;
    brokers.remove(down).stop().await;
    wait_until("the remaining two have a leader", async || leader(&brokers).is_some()).await;
    let delete = DeleteTopicRequest { name: "t".into(), ..DeleteTopicRequest::default() };
    let deleted = admin(&configs[up]).delete_topic(delete).await.expect("a response").into_inner();
    assert_eq!(deleted.code, OK, "{}", deleted.message);
    put_topic(&configs[up], "t", v2::MessageType::Normal).await;
    Client::for_node(&configs[up]).store(message("t", "new")).await;
    brokers.insert(down, join(&configs[down..=down]).await.remove(0));
    make_leader(&configs, &brokers, down).await;
    let client = Client::for_node(&configs[down]);
    for group in ["g", "late"] {
        assert_eq!(drain(&client, group).await, ["new"], "group {group}");
    }
    assert_ne!(code(&client.ack("g", &held[0]).await.status), OK, "belongs to the old incarnation");
    tokio::time::sleep_until(expired).await;
    assert!(drain(&client, "g").await.is_empty(), "after the invisible duration of the old delivery");
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_topic_creation_survives_failover() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    for round in 0..5 {
        let leader_index = wait_for_leader(&brokers).await;
        let (topic, group) = (format!("t{round}"), format!("g{round}"));
        put_group(&configs[leader_index], &group).await;
        put_topic(&configs[leader_index], &topic, v2::MessageType::Normal).await;
        brokers.remove(leader_index).kill().await;
        wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
        let client = Client::for_node(&configs[(leader_index + 1) % 3]);
        let route = client.route(&topic).await;
        assert_eq!((code(&route.status), route.message_queues.len()), (OK, 4), "round {round}");
        client.store(message(&topic, "first")).await;
        let (status, messages) = client.receive(receive_and_hold(&group, &topic, 1_000)).await;
        assert_eq!((status, messages.len()), (OK, 1), "round {round}");
        brokers.insert(leader_index, join(&configs[leader_index..=leader_index]).await.remove(0));
        wait_until("a leader is elected", async || leader(&brokers).is_some()).await;
    }
    crate::support::stop(brokers).await;
}

/// Retries a send until it succeeds and returns the queue offset and message id.
async fn send_until_ok(clients: &[Client], message: &v2::Message, at: usize) -> (i64, String) {
    let start_time = Instant::now();
    for client in clients.iter().cycle().skip(at) {
        assert!(start_time.elapsed() < DEADLINE, "the send never succeeded");
        let request = client.request(v2::SendMessageRequest { messages: vec![message.clone()] });
        let Ok(response) = client.stub.clone().send_message(request).await else { continue };
        let response = response.into_inner();
        if code(&response.status) == OK {
            return (response.entries[0].offset, response.entries[0].message_id.clone());
        }
    }
    unreachable!("the iterator is endless")
}

#[tokio::test(flavor = "multi_thread")]
async fn send_retried_after_a_lost_response_is_stored_once() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    // Like an official client, use the same client id at every node.
    let clients: Vec<Client> =
        configs.iter().map(|config| Client { id: "one@client".into(), ..Client::for_node(config) }).collect();
    let seed = std::env::var("SEED").map_or(139, |seed| seed.parse::<u64>().expect("a number"));
    println!("SEED={seed}");
    let random = Random::seeded(seed);
    let (mut originals, mut lost) = (BTreeMap::new(), 0);
    let sent_at = Instant::now();
    send_until_ok(&clients, &message("t", "how long a send takes"), 0).await;
    let mut latency = sent_at.elapsed();
    // Send at least 60 messages, and continue until 20 responses were lost.
    for number in 0..2_000_usize {
        if number >= 60 && lost >= 20 {
            break;
        }
        let message = message("t", format!("{number}"));
        if number == 30 {
            let leader_index = wait_for_leader(&brokers).await;
            brokers.remove(leader_index).kill().await;
            brokers.insert(leader_index, join(&configs[leader_index..=leader_index]).await.remove(0));
        }
        // Lose the response by cancelling the request in flight, as a broken connection would. Latency varies
        // by machine, so the timeout is derived from the last completed request.
        let limit = Duration::from_nanos(random.u64() % (2 * latency.as_nanos() as u64).max(1));
        let sent_at = Instant::now();
        match timeout(limit, clients[number % 3].send(message.clone())).await {
            Ok(_) => latency = sent_at.elapsed(),
            Err(_) => lost += 1,
        }
        let receipt = send_until_ok(&clients, &message, number + 1).await;
        originals.insert(number, (message, receipt));
    }
    assert!(lost >= 20, "only {lost} of 2,000 responses were lost");
    for broker in brokers {
        broker.kill().await;
    }
    let brokers = join(&configs).await;
    wait_until("a leader is elected", async || leader(&brokers).is_some()).await;
    for (number, (message, receipt)) in &originals {
        assert_eq!(send_until_ok(&clients, message, *number).await, *receipt, "message {number}");
    }
    assert_eq!(
        stored(&configs[0], "t").await,
        originals.len() as u64 + 1,
        "each message once, plus the latency probe"
    );
    let ids: BTreeSet<&String> = originals.values().map(|(_, (_, id))| id).collect();
    assert_eq!(ids.len(), originals.len());
    crate::support::stop(brokers).await;
}

async fn send_and_receive(client: &Client, count: usize) -> Vec<v2::Message> {
    let sends = (0..count).map(|number| client.store(message("t", format!("{number}"))));
    futures::stream::iter(sends).buffered(IN_FLIGHT_MAX).count().await;
    let mut held = Vec::new();
    while held.len() < count {
        let (status, messages) = client.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK);
        held.extend(messages);
    }
    held
}

/// A duration change sent through a surviving node returns a valid handle even if the leader dies while
/// processing it.
#[tokio::test(flavor = "multi_thread")]
async fn in_flight_duration_changes_survive_leader_failure() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let client = &Client { timeout: DEADLINE, ..Client::for_node(&configs[(leader_index + 1) % 3]) };
    let changes = send_and_receive(client, 300).await.into_iter().map(|mut message| async move {
        let changed = client.change("g", &message, &crate::support::handle(&message), 600).await;
        message.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
        (code(&changed.status), code(&client.ack("g", &message).await.status))
    });
    let responses = run_while_killing(brokers.remove(leader_index), changes).await;
    let failed: Vec<_> = responses.iter().filter(|response| **response != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");

    // A client that supplies its own idempotency key can retry at any node.
    let message = &send_and_receive(client, 1).await[0];
    let with_key = async |node: usize, key| {
        let client = Client::for_node(&configs[(leader_index + node) % 3]).with("x-mq-call-key", key);
        let changed = client.change("g", message, &crate::support::handle(message), 600).await;
        (code(&changed.status), changed.receipt_handle)
    };
    let first = with_key(1, "7").await;
    assert_eq!((first.0, &with_key(2, "7").await), (OK, &first));
    for (key, expected) in [("8", 40_013), ("0", 40_000)] {
        assert_eq!(
            with_key(1, key).await,
            (expected, crate::support::handle(message)),
            "returns the request's handle"
        );
    }
    crate::support::stop(brokers).await;
}

/// An ack sent through a surviving node succeeds even if the leader dies while processing it.
#[tokio::test(flavor = "multi_thread")]
async fn in_flight_acks_survive_leader_failure() {
    const MESSAGES: usize = 300;
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let mut client = Client::for_node(&configs[(leader_index + 1) % 3]);
    client.timeout = DEADLINE;
    let held = send_and_receive(&client, MESSAGES).await;
    let killed = brokers.remove(leader_index);
    let acks = held.iter().map(|message| async {
        let response = client.ack("g", message).await;
        (code(&response.status), code(&response.entries[0].status))
    });
    let responses = run_while_killing(killed, acks).await;
    let failed: Vec<_> = responses.iter().filter(|response| **response != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    crate::support::stop(brokers).await;
}

/// A send through a surviving node succeeds and is stored once even if the leader dies while processing it.
#[tokio::test(flavor = "multi_thread")]
async fn in_flight_sends_survive_leader_failure() {
    const MESSAGES: usize = 300;
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let leader_index = wait_for_leader(&brokers).await;
    let mut client = Client::for_node(&configs[(leader_index + 1) % 3]);
    client.timeout = DEADLINE;
    let killed = brokers.remove(leader_index);
    let client = &client;
    let sends = (0..MESSAGES)
        .map(|number| async move { code(&client.send(message("t", format!("{number}"))).await.status) });
    let responses = run_while_killing(killed, sends).await;
    let failed: Vec<_> = responses.iter().filter(|response| **response != OK).collect();
    assert!(failed.is_empty(), "{failed:?}");
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    assert_eq!(stored(&configs[(leader_index + 1) % 3], "t").await, MESSAGES as u64, "each exactly once");
    crate::support::stop(brokers).await;
}

/// The Rust client's concurrent sends to one message group are stored in order, each once.
#[tokio::test(flavor = "multi_thread")]
async fn a_native_producer_keeps_the_order_of_a_message_group_when_its_leader_dies() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Fifo).await;
    let client = mq_client::Client::builder().brokers(configs.iter().map(|one| one.client_listen.clone()));
    let producer =
        client.build().expect("addresses").producer().timeout(DEADLINE).build().expect("the defaults");
    let (leader_index, begun) = (wait_for_leader(&brokers).await, std::cell::Cell::new(0));
    let sends = (0..300).map(|_| async {
        let number = begun.replace(begun.get() + 1);
        let sent = producer.send(mq_client::Message::new("t", format!("{number}")).message_group("order-1"));
        assert_eq!(sent.await.expect("acknowledged").offset, number);
    });
    run_while_killing(brokers.remove(leader_index), sends).await;
    assert_eq!(stored(&configs[(leader_index + 1) % 3], "t").await, 300);
    crate::support::stop(brokers).await;
}

/// A commit or recall sent through a surviving node succeeds even if the leader dies while processing it.
#[tokio::test(flavor = "multi_thread")]
async fn in_flight_commits_and_recalls_survive_leader_failure() {
    const MESSAGES: usize = 150;
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "half", v2::MessageType::Transaction).await;
    put_topic(&configs[0], "delay", v2::MessageType::Delay).await;
    let leader_index = wait_for_leader(&brokers).await;
    let mut client = Client::for_node(&configs[(leader_index + 1) % 3]);
    client.timeout = DEADLINE;
    let client = &client;
    let prepared = (0..MESSAGES).map(|number| async move {
        let half = half_message("half", format!("{number}"));
        let half = client.send(half).await.entries[0].transaction_id.clone();
        let delayed = crate::delay::delayed("delay", crate::delay::now_ms() + 3_600_000);
        (half, crate::delay::store(client, delayed).await)
    });
    let prepared: Vec<_> = futures::stream::iter(prepared).buffered(IN_FLIGHT_MAX).collect().await;
    assert!(prepared.iter().all(|(half, delayed)| !half.is_empty() && !delayed.is_empty()));
    let killed = brokers.remove(leader_index);
    let requests = prepared.iter().map(|(half, delayed)| async move {
        let commit = v2::TransactionResolution::Commit;
        let ended = crate::transactions::end_in("half", client, half, commit);
        let (ended, recalled) = tokio::join!(ended, crate::delay::recall(client, "delay", delayed));
        (ended, code(&recalled.status))
    });
    let responses = run_while_killing(killed, requests).await;
    let failed: Vec<_> = responses.iter().filter(|response| **response != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    let survivor = &configs[(leader_index + 1) % 3];
    assert_eq!(stored(survivor, "half").await, MESSAGES as u64, "each is committed once");
    crate::support::stop(brokers).await;
}

fn half_message(topic: &str, body: String) -> v2::Message {
    let mut message = message(topic, body);
    message.system_properties.get_or_insert_default().message_type = v2::MessageType::Transaction as i32;
    message
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_go_client_gets_an_ack_without_a_quorum_as_a_grpc_error() {
    let (_env, configs, mut brokers) = started_with(3, default_waits).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let [go, java] =
        ["GO", "JAVA"].map(|language| Client::for_node(&configs[0]).with("x-mq-language", language));
    let mut received = Vec::new();
    for body in ["first", "second"] {
        go.store(message("t", body)).await;
        received.extend(go.receive(receive_and_hold("g", "t", 5_000)).await.1);
    }
    assert_eq!(code(&go.ack("g", &received[0]).await.status), OK);
    for broker in brokers.drain(1..) {
        broker.kill().await;
    }
    let (error, response) = tokio::join!(go.try_ack("g", &received[1]), java.ack("g", &received[1]));
    assert_eq!(error.expect_err("not stored").code(), tonic::Code::Aborted);
    assert!(code(&response.status) >= 50_000, "{response:?}");
    crate::support::stop(brokers).await;
}
