//! Recent changes, kept for watches and for paging through a listing at a fixed revision.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use super::{Entry, Name};

/// Maximum number of retained changes.
const EVENTS_MAX: usize = 10_000;
/// Maximum bytes of retained keys and values.
const BYTES_MAX: usize = 16 << 20;
/// Maximum bytes of keys and values per page, unless it has a single entry.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The changed key.
    pub name: Name,
    /// The revision of the change.
    pub revision: u64,
    /// The new entry, or `None` for a deletion.
    pub after: Option<Entry>,
    /// The previous entry, if any.
    pub before: Option<Entry>,
}

impl Event {
    fn bytes(&self) -> usize {
        let value = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        self.name.0.len() + self.name.1.len() + value(&self.after) + value(&self.before)
    }
}

/// Part of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Entries ordered by namespace and key.
    pub entries: Vec<(Name, Entry)>,
    /// Whether more entries follow.
    pub more: bool,
    /// The revision at which the entries were read.
    pub revision: u64,
}

/// A contiguous sequence of changes, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// All changes after this revision are retained.
    floor: u64,
    events: VecDeque<Event>,
    bytes: usize,
}

impl History {
    pub(super) fn starting_at(revision: u64) -> Self {
        Self { floor: revision, ..Self::default() }
    }

    pub(super) fn push(&mut self, event: Event) {
        self.bytes += event.bytes();
        self.events.push_back(event);
        while self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX {
            let Some(evicted) = self.events.pop_front() else { break };
            self.bytes -= evicted.bytes();
            self.floor = evicted.revision;
        }
    }

    /// Returns the changes after `revision` in order, or `None` if some were already evicted.
    #[must_use]
    pub fn since(&self, revision: u64) -> Option<impl Iterator<Item = &Event>> {
        let skipped = usize::try_from(revision.checked_sub(self.floor)?).ok()?;
        Some(self.events.range((Bound::Included(skipped.min(self.events.len())), Bound::Unbounded)))
    }

    /// Returns the entries as of `revision` of all keys that changed after it.
    pub(super) fn values_at(&self, revision: u64) -> Option<BTreeMap<Name, Option<Entry>>> {
        let mut values = BTreeMap::new();
        for event in self.since(revision)? {
            values.entry(event.name.clone()).or_insert_with(|| event.before.clone());
        }
        Some(values)
    }
}
