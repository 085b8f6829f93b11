//! Finds the greatest value that was known when an operation began.

use std::collections::BTreeMap;

use crate::history::Operation;

/// Values that completed operations have shown, by key.
#[derive(Debug)]
pub(super) struct HighWater<K>(BTreeMap<K, Vec<Mark>>);

/// A value and the operation that showed it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    end: u64,
    pub(super) value: u64,
    pub(super) record: u64,
}

impl<K: Ord> HighWater<K> {
    pub(super) fn new<'a>(shown: impl IntoIterator<Item = (K, &'a Operation, u64)>) -> Self {
        let mut marks: BTreeMap<K, Vec<Mark>> = BTreeMap::new();
        for (key, op, value) in shown {
            marks.entry(key).or_default().extend(op.end.map(|end| Mark { end, value, record: op.invoked }));
        }
        for marks in marks.values_mut() {
            marks.sort_by_key(|mark| mark.end);
            marks.dedup_by(|later, kept| later.value <= kept.value);
        }
        Self(marks)
    }

    /// Returns the greatest value of the operations that completed before `op` began, if it exceeds `value`.
    pub(super) fn above(&self, key: &K, op: &Operation, value: u64) -> Option<Mark> {
        let marks = self.0.get(key)?;
        let before = marks.partition_point(|mark| mark.end < op.start);
        marks[..before].last().copied().filter(|mark| mark.value > value)
    }
}
