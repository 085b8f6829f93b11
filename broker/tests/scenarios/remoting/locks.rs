//! Queue locks.

use std::time::{Duration, Instant};

use mq_broker::group::consume::Subscription;
use mq_remoting::{Client, Frame, codec, request, response};
use mq_timing::{DEADLINE, speed_bounds};
use serde_json::{Value, json};

use super::members::{body, unregister};
use super::support::{ok, pull, send};
use crate::support::{Cluster, default_waits, make_leader, put_group, stop};

fn queue(id: i64) -> Value {
    json!({ "topic": "t", "brokerName": "broker-a", "queueId": id })
}

fn frame(code: i32, group: &str, client_id: &str, queues: impl Iterator<Item = Value>) -> Frame {
    Frame::request(code).with_json(
        &json!({ "consumerGroup": group, "clientId": client_id, "mqSet": queues.collect::<Value>() }),
    )
}

fn lock_request(client_id: &str, queues: &[i64]) -> Frame {
    frame(request::LOCK_BATCH_MQ, "g", client_id, queues.iter().copied().map(queue))
}

fn unlock_request(client_id: &str, queues: &[i64]) -> Frame {
    frame(request::UNLOCK_BATCH_MQ, "g", client_id, queues.iter().copied().map(queue))
}

/// Returns the queues that the client holds now.
async fn lock(client: &mut Client, client_id: &str, queues: &[i64]) -> Vec<i64> {
    let response = body(&ok(client, lock_request(client_id, queues)).await);
    let held = response["lockOKMQSet"].as_array().expect("a list");
    held.iter().map(|queue| queue["queueId"].as_i64().expect("a number")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_has_one_holder_until_it_is_unlocked() {
    let cluster = Cluster::new(3).await;
    let (mut a, mut b) = (cluster.connect(1).await, cluster.connect(2).await);
    assert_eq!(lock(&mut a, "a", &[0, 1]).await, [0, 1]);
    assert_eq!(lock(&mut b, "b", &[-1, 0, 4, 1, 2]).await, [2]);
    ok(&mut b, unlock_request("b", &[0])).await;
    ok(&mut a, unlock_request("a", &[1])).await;
    ok(&mut a, unregister("a")).await;
    drop(a);
    assert_eq!(lock(&mut b, "b", &[0, 1, 2]).await, [1, 2]);

    put_group(&cluster.configs[0], "h").await;
    let foreign = [
        json!({ "topic": "t", "brokerName": "broker-b" }),
        json!({ "topic": "u", "brokerName": "broker-a" }),
    ];
    let response =
        ok(&mut b, frame(request::LOCK_BATCH_MQ, "h", "b", foreign.into_iter().chain([queue(0)]))).await;
    assert_eq!(body(&response), json!({ "lockOKMQSet": [queue(0)] }));
    assert_ne!(b.call(lock_request("", &[3])).await.expect("a response").code, response::SUCCESS);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn competing_clients_never_share_a_queue() {
    let cluster = Cluster::new(3).await;
    let compete = async |number: usize| {
        lock(&mut cluster.connect(number % 3).await, &number.to_string(), &[0, 1, 2, 3]).await
    };
    let mut held = futures::future::join_all((0..12).map(compete)).await.concat();
    held.sort_unstable();
    assert_eq!(held, [0, 1, 2, 3]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_survives_leader_changes_and_restarts_and_ends_with_its_lease() {
    let mut cluster = Cluster::new(3).await;
    assert_eq!(lock(&mut cluster.connect(0).await, "a", &[0, 1]).await, [0, 1]);
    make_leader(&cluster.configs, &cluster.brokers, 2).await;
    cluster.brokers.pop().expect("the leader").stop().await;
    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    assert_eq!(lock(&mut cluster.connect(0).await, "b", &[0, 1, 2]).await, [2]);
    assert_eq!(lock(&mut cluster.connect(0).await, "a", &[0, 1]).await, [0, 1]);
    stop(std::mem::take(&mut cluster.brokers)).await;
    cluster.start_stopped().await;

    let (mut a, mut b) = (cluster.connect(0).await, cluster.connect(1).await);
    assert_eq!(lock(&mut b, "b", &[0, 1, 2]).await, [2]);
    cluster.skip(30);
    assert_eq!(lock(&mut a, "a", &[0]).await, [0]);
    cluster.skip(30);
    assert_eq!(lock(&mut b, "b", &[0, 1]).await, [1]);
    assert_eq!(lock(&mut a, "a", &[0, 1]).await, [0]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlock_that_was_delayed_does_not_free_a_later_lock() {
    let cluster = Cluster::new(3).await;
    let call = async |node, opaque, request| {
        let mut client = cluster.connect(node).await;
        client
            .send_bytes(&codec::encode(&Frame { opaque, ..request }).expect("a small frame"))
            .await
            .expect("sent");
        assert_eq!(client.response(opaque).await.expect("a response").code, response::SUCCESS);
    };
    call(1, 11, lock_request("a", &[0])).await;
    call(2, 10, unlock_request("a", &[0])).await;
    let mut b = cluster.connect(0).await;
    assert_eq!(lock(&mut b, "b", &[0, 1]).await, [1]);
    call(2, 12, unlock_request("a", &[0])).await;
    assert_eq!(lock(&mut b, "b", &[0, 1]).await, [0, 1]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lock_is_granted_or_renewed_without_a_quorum() {
    let mut cluster = Cluster::configured(3, default_waits).await;
    let mut a = cluster.connect(0).await;
    assert_eq!(lock(&mut a, "a", &[0]).await, [0]);
    stop(cluster.brokers.split_off(1)).await;
    for queue in [0, 1] {
        let response = a.call(lock_request("a", &[queue])).await.expect("a response");
        assert!(response.code != response::SUCCESS && response.body.is_empty(), "{response:?}");
    }
    cluster.start_stopped().await;
    assert_eq!(lock(&mut a, "b", &[0, 2]).await, [2]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_whose_lock_is_late_is_told_to_try_again() {
    let mut cluster = Cluster::new(3).await;
    let (mut a, java) = (cluster.connect(0).await, Frame { language: "JAVA", ..lock_request("a", &[0]) });
    stop(cluster.brokers.split_off(1)).await;
    let started = Instant::now();
    let mut response = a.call(java.clone()).await.expect("a response");
    assert!(response.remark.contains("not replicated yet") && response.body.is_empty(), "{response:?}");
    assert!(!speed_bounds() || started.elapsed() < Duration::from_secs(1), "Java has closed the connection");
    cluster.start_stopped().await;
    while response.code != response::SUCCESS {
        if response.remark.contains("not replicated yet") {
            let notice = a.server_request(request::NOTIFY_CONSUMER_IDS_CHANGED).await.expect("a notice");
            assert_eq!(notice.text("consumerGroup"), Ok("g"));
        }
        assert!(started.elapsed() < DEADLINE, "{response:?}");
        response = a.call(java.clone()).await.expect("a response");
    }
    assert_eq!(body(&response), json!({ "lockOKMQSet": [queue(0)] }));
    let mut b = cluster.connect(0).await;
    assert_eq!(lock(&mut b, "b", &[0, 1]).await, [1]);
    ok(&mut a, unlock_request("a", &[0])).await;
    assert_eq!(lock(&mut b, "b", &[0, 1]).await, [0, 1]);
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_grant_is_void_once_the_client_has_unlocked_through_another_node() {
    let mut cluster = Cluster::new(3).await;
    let (mut a, java) = (cluster.connect(0).await, Frame { language: "JAVA", ..lock_request("a", &[0]) });
    stop(cluster.brokers.split_off(1)).await;
    assert_ne!(a.call(java.clone()).await.expect("a response").code, response::SUCCESS);
    cluster.start_stopped().await;
    a.server_request(request::NOTIFY_CONSUMER_IDS_CHANGED).await.expect("a notice");
    let mut other = cluster.connect(1).await;
    assert_eq!(lock(&mut other, "a", &[0]).await, [0]);
    ok(&mut other, unlock_request("a", &[0])).await;
    assert_eq!(lock(&mut other, "b", &[0]).await, [0]);
    let retry = a.call(java).await.expect("a response");
    assert!(retry.code != response::SUCCESS || body(&retry) == json!({ "lockOKMQSet": [] }), "{retry:?}");
    stop(cluster.brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_in_pulls_are_stored_before_a_queue_is_given_up() {
    let cluster = Cluster::new(1).await;
    let mut a = cluster.connect(0).await;
    for body in ["1", "2", "3"] {
        ok(&mut a, send("t", 0, body, &[])).await;
    }
    assert_eq!(lock(&mut a, "a", &[0]).await, [0]);
    let consumer =
        cluster.brokers[0].groups().only().expect("one group").open().expect("open").consumer.clone();
    let names = Subscription { namespace: "", group_namespace: "", group: "g", topic: "t" };
    for (offset, request) in [(1, unlock_request("a", &[0])), (2, unregister("a"))] {
        ok(&mut a, pull("g", "t", 0, offset, 0).with("sysFlag", 5).with("commitOffset", offset)).await;
        ok(&mut a, request).await;
        assert_eq!(consumer.committed(names, 0).expect("the queue"), Some(offset));
    }
    stop(cluster.brokers).await;
}
