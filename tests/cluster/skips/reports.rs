//! Compares the model with `consumerProgress`, the metric and `explain`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_tests::{CommandExt, TIMEOUT};
use serde_json::Value;

use super::model::{Balance, Entry, Fate};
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

fn expected(balances: &[Balance]) -> Figures {
    let mut figures = Figures::new();
    for balance @ Balance { group, .. } in balances {
        for ((broker_group, reason), count) in &balance.skipped {
            figures.insert(format!("{group}: metric for {reason} in {broker_group}"), *count);
        }
        if balance.subscribed {
            figures.extend(
                REASONS.map(|reason| (format!("{group}: skipped by {reason}"), balance.skipped_by(reason))),
            );
            for ((broker_group, id), queue) in &balance.queues {
                figures.insert(format!("{group}: lag in {broker_group}:{id}"), queue.lag());
            }
        }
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

/// Waits until the lag and the skip counts equal the model's. Metrics are sampled, and subscriptions spread in the background.
pub fn assert_figures(node: &Node, balances: &[Balance]) {
    let (expected, deadline) = (expected(balances), Instant::now() + TIMEOUT);
    loop {
        let reported = reported(node);
        if reported == expected {
            return;
        }
        let pairs = expected
            .keys()
            .chain(reported.keys())
            .map(|name| (name, (expected.get(name), reported.get(name))));
        let differences: BTreeMap<_, _> = pairs.filter(|(_, (model, broker))| model != broker).collect();
        assert!(Instant::now() < deadline, "(model, broker) differ: {differences:?}");
        std::thread::sleep(Duration::from_millis(250));
    }
}

/// Checks the explanation of a message that is still stored.
pub fn assert_explained(node: &Node, balance: &Balance, entry: &Entry) {
    let Balance { group, filters, .. } = balance;
    let report = node.admin(&format!("explain -t {TOPIC} -g {group} -k {}", entry.message.number)).json();
    let [message] = array(&report["messages"]) else { panic!("not one message: {report}") };
    let (state, reason) = (text(&message["state"]), message["skip_reason"].as_str());
    let is_filtered = state == "filtered_out" && *filters && !entry.message.matches;
    let agrees = match entry.fate {
        _ if state == "dead_lettered" => entry.has_dead_letter,
        Fate::Owed | Fate::Pulled => matches!(state, "waiting" | "no_consumer") || is_filtered,
        Fate::InFlight(_) => state == "in_flight",
        Fate::Acknowledged | Fate::FilteredOut | Fate::NotOwed => {
            let is_older = state == "before_start" && balance.is_before_subscription(entry.message);
            state == "acknowledged_or_skipped" || is_filtered || is_older
        }
        Fate::Skipped(_) => state == "acknowledged_or_skipped",
        Fate::DeadLettered => false,
    };
    let expected = if let Fate::Skipped(reason) = entry.fate { Some(reason) } else { None };
    assert!(
        agrees && (reason == expected || state == "dead_lettered"),
        "{group}: the model has {entry:?}, but the broker explains {message}"
    );
}
