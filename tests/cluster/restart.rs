//! Rolling restarts, and crashes of the whole cluster after every kind of request.

use mq_protocol::v2::TransactionResolution::{Commit, Rollback};
use mq_tests::{Cluster, CommandExt, Load, assert_exactly_once};
use serde_json::Value;

use crate::raw_client::RawClient;
use crate::{array, orders_cluster};

#[test]
fn rolling_restart_is_invisible_to_clients() {
    let cluster = orders_cluster();
    cluster.send("orders", 1..=200);
    let mut received = cluster.receive("--topic orders --group readers --max 200 --wait 60s");
    let leaders = [cluster.leader("--nameServers"), cluster.leader("")];
    let pids = || cluster.nodes().iter().map(|node| cluster.pid(node)).collect::<Vec<_>>();
    let old_pids = pids();

    let load = Load::start(&cluster, "orders", "live", 200, 50);
    let output = cluster.script("rolling-restart").run();
    load.assert_running();
    let order: Vec<_> = output.lines().map(|line| line.trim_end_matches(": restart")).collect();
    assert_eq!(order.len(), 6, "{output}");
    assert_eq!(leaders, [order[2], order[5]], "the leaders must restart last");
    assert!(pids().iter().all(|pid| !old_pids.contains(pid)), "an old process is left");

    let report = load.finish_with_redeliveries();
    assert_exactly_once(&report.received, report.sent);
    received.extend(cluster.receive_all("--topic orders --group readers", report.sent - 200));
    assert_exactly_once(&received, report.sent);
    cluster.script("down").run();
    for (path, log) in cluster.logs() {
        assert_eq!(log.lines().find(|line| line.contains(" ERROR ")), None, "in {}", path.display());
    }
}

/// Returns the digest of each queue and column family. The log is left out, because elections and digest
/// marks extend it.
fn state_digests(cluster: &Cluster) -> Vec<Value> {
    let groups = cluster.admin("digest --broker-group broker-a --no-name-servers --parts").json();
    let [group] = array(&groups) else { panic!("expected one group: {groups}") };
    assert_eq!(group["equal"], true, "{group}");
    assert_eq!(array(&group["members"]).len(), 3, "{group}");
    let is_log = |part: &Value| part["name"].as_str().and_then(|name| name.split('/').next()) == Some("log");
    let parts: Vec<_> = array(&group["members"][0]["parts"]).iter().filter(|p| !is_log(p)).cloned().collect();
    assert!(!parts.is_empty(), "no parts to compare");
    parts
}

/// Kills all nodes at once, restarts them, and asserts that the state is unchanged.
#[track_caller]
fn crash_and_compare(cluster: &Cluster) {
    let before = state_digests(cluster);
    cluster.kill(&["b1", "b2", "b3", "n1", "n2", "n3"]);
    cluster.start_all();
    assert_eq!(state_digests(cluster), before, "the restart changed the state");
}

#[test]
fn topics_groups_and_progress_survive_a_full_crash() {
    let cluster = Cluster::start();
    let step = |args: &str| {
        println!("mqadmin {args}");
        cluster.admin(args).run();
        crash_and_compare(&cluster);
    };
    step("topic create --topic orders --queues 4");
    step("group create --group readers");
    cluster.send("orders", 1..=200);
    crash_and_compare(&cluster);
    step("receive --topic orders --group readers --max 50 --no-ack --invisible 1h --wait 60s");
    step("receive --topic orders --group readers --max 50 --wait 60s");
    step("resetOffsetByTime -t orders -g readers -s 0");
    assert_eq!(
        cluster.receive("--topic orders --group readers --max 200 --no-ack --invisible 1h --wait 60s").len(),
        200
    );
    step("topic create --topic orders --queues 8");
    step(
        "group create --group set --ordered true --max-attempts 5 --retry-pauses 1s,7s --from-latest \
         --consume-enabled false",
    );
    step("group create --group set --exponential-pauses 1s,9s,3");
    cluster.admin("topic create --topic gone").run();
    step("topic delete --topic gone");
    step("group delete --group readers");
}

/// Handles issued before a crash must remain valid after it, on any broker.
#[test]
fn handles_transactions_and_offsets_survive_a_full_crash() {
    // A transaction check between two digests could change the state.
    let cluster = Cluster::builder().set("limits.transaction_check_after_ms", "3600000").start();
    cluster.admin("group create --group readers").run();
    let client = RawClient::new(&cluster);
    for kind in ["FIFO", "DELAY", "TRANSACTION", "PRIORITY"] {
        cluster.admin(&format!("topic create --topic typed-{kind} --type {kind} --queues 2")).run();
    }
    cluster.admin("topic create --topic typed --queues 2").run();
    cluster.admin("group create --group held").run();
    crash_and_compare(&cluster);

    let handle = client.send_delayed("typed-DELAY");
    crash_and_compare(&cluster);
    client.recall("typed-DELAY", &handle);
    crash_and_compare(&cluster);

    let topic = "typed-TRANSACTION";
    let transaction = client.send_half(topic);
    crash_and_compare(&cluster);
    client.end_transaction(topic, &transaction, Commit);
    crash_and_compare(&cluster);
    client.end_transaction(topic, &transaction, Commit);
    client.end_transaction(topic, &client.send_half(topic), Rollback);
    crash_and_compare(&cluster);
    assert_eq!(cluster.receive_all("--topic typed-TRANSACTION --group readers", 1).len(), 1);

    cluster.send("typed", 1..=8);
    let message = client.receive("held", "typed");
    crash_and_compare(&cluster);
    let handle = client.change_invisible_duration("held", "typed", message.receipt_handle());
    crash_and_compare(&cluster);
    client.dead_letter("held", "typed", &handle, &message.message_id);
    crash_and_compare(&cluster);
    client.dead_letter("held", "typed", &handle, &message.message_id);
    assert_eq!(cluster.receive_all("--topic %DLQ%held --group readers", 1).len(), 1);

    let end = client.end_offset("typed");
    client.update_offset("held", "typed", end);
    crash_and_compare(&cluster);
    assert_eq!(client.pull("held", "typed"), end);
    assert_eq!(client.get_offset("held", "typed"), end);
    crash_and_compare(&cluster);
}
