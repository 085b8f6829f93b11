//! Guarantees for every message type: duplicates are stored once, messages of a deleted topic never reappear,
//! and a leader without a quorum acknowledges nothing.

use std::time::{Duration, Instant};

use mq_protocol::cluster::{DeleteTopicRequest, GetStatusRequest};
use mq_protocol::v2;
use mq_protocol::v2::MessageType as T;
use mq_timing::{DEADLINE, speed_bound, speed_bounds};

use crate::manual_clock;
use crate::receiving::{LONG_POLL_MS, receive_status, wake_bound};
use crate::support::{
    Client, OK, admin, cluster, code, default_waits, digests, join, leader, make_leader, message, put_group,
    put_topic, receive, resource, start, started_with, stored, wait_for_leader, wait_until,
};

const TYPES: [(&str, T); 5] = [
    ("normal", T::Normal),
    ("fifo", T::Fifo),
    ("delay", T::Delay),
    ("transaction", T::Transaction),
    ("priority", T::Priority),
];

/// Returns a message of the given type. `due_in_s` applies only to delayed messages.
fn typed_message(topic: &str, kind: T, due_in_s: i64) -> v2::Message {
    let mut message = message(topic, topic.to_owned());
    let system = message.system_properties.get_or_insert_default();
    system.message_type = kind as i32;
    system.message_group = (kind == T::Fifo).then(|| "one".to_owned());
    system.priority = (kind == T::Priority).then_some(1);
    system.delivery_timestamp = (kind == T::Delay)
        .then(|| prost_types::Timestamp { seconds: crate::delay::now_ms() / 1_000 + due_in_s, nanos: 0 });
    message
}

async fn end_transaction(client: &Client, id: &str, resolution: v2::TransactionResolution) -> i32 {
    let request = v2::EndTransactionRequest {
        topic: resource("transaction"),
        transaction_id: id.to_owned(),
        resolution: resolution as i32,
        ..Default::default()
    };
    let response = client.stub.clone().end_transaction(client.request(request)).await.expect("a response");
    code(&response.into_inner().status)
}

async fn recall(client: &Client, handle: &str) -> i32 {
    let request = v2::RecallMessageRequest { topic: resource("delay"), recall_handle: handle.to_owned() };
    let response = client.stub.clone().recall_message(client.request(request)).await.expect("a response");
    code(&response.into_inner().status)
}

/// Retries each send at every node, after a leader change and after a full restart.
#[tokio::test(flavor = "multi_thread")]
async fn duplicate_send_of_any_type_returns_the_original_receipt() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    // The same client id at every node.
    let clients: Vec<_> =
        configs.iter().map(|config| Client { id: "one@client".into(), ..Client::for_node(config) }).collect();
    let mut originals = Vec::new();
    for (topic, kind) in TYPES {
        put_topic(&configs[0], topic, kind).await;
        let sent = typed_message(topic, kind, 3_600);
        let first = clients[0].send(sent.clone()).await;
        assert_eq!(code(&first.status), OK, "{topic}: {:?}", first.status);
        assert_eq!(!first.entries[0].recall_handle.is_empty(), kind == T::Delay);
        assert_eq!(!first.entries[0].transaction_id.is_empty(), kind == T::Transaction);
        originals.push((sent, first));
    }
    let check_duplicates = async |when: &str| {
        for (number, (sent, first)) in originals.iter().enumerate() {
            for client in &clients {
                let mut duplicate = v2::SendMessageResponse::default();
                wait_until("the send succeeds", async || {
                    duplicate = client.send(sent.clone()).await;
                    code(&duplicate.status) == OK
                })
                .await;
                assert_eq!(duplicate.entries, first.entries, "{}, {when}", TYPES[number].0);
            }
        }
        for (topic, kind) in TYPES {
            let visible = u64::from(!matches!(kind, T::Delay | T::Transaction));
            assert_eq!(stored(&configs[0], topic).await, visible, "{topic}, {when}");
        }
    };
    check_duplicates("immediately").await;
    let next = (wait_for_leader(&brokers).await + 1) % 3;
    make_leader(&configs, &brokers, next).await;
    check_duplicates("after a leader change").await;
    for broker in brokers.drain(..) {
        broker.kill().await;
    }
    brokers = join(&configs).await;
    check_duplicates("after all were killed").await;
    // The transaction id and recall handle from the original receipts still work.
    assert_eq!(
        end_transaction(
            &clients[1],
            &originals[3].1.entries[0].transaction_id,
            v2::TransactionResolution::Commit
        )
        .await,
        OK
    );
    assert_eq!(recall(&clients[2], &originals[2].1.entries[0].recall_handle).await, OK);
    assert_eq!((stored(&configs[0], "transaction").await, stored(&configs[0], "delay").await), (1, 0));
    crate::support::stop(brokers).await;
}

/// Delayed, half and in-flight messages of a deleted topic do not reappear in its next incarnation, even when
/// a member that missed the deletion becomes the leader.
#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_of_a_deleted_topic_do_not_reappear() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 3);
    let (clock, mut brokers) = manual_clock::start(&configs).await;
    let client = Client::for_node(&configs[0]);
    put_group(&configs[0], "g").await;
    let mut old = Vec::new();
    for (topic, kind) in TYPES {
        put_topic(&configs[0], topic, kind).await;
        let entry = client.send(typed_message(topic, kind, 4)).await.entries.remove(0);
        old.push((entry.recall_handle, entry.transaction_id));
    }
    for topic in ["normal", "fifo", "priority"] {
        let (status, held) = client.receive(receive("g", topic, 1_000)).await;
        assert_eq!((status, held.len()), (OK, 1), "in flight");
    }
    let down = (wait_for_leader(&brokers).await + 1) % 3;
    let up = &configs[(down + 1) % 3];
    brokers.remove(down).stop().await;
    wait_until("the remaining two have a leader", async || leader(&brokers).is_some()).await;
    for (topic, kind) in TYPES {
        let delete = DeleteTopicRequest { name: topic.into(), ..Default::default() };
        let deleted = admin(up).delete_topic(delete).await.expect("a response").into_inner();
        assert_eq!(deleted.code, OK, "{}", deleted.message);
        put_topic(up, topic, kind).await;
    }
    brokers.insert(down, manual_clock::join(&configs[down..=down], &clock).await.remove(0));
    make_leader(&configs, &brokers, down).await;
    let client = Client::for_node(&configs[down]);
    assert_ne!(
        end_transaction(&client, &old[3].1, v2::TransactionResolution::Commit).await,
        OK,
        "belongs to the old incarnation"
    );
    assert_ne!(recall(&client, &old[2].0).await, OK, "belongs to the old incarnation");
    let fresh = client.send(typed_message("delay", T::Delay, 5)).await;
    assert_eq!(code(&fresh.status), OK);
    // Outlast the old message's delay and the invisible duration of the old deliveries.
    clock.advance(2 * 3_600_000);
    wait_until("the new message is due", async || stored(&configs[down], "delay").await > 0).await;
    for (topic, kind) in TYPES {
        let expected = u64::from(kind == T::Delay);
        assert_eq!(
            stored(&configs[down], topic).await,
            expected,
            "{topic}: only messages of the new incarnation"
        );
    }
    for topic in ["normal", "fifo", "priority"] {
        assert_eq!(client.receive(receive("g", topic, 300)).await, (40_401, vec![]), "{topic}");
    }
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    crate::support::stop(brokers).await;
}

/// Sends of every type, receives, acks, duration changes, recalls and transaction commits all fail within the
/// deadline.
#[tokio::test(flavor = "multi_thread")]
async fn leader_without_a_quorum_acknowledges_nothing() {
    let (_env, configs, mut brokers) = started_with(3, default_waits).await;
    let leader_index = wait_for_leader(&brokers).await;
    let client =
        Client { timeout: speed_bound(Duration::from_secs(3)), ..Client::for_node(&configs[leader_index]) };
    put_group(&configs[leader_index], "g").await;
    let mut pending = Vec::new();
    for (topic, kind) in TYPES {
        put_topic(&configs[leader_index], topic, kind).await;
        pending.push(client.send(typed_message(topic, kind, 3_600)).await.entries.remove(0));
    }
    client.store(typed_message("normal", T::Normal, 0)).await;
    let one = v2::ReceiveMessageRequest { batch_size: 1, ..receive("g", "normal", 1_000) };
    let (_, held) = client.receive(one.clone()).await;
    let survivor = brokers.remove(leader_index);
    for broker in brokers.drain(..) {
        broker.kill().await;
    }
    let assert_fails_in_time = async |case: &str, request: futures::future::BoxFuture<'_, i32>| {
        let start_time = Instant::now();
        let code = request.await;
        assert!(
            start_time.elapsed() < speed_bound(Duration::from_secs(3)),
            "{case} took {:?}",
            start_time.elapsed()
        );
        // A retryable error, an unknown outcome or an empty receive.
        assert!([50_002, 50_400, 40_401].contains(&code), "{case}: {code}");
    };
    for (topic, kind) in TYPES {
        let send = async { code(&client.send(typed_message(topic, kind, 3_600)).await.status) };
        assert_fails_in_time(topic, Box::pin(send)).await;
    }
    let held_handle = crate::support::handle(&held[0]);
    let (recall_handle, id) = (&pending[2].recall_handle, &pending[3].transaction_id);
    let received = async {
        if speed_bounds() { client.receive(one).await.0 } else { receive_status(&client, one).await }
    };
    assert_fails_in_time("receive", Box::pin(received)).await;
    assert_fails_in_time("ack", Box::pin(async { code(&client.ack("g", &held[0]).await.status) })).await;
    let change = async { code(&client.change("g", &held[0], &held_handle, 20).await.status) };
    assert_fails_in_time("change", Box::pin(change)).await;
    assert_fails_in_time("recall", Box::pin(recall(&client, recall_handle))).await;
    assert_fails_in_time("end", Box::pin(end_transaction(&client, id, v2::TransactionResolution::Commit)))
        .await;
    let status =
        admin(&configs[leader_index]).get_status(GetStatusRequest::default()).await.expect("a response");
    assert_eq!(status.into_inner().groups.len(), 1, "the node is still running");
    survivor.stop().await;
}

/// A long poll returns within a second of a delayed, committed or retried message becoming visible.
#[tokio::test(flavor = "multi_thread")]
async fn long_poll_wakes_when_a_message_becomes_visible() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    for (topic, kind) in TYPES {
        put_topic(&config, topic, kind).await;
    }
    put_group(&config, "g").await;
    let client = Client { timeout: DEADLINE, ..Client::for_node(&config) };
    // Receives one message and asserts that it arrives within a second of `visible_ms` (Unix time).
    let receive_in_time = async |topic: &str, visible_ms: &dyn Fn() -> i64| {
        let (status, got) = client.receive(receive("g", topic, LONG_POLL_MS)).await;
        assert_eq!((status, got.len()), (OK, 1), "{topic}");
        let late = crate::delay::now_ms() - visible_ms();
        let in_time = |ms| Duration::from_millis(ms) < wake_bound(Duration::from_secs(1));
        assert!(u64::try_from(late).is_ok_and(in_time), "{topic}: {late} ms after it was visible");
        got
    };
    let delayed = typed_message("delay", T::Delay, 2);
    let due =
        delayed.system_properties.clone().and_then(|system| system.delivery_timestamp).expect("field is set");
    assert_eq!(code(&client.send(delayed).await.status), OK);
    receive_in_time("delay", &|| due.seconds * 1_000).await;

    let id =
        client.send(typed_message("transaction", T::Transaction, 0)).await.entries.remove(0).transaction_id;
    let committed = std::cell::Cell::new(0);
    let committing = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        committed.set(crate::delay::now_ms());
        assert_eq!(end_transaction(&client, &id, v2::TransactionResolution::Commit).await, OK);
    };
    let at_commit = || committed.get();
    tokio::join!(receive_in_time("transaction", &at_commit), committing);

    client.store(typed_message("normal", T::Normal, 0)).await;
    let (_, first) = client.receive(receive("g", "normal", 1_000)).await;
    let visible_at = crate::delay::now_ms() + 1_000;
    let changed = client.change("g", &first[0], &crate::support::handle(&first[0]), 1).await;
    assert_eq!(code(&changed.status), OK);
    receive_in_time("normal", &|| visible_at).await;
    crate::support::stop(brokers).await;
}
