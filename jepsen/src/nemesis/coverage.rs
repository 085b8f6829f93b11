//! Tracks whether enough faults took effect to satisfy [`crate::checker::coverage`].

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::{Class, ScheduledFault, Target};
use crate::checker::coverage::{FAULTS_PER_CLASS, LEADER_CHANGES};

/// Counts effective faults and observed leader terms.
#[derive(Debug, Default)]
pub struct Coverage {
    effective: BTreeMap<Class, u64>,
    terms: BTreeSet<u64>,
    /// Whether any fault targeted the leader.
    leader_targeted: bool,
}

impl Coverage {
    /// Records a fault that took effect.
    pub(super) fn record_effect(&mut self, planned: ScheduledFault) {
        *self.effective.entry(planned.class).or_insert(0) += 1;
        self.leader_targeted |= planned.target == Target::Leader;
    }

    /// Records a term that had a leader.
    pub(super) fn record_term(&mut self, term: u64) {
        self.terms.insert(term);
    }

    /// Returns whether `planned` would add missing coverage.
    pub(super) fn needs(&self, planned: ScheduledFault) -> bool {
        let changes = self.leader_targeted && self.terms.len() <= LEADER_CHANGES;
        !self.has(planned.class) || (changes && planned.target == Target::Leader)
    }

    fn has(&self, class: Class) -> bool {
        self.effective.get(&class).is_some_and(|count| *count >= FAULTS_PER_CLASS)
    }

    /// Returns whether each class took effect often enough and, if targeted, the leader changed often enough.
    pub(super) fn is_sufficient(&self, classes: &[Class]) -> bool {
        classes.iter().all(|class| self.has(*class))
            && (!self.leader_targeted || self.terms.len() > LEADER_CHANGES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_two_faults_per_class_and_two_leader_changes() {
        let classes = [Class::Kill, Class::Partition];
        let mut coverage = Coverage::default();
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
            coverage.record_term(term);
        }
        assert!(coverage.is_sufficient(&classes));
    }
}
