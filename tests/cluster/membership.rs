//! Adding and replacing nodes.

use std::thread::sleep;
use std::time::Duration;

use mq_tests::{Cluster, CommandExt, Load, TIMEOUT, assert_exactly_once, bin_dir, command, wait_for};
use mq_timing::speed_bound;

use crate::{array, leader_via_brokers, orders_cluster};

fn voters(cluster: &Cluster, options: &str) -> Vec<String> {
    let mut nodes: Vec<_> =
        cluster.members(options).into_iter().filter(|m| m.is_voter).map(|m| m.node).collect();
    nodes.sort();
    nodes
}

#[test]
fn five_members_tolerate_two_failures() {
    let cluster = orders_cluster();
    cluster.send("orders", 1..=200);
    for node in ["b4", "n4", "b5", "n5"] {
        cluster.add_node(node);
    }
    assert_eq!(voters(&cluster, "").len(), 5);
    assert_eq!(voters(&cluster, "--nameServers").len(), 5);

    let (broker, name_server) = (cluster.leader(""), cluster.leader("--nameServers"));
    let second_broker = if broker == "b5" { "b4" } else { "b5" };
    let second_name_server = if name_server == "n5" { "n4" } else { "n5" };
    cluster.kill(&[&broker, second_broker, &name_server, second_name_server]);
    cluster.admin("topic create --topic later --queues 1").run();
    cluster.send("orders", 201..=400);
    assert_exactly_once(&cluster.receive_all("--topic orders --group readers", 400), 400);

    // Removing a third member would lose the quorum.
    let follower = wait_for("a follower is caught up", TIMEOUT, || {
        cluster.members("").into_iter().find(|m| !m.is_leader && m.lag == Some(0))
    });
    cluster.admin(&format!("removeMember --member {}", follower.id)).assert().code(5);
    cluster.start_all();
    cluster.verify_replicas();

    // A wiped broker that starts without `join` must exit instead of forming its own group.
    cluster.kill(&["b5"]);
    cluster.wipe("b5");
    cluster.edit_config("b5", |config| config.replace("join = true", "join = false"));
    let mut broker = command(bin_dir().join("mqbroker"), "--config");
    broker.arg(cluster.path("b5", "config.toml")).assert().code(72);
}

#[test]
fn new_brokers_join_every_broker_group() {
    let groups = ["broker-a", "broker-b"];
    let cluster = Cluster::builder().broker_groups(&groups).start();
    cluster.add_node("b4");
    cluster.script("replace-node b1 b5").run();
    cluster.restart("b4");
    for group in groups {
        assert_eq!(voters(&cluster, &format!("--brokerName {group}")), ["b2", "b3", "b4", "b5"]);
    }
    cluster.verify_replicas();
}

#[test]
fn a_broker_that_missed_the_replacement_of_every_name_server_finds_the_new_ones() {
    let cluster = Cluster::builder().three_groups().start();
    let outdated = std::fs::read_to_string(cluster.path("b2", "config.toml")).expect("b2 has settings");
    for nodes in ["n1 n4", "n2 n5", "n3 n6"] {
        cluster.script(&format!("replace-node {nodes}")).run();
    }
    cluster.stop("b2");
    cluster.edit_config("b2", |_| outdated);
    cluster.start_all();
    cluster.admin("transferLeader --brokerName broker-a --member b2").run();
    cluster.admin("topic create --topic later --queues 1").run();
    wait_for("every group has registered the topic", TIMEOUT, || {
        cluster
            .admin("topic route --topic later")
            .try_json()
            .filter(|route| array(&route["groups"]).len() == 3)
    });
}

#[test]
fn replacing_nodes_under_load_loses_nothing() {
    let cluster = orders_cluster();
    let load = Load::start(&cluster, "orders", "live", 0, 50);
    let old_leader = cluster.leader("");
    let followers: Vec<_> = ["b1", "b2", "b3"].into_iter().filter(|node| *node != old_leader).collect();
    let (wiped, untouched) = (followers[0], followers[1]);
    let untouched_pid = cluster.pid(untouched);

    // A follower returns with an empty disk and gets a new id.
    cluster.kill(&[wiped]);
    cluster.wipe(wiped);
    cluster.script(&format!("replace-node {wiped}")).run();
    load.assert_running();
    let entries: Vec<_> = cluster.members("").into_iter().filter(|member| member.node == wiped).collect();
    assert!(matches!(&entries[..], [member] if member.id > 1000 && member.is_voter), "{entries:?}");

    cluster.script(&format!("replace-node {old_leader} b4")).run();
    load.assert_running();
    assert_eq!(cluster.members("").len(), 3);
    assert_eq!(voters(&cluster, ""), [wiped, untouched, "b4"]);

    // Brokers and clients learn of each new name server from the responses of the remaining ones.
    for nodes in ["n1 n4", "n2 n5", "n3 n6"] {
        cluster.script(&format!("replace-node {nodes}")).run();
        sleep(Duration::from_millis(1500));
    }
    load.assert_running();
    assert_eq!(voters(&cluster, "--nameServers"), ["n4", "n5", "n6"]);
    cluster.admin("topic create --topic later --queues 1").run();
    let route = wait_for("the new name servers have the route", speed_bound(Duration::from_secs(10)), || {
        cluster.admin("topic route --topic later").try_json()
    });
    assert!(!array(&route["groups"]).is_empty(), "{route}");

    // The broker group fails over without any name server.
    if cluster.leader("") != "b4" {
        cluster.admin("transferLeader --member b4").run();
    }
    cluster.kill(&["n4", "n5", "n6"]);
    assert_eq!(leader_via_brokers(&cluster), "b4");
    cluster.kill(&["b4"]);
    load.wait_for_sends(20);
    let report = load.finish();
    assert_ne!(leader_via_brokers(&cluster), "b4");

    cluster.start_all();
    assert_eq!(cluster.pid(untouched), untouched_pid, "{untouched} was restarted");
    assert_exactly_once(&cluster.receive_all("--topic orders --group readers", report.sent), report.sent);
    cluster.verify_replicas();
}
