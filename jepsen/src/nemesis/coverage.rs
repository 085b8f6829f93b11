//! Tracks whether enough faults took effect to satisfy [`crate::checker::coverage`].

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::{Class, ScheduledFault, Target};
use crate::checker::coverage::{FAULTS_PER_CLASS, LEADER_CHANGES};
use crate::cluster::observer::NAME_GROUP;

/// What happened to the leaders of one broker group.
#[derive(Debug, Default)]
struct Leaders {
    terms: BTreeSet<u64>,
    /// Faults aimed at this group's leader.
    targeted: u64,
}

impl Leaders {
    fn changes(&self) -> usize {
        self.terms.len().saturating_sub(1)
    }
}

/// Counts effective faults and observed leader terms.
#[derive(Debug)]
pub(super) struct Coverage {
    effective: BTreeMap<Class, u64>,
    broker_groups: BTreeMap<String, Leaders>,
    /// Whether any fault targeted a leader.
    leader_targeted: bool,
    /// The name servers' leaders, if they must change too.
    name_servers: Option<Leaders>,
}

impl Coverage {
    /// Starts with no coverage of `broker_groups`, nor of the name servers if they need any.
    pub(super) fn new(broker_groups: &[String], name_servers: bool) -> Self {
        let broker_groups = broker_groups.iter().map(|name| (name.clone(), Leaders::default())).collect();
        Self {
            effective: BTreeMap::new(),
            broker_groups,
            leader_targeted: false,
            name_servers: name_servers.then(Leaders::default),
        }
    }

    /// Records a fault that took effect.
    pub(super) fn record_effect(&mut self, planned: ScheduledFault) {
        *self.effective.entry(planned.class).or_insert(0) += 1;
        self.leader_targeted |= planned.target == Target::Leader;
    }

    /// Records a term in which a group had a leader.
    pub(super) fn record_term(&mut self, group: &str, term: u64) {
        let leaders =
            if group == NAME_GROUP { self.name_servers.as_mut() } else { self.broker_groups.get_mut(group) };
        if let Some(leaders) = leaders {
            leaders.terms.insert(term);
        }
    }

    /// Chooses the broker group whose leader gets the next fault. Groups take turns, and those without a
    /// leader change come first.
    pub(super) fn next_broker_group(&mut self) -> Option<String> {
        let groups = self.broker_groups.iter_mut();
        let (name, leaders) = groups.min_by_key(|(_, leaders)| (leaders.changes() > 0, leaders.targeted))?;
        leaders.targeted += 1;
        Some(name.clone())
    }

    fn lacks_leader_changes(&self) -> bool {
        let mut changes = self.broker_groups.values().map(Leaders::changes);
        self.leader_targeted
            && (changes.clone().sum::<usize>() < LEADER_CHANGES || changes.any(|count| count == 0))
    }

    fn lacks_name_leader_changes(&self) -> bool {
        self.name_servers.as_ref().is_some_and(|leaders| leaders.changes() < LEADER_CHANGES)
    }

    /// Returns whether `planned` would add missing coverage.
    pub(super) fn needs(&self, planned: ScheduledFault) -> bool {
        !self.has(planned.class)
            || (self.lacks_leader_changes() && planned.target == Target::Leader)
            || (self.lacks_name_leader_changes() && planned.target == Target::NameLeader)
    }

    fn has(&self, class: Class) -> bool {
        self.effective.get(&class).is_some_and(|count| *count >= FAULTS_PER_CLASS)
    }

    /// Returns whether each class took effect often enough and, if targeted, leaders changed often enough.
    pub(super) fn is_sufficient(&self, classes: &[Class]) -> bool {
        classes.iter().all(|class| self.has(*class))
            && !self.lacks_leader_changes()
            && !self.lacks_name_leader_changes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_broker_group_is_targeted_until_its_leader_has_changed() {
        let mut coverage = Coverage::new(&["a".into(), "b".into(), "c".into()], false);
        let mut chosen = Vec::new();
        for _ in 0..3 {
            chosen.extend(coverage.next_broker_group());
            coverage.record_effect(ScheduledFault { class: Class::Kill, target: Target::Leader });
        }
        assert_eq!(chosen, ["a", "b", "c"]);
        for (group, term) in [("a", 1), ("a", 2), ("b", 1), ("c", 1), ("c", 3)] {
            coverage.record_term(group, term);
        }
        assert!(!coverage.is_sufficient(&[Class::Kill]));
        assert_eq!(coverage.next_broker_group().as_deref(), Some("b"));
        coverage.record_term("b", 2);
        assert!(coverage.is_sufficient(&[Class::Kill]));
    }

    #[test]
    fn the_name_servers_leader_is_targeted_until_it_has_changed_twice() {
        let mut coverage = Coverage::new(&["a".into()], true);
        let planned = ScheduledFault { class: Class::Kill, target: Target::NameLeader };
        for term in 1..=3 {
            assert!(coverage.needs(planned) && !coverage.is_sufficient(&[Class::Kill]));
            coverage.record_effect(planned);
            coverage.record_term(NAME_GROUP, term);
        }
        assert!(!coverage.needs(planned) && coverage.is_sufficient(&[Class::Kill]));
    }

    #[test]
    fn requires_two_faults_per_class_and_two_leader_changes() {
        let classes = [Class::Kill, Class::Partition];
        let mut coverage = Coverage::new(&["a".into()], false);
        for class in [Class::Kill, Class::Kill, Class::Partition] {
            coverage.record_effect(ScheduledFault { class, target: Target::Random });
        }
        assert!(!coverage.is_sufficient(&classes));
        let needs =
            |coverage: &Coverage, class| coverage.needs(ScheduledFault { class, target: Target::Random });
        assert!(needs(&coverage, Class::Partition) && !needs(&coverage, Class::Kill));
        coverage.record_effect(ScheduledFault { class: Class::Partition, target: Target::Random });
        assert!(coverage.is_sufficient(&classes));
        coverage.record_effect(ScheduledFault { class: Class::Partition, target: Target::Leader });
        assert!(!coverage.is_sufficient(&classes), "the leader was targeted");
        assert!(coverage.needs(ScheduledFault { class: Class::Kill, target: Target::Leader }));
        for term in [4, 4, 5, 7] {
            coverage.record_term("a", term);
        }
        assert!(coverage.is_sufficient(&classes));
    }
}
