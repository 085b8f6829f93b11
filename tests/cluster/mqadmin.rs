//! `mqadmin` commands against a real cluster.

use std::process::Command;

use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, bin_dir, command, wait_for, wait_until};
use serde_json::{Value, json};

use crate::array;

#[test]
fn inspection_commands() {
    let cluster = Cluster::start();
    check_key_value_store(&cluster);
    cluster.admin("topic create --topic watched").run();
    check_consumer_connections(&cluster);
    check_message_queries(&cluster);

    assert_eq!(cluster.admin("listGivenUpTransactions").json(), json!([]));
    cluster.admin("listGivenUpTransactions").exits(0, "OFFSET");
    let raft = cluster.address("b2", "raft");
    let replace = cluster.admin("replaceMember --old 99 --node b2 --raftAddr").arg(raft).assert().success();
    assert!(String::from_utf8_lossy(&replace.get_output().stderr).contains("99"), "no warning: {replace:?}");

    cluster.admin("verify --no-name-servers --parts --log-to 1").exits(0, "log/00000000000000000000");
    let parts = cluster.admin(&format!("verify --no-name-servers --parts --log-from {}", 1_u64 << 40)).run();
    assert!(!parts.contains("log/"), "segments below the range were verified: {parts}");
    cluster.admin("verify --log-from 2 --log-to 1").exits(2, "--log-to");
}

fn check_key_value_store(cluster: &Cluster) {
    // The brokers write their remoting ports, too, so revisions are not consecutive.
    let revision = |args: &str| cluster.admin(args).json()["revision"].as_u64().expect("a revision");
    let first = revision("kv put -s s -k k -v one --expect 0");
    let conflict = cluster.admin("kv put -s s -k k -v two --expect 0").exits(1, r#""one""#);
    assert!(conflict.contains(&format!("revision {first}")), "{conflict}");
    let second = revision("updateKvConfig -s s -k k -v two");
    assert_eq!(cluster.admin("kv get -s s -k k").run(), "two\n");
    cluster.admin("--json kv list").exits(0, &format!(r#""revision":{second}"#));

    let watcher = cluster.spawn_admin(&bin_dir(), "watcher", &format!("kv watch -s s --after {first}"));
    let third = revision(&format!("deleteKvConfig -s s -k k --expect {second}"));
    assert!(first < second && second < third);
    cluster.admin("kv get -s s -k k").exits(3, "key");
    wait_until("the watcher prints both changes", || watcher.stdout().lines().count() >= 2);
    assert_eq!(watcher.stdout(), format!("{second} s/k = two\n{third} s/k deleted\n"));
}

/// Every broker must list a connected consumer exactly once.
fn check_consumer_connections(cluster: &Cluster) {
    cluster.admin("group create --group watchers").run();
    let consumer =
        cluster.spawn_admin(&bin_dir(), "consumer", "receive --topic watched --group watchers --follow");
    for broker in cluster.brokers() {
        let listing: Value = wait_for("the consumer is listed", TIMEOUT, || {
            let listing = cluster.admin(&format!("--broker {broker} consumerConnection -g watchers")).json();
            listing.to_string().contains(r#""type":"SIMPLE_CONSUMER""#).then_some(listing)
        });
        let [client] = array(&listing["clients"]) else { panic!("expected one client: {listing}") };
        assert_eq!(array(&client["connections"]).len(), 1, "{client}");
        assert_eq!(client["subscriptions"][0]["topic"], "watched");
    }
    drop(consumer);
    cluster.admin("consumerConnection -g missing-group").exits(3, "missing-group");
}

fn check_message_queries(cluster: &Cluster) {
    cluster.admin("send --topic watched --key order-7 --body hello").run();
    let found = cluster.admin("queryMsgByKey -t watched -k order-7").json();
    let message = &found["messages"][0];
    let id = message["message_id"].as_str().unwrap_or_else(|| panic!("no message id in {found}"));
    cluster.admin("queryMsgById -t watched -i").arg(id).exits(0, "order-7");
    assert_eq!(cluster.admin("queryMsgByKey -t watched -k order-8").json()["messages"], json!([]));

    let offset_id = format!("7F00000100002A9F{:016X}", message["log_offset"].as_u64().expect("log_offset"));
    cluster.admin("queryMsgById -t watched -i").arg(&offset_id).exits(0, "order-7");
    cluster.admin("topic create --topic other").run();
    cluster.admin("queryMsgById -t other -i").arg(&offset_id).exits(3, &offset_id);
    cluster.admin("queryMsgByKey -t watched -k order-7 --brokerName typo").exits(3, "typo");
}

/// Starts the only member of `broker-b` in the cluster `name`, configured through the environment, and creates
/// the topic `scoped` on it. Returns the process and its API address.
fn start_single_broker(
    cluster: &Cluster,
    name: &str,
    first_port: u16,
    args: &[&str],
) -> (Background, String) {
    let [api, raft, client] = [0, 1, 2].map(|index| cluster.spare_address(first_port + index));
    let member = format!("{{node='x1',raft='{raft}',api='{api}',client='{client}'}}");
    let mut broker = Command::new(bin_dir().join("mqbroker"));
    broker.args(args).env_remove("NAMESRV_ADDR").env("MQ_DATA", cluster.scratch(name)).envs([
        ("MQ_CLUSTER", name),
        ("MQ_NODE", "x1"),
        ("MQ_API_LISTEN", &api),
        ("MQ_RAFT_LISTEN", &raft),
        ("MQ_CLIENT_LISTEN", &client),
        ("MQ_METRICS_LISTEN", "127.0.0.1:0"),
        ("MQ_ADMIN_LISTEN", "127.0.0.1:0"),
        ("MQ_BROKER_GROUP", &format!("[{{name='broker-b',members=[{member}]}}]")),
    ]);
    let broker = Background::spawn(&mut broker, &cluster.scratch(name));
    let create = format!("--broker {api} --timeout 30s topic create -t scoped --broker-group broker-b");
    command(bin_dir().join("mqadmin"), &create).exits(0, "created");
    (broker, api)
}

/// `-c` is checked against the cluster's name, and `-b` limits a command to the groups of one broker.
#[test]
fn cluster_and_broker_options_limit_the_scope() {
    let cluster = Cluster::start();
    let name_servers = cluster.name_servers().join(";");
    let (mut second_broker, second) = start_single_broker(&cluster, "local", 0, &["-n", &name_servers]);
    let (mut staging_broker, staging) = start_single_broker(&cluster, "staging", 3, &[]);
    let admin = |args: &str| {
        let mut admin = command(bin_dir().join("mqadmin"), "--timeout 30s --namesrv");
        admin.arg(&name_servers).args(args.split_whitespace());
        admin
    };
    let without_name_servers = |args: &str| command(bin_dir().join("mqadmin"), args);
    wait_until("broker-b is registered", || admin("topicList").run().contains("broker-b"));

    admin("updateTopic -c local -t scoped").exits(0, "broker-b");
    admin("updateSubGroup -c local -g scoped").run();
    admin("deleteTopic -c staging -t scoped").exits(2, r#""local""#);
    without_name_servers(&format!("deleteTopic -b {staging} -c local -t scoped")).exits(2, r#""staging""#);
    admin(&format!("--broker {staging} topic delete -t scoped")).exits(2, r#""staging""#);
    without_name_servers(&format!("--broker {staging} deleteTopic -b {second} -t scoped"))
        .exits(2, r#""staging""#);
    admin("queryMsgByOffset -t scoped -i 0 -o 0").exits(2, "broker-a, broker-b");

    admin("updateTopic -t fifo -a +message.type=FIFO --broker-group broker-a").exits(0, "broker-a");
    let _ = admin("bench -t fifo --in-flight 1 --warm-up 0s --duration 1ms").output();
    assert!(!admin("topicRoute -t fifo").run().contains("broker-b"), "bench extended an existing topic");

    for args in [
        format!("getBrokerConfig -b {second}"),
        format!("deleteExpiredCommitLog -b {second}"),
        format!("resetOffsetByTime -b {second} -g scoped -t scoped -s 0"),
        format!("deleteSubGroup -b {second} -g scoped"),
        format!("topic delete --broker {second} -t scoped"),
    ] {
        let output = admin(&args).args(["-c", "local"]).run();
        assert!(output.contains("broker-b") && !output.contains("broker-a"), "{args}: {output}");
    }
    assert_eq!(admin("deleteTopic -c local -t scoped").json()["deleted_in"], json!(["broker-a"]));
    let config = admin("getBrokerConfig -b").arg(cluster.address("b2", "api")).run();
    assert_eq!(config.lines().filter(|line| line.starts_with("# ")).collect::<Vec<_>>(), ["# b2"]);
    assert!(second_broker.terminate().success() && staging_broker.terminate().success());
}
