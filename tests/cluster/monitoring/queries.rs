//! Checks the dashboard's queries and the alert rules against the scraped series.

use std::collections::{BTreeMap, BTreeSet};

use mq_tests::{TIMEOUT, read, repository, wait_for};
use serde_json::Value;

use super::prometheus::Prometheus;
use crate::array;

/// A healthy cluster has no series of these, so their labels come from the generated reference.
const ONLY_AFTER_FAULTS: [&str; 3] =
    ["raftmq_consumer_skipped_messages", "raftmq_skipped_messages", "raftmq_contradicting_filters"];
/// The values of Grafana's variables.
const VARIABLES: [(&str, &str); 5] = [
    ("$cluster", "local"),
    ("$topic", ".*"),
    ("$consumer_group", ".*"),
    ("$__rate_interval", "1m"),
    ("$__range", "1h"),
];

/// The label names of each metric.
type Labels = BTreeMap<String, BTreeSet<String>>;

pub fn check(prometheus: &Prometheus) {
    let dashboard = read(repository().join("deploy/monitoring/dashboard.json"));
    let dashboard = VARIABLES.iter().fold(dashboard, |text, (name, value)| text.replace(name, value));
    let dashboard: Value = serde_json::from_str(&dashboard).expect("the dashboard is JSON");
    let targets = array(&dashboard["panels"]).iter().filter(|panel| panel["type"] != "row");
    for target in targets.flat_map(|panel| array(&panel["targets"])) {
        let expression = text(&target["expr"]);
        let samples = wait_for(expression, TIMEOUT, || {
            Some(prometheus.query(expression)).filter(|found| !found.is_empty())
        });
        for label in names_after(text(&target["legendFormat"]), "{{") {
            assert!(
                samples[0]["metric"].get(label).is_some(),
                "{expression} has no label {label} for its legend"
            );
        }
    }
    let labels = scraped_labels(prometheus);
    for target in array(&dashboard["panels"]).iter().filter_map(|panel| panel["targets"].as_array()).flatten()
    {
        check_names(text(&target["expr"]), &labels);
    }
    for variable in
        array(&dashboard["templating"]["list"]).iter().filter(|variable| variable["type"] == "query")
    {
        let arguments =
            text(&variable["query"]).strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')'));
        let (selector, label) =
            arguments.and_then(|text| text.rsplit_once(", ")).expect("a selector and a label");
        let samples = prometheus.query(selector);
        assert!(samples.iter().any(|sample| sample["metric"].get(label).is_some()), "{variable}");
    }

    let rules = prometheus.get("/api/v1/rules").expect("the rules");
    let rules: Vec<_> =
        array(&rules["data"]["groups"]).iter().flat_map(|group| array(&group["rules"])).collect();
    assert!(!rules.is_empty());
    for rule in rules {
        check_rule(rule, &labels);
    }
    let alerts = prometheus
        .query(r#"ALERTS{alertname!~"RaftMQ(DeadLetters|Disk.*|CertificateExpiring)",alertstate="firing"}"#);
    assert!(alerts.is_empty(), "a healthy cluster has alerts: {alerts:?}");
}

fn check_rule(rule: &Value, labels: &Labels) {
    let expression = text(&rule["query"]);
    assert_eq!(rule["health"], "ok", "{rule}");
    let available = check_names(expression, labels);
    let grouping = expression.split_once(" by (").and_then(|(_, rest)| rest.split_once(')'));
    for label in names_after(text(&rule["annotations"]["summary"]), "$labels.") {
        let is_kept = grouping.is_none_or(|(kept, _)| words(kept).any(|word| word == label));
        assert!(is_kept && available.contains(label), "{expression} has no label {label} for its summary");
    }
    let runbook = text(&rule["annotations"]["runbook"]);
    let (page, anchor) = runbook.split_once('#').unwrap_or((runbook, ""));
    let page = read(repository().join(page)).to_lowercase().replace(' ', "-");
    assert!(anchor.is_empty() || page.contains(&format!("#-{anchor}\n")), "there is no {runbook}");
}

/// Asserts that the metrics of an expression exist, each with the labels of its selector, and that one of them has each
/// label that the expression groups or joins by. Returns the labels of all of them.
fn check_names(expression: &str, labels: &Labels) -> BTreeSet<String> {
    let unquoted: String = expression.split('"').step_by(2).collect();
    let of_metric =
        |name: &str| labels.get(name).unwrap_or_else(|| panic!("{expression}: there is no metric {name}"));
    let metrics = words(&unquoted).filter(|word| *word == "up" || word.contains("mq_"));
    let available: BTreeSet<_> = metrics.flat_map(of_metric).cloned().collect();
    assert!(!available.is_empty(), "{expression} names no metric");
    for (before, selector) in unquoted.split('}').filter_map(|part| part.split_once('{')) {
        let metric = words(before).last().expect("a metric name");
        for label in words(selector) {
            assert!(of_metric(metric).contains(label), "{expression}: {metric} has no label {label}");
        }
    }
    for keyword in [" by (", " on ("] {
        let lists = unquoted.split(keyword).skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for label in lists.flat_map(words) {
            assert!(available.contains(label), "{expression}: no metric has the label {label}");
        }
    }
    available
}

fn scraped_labels(prometheus: &Prometheus) -> Labels {
    let mut labels = Labels::new();
    for sample in prometheus.query(r#"{job="raftmq"}"#) {
        let names = sample["metric"].as_object().expect("labels").keys().cloned();
        labels.entry(text(&sample["metric"]["__name__"]).to_owned()).or_default().extend(names);
    }
    let reference = read(repository().join("docs/reference/metrics.md"));
    for name in ONLY_AFTER_FAULTS {
        let row = reference.lines().find(|line| line.starts_with(&format!("| `{name}` |"))).expect(name);
        let own = words(row.split('|').nth(3).expect("a column of labels")).map(str::to_owned);
        labels.insert(name.to_owned(), own.chain(labels["up"].clone()).collect());
    }
    labels
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric() && character != '_')
        .filter(|word| !word.is_empty())
}

/// Returns the word after each `prefix` in a template.
fn names_after<'a>(template: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    template.split(prefix).skip(1).filter_map(|rest| words(rest).next())
}

#[track_caller]
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}
