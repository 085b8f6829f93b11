//! Distinct types for terms, indexes and offsets, so that they cannot be mixed up.

use std::fmt;

macro_rules! position {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

position!(
    /// Raft term. Under one leader per term it is also the fencing epoch of that leader.
    Term
);
position!(
    /// Index of a log entry. The first entry of a group has index 0.
    LogIndex
);
position!(
    /// Physical offset in the CommitLog, in bytes from the group's first byte. Equal on all replicas.
    LogOffset
);
position!(
    /// Offset in a ConsumeQueue, counted in messages from 0. Never reused.
    QueueOffset
);

/// Identifies a log entry. With one leader per term, equal ids imply equal logs up to the entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Term of the leader that proposed the entry.
    pub term: Term,
    /// Raft log index.
    pub index: LogIndex,
}

impl EntryId {
    /// Creates an entry id.
    #[must_use]
    pub fn new(term: u64, index: u64) -> Self {
        Self { term: Term(term), index: LogIndex(index) }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term, self.index)
    }
}

impl LogOffset {
    /// The range of all offsets.
    pub const ALL: std::ops::Range<Self> = Self(0)..Self(u64::MAX);
}
