//! Recently changed routes, so that brokers can refresh incrementally.
//!
//! The record is bounded and is empty after a restart. A broker that is further behind gets all routes.

use std::collections::{BTreeMap, BTreeSet};

use crate::route_table::{Change, topic_key};

/// Maximum number of retained changes.
const CHANGES_MAX: usize = 100_000;

/// The topics that changed, by the log index of the change.
#[derive(Clone, Debug, Default)]
pub struct RouteChanges {
    /// All changes after this index are retained.
    floor: u64,
    /// Index of the newest change.
    newest: u64,
    changed: BTreeMap<u64, BTreeSet<String>>,
    count: usize,
}

impl RouteChanges {
    /// Creates a record that covers changes after `index`.
    pub fn starting_at(index: u64) -> Self {
        Self { floor: index, newest: index, ..Self::default() }
    }

    /// Returns the index of the latest change to any route.
    pub fn newest(&self) -> u64 {
        self.newest
    }

    /// Records the changes of the entry at `index`. A change to a group's leader or liveness affects all its
    /// routes, so it resets the record.
    pub fn record(&mut self, index: u64, changes: &[Change], group_changed: bool) {
        let key = |change: &Change| match change {
            Change::Topic { topic, .. } => Some(topic_key(&topic.namespace, &topic.name)),
            Change::TopicGone { key, .. } => Some(key.clone()),
            Change::Group(_) | Change::GroupGone(_) | Change::Staged { .. } | Change::StagedGone { .. } => {
                None
            }
        };
        let keys: BTreeSet<String> = changes.iter().filter_map(key).collect();
        if group_changed || self.count + keys.len() > CHANGES_MAX {
            *self = Self::starting_at(index);
        } else if !keys.is_empty() {
            self.newest = index;
            self.count += keys.len();
            let known = self.changed.entry(index).or_default();
            let before = known.len();
            known.extend(keys.iter().cloned());
            self.count -= before + keys.len() - known.len();
        }
    }

    /// Returns the keys of the topics whose routes changed after `index`, or `None` if that is unknown.
    pub fn since(&self, index: u64) -> Option<BTreeSet<&str>> {
        let known = index >= self.floor;
        known.then(|| {
            self.changed
                .range(index.saturating_add(1)..)
                .flat_map(|(_, keys)| keys.iter().map(String::as_str))
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use mq_protocol::cluster::NameTopic;

    use super::*;

    fn topic(name: &str) -> Change {
        Change::Topic { group: "g".into(), topic: NameTopic { name: name.into(), ..NameTopic::default() } }
    }

    fn since(changes: &RouteChanges, index: u64) -> Option<Vec<String>> {
        let names =
            |keys: BTreeSet<&str>| keys.iter().map(|key| key.trim_start_matches('\0').to_owned()).collect();
        changes.since(index).map(names)
    }

    #[test]
    fn changes_are_listed_unless_they_precede_the_record() {
        let mut changes = RouteChanges::starting_at(10);
        assert_eq!(since(&changes, 9), None);
        assert_eq!((since(&changes, 10), since(&changes, u64::MAX)), (Some(vec![]), Some(vec![])));
        changes.record(12, &[topic("b"), topic("a")], false);
        changes.record(12, &[topic("b")], false);
        changes.record(15, &[Change::TopicGone { group: "g".into(), key: "\0c".into() }], false);
        assert_eq!(since(&changes, 10), Some(vec!["a".into(), "b".into(), "c".into()]));
        assert_eq!(since(&changes, 12), Some(vec!["c".into()]));
        assert_eq!((since(&changes, 15), changes.newest(), changes.count), (Some(vec![]), 15, 3));
        changes.record(20, &[topic("d")], true);
        assert_eq!((since(&changes, 19), since(&changes, 20)), (None, Some(vec![])));
        assert_eq!(changes.newest(), 20);
    }

    #[test]
    fn it_stays_bounded() {
        let mut changes = RouteChanges::starting_at(0);
        for index in 1..=CHANGES_MAX as u64 + 5 {
            changes.record(index, &[topic(&index.to_string())], false);
        }
        assert!(changes.count <= CHANGES_MAX);
        assert_eq!(since(&changes, 1), None);
    }
}
