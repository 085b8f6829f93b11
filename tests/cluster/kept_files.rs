//! Every way of making a member gives it the messages that have outlasted their segments.

use mq_tests::{Cluster, ClusterBuilder, CommandExt, assert_exactly_once, wait_until};

use crate::backup::{new_cluster, restore, start_restored};
use crate::recovery::server;

/// Returns a builder of brokers with small segments, whose disks always count as nearly full.
pub fn under_pressure(builder: ClusterBuilder) -> ClusterBuilder {
    let settings = [
        ("log.segment_size", "65536"),
        ("log.frame_limit", "32768"),
        ("limits.body_bytes_max", "16384"),
        ("limits.invisible_ms_min", "1000"),
        ("disk.clean_forcibly_percent", "1"),
        ("disk.refuse_percent", "99"),
        ("retention.clean_interval_ms", "200"),
    ];
    settings.into_iter().fold(builder, |builder, (key, value)| builder.set(key, value))
}

fn make_dead_letters(cluster: &Cluster) {
    for command in [
        "topic create --topic poison --queues 1",
        "topic create --topic bulk --queues 1",
        "group create --group strict --max-attempts 1",
    ] {
        cluster.admin(command).run();
    }
    cluster.send("poison", 1..=3);
    cluster.receive("--topic poison --group strict --max 3 --no-ack --invisible 1s --wait 20s");
    wait_until("there are dead letters", || {
        cluster.receive("--topic poison --group strict --wait 100ms");
        cluster.admin("topic route --topic %DLQ%strict").try_json().is_some()
    });
}

/// Sends and consumes messages until a broker has deleted its first segment.
fn thin(cluster: &Cluster, node: &str) {
    cluster.send("bulk", 1..=1_000);
    assert_exactly_once(&cluster.receive_all("--topic bulk --group live", 1_000), 1_000);
    wait_until("the first segment is deleted", || is_thinned(cluster, node));
}

fn is_thinned(cluster: &Cluster, node: &str) -> bool {
    let exists = |path: &str| cluster.path(node, &format!("data/broker-a/{path}")).exists();
    exists("kept") && !exists("commitlog/00000000000000000000")
}

/// Reads the dead letters without acknowledging them, so that they stay needed.
fn assert_serves_dead_letters(cluster: &Cluster, reader: &str) {
    let options = format!("--topic %DLQ%strict --group {reader} --max 3 --no-ack --wait 60s");
    assert_exactly_once(&cluster.receive(&options), 3);
}

#[test]
fn a_new_member_a_restore_and_a_forced_recovery_serve_the_oldest_dead_letter() {
    let cluster = under_pressure(Cluster::builder()).start();
    make_dead_letters(&cluster);
    thin(&cluster, "b1");
    let backup = cluster.scratch("backup");
    cluster.admin("backup --to").arg(&backup).run();

    cluster.kill(&["b3"]);
    cluster.wipe("b3");
    cluster.script("replace-node b3").run();
    cluster.verify_replicas();
    assert!(is_thinned(&cluster, "b3"));
    cluster.kill(&["b1", "b2", "b3"]);
    server(&cluster, "b3", "force-recover --yes").run();
    cluster.start_node("b3", None);
    wait_until("the group has recovered", || cluster.admin("topic list").try_json().is_some());
    assert_serves_dead_letters(&cluster, "after-recovery");

    let copy = new_cluster(under_pressure(Cluster::builder()));
    for node in ["n1", "b1"] {
        restore(&copy, node, &backup).run();
    }
    start_restored(&copy, "n1", "b1", 1);
    assert!(is_thinned(&copy, "b1"));
    assert_serves_dead_letters(&copy, "after-restore");
}

#[test]
fn an_absent_slave_holds_back_no_cleaning_and_can_take_over_afterwards() {
    for master_fails_first in [true, false] {
        let cluster = under_pressure(Cluster::builder().pair()).start();
        make_dead_letters(&cluster);
        cluster.kill(&["b2"]);
        thin(&cluster, "b1");
        // The slave then catches up from the witness's log. Otherwise it gets a snapshot.
        if !master_fails_first {
            cluster.start_node("b2", None);
            wait_until("the slave has a snapshot", || is_thinned(&cluster, "b2"));
            cluster.verify_replicas();
        }
        cluster.kill(&["b1"]);
        if master_fails_first {
            cluster.start_node("b2", None);
        }
        cluster.send("bulk", 1..=10);
        wait_until("the slave has thinned its log", || is_thinned(&cluster, "b2"));
        assert_serves_dead_letters(&cluster, "reader");
    }
}
