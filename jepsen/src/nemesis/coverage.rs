//! Tracks whether enough faults took effect to satisfy [`crate::checker::coverage`].

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::{Class, Planned, Target};
use crate::checker::coverage::{FAULTS_PER_CLASS, LEADER_CHANGES};

/// Counts effective faults and observed leader terms.
#[derive(Debug, Default)]
pub struct Reach {
    bit: BTreeMap<Class, u64>,
    terms: BTreeSet<u64>,
    /// Whether any fault targeted the leader.
    leader_targeted: bool,
}

impl Reach {
    /// Records a fault that took effect.
    pub(super) fn bit(&mut self, planned: Planned) {
        *self.bit.entry(planned.class).or_insert(0) += 1;
        self.leader_targeted |= planned.target == Target::Leader;
    }

    /// Records a term that had a leader.
    pub(super) fn record_term(&mut self, term: u64) {
        self.terms.insert(term);
    }

    /// Returns whether `planned` would add missing coverage.
    pub(super) fn lacks(&self, planned: Planned) -> bool {
        let changes = self.leader_targeted && self.terms.len() <= LEADER_CHANGES;
        !self.has(planned.class) || (changes && planned.target == Target::Leader)
    }

    fn has(&self, class: Class) -> bool {
        self.bit.get(&class).is_some_and(|count| *count >= FAULTS_PER_CLASS)
    }

    /// Returns whether each class took effect often enough and, if targeted, the leader changed often enough.
    pub(super) fn is_enough(&self, classes: &[Class]) -> bool {
        classes.iter().all(|class| self.has(*class)) && (!self.leader_targeted || self.terms.len() > LEADER_CHANGES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_two_faults_per_class_and_two_leader_changes() {
        let classes = [Class::Kill, Class::Cut];
        let mut coverage = Reach::default();
        for class in [Class::Kill, Class::Kill, Class::Cut] {
            coverage.bit(Planned { class, target: Target::Random });
        }
        assert!(!coverage.is_enough(&classes));
        let lacks = |coverage: &Reach, class| coverage.lacks(Planned { class, target: Target::Random });
        assert!(lacks(&coverage, Class::Cut) && !lacks(&coverage, Class::Kill));
        coverage.bit(Planned { class: Class::Cut, target: Target::Random });
        assert!(coverage.is_enough(&classes));
        coverage.bit(Planned { class: Class::Cut, target: Target::Leader });
        assert!(!reach.is_enough(&classes), "the leader was targeted");
        assert!(coverage.lacks(Planned { class: Class::Kill, target: Target::Leader }));
        for term in [4, 4, 5, 7] {
            coverage.record_term(term);
        }
        assert!(coverage.is_enough(&classes));
    }
}
