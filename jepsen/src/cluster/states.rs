//! Counts the rare states that a cluster has reached, from its logs and files.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::Cluster;
use crate::sys::rot;

/// States that a node logs, with a part of the line.
const LOGGED: [(&str, &str); 11] = [
    ("snapshot installed", "follower installed the snapshot"),
    ("torn log tail truncated", "entries at the end of the log are incomplete or missing"),
    ("vote restricted after a loss", "this member votes normally"),
    ("log repaired from a member", "repaired corrupt log range"),
    ("queue rebuilt from the log", "ConsumeQueue range is missing or corrupt"),
    ("log purged", "purged log segments"),
    ("kept file written", "wrote kept files"),
    ("unconsumed message deleted", "messages were removed by retention before"),
    ("transaction expired", "transaction expired without a decision"),
    ("leadership left a full disk", "disk nearly full: transferring leadership"),
    ("fast failover", "leader is down; starting an election"),
];
const CHECKPOINT: &str = "restart from a checkpoint";
const WITNESS_PURGE: &str = "witness purged";
const REWIND: &str = "restore or forced recovery";

/// Returns the names of all states.
pub(crate) fn all() -> impl Iterator<Item = &'static str> {
    LOGGED.into_iter().map(|(state, _)| state).chain([CHECKPOINT, WITNESS_PURGE, REWIND])
}

impl Cluster {
    /// Counts a start of `node` if it has a checkpoint to start from.
    pub(super) fn count_start(&self, node: &str) {
        let mut checkpoints = self.groups().map(|group| rot::newest_checkpoint(&self.data(node).join(group)));
        let has_one = checkpoints.any(|index| index.is_ok_and(|index| index > Some(0)));
        self.starts_from_checkpoints.fetch_add(has_one.into(), Ordering::Relaxed);
    }

    /// Returns how often each state was reached, leaving out the others.
    pub(crate) fn rare_states(&self) -> BTreeMap<&'static str, usize> {
        let logs: Vec<u8> = self.nodes().flat_map(|node| std::fs::read(self.log(node))).flatten().collect();
        let logs = String::from_utf8_lossy(&logs);
        let mut counts = BTreeMap::from(LOGGED.map(|(state, line)| (state, logs.matches(line).count())));
        let witness_logs = self.witness.iter().flat_map(|(node, _)| {
            self.broker_groups.iter().map(|group| self.data(node).join(group).join("commitlog"))
        });
        counts.insert(
            WITNESS_PURGE,
            witness_logs.filter(|log| log.exists() && !log.join("0".repeat(20)).exists()).count(),
        );
        counts.insert(CHECKPOINT, self.starts_from_checkpoints.load(Ordering::Relaxed));
        counts.insert(REWIND, self.timeline.rewinds());
        counts.retain(|_, count| *count > 0);
        counts
    }
}
