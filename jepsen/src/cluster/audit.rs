//! Finds denied requests in the nodes' logs. That covers what no history records: one-way requests, status queries,
//! `mqadmin`, and requests between nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::{Cluster, security};
use crate::history::Recorder;
use crate::history::record::{Fault, Payload, Role};

/// A user that does not exist.
const INTRUDER: &str = "intruder";
/// Nodes log only the start of an unknown access key.
const INTRUDER_IN_LOG: &str = "user=\"intr";
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// For each node of a secure cluster, the length of its log when the run began.
#[derive(Debug, Default)]
pub(super) struct Audit(BTreeMap<String, usize>);

impl Audit {
    /// Checks that every node denies an unknown user and logs that, so that a log without denials means something.
    pub(super) async fn begin(cluster: &Cluster) -> anyhow::Result<Self> {
        let intruder = cluster.connectors.user.as_user(INTRUDER, "not-a-secret")?;
        let (mut lengths, end) = (BTreeMap::new(), Instant::now() + TIMEOUT);
        for (node, address) in cluster.names.iter().chain(&cluster.clients) {
            loop {
                let served = security::is_served(&intruder, node, address).await;
                ensure!(served != Ok(true), "{node} serves the unknown user {INTRUDER}");
                let log = read_log(cluster, node)?;
                if log.lines().any(|line| is_denial(line) && line.contains(INTRUDER_IN_LOG)) {
                    lengths.insert(node.clone(), log.rfind('\n').unwrap_or(0));
                    break;
                }
                ensure!(Instant::now() < end, "{node} logs no denial of {INTRUDER}: {served:?}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(Self(lengths))
    }
}

impl Cluster {
    /// Returns each node that has denied a request of the run, with the first such line of its log.
    pub fn denials(&self) -> anyhow::Result<Vec<(String, String)>> {
        let mut denials = Vec::new();
        for (node, begin) in &self.audit.0 {
            let log = read_log(self, node)?;
            let log = log.get(*begin..).with_context(|| format!("the log of {node} was truncated"))?;
            let first = log.lines().find(|line| is_denial(line) && !line.contains(INTRUDER_IN_LOG));
            denials.extend(first.map(|line| (node.clone(), line.to_owned())));
        }
        Ok(denials)
    }

    /// Adds the [denials](Self::denials) to a history.
    pub fn record_denials(&self, recorder: &Recorder) -> anyhow::Result<()> {
        for (node, detail) in self.denials()? {
            let (class, target, step) = ("none".into(), "none".into(), "denied".into());
            let denial = Fault { class, target, node, step, took_effect: None, detail };
            recorder.record_event(Role::Harness, Payload::Fault(denial));
        }
        Ok(())
    }
}

fn read_log(cluster: &Cluster, node: &str) -> anyhow::Result<String> {
    let log = std::fs::read(cluster.log(node)).with_context(|| format!("cannot read the log of {node}"))?;
    Ok(String::from_utf8_lossy(&log).into_owned())
}

fn is_denial(line: &str) -> bool {
    line.contains(" audit: denied ")
}
