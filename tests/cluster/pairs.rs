//! Master/slave pairs with a witness.

use std::path::Path;
use std::time::{Duration, Instant};

use mq_tests::{Cluster, CommandExt, Load, assert_exactly_once, bin_dir, read, wait_for, wait_until};

fn create_orders(cluster: &Cluster) {
    cluster.admin("topic create --topic orders --queues 4").run();
    for group in ["live", "readers"] {
        cluster.admin(&format!("group create --group {group}")).run();
    }
}

/// Returns `node:role` of each voter of `broker-a`.
fn voters(cluster: &Cluster) -> Vec<String> {
    let list = cluster.admin("memberList --brokerName broker-a").json();
    let voters = crate::array(&list["members"]).iter().filter(|member| member["voter"] == true);
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let mut voters: Vec<_> =
        voters.map(|member| text(&member["node"]) + ":" + &text(&member["role"])).collect();
    voters.sort();
    voters
}

#[test]
fn pairs_survive_each_failure_are_repaired_and_grow_under_load() {
    let cluster = Cluster::builder().three_groups().pair().start();
    assert_eq!(voters(&cluster), ["b1:data", "b2:data", "n3:witness"]);
    create_orders(&cluster);
    let load = Load::start(&cluster, "orders", "live", 0, 50);
    for node in ["b1", "n3", "b2"] {
        cluster.kill(&[node]);
        load.wait_for_sends(20);
        cluster.wipe(node);
        cluster.script(&format!("replace-node {node}")).run();
    }
    assert_eq!(voters(&cluster), ["b1:data", "b2:data", "n3:witness"]);
    cluster.verify_replicas();

    cluster.add_node("b3");
    assert_eq!(voters(&cluster), ["b1:data", "b2:data", "b3:data"]);
    assert!(!cluster.path("n3", "data/broker-a").exists());
    cluster.kill(&["b1"]);
    load.wait_for_sends(20);
    let report = load.finish();
    cluster.start_all();
    assert_exactly_once(&cluster.receive_all("--topic orders --group readers", report.sent), report.sent);
    cluster.verify_replicas();
}

#[test]
fn a_broker_hosts_the_witness_of_one_group_and_the_data_of_another() {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b"]).prepare();
    let client = format!("client = \"{}\"", cluster.address("b3", "client"));
    for node in ["b1", "b2", "b3"] {
        cluster.edit_config(node, |config| config.replacen(&client, "witness = true", 1));
    }
    cluster.start_all();
    assert_eq!(voters(&cluster), ["b1:data", "b2:data", "b3:witness"]);
    create_orders(&cluster);
    cluster.admin("getBrokerConfig").run();

    // The master dies while the slave lacks acknowledged messages.
    cluster.kill(&["b2"]);
    cluster.send("orders", 1..=200);
    cluster.kill(&["b1"]);
    cluster.start_node("b2", None);
    cluster.send("orders", 201..=300);
    cluster.start_all();
    assert_exactly_once(&cluster.receive_all("--topic orders --group readers", 300), 300);
    cluster.verify_replicas();

    // Without its witness, a pair tolerates no failure, and says so.
    cluster.admin("removeMember --brokerName broker-a --member b3").run();
    cluster.kill(&["b1"]);
    let warnings = || read(cluster.path("b1", "log")).matches("broker-a has two voters").count();
    let before = warnings();
    cluster.start_node("b1", None);
    wait_until("the start logs a warning", || warnings() > before);
}

#[test]
fn a_broker_is_not_replaced_by_a_second_witness() {
    let cluster = Cluster::builder().pair().start();
    let (raft, api) = (cluster.address("n2", "raft"), cluster.address("n2", "api"));
    let member = format!("{{ node = \"n2\", raft = \"{raft}\", api = \"{api}\", witness = true }}");
    cluster.edit_config("n2", |config| {
        let config = config.replacen("join = false", "join = true", 1);
        format!("{config}\n[[broker.group]]\nname = \"broker-a\"\nmembers = [{member}]\n")
    });
    cluster.restart("n2");
    let replace = format!("replaceMember --brokerName broker-a --old b2 --node n2 --raftAddr {raft}");
    cluster.admin(&replace).exits(5, "2 of 3 voters would be witnesses; the limit is 1");
    let list = cluster.admin("memberList --brokerName broker-a").json();
    assert_eq!(crate::array(&list["members"]).len(), 3, "{list}");
    assert_eq!(voters(&cluster), ["b1:data", "b2:data", "n3:witness"]);
}

/// Returns the bytes of the files under `dir`. Files may disappear meanwhile.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size_of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    entries.map(size_of).sum()
}

#[test]
#[ignore = "writes 10 GiB on each member; see `.ci/job long:list`"]
fn the_witness_stays_under_256_mib_during_10_gib_of_traffic() {
    // The brokers delete old segments, so that the test needs about 8 GiB of disk space.
    let builder = Cluster::builder().pair().timers("lan").set("retention.log_bytes_max", "3GiB");
    let cluster = builder.set("retention.clean_interval_ms", "1000").start();
    let bench = "bench --size 16384 --in-flight 1024 --duration 3000s";
    let mut load = cluster.spawn_admin(&bin_dir(), "bench", bench);
    let (witness, mut peak) = (cluster.path("n3", "data/broker-a"), 0);
    let written = |node| {
        let segments =
            std::fs::read_dir(cluster.path(node, "data/broker-a/commitlog")).expect("a log").flatten();
        segments.filter_map(|file| file.file_name().to_str()?.parse::<u64>().ok()).max().unwrap_or(0)
    };
    let started = Instant::now();
    wait_for("both brokers have 10 GiB", Duration::from_secs(1_500), || {
        assert!(load.is_running(), "{}", load.stderr());
        peak = peak.max(size(&witness));
        (written("b1").min(written("b2")) >= 10 << 30).then_some(())
    });
    load.terminate();
    let (seconds, end) = (started.elapsed().as_secs(), size(&witness));
    println!(
        "10 GiB in {seconds} s; the witness held at most {} MiB, and {} MiB at the end",
        peak >> 20,
        end >> 20
    );
    assert!((1..256 << 20).contains(&peak), "{} MiB", peak >> 20);
}
