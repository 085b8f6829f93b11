//! openraft's log storage over the CommitLog: one Raft entry = one frame.
//!
//! Invariants:
//! - votes, appends and truncations go through one writer queue, in the order in which openraft issues them;
//! - an entry is readable when `append` returns; its callback comes after the fsync that covers it;
//! - `joined` is durable before the first vote or entry; after a crash in between, the member is empty and
//!   may start over;
//! - `committed` is kept in memory only and never reported above the last entry.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use mq_store::commit_log::{CommitLog, FlushCallback, FrameKind};
use mq_store::{EntryId, LogIndex, StoreError};
use mq_store::{GroupFiles, GroupMeta};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::clock::GroupClock;
use crate::config::Limits;
use crate::fatal::FatalCell;
use crate::log::corruption::Corruption;
use crate::log::hot_window::HotWindow;
use crate::log::vote;
use crate::types::{Entry, Location, LogId, Payload, TypeConfig, Vote, entry_id, log_id};
use crate::witness;

/// Longest wait before a read of a corrupt range is retried.
const REPAIR_POLL: Duration = Duration::from_millis(50);
/// The group stops if an entry that must be applied is not repaired within this time.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// The log of one group as openraft sees it. Clones share everything.
#[derive(Clone)]
pub(crate) struct LogStorage {
    log: CommitLog,
    files: Arc<GroupFiles>,
    clock: GroupClock,
    fatal: FatalCell,
    corruption: Arc<Corruption>,
    read_bytes: usize,
    is_witness: bool,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    vote: Mutex<Option<Vote>>,
    committed: Mutex<Option<LogId>>,
    joined: Mutex<bool>,
    window: Mutex<HotWindow>,
    /// The memberships that have been appended but not passed to apply. openraft takes its response to a membership change
    /// from the entry's placeholder.
    memberships: Mutex<BTreeMap<LogId, Payload>>,
}

impl LogStorage {
    pub(crate) fn new(
        log: CommitLog,
        files: Arc<GroupFiles>,
        clock: GroupClock,
        fatal: FatalCell,
        corruption: Arc<Corruption>,
        limits: &Limits,
    ) -> Self {
        let Limits { read_bytes, ring_bytes, .. } = *limits;
        let GroupMeta { joined, witness: is_witness, .. } = files.meta().unwrap_or_default();
        let vote = files.vote().as_ref().and_then(vote::from_record);
        let shared = Shared {
            vote: Mutex::new(vote),
            committed: Mutex::new(None),
            joined: Mutex::new(joined),
            window: Mutex::new(HotWindow::new(ring_bytes / 2)),
            memberships: Mutex::default(),
        };
        Self { log, files, clock, fatal, corruption, read_bytes, is_witness, shared: Arc::new(shared) }
    }

    /// Restores the group clock from the newest items frame.
    pub(crate) fn restore_clock(&self) -> Result<(), StoreError> {
        // Include purged frames: after a snapshot install there may be no later one.
        match self.log.last_items(None)? {
            Some(newest) => self.clock.observe_frame(newest.id, newest.store_time, newest.lease_time),
            None => self.clock.forget_lease(self.log.last()),
        }
        Ok(())
    }

    /// Persists `joined`. From then on, missing files mean that the directory was wiped.
    async fn persist_joined(&self) -> Result<(), io::Error> {
        if *self.shared.joined.lock() {
            return Ok(());
        }
        let files = self.files.clone();
        let saved = tokio::task::spawn_blocking(move || files.update_meta(|meta| meta.joined = true)).await;
        match saved {
            Ok(Ok(())) => {
                *self.shared.joined.lock() = true;
                Ok(())
            }
            Ok(Err(error)) => Err(self.fail(&error)),
            Err(stopped) => Err(io::Error::other(stopped)),
        }
    }

    fn fail(&self, error: &StoreError) -> io::Error {
        self.fatal.raise_store(error);
        io::Error::other(error.clone())
    }

    /// Waits for an operation of the writer queue.
    async fn await_write(&self, issue: impl FnOnce(FlushCallback)) -> Result<(), io::Error> {
        let (done, outcome) = oneshot::channel();
        issue(Box::new(move |result| drop(done.send(result))));
        match outcome.await {
            Ok(result) => result.map_err(|e| self.fail(&e)),
            Err(_) => Err(io::Error::other("the log writer stopped")),
        }
    }

    /// Reads entries of `from..to` up to `max_bytes`, and at least one if any exists. Returns none while the
    /// range is being repaired.
    async fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, io::Error> {
        if from >= to {
            return Ok(Vec::new());
        }
        let (from, to) = (LogIndex(from), LogIndex(to));
        let hot = self.shared.window.lock().contains(from);
        let read = if hot {
            self.log.read(from, to, max_bytes)
        } else {
            let log = self.log.clone();
            tokio::task::spawn_blocking(move || log.read(from, to, max_bytes))
                .await
                .map_err(io::Error::other)?
        };
        let placed = match read {
            Ok(placed) => placed,
            // Truncated concurrently: this reader belongs to a deposed leader and is about to be stopped.
            Err(StoreError::Missing { .. }) => Vec::new(),
            Err(StoreError::Damaged { .. }) if self.corruption.wait_repaired(REPAIR_POLL).await => Vec::new(),
            Err(error) => return Err(self.fail(&error)),
        };
        let decode = if self.is_witness { witness::entry::unwrap } else { Entry::from_placed };
        placed.into_iter().map(decode).collect::<Result<_, _>>().map_err(io::Error::other)
    }

    /// Like [`Self::read`], but waits for a repair. Apply and startup cannot continue without the entries.
    pub(crate) async fn read_repaired(&self, from: u64, to: u64) -> Result<Vec<Entry>, io::Error> {
        let until = tokio::time::Instant::now() + REPAIR_TIMEOUT;
        let mut entries = self.read(from, to, self.read_bytes).await?;
        let mut corrupt = true;
        while entries.is_empty() && corrupt && tokio::time::Instant::now() < until {
            // The caller keeps the state open, which a restart or a shutdown waits for.
            if self.log.is_stopped() {
                return Err(io::Error::other(StoreError::Stopped));
            }
            corrupt = self.corruption.present();
            entries = self.read(from, to, self.read_bytes).await?;
        }
        if entries.is_empty() && corrupt {
            // If this last read fails, the group stops.
            let log = self.log.clone();
            let read = move || log.read(LogIndex(from), LogIndex(to), 1);
            if let Err(error) = tokio::task::spawn_blocking(read).await.map_err(io::Error::other)? {
                return Err(self.fail(&error));
            }
        }
        Ok(entries)
    }

    /// Returns the part of `range` that the log contains.
    fn clip(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i + 1,
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        match (self.log.first(), self.log.last()) {
            (Some(first), Some(last)) => (start.max(first.index.0), end.min(last.index.0 + 1)),
            _ => (0, 0),
        }
    }
}

pub(crate) fn missing_entry(index: u64) -> io::Error {
    io::Error::other(format!("entry {index} is not in the log"))
}

impl RaftLogReader<TypeConfig> for LogStorage {
    /// Yields placeholders, whose payloads the state machine reads in batches. openraft collects this whole stream before
    /// it applies any entry, and the range of a replay can exceed the memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, end) = self.clip(&range);
        let mut memberships: BTreeMap<_, _> =
            self.shared.memberships.lock().extract_if(.., |id, _| id.index < end).collect();
        futures::stream::iter((from..end).map(move |index| {
            let log_id = log_id(self.log.entry_id(LogIndex(index)).ok_or_else(|| missing_entry(index))?);
            let payload = memberships.remove(&log_id).unwrap_or(Payload::Blank);
            Ok(Entry { log_id, payload, location: Location::Unread { end } })
        }))
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut from, to) = self.clip(&range);
        let mut entries = Vec::new();
        while from < to {
            let batch = self.read_repaired(from, to).await?;
            let Some(last) = batch.last() else { break };
            from = last.log_id.index + 1;
            entries.extend(batch);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, self.read_bytes).await
    }

    /// Returns the last id of each term. The default reads entries, so one old corrupt message could prevent a start.
    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> Result<Vec<LogId>, io::Error> {
        let id = |index| self.log.entry_id(LogIndex(index)).ok_or_else(|| missing_entry(index));
        let (mut ids, mut low) = (Vec::new(), range.start().index);
        while low <= range.end().index {
            let (term, mut high) = (id(low)?.term, range.end().index);
            while low < high {
                let middle = low + (high - low).div_ceil(2);
                if id(middle)?.term == term { low = middle } else { high = middle - 1 }
            }
            ids.push(log_id(id(low)?));
            low += 1;
        }
        Ok(ids)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(*self.shared.vote.lock())
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let purged = self.log.purged().map(log_id);
        let last = self.log.last().map(log_id).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.persist_joined().await?;
        let record = vote::to_record(vote);
        self.await_write(|done| self.log.save_vote(record, done)).await?;
        *self.shared.vote.lock() = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.shared.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let last = self.log.last().map(log_id).or_else(|| self.log.purged().map(log_id));
        Ok((*self.shared.committed.lock()).min(last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encode = if self.is_witness { witness::entry::wrap } else { std::convert::identity };
        let entries = entries.into_iter().inspect(|entry| {
            if let Payload::Membership(_) = entry.payload {
                self.shared.memberships.lock().insert(entry.log_id, entry.payload.clone());
            }
        });
        let frames: Vec<_> = entries.map(Entry::into_append).map(encode).collect();
        self.persist_joined().await?;
        let times = frames.iter().map(|frame| &frame.entry).rev().find(|e| e.kind == FrameKind::Items);
        let times = times.map(|entry| (entry.id(), entry.store_time, entry.lease_time));
        let fatal = self.fatal.clone();
        let done = move |result: Result<(), StoreError>| {
            if let Err(error) = &result {
                fatal.raise_store(error);
            }
            callback.io_completed(result.map_err(io::Error::other));
        };
        let sizes: Vec<_> = frames.iter().map(|f| (f.entry.index, f.entry.body.len())).collect();
        self.log.append(frames, Box::new(done)).map_err(|e| self.fail(&e))?;
        self.shared.window.lock().extend(&sizes);
        if let Some((id, store_time, lease_time)) = times {
            self.clock.observe_frame(id, store_time, lease_time);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let last = last.map(|id| LogIndex(id.index));
        self.shared.window.lock().truncate_after(last);
        self.await_write(|done| self.log.truncate_after(last, done)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let upto: EntryId = entry_id(&upto);
        // Do not wait: the purge queues behind all pending writes, and a blocked core sends no heartbeats.
        // After a crash before the purge point is durable, the entries still exist, because files are deleted
        // only up to the durable point.
        let fatal = self.fatal.clone();
        let done = move |result: Result<(), StoreError>| {
            if let Err(error) = result {
                fatal.raise_store(&error);
            }
        };
        self.log.purge(upto, Box::new(done));
        Ok(())
    }
}
