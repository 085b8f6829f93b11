//! Auto-renewal for push consumers through any node: a live consumer keeps its deliveries, and a delivery
//! whose response was lost is soon redelivered.

use std::collections::BTreeSet;
use std::time::Duration;

use mq_broker::Config;
use mq_broker::config::ConsumeSection;
use mq_protocol::v2;
use mq_runtime::clock::ManualClock;
use tokio_util::sync::CancellationToken;

use crate::manual_clock;
use crate::support::{
    Client, OK, attempt, cluster, code, leader, message, put_group, put_topic, receive, resource,
    wait_for_leader, wait_until,
};

/// Returns a push consumer with a fixed client id and its own connection to the given node.
fn push(config: &Config) -> Client {
    Client { id: "push@1".into(), ..Client::for_node(config) }
}

fn renewing() -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest { auto_renew: true, invisible_duration: None, ..receive("g", "t", 1_500) }
}

/// Sends the push consumer's heartbeats to all nodes until the returned token is cancelled.
fn start_heartbeats(configs: &[Config]) -> CancellationToken {
    let (stop, clients) = (CancellationToken::new(), configs.iter().map(push).collect::<Vec<_>>());
    let stopped = stop.clone();
    mq_runtime::tasks::spawn("push consumer", async move {
        while tokio::time::timeout(Duration::from_millis(200), stopped.cancelled()).await.is_err() {
            for client in &clients {
                let heartbeat = v2::HeartbeatRequest {
                    group: resource("g"),
                    client_type: v2::ClientType::PushConsumer as i32,
                };
                let _ = client.stub.clone().heartbeat(client.request(heartbeat)).await;
            }
        }
    });
    stop
}

/// Returns the (body, attempt) pairs that another consumer of the group receives within the given time.
///
/// Each step of the clock waits for a write and a poll, so leases do not expire while the broker is stalled.
async fn received_by_others(
    clock: &ManualClock,
    config: &Config,
    within: Duration,
) -> BTreeSet<(Vec<u8>, i32)> {
    const STEP_MS: u64 = 200;
    let client = Client::for_node(config);
    let mut got = BTreeSet::new();
    for _ in 0..within.as_millis() / u128::from(STEP_MS) {
        client.store(message("pace", "step")).await;
        clock.advance(STEP_MS);
        let (_, messages) = client.receive(receive("g", "t", 150)).await;
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            got.insert((message.body.to_vec(), attempt(&message)));
        }
    }
    got
}

fn short_leases() -> ConsumeSection {
    ConsumeSection {
        renewed_invisible_ms: 2_000,
        renew_step_ms: 2_000,
        renew_ahead_ms: 1_000,
        client_silence_ms: 2_000,
        renew_ms_max: 60_000,
        ..ConsumeSection::default()
    }
}

/// The consumer is connected only to a broker outside the topic's broker group.
#[tokio::test(flavor = "multi_thread")]
async fn consumer_outside_the_broker_group_gets_fifo_assignments_and_renewals() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = crate::mock_name_server::two_nodes_apart(dir.path()).await;
    configs.iter_mut().for_each(|config| config.consume = short_leases());
    let (clock, mut brokers) = manual_clock::start(&configs).await;
    put_topic(&configs[0], "pace", v2::MessageType::Normal).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    crate::support::put_ordered_group(&configs[0], "g").await;
    let (outside, heartbeats) = (push(&configs[1]), start_heartbeats(&configs[1..]));
    wait_until("the other broker group is discovered", async || {
        code(&outside.send(message("t", "held")).await.status) == OK
    })
    .await;
    let request = v2::QueryAssignmentRequest { topic: resource("t"), group: resource("g"), endpoints: None };
    let assigned =
        outside.stub.clone().query_assignment(outside.request(request.clone())).await.expect("a response");
    assert_eq!(assigned.get_ref().assignments.len(), 4, "an ordered group gets each queue");
    let (_, got) = outside.receive(renewing()).await;
    assert_eq!(
        received_by_others(&clock, &configs[0], Duration::from_secs(6)).await,
        BTreeSet::new(),
        "three lease periods"
    );
    assert_eq!(code(&outside.ack("g", &got[0]).await.status), OK);
    heartbeats.cancel();
    brokers.remove(0).kill().await;
    let unavailable =
        outside.stub.clone().query_assignment(outside.request(request)).await.expect("a response");
    assert_eq!(code(&unavailable.get_ref().status), 50_002, "must not fall back to an unordered assignment");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_deliveries_are_renewed_and_lost_ones_redelivered_across_failover() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        config.consume = short_leases();
    }
    let (clock, mut brokers) = manual_clock::start(&configs).await;
    put_topic(&configs[0], "pace", v2::MessageType::Normal).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leader_index = wait_for_leader(&brokers).await;
    let nodes = [leader_index, (leader_index + 1) % 3];
    let heartbeats = start_heartbeats(&configs);
    let producer = Client::for_node(&configs[0]);
    let mut held = Vec::new();
    let mut lost = BTreeSet::new();
    for node in nodes {
        producer.store(message("t", format!("held {node}"))).await;
        let client = push(&configs[node]);
        let (_, got) = client.receive(renewing()).await;
        assert_eq!(got.len(), 1, "through node {node}");
        held.push((client, got));
        // The connection closes while the response is in transit, but the consumer stays alive.
        producer.store(message("t", format!("lost {node}"))).await;
        let dropped = push(&configs[node]);
        let stream = dropped.stub.clone().receive_message(dropped.request(renewing())).await;
        drop((stream.expect("a response").into_inner().message().await.expect("a status"), dropped));
        lost.insert((format!("lost {node}").into_bytes(), 2));
    }
    assert_eq!(
        received_by_others(&clock, &configs[leader_index], Duration::from_secs(5)).await,
        lost,
        "2.5 lease periods"
    );
    brokers.remove(leader_index).kill().await;
    wait_until("a new leader is elected", async || leader(&brokers).is_some()).await;
    let next = nodes[1];
    assert_eq!(received_by_others(&clock, &configs[next], Duration::from_secs(5)).await, BTreeSet::new());
    let done = &held[1].1[0];
    assert_eq!(
        code(&push(&configs[next]).ack("g", done).await.status),
        OK,
        "the original handle is still valid"
    );
    heartbeats.cancel();
    let redelivered = received_by_others(&clock, &configs[next], Duration::from_secs(6)).await;
    assert_eq!(redelivered, BTreeSet::from([(format!("held {leader_index}").into_bytes(), 2)]));
    crate::support::stop(brokers).await;
}
