//! Forced recovery from one member, and rebuilding the name servers from the brokers.

use std::fs;
use std::io::Write as _;

use assert_cmd::Command;
use mq_client::{Client, Tls};
use mq_tests::{
    Cluster, CommandExt, TIMEOUT, assert_exactly_once, bin_dir, block_on, command, read, wait_for, wait_until,
};
use rustix::process::Signal;

use crate::backup::registered;
use crate::{array, raft_groups};

/// Returns a command of a node's server program, with the node's settings.
pub(crate) fn server(cluster: &Cluster, node: &str, args: &str) -> Command {
    let program = if node.starts_with('n') { "mqnamesrv" } else { "mqbroker" };
    let mut command = command(bin_dir().join(program), args);
    command.arg("-c").arg(cluster.path(node, "config.toml"));
    command
}

/// Lets `corrupt` change the log segment of a stopped broker that contains `text`, from that text on.
pub(crate) fn corrupt_log(cluster: &Cluster, node: &str, text: &str, corrupt: impl FnOnce(&mut [u8])) {
    let mut files = fs::read_dir(cluster.path(node, "data/broker-a/commitlog")).expect("a log");
    let found = files.find_map(|file| {
        let path = file.expect("a file").path();
        let bytes = fs::read(&path).expect("a segment");
        Some((bytes.windows(text.len()).position(|window| window == text.as_bytes())?, bytes, path))
    });
    let (at, mut bytes, path) = found.expect("the text is in the log");
    corrupt(&mut bytes[at..]);
    fs::File::options()
        .write(true)
        .open(path)
        .and_then(|mut file| file.write_all(&bytes))
        .expect("failed to write");
    // Startup does not check entries that a checkpoint covers.
    fs::remove_dir_all(cluster.path(node, "data/broker-a/state")).expect("failed to remove the checkpoints");
}

/// Discards the log of a stopped broker from the entry that contains `text`. Returns the command's standard error.
pub(crate) fn discard_log(cluster: &Cluster, node: &str, text: &str) -> String {
    corrupt_log(cluster, node, text, |bytes| bytes[0] ^= 1);
    let mut discard = command(bin_dir().join("mqbroker"), "accept-data-loss --yes --data");
    let done = discard.arg(cluster.path(node, "data")).assert().success();
    String::from_utf8_lossy(&done.get_output().stderr).into_owned()
}

fn join(cluster: &Cluster, node: &str) -> Command {
    let kind = if node.starts_with('n') { "--nameServers" } else { "" };
    cluster.admin(&format!("joinNode {kind} --node {node} --raftAddr {}", cluster.address(node, "raft")))
}

pub(crate) fn rejoin(cluster: &Cluster, node: &str) {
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

/// Waits until the name servers know `node` as the only member of all three broker groups.
fn wait_until_registered(cluster: &Cluster, node: &str) {
    let api = cluster.address(node, "api");
    let port = &api[api.rfind(':').expect("a port")..];
    let is_alone = |members: &&Vec<String>| matches!(&members[..], [only] if only.ends_with(port));
    wait_until("the recovered groups are registered", || {
        registered(cluster).is_some_and(|groups| groups.iter().filter(is_alone).count() == 3)
    });
}

#[test]
fn a_mistaken_recovery_does_not_start_beside_the_majority() {
    let cluster = Cluster::builder().three_groups().start();
    cluster.admin("topic create --topic orders --queues 2").run();
    cluster.admin("group create --group billing").run();
    cluster.send("orders", 1..=50);
    cluster.verify_replicas();
    cluster.kill(&["b1", "b2", "b3"]);
    server(&cluster, "b1", "force-recover --yes").run();
    cluster.start_node("b2", None);
    cluster.start_node("b3", None);
    cluster.send("orders", 51..=100);

    server(&cluster, "b1", "").exits(72, "a former member is running");
    cluster.send("orders", 101..=150);
    assert_exactly_once(&cluster.receive_all("--topic orders --group billing", 150), 150);
}

#[test]
fn a_second_recovery_fences_the_first() {
    let cluster = Cluster::builder().three_groups().prepare();
    // The name servers must not wait for the first group to fall silent.
    for node in ["n1", "n2", "n3"] {
        cluster.edit_config(node, |config| format!("limits.lost_after_ms = 600000\n{config}"));
    }
    cluster.start_all();
    cluster.verify_replicas();
    cluster.kill(&["b1", "b2", "b3"]);
    // Each run starts a generation, so that of b2 is the later one.
    for node in ["b1", "b2", "b2"] {
        server(&cluster, node, "force-recover --yes").run();
    }
    cluster.start_node("b1", None);
    wait_until_registered(&cluster, "b1");
    server(&cluster, "b2", "").exits(72, "a former member is running");

    cluster.signal("b1", Signal::STOP);
    cluster.start_node("b2", None);
    wait_until_registered(&cluster, "b2");
    cluster.signal("b1", Signal::CONT);
    wait_until_fenced(&cluster, "b1");
}

#[test]
fn a_lost_broker_group_is_restored_beside_the_others() {
    let cluster = Cluster::builder().three_groups().secure().start();
    cluster.admin("topic create --topic orders --queues 2").run();
    cluster.admin("group create --group billing").run();
    cluster.send("orders", 1..=100);
    let (backup, brokers) = (cluster.scratch("backup"), ["b1", "b2", "b3"]);
    cluster.admin("backup --to").arg(&backup).run();
    cluster.kill(&brokers);
    for node in brokers {
        std::fs::remove_dir_all(cluster.path(node, "data/broker-b")).expect("removed");
    }
    let restore =
        |options: &str| server(&cluster, "b1", &format!("restore --from {} {options}", backup.display()));
    restore("--group broker-b").run();
    // The repetition of an interrupted restore must not delete the healthy groups.
    mq_tests::write(cluster.path("b1", "data/RESTORING"), "broker-b\n");
    restore("").exits(1, "--group");
    restore("--group broker-a").exits(1, "broker-b is unfinished");
    restore("--group broker-b").run();

    cluster.admin("forgetBrokerGroup -b broker-b").run();
    cluster.start_node("b1", None);
    for node in ["b2", "b3"] {
        cluster.edit_config(node, |config| config.replace("join = false", "join = true"));
        cluster.start_node(node, None);
    }
    wait_until("the restored group is registered", || {
        registered(&cluster).is_some_and(|groups| groups.len() == 3)
    });
    for node in ["b2", "b3"] {
        join(&cluster, node).args(["--brokerName", "broker-b"]).run();
    }
    wait_for("the cluster is healthy", TIMEOUT, || cluster.admin("status").try_json());
    cluster.verify_replicas();
    assert_exactly_once(&cluster.receive_all("--topic orders --group billing", 100), 100);
}

#[test]
fn one_survivor_replaces_a_lost_majority_and_fences_it() {
    let cluster = Cluster::builder().three_groups().secure().start();
    cluster.admin("topic create --topic orders --queues 2").run();
    cluster.admin("group create --group billing").run();
    cluster.send("orders", 1..=100);
    let mut received = cluster.receive_all("--topic orders --group billing", 100);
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
    wait_until_registered(&cluster, "b1");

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
    received.extend(cluster.receive_all("--topic orders --group billing", 150));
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
        let mut admin = cluster.impatient_admin(args);
        admin.env_remove("MQADMIN_ACCESS_KEY").env_remove("MQADMIN_SECRET_KEY");
        admin
    };
    anonymous("listUser").run();
    anonymous("backup --to").arg(cluster.scratch("backup")).exits(5, "cannot back up");
    // The command copies all groups at once, and may report a broker's rejection first.
    let denial = block_on(async {
        let tls = Tls::ca_file(cluster.security_file("ca.pem")).expect("valid");
        let admin =
            Client::builder().name_servers(cluster.name_servers()).tls(tls).build().expect("valid").admin();
        admin.copy_group(&cluster.name_servers()[0], None).await?.next_response().await
    });
    assert!(denial.is_err_and(|error| error.to_string().contains("secrets")));
    cluster.send("orders", 51..=100);
    cluster.admin("group create --group billing").run();
    assert_exactly_once(&cluster.receive_all("--topic orders --group billing", 100), 100);
}
