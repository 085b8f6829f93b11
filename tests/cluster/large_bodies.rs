//! A message with the largest body reaches every kind of member, and outlasts its segment.

use mq_client::Message;
use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use mq_tests::{Cluster, ClusterBuilder, CommandExt, TIMEOUT, block_on, wait_until};

use crate::backup::{new_cluster, restore, start_restored};

/// Returns a builder of brokers with the smallest segments that hold such a message, on disks that count as nearly full.
fn builder() -> ClusterBuilder {
    let settings = [
        ("limits.body_bytes_max", "8388608"),
        ("log.segment_size", "16777216"),
        ("disk.clean_forcibly_percent", "1"),
        ("disk.refuse_percent", "99"),
        ("retention.clean_interval_ms", "200"),
    ];
    settings.into_iter().fold(Cluster::builder(), |builder, (key, value)| builder.set(key, value))
}

fn body() -> String {
    "0123456789abcdef".repeat(BODY_BYTES_LIMIT_MAX / 16)
}

fn send(cluster: &Cluster, topic: &str, body: String) -> assert_cmd::Command {
    let mut command = cluster.admin(&format!("--timeout 60s send --key k --topic {topic}"));
    command.write_stdin(body);
    command
}

fn assert_serves(cluster: &Cluster, reader: &str) {
    let options = format!("--topic large --group {reader} --max 1 --no-ack --wait 60s");
    let received = cluster.admin(&format!("--timeout 60s receive {options}")).run();
    assert!(received.trim_end() == body(), "{reader} got {} bytes", received.len());
}

#[test]
fn largest_body_survives_a_snapshot_a_restart_and_a_restore() {
    let cluster = builder().start();
    cluster.admin("topic create --topic large --queues 1").run();
    cluster.admin("topic create --topic bulk --queues 1 --retention 1s").run();
    send(&cluster, "large", body() + "x").exits(2, "limit of 8388608");
    send(&cluster, "large", body()).run();
    cluster.admin("--timeout 60s queryMsgByKey -t large -k k").run();
    let exists = |node: &str, path: &str| cluster.path(node, &format!("data/broker-a/{path}")).exists();
    let is_thinned = |node: &str| exists(node, "kept") && !exists(node, "commitlog/00000000000000000000");
    // Each of these starts a segment.
    for _ in 0..3 {
        send(&cluster, "bulk", body()).run();
    }
    wait_until("the first segment is deleted", || {
        cluster.send("bulk", 1..=1);
        is_thinned("b1") && is_thinned("b2")
    });

    // The snapshot has one such message in a kept file and another in the log.
    send(&cluster, "large", body()).run();
    cluster.kill(&["b3"]);
    cluster.wipe("b3");
    cluster.script("replace-node b3").run();
    assert!(is_thinned("b3"));
    cluster.kill(&["b1", "b2", "b3"]);
    cluster.start_all();
    assert_serves(&cluster, "after-restart");
    cluster.verify_replicas();

    let backup = cluster.scratch("backup");
    cluster.admin("backup --to").arg(&backup).run();
    cluster.kill(&["b1", "b2", "b3"]);
    let copy = new_cluster(builder());
    for node in ["n1", "b1"] {
        restore(&copy, node, &backup).run();
    }
    start_restored(&copy, "n1", "b1", 1);
    assert_serves(&copy, "after-restore");
}

#[test]
fn witness_passes_the_largest_body_to_the_slave() {
    let cluster = Cluster::builder().pair().start();
    cluster.admin("topic create --topic large --queues 1").run();
    send(&cluster, "large", "x".repeat(5 << 20)).exits(2, "at most 4194304");
    cluster.admin("updateBrokerConfig -c local -k maxMessageSize -v 8388608").run();
    cluster.kill(&["b2"]);
    let client = cluster.client().build().expect("valid settings");
    let producer = client.producer().timeout(TIMEOUT).compression(false).body_bytes_max(BODY_BYTES_LIMIT_MAX);
    block_on(producer.build().expect("valid settings").send(Message::new("large", body()))).expect("stored");
    cluster.kill(&["b1"]);
    cluster.start_node("b2", None);
    assert_serves(&cluster, "reader");
}
