//! What operators see and set on a cluster that many applications share.

use std::sync::Arc;
use std::time::Duration;

use mq_remoting::{Client, Frame, request, response};
use mq_tests::{Cluster, CommandExt, TIMEOUT, block_on, read, wait_until};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::health::get;

/// Their queues fill more than 16 pages of the progress RPC.
const GROUPS: usize = 2_100;
/// That of the official clients.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

fn await_page(address: &str, path: &str, texts: &[&str]) -> String {
    let mut page = String::new();
    wait_until(&format!("{path} has {texts:?}"), || {
        page = get(address, path).expect("a response");
        texts.iter().all(|text| page.contains(text))
    });
    page
}

/// Starts a push consumer of `orders` in each group. They send heartbeats until the runtime ends.
async fn subscribe(address: &str) {
    let mut client = Client::connect(address).await.expect("connects");
    client.timeout = TIMEOUT;
    let client = Arc::new(Mutex::new(client));
    for numbers in Vec::from_iter(0..GROUPS).chunks(100) {
        let groups = numbers.iter().map(|number| {
            json!({ "groupName": format!("group-{number:04}"), "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
                "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET", "subscriptionDataSet": [{ "topic": "orders", "subString": "*" }] })
        });
        let body = json!({ "clientID": format!("client-{}", numbers[0]), "consumerDataSet": Value::from_iter(groups) });
        let heartbeat = Frame::request(request::HEART_BEAT).with_json(&body);
        // A slow machine can miss the broker's deadline. If only some groups do, the response is a success with a remark.
        let is_complete = |reply: Frame| reply.code == response::SUCCESS && reply.remark.is_empty();
        let succeeds = async {
            while !is_complete(client.lock().await.call(heartbeat.clone()).await.expect("a response")) {}
        };
        tokio::time::timeout(TIMEOUT, succeeds).await.expect("a heartbeat succeeds");
        mq_runtime::tasks::spawn("heartbeats", repeat_heartbeat(Arc::clone(&client), heartbeat));
    }
}

async fn repeat_heartbeat(client: Arc<Mutex<Client>>, heartbeat: Frame) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        // The next heartbeat makes up for one that fails.
        drop(client.lock().await.call(heartbeat.clone()).await);
    }
}

#[test]
fn tools_list_thousands_of_groups_and_metrics_sum_those_beyond_their_limit() {
    let cluster =
        Cluster::builder().set("console.enabled", "true").set("limits.metric_names_max", "10").start();
    cluster.admin("topic create --topic orders").run();
    cluster.send("orders", 1..=3);
    let leader = cluster.leader("");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    runtime.block_on(subscribe(&cluster.address(&leader, "api")));

    let console = cluster.address("b1", "admin");
    await_page(&console, "/consumers?sort=Consumer+group&page=42", &["group-2099", "2051 to 2100 of 2,100"]);
    await_page(&console, "/consumers?filter=2099&topic=orders", &["group-2099"]);
    await_page(&console, "/topic?topic=orders", &["All 2,100"]);
    await_page(&console, "/clients?page=42", &["of 2,10"]);
    let progress = cluster.admin("consumerProgress").run();
    assert_eq!(progress.lines().filter(|line| line.contains("group-")).count(), GROUPS);

    wait_until("the lag is complete", || {
        let metrics = get(&cluster.address(&cluster.leader(""), "metrics"), "/metrics").expect("a response");
        let series = metrics.lines().filter(|line| line.starts_with("rocketmq_consumer_lag_messages{"));
        let lags = Vec::from_iter(series.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()));
        assert!(lags.len() <= 2 * 11, "{} series", lags.len());
        lags.iter().sum::<usize>() == 3 * GROUPS && metrics.contains("consumer_group=\"%OTHER%\"")
    });
    for number in 1..=12 {
        cluster.admin(&format!("topic create --topic unread-{number}")).run();
        cluster.send(&format!("unread-{number}"), 1..=2);
    }
    wait_until("the needed messages are complete", || {
        let metrics = get(&cluster.address(&cluster.leader(""), "metrics"), "/metrics").expect("a response");
        let series = metrics.lines().filter(|line| line.starts_with("raftmq_topic_needed_messages{"));
        let (unread, other) = ("holder=\"no_subscriber\"", "topic=\"%OTHER%\"");
        let counts = series.clone().filter(|line| line.contains(unread));
        counts.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum::<usize>() == 2 * 12
            && series.filter(|line| line.contains(other)).count() > 0
    });
}

#[test]
fn quota_is_set_at_run_time_and_its_rejections_are_reported() {
    let cluster = Cluster::start();
    cluster.admin("topic create --topic orders").run();
    cluster.admin("quota set -t orders").exits(2, "--messages");
    cluster.admin("quota set -g readers --bytes 1KiB").exits(2, "only messages");
    cluster.admin("quota set -t orders --messages 0").exits(2, "minimum is 1");
    cluster.admin("quota set -u alice --messages 5 --bytes 1MiB").run();
    cluster.admin("quota set -t orders --bytes 1").exits(0, "1 bytes per second");
    let listed: Value = serde_json::from_str(&cluster.admin("quota list --json").run()).expect("JSON");
    let expected = json!([
        { "kind": "topic", "name": "orders", "messages": null, "bytes": 1 },
        { "kind": "user", "name": "alice", "messages": 5, "bytes": 1 << 20 },
    ]);
    assert_eq!(listed["quotas"], expected);

    let leader = cluster.leader("");
    let send = || {
        let connect = async { Client::connect(&cluster.address(&leader, "api")).await };
        block_on(async { connect.await?.call(crate::remoting::send_request()).await }).expect("a response")
    };
    wait_until("a send is rejected", || send().remark.contains("exceeds its quota"));
    let limit = "raftmq_limit_reached_total{limit=\"quota\"} 1";
    await_page(
        &cluster.address(&leader, "metrics"),
        "/metrics",
        &[limit, "kind=\"topic\",name=\"orders\"} 1\n"],
    );
    wait_until("status names the limit and the remedy", || {
        let output = cluster.admin("status").output().expect("runs");
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ["limit quota", "topic \"orders\"", "mqadmin quota set"].iter().all(|text| printed.contains(text))
    });
    assert!(read(cluster.path(&leader, "log")).contains("reached a limit"));

    cluster.admin("quota delete -t orders").run();
    cluster.admin("quota delete -t orders").exits(3, "has no quota");
    wait_until("a send succeeds", || send().code == response::SUCCESS);
}
