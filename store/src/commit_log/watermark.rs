//! The flushed watermark: the last entry that is durable on the local disk.
//!
//! Invariants: it never covers an entry that is unsynced or truncated. Only a truncation lowers it, and does
//! so before returning.

use parking_lot::{Condvar, Mutex};

use crate::error::{Result, StoreError};
use crate::{EntryId, LogIndex};

/// The log writer's flushed watermark, readable independently of Raft.
pub trait FlushedWatermark: Send + Sync {
    /// Returns the last entry of the durable prefix of the log.
    fn flushed(&self) -> Option<EntryId>;

    /// Blocks until `index` is flushed, or returns the writer's error if it stops first. Not for async
    /// workers.
    fn wait(&self, index: LogIndex) -> Result<()>;
}

/// A truncation that the writer has not done yet.
#[derive(Debug)]
struct PendingTruncation {
    epoch: u64,
    kept: Option<EntryId>,
}

#[derive(Debug, Default)]
struct Mark {
    flushed: Option<EntryId>,
    truncations: Vec<PendingTruncation>,
    ended: Option<StoreError>,
    waiting: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Watermark {
    mark: Mutex<Mark>,
    changed: Condvar,
}

impl Watermark {
    pub(crate) fn new(flushed: Option<EntryId>) -> Self {
        Self { mark: Mutex::new(Mark { flushed, ..Mark::default() }), changed: Condvar::new() }
    }

    /// Raises the watermark to `last`, appended after `epoch` truncations. Excludes entries truncated since.
    pub(crate) fn raise(&self, last: EntryId, epoch: u64) {
        let mut mark = self.mark.lock();
        let kept = mark.truncations.iter().filter(|c| c.epoch > epoch).map(|c| c.kept).min_by_key(index_of);
        let last = match kept {
            Some(kept) if index_of(&kept) < index_of(&Some(last)) => kept,
            _ => Some(last),
        };
        if index_of(&last) > index_of(&mark.flushed) {
            mark.flushed = last;
        }
        if mark.waiting > 0 {
            self.changed.notify_all();
        }
    }

    /// Registers truncation `epoch`, which keeps entries up to `kept`.
    pub(crate) fn lower(&self, kept: Option<EntryId>, epoch: u64) {
        let mut mark = self.mark.lock();
        mark.truncations.push(PendingTruncation { epoch, kept });
        if index_of(&mark.flushed) > index_of(&kept) {
            mark.flushed = kept;
        }
    }

    /// Records that the writer has executed truncation `epoch`, and so all appends queued before it.
    pub(crate) fn truncation_done(&self, epoch: u64) {
        self.mark.lock().truncations.retain(|c| c.epoch != epoch);
    }

    /// Advances to `purged`, which may be past the last entry.
    pub(crate) fn skip_to(&self, purged: EntryId) {
        let mut mark = self.mark.lock();
        if index_of(&Some(purged)) > index_of(&mark.flushed) {
            mark.flushed = Some(purged);
        }
        self.changed.notify_all();
    }

    /// Fails all current and future waiters.
    pub(crate) fn end(&self, error: StoreError) {
        let mut mark = self.mark.lock();
        mark.ended.get_or_insert(error);
        self.changed.notify_all();
    }
}

impl FlushedWatermark for Watermark {
    fn flushed(&self) -> Option<EntryId> {
        self.mark.lock().flushed
    }

    fn wait(&self, index: LogIndex) -> Result<()> {
        let mut mark = self.mark.lock();
        loop {
            if mark.flushed.is_some_and(|f| f.index >= index) {
                return Ok(());
            }
            if let Some(error) = &mark.ended {
                return Err(error.clone());
            }
            mark.waiting += 1;
            self.changed.wait(&mut mark);
            mark.waiting -= 1;
        }
    }
}

fn index_of(id: &Option<EntryId>) -> Option<u64> {
    id.map(|id| id.index.0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn truncated_entries_are_never_counted() {
        let mark = Watermark::new(Some(EntryId::new(1, 5)));
        mark.lower(Some(EntryId::new(1, 3)), 1);
        assert_eq!(mark.flushed(), Some(EntryId::new(1, 3)));
        mark.raise(EntryId::new(1, 9), 0);
        assert_eq!(mark.flushed(), Some(EntryId::new(1, 3)), "entries 4 to 9 were queued before the cut");
        mark.truncation_done(1);
        mark.raise(EntryId::new(2, 4), 1);
        assert_eq!(mark.flushed(), Some(EntryId::new(2, 4)));
    }

    #[test]
    fn a_waiter_is_woken_by_progress_and_by_the_end() {
        let mark = Arc::new(Watermark::new(None));
        let waiter = std::thread::spawn({
            let mark = Arc::clone(&mark);
            move || (mark.wait(LogIndex(2)).is_ok(), mark.wait(LogIndex(3)).is_err())
        });
        mark.raise(EntryId::new(1, 2), 0);
        mark.end(StoreError::Stopped);
        assert_eq!(waiter.join().expect("the waiter ends"), (true, true));
    }
}
