//! The single history that all members and clients must agree with.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use mq_raft::CommittedFrame;
use mq_store::{EntryId, FrameKind, LogIndex, Term};
use parking_lot::{Mutex, MutexGuard};

#[derive(Default)]
pub struct History {
    pub leaders: BTreeMap<Term, u64>,
    /// The last entry that each leader has committed.
    pub commits: BTreeMap<Term, EntryId>,
    committed: BTreeMap<LogIndex, Term>,
    /// The applied frames by index, each with the number of items up to its end.
    pub frames: Vec<(CommittedFrame, usize)>,
    pub items: Vec<Bytes>,
    /// Items that are applied, or that were reported as not stored.
    settled: BTreeSet<Bytes>,
    /// The last entry that a client has written.
    pub acknowledged: Option<LogIndex>,
    /// The last entry that a client has written or read.
    pub observed: Option<LogIndex>,
    pub reads: Reads,
}

/// The kinds of read that have succeeded since the current recovery began.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reads {
    pub barrier: bool,
    pub log: bool,
}

pub fn lock() -> MutexGuard<'static, History> {
    static HISTORY: LazyLock<Mutex<History>> = LazyLock::new(Mutex::default);
    HISTORY.lock()
}

impl History {
    pub fn commit(&mut self, id: EntryId) {
        let term = *self.committed.entry(id.index).or_insert(id.term);
        assert!(term == id.term, "entry {id} replaces a committed entry of term {term}");
    }

    pub fn committed_up_to(&self, index: LogIndex) -> Option<EntryId> {
        self.committed.range(..=index).next_back().map(|(index, term)| EntryId { term: *term, index: *index })
    }

    /// Checks a frame against those of the other members, or records it.
    pub fn apply(&mut self, frame: &CommittedFrame) {
        let id = frame.id;
        self.commit(id);
        if let Some((first, _)) = self.frames.get(id.index.0 as usize) {
            let same =
                (first.offset, first.head_crc, &first.body) == (frame.offset, frame.head_crc, &frame.body);
            return assert!(same, "frame {id} differs between members");
        }
        assert!(id.index.0 == self.frames.len() as u64, "no member has applied the entry before {id}");
        if frame.kind == FrameKind::Items {
            if let Some((last, _)) = self.frames.iter().rfind(|(last, _)| last.kind == FrameKind::Items) {
                assert!(last.store_time <= frame.store_time, "store time decreases at {id}");
                assert!(last.lease_time <= frame.lease_time, "lease time decreases at {id}");
            }
            for item in mq_store::items(&frame.body) {
                let body = item.expect("a valid item").body;
                assert!(self.settled.insert(body.clone()), "frame {id} has a duplicate or rejected item");
                self.items.push(body);
            }
        }
        self.frames.push((frame.clone(), self.items.len()));
    }

    /// Returns the items of a state that has applied the log up to `applied`.
    pub fn items_at(&self, applied: Option<EntryId>) -> &[Bytes] {
        &self.items[..applied.map_or(0, |id| self.frames[id.index.0 as usize].1)]
    }

    pub fn reject(&mut self, body: Bytes) {
        assert!(self.settled.insert(body), "an applied item was reported as not stored");
    }
}
