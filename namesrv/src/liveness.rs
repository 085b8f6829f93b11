//! Broker group heartbeats, kept only in the leader's memory. A new leader starts with none and gives every
//! group a full timeout before marking it lost.

use std::collections::BTreeMap;

use mq_protocol::cluster::NameLost;
use mq_store::Term;
use parking_lot::Mutex;

use crate::route_table::RouteTable;

#[derive(Debug, Default)]
struct Heartbeats {
    term: Term,
    /// Monotonic time at which this node became leader.
    leader_since_ms: u64,
    /// Contains only registered groups, which bounds its size.
    last_seen_ms: BTreeMap<String, u64>,
}

/// Tracks when the leader last heard from each broker group.
#[derive(Debug)]
pub struct Liveness {
    lost_after_ms: u64,
    heartbeats: Mutex<Heartbeats>,
}

impl Liveness {
    /// Creates a tracker that considers a group lost after `lost_after_ms` without a report.
    pub fn new(lost_after_ms: u64) -> Self {
        Self { lost_after_ms, heartbeats: Mutex::default() }
    }

    /// Notes that this node leads in `term`. A new term restarts every group's timeout.
    pub fn lead(&self, term: Term, now_ms: u64) {
        let mut heartbeats = self.heartbeats.lock();
        if heartbeats.term != term {
            *heartbeats = Heartbeats { term, leader_since_ms: now_ms, last_seen_ms: BTreeMap::new() };
        }
    }

    /// Records a report from a group's leader.
    pub fn record_heartbeat(&self, group: &str, now_ms: u64) {
        self.heartbeats.lock().last_seen_ms.insert(group.to_owned(), now_ms);
    }

    /// Removes a group that was deleted from the route table.
    pub fn forget(&self, group: &str) {
        self.heartbeats.lock().last_seen_ms.remove(group);
    }

    /// Returns the milliseconds since a group's last report in the current term, if any.
    pub fn silent_ms(&self, group: &str, now_ms: u64) -> Option<u64> {
        self.heartbeats
            .lock()
            .last_seen_ms
            .get(group)
            .map(|last_seen_ms| now_ms.saturating_sub(*last_seen_ms))
    }

    /// Returns the commands to propose in `term` for groups that timed out and are not yet marked lost.
    pub fn overdue(&self, term: Term, table: &RouteTable, now_ms: u64) -> Vec<NameLost> {
        let heartbeats = self.heartbeats.lock();
        if heartbeats.term != term {
            return Vec::new();
        }
        let silent = |name: &str| {
            let last = heartbeats.last_seen_ms.get(name).copied().unwrap_or(heartbeats.leader_since_ms);
            now_ms.saturating_sub(last) >= self.lost_after_ms
        };
        let records = table.groups().map(|group| group.record());
        let overdue = records.filter(|record| !record.lost && silent(&record.broker_group));
        overdue
            .map(|record| NameLost {
                broker_group: record.broker_group.clone(),
                group_uuid: record.group_uuid.clone(),
                term: record.term,
                applied_index: record.applied_index,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::NameReport;

    use super::*;

    fn table(groups: &[&str]) -> RouteTable {
        let mut table = RouteTable::default();
        for group in groups {
            table.apply_report(&NameReport {
                broker_group: (*group).into(),
                group_uuid: "uuid".into(),
                term: 1,
                ..NameReport::default()
            });
        }
        table
    }

    fn overdue(liveness: &Liveness, term: u64, table: &RouteTable, now_ms: u64) -> Vec<String> {
        liveness.overdue(Term(term), table, now_ms).into_iter().map(|lost| lost.broker_group).collect()
    }

    #[test]
    fn silent_group_is_lost_after_the_timeout() {
        let (liveness, table) = (Liveness::new(100), table(&["a", "b"]));
        liveness.lead(Term(1), 1_000);
        liveness.record_heartbeat("a", 1_050);
        assert_eq!(overdue(&liveness, 1, &table, 1_099), [""; 0]);
        assert_eq!(overdue(&liveness, 1, &table, 1_100), ["b"], "no report since the election");
        assert_eq!(overdue(&liveness, 1, &table, 1_150), ["a", "b"]);
        liveness.record_heartbeat("a", 1_160);
        assert_eq!(overdue(&liveness, 1, &table, 1_170), ["b"]);
        assert_eq!(liveness.silent_ms("a", 1_170), Some(10));
        assert_eq!(liveness.silent_ms("b", 1_170), None);
    }

    #[test]
    fn new_leader_restarts_every_timeout() {
        let (liveness, table) = (Liveness::new(100), table(&["a"]));
        liveness.lead(Term(1), 0);
        liveness.record_heartbeat("a", 10);
        assert_eq!(overdue(&liveness, 2, &table, 5_000), [""; 0], "not of this term");
        liveness.lead(Term(2), 5_000);
        liveness.lead(Term(2), 5_050);
        assert_eq!(overdue(&liveness, 2, &table, 5_099), [""; 0]);
        assert_eq!(overdue(&liveness, 2, &table, 5_100), ["a"]);
    }

    #[test]
    fn a_lost_group_is_not_lost_again() {
        let (liveness, mut table) = (Liveness::new(100), table(&["a"]));
        liveness.lead(Term(1), 0);
        let lost = liveness.overdue(Term(1), &table, 200);
        table.apply_lost(&lost[0]);
        assert_eq!(overdue(&liveness, 1, &table, 300), [""; 0]);
    }
}
