//! Forced recovery from one member, and rebuilding the name servers from the brokers.

use assert_cmd::Command;
use mq_tests::{
    Cluster, CommandExt, TIMEOUT, assert_exactly_once, bin_dir, command, read, wait_for, wait_until,
};

use crate::{array, raft_groups};

/// Returns a command of a node's server program, with the node's settings.
fn server(cluster: &Cluster, node: &str, args: &str) -> Command {
    let program = if node.starts_with('n') { "mqnamesrv" } else { "mqbroker" };
    let mut command = command(bin_dir().join(program), args);
    command.arg("-c").arg(cluster.path(node, "config.toml"));
    command
}

fn join(cluster: &Cluster, node: &str) -> Command {
    let kind = if node.starts_with('n') { "--nameServers" } else { "" };
    cluster.admin(&format!("joinNode {kind} --node {node} --raftAddr {}", cluster.address(node, "raft")))
}

fn rejoin(cluster: &Cluster, node: &str) {
    cluster.wipe(node);
    cluster.edit_config(node, |config| config.replace("join = false", "join = true"));
    cluster.start_node(node, None);
    join(cluster, node).run();
}

fn wait_until_fenced(cluster: &Cluster, node: &str) {
    wait_until("the old member is fenced", || {
        read(cluster.path(node, "log")).contains("fenced by a forced recovery")
    });
    wait_until("the old member exits", || {
        read(format!("/proc/{}/stat", cluster.pid(node)))
            .rsplit(") ")
            .next()
            .is_some_and(|rest| rest.starts_with('Z'))
    });
}

#[test]
fn one_survivor_replaces_a_lost_majority_and_fences_it() {
    let cluster = Cluster::builder().three_groups().secure().start();
    cluster.admin("topic create --topic orders --queues 2").run();
    cluster.admin("group create --group billing").run();
    cluster.send("orders", 1..=100);
    let mut received = cluster.receive("--topic orders --group billing");
    cluster.send("orders", 101..=200);
    cluster.verify_replicas();

    server(&cluster, "b1", "force-recover --yes").exits(1, "stop the node first");
    cluster.kill(&["b1", "n1"]);
    server(&cluster, "b1", "force-recover --yes").exits(1, "b2 (broker-a)");
    server(&cluster, "n1", "force-recover --yes").exits(1, "n3 (name)");
    cluster.send("orders", 1001..=1030);
    cluster.kill(&["b2", "b3", "n2", "n3"]);

    server(&cluster, "b1", "force-recover --group nosuch").exits(1, "nosuch");
    server(&cluster, "b1", "force-recover").exits(1, "whatever was acknowledged after 2");
    // The second run is the retry after an interruption.
    for node in ["n1", "b1", "b1"] {
        server(&cluster, node, "force-recover --yes").run();
    }
    cluster.start_node("n1", None);
    cluster.start_node("b1", None);

    // The old majority returns with its longer log.
    for node in ["b2", "b3", "n2", "n3"] {
        cluster.start_node(node, None);
    }
    for node in ["b2", "b3", "n2", "n3"] {
        wait_until_fenced(&cluster, node);
    }
    cluster.kill(&["b1"]);
    server(&cluster, "b2", "").exits(72, "fenced by a forced recovery");
    cluster.start_node("b1", None);

    for node in ["n2", "n3", "b2", "b3"] {
        rejoin(&cluster, node);
    }
    join(&cluster, "b3").run();
    let status = wait_for("the cluster is healthy", TIMEOUT, || cluster.admin("status").try_json());
    assert_eq!(raft_groups(&status).len(), 4);
    for group in ["--nameServers", "-b broker-a", "-b broker-b", "-b broker-c"] {
        assert_eq!(cluster.members(group).iter().filter(|member| member.is_voter).count(), 3, "{group}");
    }
    cluster.verify_replicas();

    cluster.kill(&["b1", "n1"]);
    cluster.send("orders", 201..=250);
    received.extend(cluster.receive("--topic orders --group billing"));
    assert_exactly_once(&received, 250);
}

#[test]
fn lost_name_servers_are_rebuilt_from_the_brokers() {
    let cluster = Cluster::builder().three_groups().secure().start();
    cluster.admin("topic create --topic orders --queues 2").run();
    cluster.admin("createUser -u shop").run();
    cluster.admin("createAcl -s User:shop -r Topic:orders -a Pub -d Allow").run();
    let copy = || std::fs::read(cluster.path("b1", "data/.acl")).unwrap_or_default();
    wait_until("the broker stores the rule", || String::from_utf8_lossy(&copy()).contains("Topic:orders"));
    let before = copy();
    cluster.admin("updateUser -u shop --userStatus disable").run();
    wait_until("the broker stores the revocation", || copy() != before);
    let users = |command| cluster.admin(command).json().to_string().replace(char::is_numeric, "");
    let expected = [users("listUser"), users("listAcl")];
    cluster.send("orders", 1..=50);
    server(&cluster, "b1", "restore-users").exits(1, "already have 2 users");

    let name_servers = ["n1", "n2", "n3"];
    cluster.kill(&name_servers);
    for node in name_servers {
        cluster.wipe(node);
        cluster.edit_config(node, |config| {
            config.replace("[auth]\nmode = \"required\"", "[auth]\nmode = \"permissive\"")
        });
        cluster.start_node(node, None);
    }
    server(&cluster, "b1", "restore-users").run();
    wait_until("every group has registered its topics", || {
        cluster
            .admin("topic route --topic orders")
            .try_json()
            .is_some_and(|route| array(&route["groups"]).len() == 3)
    });
    assert_eq!([users("listUser"), users("listAcl")], expected);
    // Permissive name servers serve an anonymous caller, except for the secrets.
    let anonymous = |args| {
        let mut admin = cluster.admin(args);
        admin.env_remove("MQADMIN_ACCESS_KEY").env_remove("MQADMIN_SECRET_KEY");
        admin
    };
    anonymous("listUser").run();
    anonymous("backup --to").arg(cluster.scratch("backup")).exits(5, "secrets");
    cluster.send("orders", 51..=100);
    cluster.admin("group create --group billing").run();
    assert_exactly_once(&cluster.receive("--topic orders --group billing"), 100);
}
