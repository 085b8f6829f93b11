//! Quotas delay sends and deliveries, in both protocols.

use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};
use mq_timing::speed_bound;

use super::support::{bodies, connect, ok, pull, send};
use crate::support::{
    self, Cluster, OK, attempt, code, make_leader, message, put_group, put_topic, receive_and_hold,
    stable_leader, stored, wait_until,
};

/// Brokers look for changed quotas at this interval.
const QUOTA_POLL: Duration = Duration::from_secs(2);

fn quota(key: &str, value: &str) -> Frame {
    Frame::request(request::PUT_KV_CONFIG).with("namespace", "QUOTA").with("key", key).with("value", value)
}

/// Starts three brokers with these quotas, and with the topic `orders`.
async fn limited(quotas: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::plan(3, 1).await;
    cluster.configs.iter_mut().for_each(stable_leader);
    cluster.start_name_servers(1).await;
    for (key, value) in quotas {
        wait_until("the quota is stored", async || cluster.ask(quota(key, value)).await.code == 0).await;
    }
    cluster.start("orders").await;
    put_group(&cluster.configs[0], "g").await;
    cluster
}

/// Asserts that `count` messages took as long as they must at 200 per second, after a burst of one second.
#[track_caller]
fn assert_rate(started: Instant, count: u32) {
    let (took, due) = (started.elapsed(), Duration::from_millis(5) * (count - 200));
    assert!(took >= due && took < speed_bound(due * 11 / 10), "{count} messages in {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_are_delayed_in_order_through_a_follower_and_under_a_new_leader() {
    let mut cluster = limited(&[("topic:orders", "messages=200")]).await;
    let follower = &cluster.configs[2];
    let (started, grpc) = (Instant::now(), support::Client::for_node(follower));
    let thread = async |_| {
        for _ in 0..30 {
            grpc.store(message("orders", "x")).await;
        }
    };
    join_all((0..16).map(thread)).await;
    assert_rate(started, 480);

    make_leader(&cluster.configs, &cluster.brokers, 1).await;
    put_topic(follower, "other", MessageType::Normal).await;
    let (client, started) = (&mut connect(follower).await, Instant::now());
    let mut offsets = Vec::new();
    for _ in 0..4 {
        let mut pipelined = Vec::new();
        for _ in 0..100 {
            pipelined.push(client.send(send("orders", 0, "x", &[])).await.expect("sent"));
        }
        ok(client, send("other", 0, "x", &[])).await;
        for opaque in pipelined {
            let sent = client.response(opaque).await.expect("a response");
            offsets.push(sent.number::<u64>("queueOffset").unwrap_or_else(|_| panic!("{sent:?}")));
        }
    }
    assert!(offsets.is_sorted(), "{offsets:?}");
    assert_rate(started, 400);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn send_that_would_wait_too_long_is_rejected_until_the_quota_is_deleted() {
    let mut cluster = limited(&[("topic:orders", "bytes=10")]).await;
    let (config, body) = (&cluster.configs[1], "x".repeat(100_000));
    let (client, grpc) = (&mut connect(config).await, support::Client::for_node(config));
    ok(client, send("orders", 0, body, &[])).await;
    let rejected = client.call(send("orders", 0, "x", &[])).await.expect("a response");
    assert!(rejected.code == response::SYSTEM_BUSY && rejected.remark.contains("quota"), "{rejected:?}");
    assert_eq!(code(&grpc.send(message("orders", "x")).await.status), 42_900);
    assert_eq!(stored(config, "orders").await, 1);

    let invalid = cluster.ask(quota("topic:orders", "bytes=many")).await;
    assert!(invalid.code != response::SUCCESS && invalid.remark.contains("bytes=many"), "{invalid:?}");
    cluster.ask(Frame { code: request::DELETE_KV_CONFIG, ..quota("topic:orders", "") }).await;
    tokio::time::sleep(QUOTA_POLL).await;
    wait_until("a send succeeds", async || code(&grpc.send(message("orders", "x")).await.status) == OK).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_sends_are_not_combined_past_the_quota() {
    let mut cluster = limited(&[("topic:orders", "messages=200")]).await;
    let (client, started) = (&mut connect(&cluster.configs[1]).await, Instant::now());
    let mut pipelined = Vec::new();
    for _ in 0..1_000 {
        pipelined.push(client.send(send("orders", 0, "x", &[])).await.expect("sent"));
    }
    let mut stored = 0;
    for opaque in pipelined {
        stored += u128::from(client.response(opaque).await.expect("a response").code == response::SUCCESS);
    }
    assert!((1..=200 + started.elapsed().as_millis() / 5).contains(&stored), "{stored}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_group_drains_at_its_rate_without_errors_or_redeliveries() {
    const BACKLOG: usize = 400;
    let mut cluster = limited(&[("group:g", "messages=200"), ("group:pulling", "messages=200")]).await;
    let follower = &cluster.configs[1];
    put_group(follower, "pulling").await;
    let (client, grpc) = (&mut connect(follower).await, support::Client::for_node(follower));
    for number in 0..BACKLOG {
        client.send(send("orders", 0, number.to_string(), &[])).await.expect("sent");
    }
    wait_until("the backlog is stored", async || stored(follower, "orders").await == BACKLOG as u64).await;

    let pulls = async {
        let (started, mut pulled) = (Instant::now(), Vec::new());
        while pulled.len() < BACKLOG {
            pulled
                .extend(bodies(&ok(client, pull("pulling", "orders", 0, pulled.len() as u64, 15_000)).await));
        }
        assert_eq!(pulled, Vec::from_iter((0..BACKLOG).map(|number| number.to_string())));
        assert_rate(started, BACKLOG as u32);
    };
    let receives = async {
        let (started, mut received) = (Instant::now(), 0);
        while received < BACKLOG {
            let (status, messages) = grpc.receive(receive_and_hold("g", "orders", 5_000)).await;
            assert!(status == OK && messages.iter().all(|message| attempt(message) == 1), "{status}");
            received += messages.len();
        }
        assert_eq!(received, BACKLOG);
        assert_rate(started, BACKLOG as u32);
    };
    tokio::join!(pulls, receives);
    cluster.stop().await;
}
