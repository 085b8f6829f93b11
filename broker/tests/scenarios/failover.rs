//! What must hold whoever leads next: members that missed something, topics that were deleted, changes that were just
//! answered, sends that are repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mq_broker::Broker;
use mq_protocol::cluster::DeleteTopicRequest;
use mq_protocol::v2;
use mq_runtime::random::Random;
use mq_runtime::shutdown::Shutdown;
use tokio::time::timeout;

use crate::support::{
    Client, OK, admin, code, deps, digests, join, lead, leader, message, put_group, put_topic, receive,
    stored, until,
};

/// Messages that a group gets until nothing comes any more; each acked.
pub async fn drain(client: &Client, group: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    loop {
        let (answer, messages) = client.receive(receive(group, "t", 500)).await;
        if messages.is_empty() {
            assert_eq!(answer, 40_401);
            return bodies;
        }
        for message in messages {
            assert_eq!(code(&client.ack(group, &message).await.status), OK);
            bodies.push(String::from_utf8_lossy(&message.body).into_owned());
        }
    }
}

/// The results of so many calls, one begun each millisecond; the broker dies after 120 ms.
async fn through_the_death_of<F: Future>(killed: Broker, calls: impl Iterator<Item = F>) -> Vec<F::Output> {
    let calls = calls.enumerate().map(|(number, call)| async move {
        tokio::time::sleep(Duration::from_millis(number as u64)).await;
        call.await
    });
    let kill = async {
        tokio::time::sleep(Duration::from_millis(120)).await;
        killed.kill().await;
    };
    tokio::join!(futures::future::join_all(calls), kill).0
}

/// RB-2
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_sends_and_starts_first_does_not_lead_without_them() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let behind = (leader(&brokers).expect("there is one") + 1) % 3;
    brokers.remove(behind).kill().await;
    let others: Vec<usize> = (0..3).filter(|place| *place != behind).collect();
    until("the two go on", async || leader(&brokers).is_some()).await;
    let client = Client::of(&configs[others[0]]);
    for number in 0..200 {
        client.store(message("t", format!("{number}"))).await;
    }
    for broker in brokers {
        broker.kill().await;
    }
    let first = Broker::start(configs[behind].clone(), deps(), Shutdown::new()).await.expect("starts");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!first.groups().iter().any(|group| group.leads()), "alone it is no leader");
    let brokers = join(&others.iter().map(|place| configs[*place].clone()).collect::<Vec<_>>()).await;
    assert!(!first.groups().iter().any(|group| group.leads()), "it missed 200 sends");
    until("it has caught up", async || first.readiness()().ready).await;
    assert_eq!(stored(&configs[behind], "t").await, 200);
    for broker in brokers.into_iter().chain([first]) {
        broker.stop().await;
    }
}

/// RB-9
#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_does_not_come_back_through_a_member_that_was_down() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    for group in ["g", "late"] {
        put_group(&configs[0], group).await;
    }
    let client = Client::of(&configs[0]);
    for number in 0..8 {
        client.store(message("t", format!("old {number}"))).await;
    }
    // In flight: it must not come again in the new life.
    let mut two = receive("g", "t", 1_000);
    two.batch_size = 2;
    let (_, held) = client.receive(two).await;
    assert!(!held.is_empty());
    let down = (leader(&brokers).expect("there is one") + 1) % 3;
    let up = (down + 1) % 3;
    brokers.remove(down).stop().await;
    until("the two go on", async || leader(&brokers).is_some()).await;
    let delete = DeleteTopicRequest { name: "t".into(), ..DeleteTopicRequest::default() };
    let deleted = admin(&configs[up]).delete_topic(delete).await.expect("answered").into_inner();
    assert_eq!(deleted.code, OK, "{}", deleted.message);
    put_topic(&configs[up], "t", v2::MessageType::Normal).await;
    Client::of(&configs[up]).store(message("t", "new")).await;
    brokers.insert(down, join(&configs[down..=down]).await.remove(0));
    lead(&configs, &brokers, down).await;
    let client = Client::of(&configs[down]);
    for group in ["g", "late"] {
        assert_eq!(drain(&client, group).await, ["new"], "group {group}");
    }
    assert_ne!(code(&client.ack("g", &held[0]).await.status), OK, "of the old life");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(drain(&client, "g").await.is_empty(), "after the invisible time of the old delivery");
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    crate::support::stop(brokers).await;
}

/// RB-48
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_was_answered_is_known_to_the_next_leader() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    for round in 0..5 {
        let now = leader(&brokers).expect("there is one");
        let (topic, group) = (format!("t{round}"), format!("g{round}"));
        put_group(&configs[now], &group).await;
        put_topic(&configs[now], &topic, v2::MessageType::Normal).await;
        brokers.remove(now).kill().await;
        until("another one leads", async || leader(&brokers).is_some()).await;
        let client = Client::of(&configs[(now + 1) % 3]);
        let route = client.route(&topic).await;
        assert_eq!((code(&route.status), route.message_queues.len()), (OK, 4), "round {round}");
        client.store(message(&topic, "first")).await;
        let (answer, messages) = client.receive(receive(&group, &topic, 1_000)).await;
        assert_eq!((answer, messages.len()), (OK, 1), "round {round}");
        brokers.insert(now, join(&configs[now..=now]).await.remove(0));
        until("one leads", async || leader(&brokers).is_some()).await;
    }
    crate::support::stop(brokers).await;
}

/// Sends the same message until it is answered OK; the receipt's queue offset and message id.
async fn send_until_ok(clients: &[Client], message: &v2::Message, at: usize) -> (i64, String) {
    let began = Instant::now();
    for client in clients.iter().cycle().skip(at) {
        assert!(began.elapsed() < Duration::from_secs(20), "no OK for 20 s");
        let request = client.request(v2::SendMessageRequest { messages: vec![message.clone()] });
        let Ok(answer) = client.stub.clone().send_message(request).await else { continue };
        let answer = answer.into_inner();
        if code(&answer.status) == OK {
            return (answer.entries[0].offset, answer.entries[0].message_id.clone());
        }
    }
    unreachable!("it cycles")
}

/// RB-139
#[tokio::test(flavor = "multi_thread")]
async fn a_send_repeated_after_a_lost_answer_is_stored_once_across_leaders_and_restarts() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    // One client, as an unchanged one is: the same id whatever node it asks.
    let clients: Vec<Client> =
        configs.iter().map(|config| Client { id: "one@client".into(), ..Client::of(config) }).collect();
    let random = Random::seeded(139);
    let (mut first, mut cut) = (BTreeMap::new(), 0);
    let asked = Instant::now();
    send_until_ok(&clients, &message("t", "how long a send takes"), 0).await;
    let mut usual = asked.elapsed();
    // Sixty, and as many more as it takes until twenty answers were lost.
    for number in 0..2_000_usize {
        if number >= 60 && cut >= 20 {
            break;
        }
        let message = message("t", format!("{number}"));
        if number == 30 {
            let now = leader(&brokers).expect("there is one");
            brokers.remove(now).kill().await;
            brokers.insert(now, join(&configs[now..=now]).await.remove(0));
        }
        // The answer is lost: the call is given up while it is under way, as when the connection breaks. How long a
        // call is under way differs by machine, so the patience follows what the last answered call took.
        let patience = Duration::from_nanos(random.u64() % (2 * usual.as_nanos() as u64).max(1));
        let asked = Instant::now();
        match timeout(patience, clients[number % 3].send(message.clone())).await {
            Ok(_) => usual = asked.elapsed(),
            Err(_) => cut += 1,
        }
        let receipt = send_until_ok(&clients, &message, number + 1).await;
        first.insert(number, (message, receipt));
    }
    assert!(cut >= 20, "of 2,000 calls only {cut} answers were lost");
    for broker in brokers {
        broker.kill().await;
    }
    let brokers = join(&configs).await;
    until("one leads", async || leader(&brokers).is_some()).await;
    for (number, (message, receipt)) in &first {
        assert_eq!(send_until_ok(&clients, message, *number).await, *receipt, "message {number}");
    }
    assert_eq!(stored(&configs[0], "t").await, first.len() as u64 + 1, "each once, and the first");
    let ids: BTreeSet<&String> = first.values().map(|(_, (_, id))| id).collect();
    assert_eq!(ids.len(), first.len());
    crate::support::stop(brokers).await;
}

async fn sent_and_received(client: &Client, count: usize) -> Vec<v2::Message> {
    let sends = (0..count).map(|number| client.store(message("t", format!("{number}"))));
    futures::future::join_all(sends).await;
    let mut held = Vec::new();
    while held.len() < count {
        let (answer, messages) = client.receive(receive("g", "t", 1_000)).await;
        assert_eq!(answer, OK);
        held.extend(messages);
    }
    held
}

/// RB-61: whoever changes an invisible time through a node that survives gets a handle that counts, also when the leader dies
/// with the change.
#[tokio::test(flavor = "multi_thread")]
async fn changes_under_way_when_their_leader_dies_get_their_handles_from_the_next() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leads = leader(&brokers).expect("there is one");
    let client = &Client { timeout: Duration::from_secs(8), ..Client::of(&configs[(leads + 1) % 3]) };
    let changes = sent_and_received(client, 300).await.into_iter().map(|mut message| async move {
        let changed = client.change("g", &message, &crate::support::handle(&message), 600).await;
        message.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
        (code(&changed.status), code(&client.ack("g", &message).await.status))
    });
    let answers = through_the_death_of(brokers.remove(leads), changes).await;
    let failed: Vec<_> = answers.iter().filter(|answer| **answer != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");

    // A client that brings its own key may try again itself, at any node.
    let message = &sent_and_received(client, 1).await[0];
    let with_key = async |node: usize, key| {
        let client = Client::of(&configs[(leads + node) % 3]).with("x-mq-call-key", key);
        let changed = client.change("g", message, &crate::support::handle(message), 600).await;
        (code(&changed.status), changed.receipt_handle)
    };
    let first = with_key(1, "7").await;
    assert_eq!((first.0, &with_key(2, "7").await), (OK, &first));
    for (key, refusal) in [("8", 40_013), ("0", 40_000)] {
        assert_eq!(with_key(1, key).await, (refusal, crate::support::handle(message)), "its own handle back");
    }
    crate::support::stop(brokers).await;
}

/// RB-55: whoever settles through a node that survives gets OK, also when the leader dies with the ack; nothing that was
/// settled comes again.
#[tokio::test(flavor = "multi_thread")]
async fn acks_under_way_when_their_leader_dies_are_settled_by_the_next() {
    const MESSAGES: usize = 300;
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leads = leader(&brokers).expect("there is one");
    let mut client = Client::of(&configs[(leads + 1) % 3]);
    client.timeout = Duration::from_secs(8);
    let mut held = sent_and_received(&client, MESSAGES).await;
    // Ends long after this test, so that nothing comes again by itself.
    let changes = held.iter().map(|message| async {
        let handle = crate::support::handle(message);
        client.change("g", message, &handle, 600).await.receipt_handle
    });
    let handles = futures::future::join_all(changes).await;
    for (message, handle) in held.iter_mut().zip(handles) {
        message.system_properties.get_or_insert_default().receipt_handle = Some(handle);
    }
    let killed = brokers.remove(leads);
    let acks = held.iter().map(|message| async {
        let answer = client.ack("g", message).await;
        (code(&answer.status), code(&answer.entries[0].status))
    });
    let answers = through_the_death_of(killed, acks).await;
    let failed: Vec<_> = answers.iter().filter(|answer| **answer != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");
    until("another one leads", async || leader(&brokers).is_some()).await;
    crate::support::stop(brokers).await;
}

/// P15: whoever sends through a node that survives gets OK, also when the leader dies with the send; each is stored once.
#[tokio::test(flavor = "multi_thread")]
async fn sends_under_way_when_their_leader_dies_are_stored_once_by_the_next() {
    const MESSAGES: usize = 300;
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let leads = leader(&brokers).expect("there is one");
    let mut client = Client::of(&configs[(leads + 1) % 3]);
    client.timeout = Duration::from_secs(8);
    let killed = brokers.remove(leads);
    let client = &client;
    let sends = (0..MESSAGES)
        .map(|number| async move { code(&client.send(message("t", format!("{number}"))).await.status) });
    let answers = through_the_death_of(killed, sends).await;
    let failed: Vec<_> = answers.iter().filter(|answer| **answer != OK).collect();
    assert!(failed.is_empty(), "{failed:?}");
    until("another one leads", async || leader(&brokers).is_some()).await;
    assert_eq!(stored(&configs[(leads + 1) % 3], "t").await, MESSAGES as u64, "each once");
    crate::support::stop(brokers).await;
}

/// P7, P14: the Rust client's sends of a message group, all under way at once, lie in its queue in their order, each once.
#[tokio::test(flavor = "multi_thread")]
async fn a_native_producer_keeps_the_order_of_a_message_group_when_its_leader_dies() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Fifo).await;
    let client = mq_client::Client::builder().brokers(configs.iter().map(|one| one.client_listen.clone()));
    let producer = client.build().expect("addresses").producer().build().expect("the defaults");
    let (leads, begun) = (leader(&brokers).expect("there is one"), std::cell::Cell::new(0));
    let sends = (0..300).map(|_| async {
        let number = begun.replace(begun.get() + 1);
        let sent = producer.send(mq_client::Message::new("t", format!("{number}")).message_group("order-1"));
        assert_eq!(sent.await.expect("confirmed").offset, number);
    });
    through_the_death_of(brokers.remove(leads), sends).await;
    assert_eq!(stored(&configs[(leads + 1) % 3], "t").await, 300);
    crate::support::stop(brokers).await;
}

/// RB-88, RB-93: who ends a transaction or takes a message back through a node that survives gets OK, also when the leader dies
/// with the call.
#[tokio::test(flavor = "multi_thread")]
async fn ends_and_recalls_under_way_when_their_leader_dies_are_done_by_the_next() {
    const MESSAGES: usize = 150;
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "half", v2::MessageType::Transaction).await;
    put_topic(&configs[0], "delay", v2::MessageType::Delay).await;
    let leads = leader(&brokers).expect("there is one");
    let mut client = Client::of(&configs[(leads + 1) % 3]);
    client.timeout = Duration::from_secs(8);
    let client = &client;
    let prepared = (0..MESSAGES).map(|number| async move {
        let half = half_message("half", format!("{number}"));
        let half = client.send(half).await.entries[0].transaction_id.clone();
        let delayed = crate::delay::delayed("delay", crate::delay::now_ms() + 3_600_000);
        (half, crate::delay::store(client, delayed).await)
    });
    let prepared = futures::future::join_all(prepared).await;
    assert!(prepared.iter().all(|(half, delayed)| !half.is_empty() && !delayed.is_empty()));
    let killed = brokers.remove(leads);
    let calls = prepared.iter().map(|(half, delayed)| async move {
        let commit = v2::TransactionResolution::Commit;
        let ended = crate::transactions::end_in("half", client, half, commit);
        let (ended, recalled) = tokio::join!(ended, crate::delay::recall(client, "delay", delayed));
        (ended, code(&recalled.status))
    });
    let answers = through_the_death_of(killed, calls).await;
    let failed: Vec<_> = answers.iter().filter(|answer| **answer != (OK, OK)).collect();
    assert!(failed.is_empty(), "{failed:?}");
    until("another one leads", async || leader(&brokers).is_some()).await;
    let survivor = &configs[(leads + 1) % 3];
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
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let [go, java] = ["GO", "JAVA"].map(|language| Client::of(&configs[0]).with("x-mq-language", language));
    let mut received = Vec::new();
    for body in ["first", "second"] {
        go.store(message("t", body)).await;
        received.extend(go.receive(receive("g", "t", 5_000)).await.1);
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
