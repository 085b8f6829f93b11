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
struct State {
    flushed: Option<EntryId>,
    truncations: Vec<PendingTruncation>,
    ended: Option<StoreError>,
    waiters: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Watermark {
    state: Mutex<State>,
    changed: Condvar,
}

impl Watermark {
    pub(crate) fn new(flushed: Option<EntryId>) -> Self {
        Self { state: Mutex::new(State { flushed, ..State::default() }), changed: Condvar::new() }
    }

    /// Raises the watermark to `last`, appended after `epoch` truncations. Excludes entries truncated since.
    pub(crate) fn raise(&self, last: EntryId, epoch: u64) {
        let mut state = self.state.lock();
        let kept = state.truncations.iter().filter(|c| c.epoch > epoch).map(|c| c.kept).min_by_key(index_of);
        let last = match kept {
            Some(kept) if index_of(&kept) < index_of(&Some(last)) => kept,
            _ => Some(last),
        };
        if index_of(&last) > index_of(&state.flushed) {
            state.flushed = last;
        }
        if state.waiters > 0 {
            self.changed.notify_all();
        }
    }

    /// Registers truncation `epoch`, which keeps entries up to `kept`.
    pub(crate) fn lower(&self, kept: Option<EntryId>, epoch: u64) {
        let mut state = self.state.lock();
        state.truncations.push(PendingTruncation { epoch, kept });
        if index_of(&state.flushed) > index_of(&kept) {
            state.flushed = kept;
        }
    }

    /// Records that the writer has executed truncation `epoch`, and so all appends queued before it.
    pub(crate) fn truncation_done(&self, epoch: u64) {
        self.state.lock().truncations.retain(|c| c.epoch != epoch);
    }

    /// Advances to `purged`, which may be past the last entry.
    pub(crate) fn skip_to(&self, purged: EntryId) {
        let mut state = self.state.lock();
        if index_of(&Some(purged)) > index_of(&state.flushed) {
            state.flushed = Some(purged);
        }
        self.changed.notify_all();
    }

    /// Fails all current and future waiters.
    pub(crate) fn end(&self, error: StoreError) {
        let mut state = self.state.lock();
        state.ended.get_or_insert(error);
        self.changed.notify_all();
    }
}

impl FlushedWatermark for Watermark {
    fn flushed(&self) -> Option<EntryId> {
        self.state.lock().flushed
    }

    fn wait(&self, index: LogIndex) -> Result<()> {
        let mut state = self.state.lock();
        loop {
            if state.flushed.is_some_and(|f| f.index >= index) {
                return Ok(());
            }
            if let Some(error) = &state.ended {
                return Err(error.clone());
            }
            state.waiters += 1;
            self.changed.wait(&mut state);
            state.waiters -= 1;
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
        let state = Watermark::new(Some(EntryId::new(1, 5)));
        state.lower(Some(EntryId::new(1, 3)), 1);
        assert_eq!(state.flushed(), Some(EntryId::new(1, 3)));
        state.raise(EntryId::new(1, 9), 0);
        assert_eq!(
            state.flushed(),
            Some(EntryId::new(1, 3)),
            "entries 4 to 9 were queued before the truncation"
        );
        state.truncation_done(1);
        state.raise(EntryId::new(2, 4), 1);
        assert_eq!(state.flushed(), Some(EntryId::new(2, 4)));
    }

    #[test]
    fn waiter_wakes_on_progress_and_on_stop() {
        let state = Arc::new(Watermark::new(None));
        let waiter = std::thread::spawn({
            let state = Arc::clone(&state);
            move || (state.wait(LogIndex(2)).is_ok(), state.wait(LogIndex(3)).is_err())
        });
        state.raise(EntryId::new(1, 2), 0);
        state.end(StoreError::Stopped);
        assert_eq!(waiter.join().expect("the waiter ends"), (true, true));
    }
}
