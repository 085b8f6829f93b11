//! Checks `consumerProgress`, the metric and `explain`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_tests::{CommandExt, TIMEOUT};
use serde_json::Value;

use super::node::{Node, TOPIC};
use crate::array;
use crate::messages::http_get;

const REASONS: [&str; 3] = ["retention", "reset", "restore"];

/// Reported numbers by their description.
type Figures = BTreeMap<String, usize>;

#[track_caller]
pub fn count(value: &Value) -> usize {
    value.as_u64().expect("a number") as usize
}

#[track_caller]
pub fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn expected(groups: &[&str], restore_skips: usize) -> Figures {
    let mut figures = Figures::new();
    for group in groups {
        let count = |reason| if reason == "restore" { restore_skips } else { 0 };
        figures.extend(REASONS.map(|reason| (format!("{group}: skipped by {reason}"), count(reason))));
        figures.extend(
            (restore_skips > 0).then(|| (format!("{group}: metric for restore in broker-a"), restore_skips)),
        );
        figures.insert(format!("{group}: lag in broker-a:0"), 0);
    }
    figures
}

fn reported(node: &Node) -> Figures {
    let mut figures = Figures::new();
    for consumer in array(&node.admin("consumerProgress").json()["groups"]) {
        let group = text(&consumer["group"]);
        for topic in array(&consumer["topics"]).iter().filter(|topic| topic["topic"] == TOPIC) {
            for (reason, skipped) in topic["skipped"].as_object().into_iter().flatten() {
                figures.insert(format!("{group}: skipped by {reason}"), count(skipped));
            }
            for queue in array(&topic["queues"]) {
                let name = format!("{group}: lag in {}:{}", text(&queue["broker_group"]), queue["queue"]);
                figures.insert(name, count(&queue["lag"]));
            }
        }
    }
    for line in http_get(&node.cluster.address("b1", "metrics"), "/metrics").lines() {
        let Some(series) = line.strip_prefix("raftmq_consumer_skipped_messages{") else { continue };
        let (labels, value) = series.split_once("} ").expect("a sample");
        let labels: BTreeMap<_, _> = labels.split(',').filter_map(|label| label.split_once('=')).collect();
        let [group, reason, broker_group] =
            ["consumer_group", "reason", "group"].map(|name| labels[name].trim_matches('"'));
        if value != "0" {
            figures.insert(
                format!("{group}: metric for {reason} in {broker_group}"),
                value.parse().expect("a number"),
            );
        }
    }
    figures
}

/// Waits until exactly these groups subscribe, with no lag in the only queue. Metrics are sampled.
pub fn assert_caught_up(node: &Node, groups: &[&str], restore_skips: usize) {
    let (expected, deadline) = (expected(groups, restore_skips), Instant::now() + TIMEOUT);
    while reported(node) != expected && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(250));
    }
    assert_eq!(reported(node), expected);
}

/// Checks the explanation of a stored message that the group has passed.
pub fn assert_passed(node: &Node, group: &str, number: u64, skip_reason: Option<&str>) {
    let report = node.admin(&format!("explain -t {TOPIC} -g {group} -k {number}")).json();
    let [message] = array(&report["messages"]) else { panic!("not one message: {report}") };
    assert_eq!(
        (text(&message["state"]), message["skip_reason"].as_str()),
        ("acknowledged_or_skipped", skip_reason),
        "{report}"
    );
}
