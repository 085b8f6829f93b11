//! Deliveries to push consumers stay with who has them and come soon again when their answer was lost, whatever node it came
//! from or through.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mq_broker::Config;
use mq_broker::config::ConsumeSection;
use mq_protocol::v2;
use tokio_util::sync::CancellationToken;

use crate::support::{
    Client, OK, attempt, cluster, code, leader, message, put_group, put_topic, receive, resource, start,
    until,
};

/// A push consumer as one client id at any node, with a connection of its own to it.
fn push(config: &Config) -> Client {
    Client { id: "push@1".into(), ..Client::of(config) }
}

fn renewing() -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest { auto_renew: true, invisible_duration: None, ..receive("g", "t", 1_500) }
}

/// Heartbeats of the push consumer to all nodes, until it is cancelled.
fn live(configs: &[Config]) -> CancellationToken {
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

/// What other consumers of the group get within this time.
async fn others_get(config: &Config, within: Duration) -> BTreeSet<(Vec<u8>, i32)> {
    let (client, until) = (Client::of(config), Instant::now() + within);
    let mut got = BTreeSet::new();
    while Instant::now() < until {
        let (_, messages) = client.receive(receive("g", "t", 300)).await;
        for message in messages {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            got.insert((message.body.to_vec(), attempt(&message)));
        }
    }
    got
}

fn short_grants() -> ConsumeSection {
    ConsumeSection {
        renewed_invisible_ms: 2_000,
        renew_step_ms: 2_000,
        renew_ahead_ms: 1_000,
        client_silence_ms: 2_000,
        renew_ms_max: 60_000,
        ..ConsumeSection::default()
    }
}

/// P12, RB-56: the consumer talks to a broker only that is no member of the topic's broker group.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_outside_of_the_broker_group_is_told_its_order_and_keeps_its_deliveries() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = crate::registry::two_nodes_apart(folder.path()).await;
    configs.iter_mut().for_each(|config| config.consume = short_grants());
    let mut brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    crate::support::put_ordered_group(&configs[0], "g").await;
    let (outside, living) = (push(&configs[1]), live(&configs[1..]));
    until("it knows the other broker group", async || {
        code(&outside.send(message("t", "held")).await.status) == OK
    })
    .await;
    let asked = v2::QueryAssignmentRequest { topic: resource("t"), group: resource("g"), endpoints: None };
    let assigned =
        outside.stub.clone().query_assignment(outside.request(asked.clone())).await.expect("answered");
    assert_eq!(assigned.get_ref().assignments.len(), 4, "an ordered group gets each queue");
    let (_, got) = outside.receive(renewing()).await;
    assert_eq!(others_get(&configs[0], Duration::from_secs(6)).await, BTreeSet::new(), "three grants");
    assert_eq!(code(&outside.ack("g", &got[0]).await.status), OK);
    living.cancel();
    brokers.remove(0).kill().await;
    let unsure = outside.stub.clone().query_assignment(outside.request(asked)).await.expect("answered");
    assert_eq!(code(&unsure.get_ref().status), 50_002, "not taken for a group without order");
    crate::support::stop(brokers).await;
}

/// RB-56, RB-62
#[tokio::test(flavor = "multi_thread")]
async fn deliveries_stay_with_who_has_them_and_lost_ones_come_soon_also_after_a_leader_kill() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        config.consume = short_grants();
    }
    let mut brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let leads = leader(&brokers).expect("there is one");
    let nodes = [leads, (leads + 1) % 3];
    let living = live(&configs);
    let producer = Client::of(&configs[0]);
    let mut held = Vec::new();
    let mut lost = BTreeSet::new();
    for node in nodes {
        producer.store(message("t", format!("held {node}"))).await;
        let client = push(&configs[node]);
        let (_, got) = client.receive(renewing()).await;
        assert_eq!(got.len(), 1, "through node {node}");
        held.push((client, got));
        // Its consumer's connection ends while the answer is on its way, and the consumer lives.
        producer.store(message("t", format!("lost {node}"))).await;
        let cut = push(&configs[node]);
        let stream = cut.stub.clone().receive_message(cut.request(renewing())).await;
        drop((stream.expect("answered").into_inner().message().await.expect("a status"), cut));
        lost.insert((format!("lost {node}").into_bytes(), 2));
    }
    assert_eq!(others_get(&configs[leads], Duration::from_secs(5)).await, lost, "two and a half grants");
    brokers.remove(leads).kill().await;
    until("another one leads", async || leader(&brokers).is_some()).await;
    let next = nodes[1];
    assert_eq!(others_get(&configs[next], Duration::from_secs(5)).await, BTreeSet::new());
    let done = &held[1].1[0];
    assert_eq!(code(&push(&configs[next]).ack("g", done).await.status), OK, "by its first handle");
    living.cancel();
    let again = others_get(&configs[next], Duration::from_secs(6)).await;
    assert_eq!(again, BTreeSet::from([(format!("held {leads}").into_bytes(), 2)]));
    crate::support::stop(brokers).await;
}
