//! Online backups, restored into a new cluster.

pub(crate) mod fixture;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use assert_cmd::Command;
use mq_client::Message;
use mq_client::admin::{Admin, AdminError, GroupCopy};
use mq_tests::{
    Cluster, ClusterBuilder, CommandExt, Load, TIMEOUT, assert_exactly_once, bin_dir, block_on, command,
    read, wait_until, write,
};
use serde_json::Value;

use crate::array;

const APP_SECRET: &str = "the-secret-of-the-app";
/// Longer than a backup takes, so that deliveries and delays are still pending in it.
const PENDING: Duration = Duration::from_secs(12);

/// Returns a builder of a cluster on which deliveries may expire quickly, as [`populate`] needs.
fn source_builder() -> ClusterBuilder {
    Cluster::builder().set("limits.invisible_ms_min", "1000")
}

/// Stores one of everything, for [`assert_populated`].
fn populate(cluster: &Cluster) {
    for command in [
        "topic create --topic plain --queues 2",
        "topic create --topic late --queues 1 --type DELAY",
        "topic create --topic poison --queues 1",
        "group create --group readers",
        "group create --group strict --max-attempts 1",
        "kv put -s app -k color -v blue",
        "kv put -s CLASSIC_ADDRESS -k broker-z -v 127.0.0.1:1",
        r#"kv put -s MIGRATION -k source -v {"name_servers":["127.0.0.1:2"],"raftmq_cluster":"c","masters":[],"route_refresh_ms":1,"finished":false}"#,
        &format!("createUser -u app -p {APP_SECRET}"),
        "createAcl -s User:app -r Topic:plain -a Pub -d Allow",
    ] {
        cluster.admin(command).run();
    }
    cluster.send("poison", 1..=3);
    cluster.receive("--topic poison --group strict --max 3 --no-ack --invisible 1s --wait 20s");
    cluster.send("plain", 1..=20);
    assert_exactly_once(&cluster.receive("--topic plain --group readers --max 20 --wait 60s"), 20);
    wait_until("there are dead letters", || {
        cluster.receive("--topic poison --group strict --wait 100ms");
        cluster.admin("topic route --topic %DLQ%strict").try_json().is_some()
    });
    cluster.send("plain", 21..=30);
    let hold = format!(
        "--topic plain --group readers --max 10 --wait 60s --no-ack --invisible {}s",
        PENDING.as_secs()
    );
    assert_eq!(cluster.receive(&hold).len(), 10);
    cluster.send("plain", 31..=40);
    block_on(async {
        let producer =
            cluster.client().build().expect("valid").producer().timeout(TIMEOUT).build().expect("valid");
        for number in 1..=5 {
            producer.send_after(Message::new("late", number.to_string()), PENDING).await.expect("sent");
        }
    });
}

fn assert_populated(cluster: &Cluster) {
    assert_eq!(cluster.admin("kv get -s app -k color").run(), "blue\n");
    cluster.admin("getAcl -s User:app").exits(0, "Topic:plain");
    assert_exactly_once(&cluster.receive("--topic %DLQ%strict --group readers --max 3 --wait 60s"), 3);
    let output = cluster.admin("--json receive --topic plain --group readers --max 20 --wait 60s").run();
    let delivery = |line| {
        let message: Value = serde_json::from_str(line).ok()?;
        Some((message["body"].as_str()?.parse().ok()?, message["attempt"].as_u64()?))
    };
    let mut deliveries: Vec<(u64, u64)> = output.lines().filter_map(delivery).collect();
    deliveries.sort_unstable();
    assert_eq!(
        deliveries,
        Vec::from_iter((21..=40).map(|number| (number, if number <= 30 { 2 } else { 1 })))
    );
    assert_eq!(cluster.receive("--topic plain --group readers --wait 300ms"), [0; 0]);
    assert_exactly_once(&cluster.receive("--topic late --group readers --max 5 --wait 60s"), 5);
}

/// Prepares a cluster with another name, whose nodes wait to be added unless they are restored.
pub(crate) fn new_cluster(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.prepare();
    for node in cluster.nodes() {
        cluster.edit_config(&node, |text| {
            assert!(text.contains(r#"cluster = "local""#));
            text.replace(r#"cluster = "local""#, r#"cluster = "copy""#).replace("join = false", "join = true")
        });
    }
    cluster
}

fn server(cluster: &Cluster, node: &str, args: &str) -> Command {
    let program = if node.starts_with('n') { "mqnamesrv" } else { "mqbroker" };
    let mut server = command(bin_dir().join(program), args);
    server.arg("-c").arg(cluster.path(node, "config.toml"));
    server
}

pub(crate) fn restore(cluster: &Cluster, node: &str, backup: &Path) -> Command {
    let mut restore = server(cluster, node, "restore");
    restore.arg("--from").arg(backup);
    restore
}

/// Returns the API addresses that the name servers know for each broker group, once they respond.
pub(crate) fn registered(cluster: &Cluster) -> Option<Vec<Vec<String>>> {
    let groups = block_on(async { cluster.client().build().expect("valid").admin().broker_groups().await });
    let addresses =
        |members: Vec<mq_protocol::cluster::MemberStatus>| members.into_iter().map(|m| m.api_address);
    Some(groups.ok()?.into_iter().map(|group| addresses(group.members).collect()).collect())
}

/// Starts a restored name server and then a restored broker. No address of the source may be visible in between.
pub(crate) fn start_restored(cluster: &Cluster, name_server: &str, broker: &str, groups: usize) {
    cluster.start_node(name_server, None);
    wait_until("the name server responds", || {
        registered(cluster).inspect(|found| assert!(found.is_empty())).is_some()
    });
    let keys = cluster.admin("kv list").run();
    assert!(!keys.contains("REMOTING_PORT") && !keys.contains("CLASSIC_ADDRESS"), "{keys}");
    assert_eq!(
        keys.contains("MIGRATION"),
        keys.contains(r#""name_servers":[]"#),
        "a migration is suspended: {keys}"
    );
    cluster.start_node(broker, None);
    let port = |address: &str| address.rsplit(':').next().map(str::to_owned);
    let own = port(&cluster.address(broker, "api"));
    wait_until("the groups register", || {
        let found = registered(cluster).unwrap_or_default();
        assert!(found.iter().flatten().all(|address| port(address) == own), "{found:?}");
        found.len() == groups && cluster.admin("topic list").try_json().is_some()
    });
}

#[test]
fn backup_under_load_restores_into_a_new_cluster_beside_the_source() {
    // A leadership transfer during a receive could change the delivery attempts.
    let source = source_builder().three_groups().secure().set("balance_leaders", "false").start();
    source.admin("topic create --topic orders --queues 2").run();
    source.admin("group create --group live").run();
    let load = Load::start(&source, "orders", "live", 0, 30);
    populate(&source);
    source.admin("updateBrokerConfig -c local -k retention.file_reserved_s -v 7777").run();
    let dir = source.scratch("backup");
    let mut as_app = source.impatient_admin("backup --to");
    as_app
        .arg(&dir)
        .env("MQADMIN_ACCESS_KEY", "app")
        .env("MQADMIN_SECRET_KEY", APP_SECRET)
        .exits(5, "cannot back up");
    let mut received = source.receive("--topic orders --group readers --max 10 --wait 60s --invisible 10s");
    let sent = load.sent();
    let report = source.admin("backup --to").arg(&dir).json();
    load.assert_running();
    drop(load);
    assert_eq!(array(&report["groups"]).len(), 4);
    assert_eq!(source.admin("backup --verify").arg(&dir).json(), report);
    source.admin("backup --to").arg(&dir).exits(2, "not empty");
    let files = std::fs::read_dir(&dir).expect("listed").map(|entry| entry.expect("listed").path());
    for path in files.chain([dir.clone()]) {
        assert_eq!(path.metadata().expect("exists").permissions().mode() & 0o077, 0, "{}", path.display());
    }

    let copy = new_cluster(Cluster::builder().three_groups().secure().set("balance_leaders", "false"));
    write(copy.security_file("admin.env"), &read(source.security_file("admin.env")));
    for node in ["n2", "b3"] {
        restore(&copy, node, &dir).run();
    }
    start_restored(&copy, "n2", "b3", 3);
    for (node, option) in [("n1", "--nameServers"), ("n3", "--nameServers"), ("b1", ""), ("b2", "")] {
        copy.start_node(node, None);
        copy.admin(&format!("joinNode --node {node} --raftAddr {} {option}", copy.address(node, "raft")))
            .run();
    }
    assert!(!copy.admin("getBrokerConfig").run().contains("7777"), "the longer period of the file applies");
    assert_populated(&copy);
    wait_until("every acknowledged message is delivered", || {
        received.extend(copy.receive("--topic orders --group readers --wait 500ms"));
        received.retain(|number| *number <= sent);
        received.len() as u64 >= sent
    });
    assert_exactly_once(&received, sent);
    let mut as_app = copy.admin("send --topic plain --body 41");
    as_app.env("MQADMIN_ACCESS_KEY", "app").env("MQADMIN_SECRET_KEY", APP_SECRET).run();
    copy.verify_replicas();
    assert_populated(&source);
    wait_until("the source is healthy", || source.admin("status").ok().is_ok());
}

/// Starts a copy and waits until the member has pinned its snapshot.
async fn pinned_copy(admin: &Admin, address: &str) -> Result<GroupCopy, AdminError> {
    let mut copy = admin.copy_group(address, Some("broker-a")).await?;
    while copy.next_response().await?.bytes_expected == 0 {}
    Ok(copy)
}

fn queue_digests(cluster: &Cluster) -> Vec<Value> {
    let report = cluster.admin("verify --no-name-servers").json();
    let is_queue = |part: &&Value| part["name"].as_str().is_some_and(|name| name.starts_with("queue/"));
    array(&report[0]["members"][0]["parts"]).iter().filter(is_queue).cloned().collect()
}

#[test]
#[ignore = "long"]
fn pair_with_a_purged_log_is_backed_up_and_abandoned_copies_free_their_pins() {
    let source = (Cluster::builder().pair())
        .set("log.segment_size", "1048576")
        .set("log.frame_limit", "262144")
        .set("log.snapshot_bytes_per_second", "1048576")
        .set("retention.log_bytes_max", "3145728")
        .set("retention.clean_interval_ms", "100")
        .start();
    source.admin("topic create --topic orders --queues 2").run();
    source.admin("group create --group readers").run();
    let lines: String = (1..=2_500).map(|number| format!("{number:02000}\n")).collect();
    source.admin("--timeout 20s send --topic orders").write_stdin(lines).run();
    let first_segment = format!("data/broker-a/commitlog/{:020}", 0);
    wait_until("the log is purged", || {
        ["b1", "b2"].iter().all(|node| !source.path(node, &first_segment).exists())
    });
    block_on(async {
        let (admin, address) = (source.client().build().expect("valid").admin(), source.address("b2", "api"));
        let copies = futures::future::join_all([(); 3].map(|()| pinned_copy(&admin, &address))).await;
        let errors: Vec<_> = copies.iter().filter_map(|copy| copy.as_ref().err()).collect();
        assert!(
            matches!(errors[..], [error] if error.to_string().contains("concurrent backups")),
            "{errors:?}"
        );
    });
    let dir = source.scratch("backup");
    source.admin("backup --to").arg(&dir).run();
    wait_until("only the newest checkpoints are kept", || {
        source.admin("verify").run();
        let names = std::fs::read_dir(source.path("b2", "data/broker-a/state")).expect("listed");
        names.flatten().filter(|entry| entry.file_name() != "live").count() == 2
    });

    let copy = new_cluster(Cluster::builder());
    for node in ["n1", "b1"] {
        restore(&copy, node, &dir).run();
    }
    start_restored(&copy, "n1", "b1", 1);
    assert_eq!(queue_digests(&copy), queue_digests(&source));
    let [mut restored, mut original] =
        [&copy, &source].map(|it| it.receive("--topic orders --group readers"));
    restored.sort_unstable();
    original.sort_unstable();
    assert!(restored == original && restored.contains(&2_500) && !restored.contains(&1));

    source.kill(&["b1", "b2"]);
    let failed = source.scratch("failed");
    source.admin("--timeout 1s backup --to").arg(&failed).exits(4, "broker-a");
    assert_eq!(std::fs::read_dir(failed).expect("listed").count(), 0);
}
