//! Demo output: one text line or JSON object per step.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::checker::{Comparison, Outcome, Sent};
use super::faults::Killed;
use super::receive::Received;
use crate::cluster::Cluster;
use crate::history::record::Digest;

/// Prints steps.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    json: bool,
}

impl Printer {
    /// Creates a printer for text or JSON.
    pub fn new(json: bool) -> Self {
        Self { json }
    }

    fn line(self, step: &str, text: &str, value: Value) {
        if self.json {
            println!("{}", json!({ "step": step, "value": value }));
        } else {
            println!("{step:<8} {text}");
        }
    }

    /// Reports that the cluster is up, with leaders elected and brokers registered.
    pub fn started(self, cluster: &Cluster, name_leader: &str, leader: &str, took: Duration) {
        let list = |nodes: &[(String, String)], leader: &str| -> String {
            let star = |node: &str| if node == leader { format!("{node}*") } else { node.to_owned() };
            nodes.iter().map(|(node, _)| star(node)).collect::<Vec<_>>().join(" ")
        };
        let text = format!(
            "name servers {}   {} {}   clients {}   {:.1} s",
            list(&cluster.names, name_leader),
            crate::setup::BROKER_GROUP,
            list(&cluster.brokers, leader),
            cluster.clients.iter().map(|(_, address)| address.as_str()).collect::<Vec<_>>().join(","),
            took.as_secs_f64()
        );
        let value = json!({ "name_leader": name_leader, "leader": leader, "seconds": took.as_secs_f64() });
        self.line("start", &text, value);
    }

    /// Reports the created topic.
    pub fn topic(self, topic: &str, queues: u32, group: &str) {
        let value = json!({ "topic": topic, "queues": queues, "broker_group": group });
        self.line("topic", &format!("{topic}, {queues} queues in {group}"), value);
    }

    /// Reports send counts and latencies.
    pub fn sent(self, sent: &[Sent], took: Duration, file: &Path) {
        let acknowledged = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acknowledged { .. }));
        let mut times: Vec<u64> = acknowledged.map(|sent| sent.end - sent.begin).collect();
        times.sort_unstable();
        let quantile = |percent: usize| -> f64 {
            let at = (times.len() * percent / 100).min(times.len().saturating_sub(1));
            Duration::from_nanos(times.get(at).copied().unwrap_or(0)).as_secs_f64() * 1_000.0
        };
        let (p50, p99) = (quantile(50), quantile(99));
        let text = format!(
            "{} lines of {}, {} acknowledged (on disk on a quorum)   p50 {p50:.1} ms  p99 {p99:.1} ms   {:.1} s",
            sent.len(),
            file.display(),
            times.len(),
            took.as_secs_f64()
        );
        let value = json!({ "lines": sent.len(), "confirmed": times.len(), "p50_ms": p50, "p99_ms": p99,
            "seconds": took.as_secs_f64() });
        self.line("send", &text, value);
    }

    /// Reports that a short file is sent several times.
    pub fn repeated(self, file: &Path, copies: usize) {
        let text = format!("{} is short, so it is sent {copies} times", file.display());
        self.line("input", &text, json!({ "copies": copies }));
    }

    /// Reports a killed leader.
    pub fn killed(self, kill: &Killed) {
        let text = format!(
            "{} (leader of {} in term {}, pid {}, SIGKILL, {} sends in flight)   new leader {} (term {}) after {:.2} s",
            kill.node,
            kill.group,
            kill.term,
            kill.pid,
            kill.in_flight,
            kill.successor,
            kill.successor_term,
            kill.after.as_secs_f64()
        );
        let value = json!({ "node": kill.node, "group": kill.group, "term": kill.term, "in_flight": kill.in_flight,
            "successor": kill.successor, "successor_term": kill.successor_term, "seconds": kill.after.as_secs_f64() });
        self.line("kill", &text, value);
    }

    /// Reports that the killed nodes have restarted and caught up.
    pub fn restarted(self, killed: &[Killed], took: Duration) {
        let nodes: Vec<&str> = killed.iter().map(|kill| kill.node.as_str()).collect();
        let text =
            format!("{} restarted, all nodes caught up   {:.1} s", nodes.join(" "), took.as_secs_f64());
        self.line("restart", &text, json!({ "nodes": nodes, "seconds": took.as_secs_f64() }));
    }

    /// Reports the comparison of sent and received messages.
    pub fn received(self, comparison: &Comparison, received: &Received, lines: usize, took: Duration) {
        let text = format!(
            "{} of {lines} acknowledged   lost {}   unexpected {}   reordered {}   duplicates {} (allowed)   {:.1} s",
            comparison.acknowledged,
            comparison.lost,
            comparison.invented,
            comparison.reordered,
            comparison.duplicates,
            took.as_secs_f64()
        );
        let mut value = json!(comparison);
        if let Some(map) = value.as_object_mut() {
            map.insert("unsettled".into(), json!(received.failed_acks));
            map.insert("repeated_calls".into(), json!(received.retries));
        }
        self.line("receive", &text, value);
        if let Some((length, _)) = comparison.longest_gap {
            let seconds = Duration::from_nanos(length).as_secs_f64();
            let text = format!("longest time between two acknowledged sends: {seconds:.3} s");
            self.line("gap", &text, json!({ "seconds": seconds }));
        }
    }

    /// Reports the replica comparison.
    pub fn digest(self, digest: &Digest, members: usize) {
        let text = if digest.difference.is_empty() {
            format!("{} of {members} replicas identical up to index {}", digest.members, digest.index)
        } else {
            format!("replicas differ: {}", digest.difference)
        };
        self.line("check", &text, json!(digest));
    }

    /// Reports a reason for failure.
    pub fn problem(self, text: &str) {
        self.line("problem", text, json!(text));
    }

    /// Reports the verdict.
    pub fn end(self, passed: bool, dir: &Path, hold: bool) {
        let word = if passed { "PASS" } else { "FAIL" };
        let text = if hold {
            format!("running in {}   stop: deploy/cluster.sh down --dir {}", dir.display(), dir.display())
        } else {
            format!("data in {}   rerun: make demo   keep running: make demo DEMO_ARGS=--hold", dir.display())
        };
        self.line(word, &text, json!({ "passed": passed, "folder": dir.display().to_string() }));
    }
}
