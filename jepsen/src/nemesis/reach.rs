//! Tracks whether enough faults took effect to satisfy [`crate::checker::coverage`].

use std::collections::{BTreeMap, BTreeSet};

use super::schedule::{Class, Planned, Target};
use crate::checker::coverage::{FAULTS_PER_CLASS, LEADER_CHANGES};

/// Faults that bit, and leaders that were seen.
#[derive(Debug, Default)]
pub struct Reach {
    bit: BTreeMap<Class, u64>,
    terms: BTreeSet<u64>,
    /// Something was aimed at a leader.
    leader: bool,
}

impl Reach {
    /// A fault bit.
    pub(super) fn bit(&mut self, planned: Planned) {
        *self.bit.entry(planned.class).or_insert(0) += 1;
        self.leader |= planned.target == Target::Leader;
    }

    /// Somebody leads a term.
    pub(super) fn leads(&mut self, term: u64) {
        self.terms.insert(term);
    }

    /// A fault of this class, or at a leader, is still lacking.
    pub(super) fn lacks(&self, planned: Planned) -> bool {
        let changes = self.leader && self.terms.len() <= LEADER_CHANGES;
        !self.has(planned.class) || (changes && planned.target == Target::Leader)
    }

    fn has(&self, class: Class) -> bool {
        self.bit.get(&class).is_some_and(|count| *count >= FAULTS_PER_CLASS)
    }

    /// Each class bit often enough, and leaders changed often enough when they were aimed at.
    pub(super) fn is_enough(&self, classes: &[Class]) -> bool {
        classes.iter().all(|class| self.has(*class)) && (!self.leader || self.terms.len() > LEADER_CHANGES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_goes_on_until_each_class_bit_twice_and_leaders_changed_twice() {
        let classes = [Class::Kill, Class::Cut];
        let mut reach = Reach::default();
        for class in [Class::Kill, Class::Kill, Class::Cut] {
            reach.bit(Planned { class, target: Target::Random });
        }
        assert!(!reach.is_enough(&classes));
        let lacks = |reach: &Reach, class| reach.lacks(Planned { class, target: Target::Random });
        assert!(lacks(&reach, Class::Cut) && !lacks(&reach, Class::Kill));
        reach.bit(Planned { class: Class::Cut, target: Target::Random });
        assert!(reach.is_enough(&classes));
        reach.bit(Planned { class: Class::Cut, target: Target::Leader });
        assert!(!reach.is_enough(&classes), "a leader was aimed at");
        assert!(reach.lacks(Planned { class: Class::Kill, target: Target::Leader }));
        for term in [4, 4, 5, 7] {
            reach.leads(term);
        }
        assert!(reach.is_enough(&classes));
    }
}
