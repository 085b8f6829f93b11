//! Time-ordered sets of log items: delayed messages, half messages and outcomes. Entries live only in the
//! store, so there can be millions; apply overlays its unwritten batch.
//!
//! ```text
//! by id     key   log index u64, item u32                   value time u64
//! by time   key   time u64, log index u64, item u32         value the owner's
//! meta      key   name of the schedule                      value number of entries u64
//! big-endian
//! ```
//!
//! Invariant: both families contain the same entries, and each entry has one time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use mq_store::{QueueId, State, StoreError, WriteBatch};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use super::keys::{CorruptState, KeyReader, META};
use super::types::{ITEM_ID_LEN, ItemId, MachineError};

pub(crate) const TIME_KEY_LEN: usize = 8 + ITEM_ID_LEN;
/// The most entries that are read at startup to count them by queue.
const COUNTED_MAX: u64 = 1_000_000;

/// Encodes a by-time key, which is also the source key of a delay pointer.
pub(crate) fn time_key(time: u64, at: ItemId) -> [u8; TIME_KEY_LEN] {
    let mut key = [0; TIME_KEY_LEN];
    key[..8].copy_from_slice(&time.to_be_bytes());
    key[8..].copy_from_slice(&at.encode());
    key
}

/// Decodes a by-time key.
pub(crate) fn decode_time_key(key: &[u8]) -> Option<(u64, ItemId)> {
    let mut reader = KeyReader(key);
    let found = (reader.u64()?, ItemId::decode(&mut reader)?);
    reader.rest().is_empty().then_some(found)
}

/// The column families of a schedule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Families {
    pub by_id: usize,
    pub by_time: usize,
    /// Key in `meta` of the number of entries.
    pub count: &'static [u8],
}

/// A scheduled log item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub time: u64,
    pub id: ItemId,
    pub value: Vec<u8>,
}

/// The numbers of entries by the queue with which their values begin.
#[derive(Debug, Default)]
struct QueueCounts {
    counts: FxHashMap<QueueId, u64>,
    /// The ids of the topics in which a queue has got its first entry or lost its last.
    changed: BTreeSet<u32>,
}

impl QueueCounts {
    fn add(&mut self, value: &[u8], difference: i64) {
        let Some(queue) = KeyReader(value).queue() else { return };
        let count = self.counts.entry(queue).or_default();
        let before = std::mem::replace(count, count.saturating_add_signed(difference));
        if before == 0 || *count == 0 {
            self.changed.insert(queue.topic_id);
        }
        if *count == 0 {
            self.counts.remove(&queue);
        }
    }
}

/// The writer's view of a schedule.
#[derive(Debug)]
pub(crate) struct Schedule {
    families: Families,
    state: Arc<dyn State>,
    /// Changes in the batch but not yet in the store, by id and by time; `None` is a deletion.
    overlay_ids: BTreeMap<[u8; ITEM_ID_LEN], Option<u64>>,
    overlay: BTreeMap<[u8; TIME_KEY_LEN], Option<Vec<u8>>>,
    count: u64,
    /// If set, the count is written even when it is unchanged, so that the state does not depend on batching.
    changed: bool,
    /// No entry lies below this key.
    first_from: [u8; TIME_KEY_LEN],
    by_queue: Option<QueueCounts>,
}

impl Schedule {
    pub(crate) fn load(state: &Arc<dyn State>, families: Families) -> Result<Self, MachineError> {
        let count = match state.get(META, families.count)? {
            None => 0,
            Some(value) => KeyReader(&value).u64().ok_or_else(|| CorruptState::new(META))?,
        };
        Ok(Self {
            families,
            state: Arc::clone(state),
            overlay_ids: BTreeMap::new(),
            overlay: BTreeMap::new(),
            count,
            changed: false,
            first_from: [0; TIME_KEY_LEN],
            by_queue: None,
        })
    }

    /// Like [`Self::load`], for messages that will enter a queue. Counts them by queue, unless that would delay the start.
    pub(crate) fn load_pending(state: &Arc<dyn State>, families: Families) -> Result<Self, MachineError> {
        let schedule = Self::load(state, families)?;
        let (mut by_queue, mut left) = (QueueCounts::default(), schedule.count);
        if (1..=COUNTED_MAX).contains(&left) {
            state.scan(families.by_time, &[], None, &mut |_, value| {
                by_queue.add(value, 1);
                left -= 1;
                left > 0
            })?;
        }
        Ok(Self { by_queue: (schedule.count <= COUNTED_MAX).then_some(by_queue), ..schedule })
    }

    /// Returns false if no entry is for `queue`.
    pub(crate) fn may_enter(&self, queue: QueueId) -> bool {
        self.by_queue.as_ref().is_none_or(|by_queue| by_queue.counts.contains_key(&queue))
    }

    /// Returns the ids of the topics for which [`Self::may_enter`] has changed since the last call.
    pub(crate) fn take_changed_topics(&mut self) -> BTreeSet<u32> {
        self.by_queue.as_mut().map(|by_queue| std::mem::take(&mut by_queue.changed)).unwrap_or_default()
    }

    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    fn time_of(&self, at: ItemId) -> Result<Option<u64>, MachineError> {
        let id = at.encode();
        if let Some(overlay) = self.overlay_ids.get(&id) {
            return Ok(*overlay);
        }
        let bad = || CorruptState::new(self.families.by_id).into();
        let value = self.state.get(self.families.by_id, &id)?;
        value.map(|value| KeyReader(&value).u64().ok_or_else(bad)).transpose()
    }

    /// Returns the entry of a message.
    pub(crate) fn get(&self, at: ItemId) -> Result<Option<Entry>, MachineError> {
        let Some(time) = self.time_of(at)? else { return Ok(None) };
        let key = time_key(time, at);
        let value = match self.overlay.get(&key) {
            Some(overlay) => overlay.clone(),
            None => self.state.get(self.families.by_time, &key)?,
        };
        let value = value.ok_or_else(|| CorruptState::new(self.families.by_time))?;
        Ok(Some(Entry { time, id: at, value }))
    }

    /// Adds an entry. The message must not have one yet.
    pub(crate) fn insert(&mut self, entry: Entry, batch: &mut WriteBatch) {
        let Entry { time, id: at, value } = entry;
        let (id, key) = (at.encode(), time_key(time, at));
        batch.put(self.families.by_id, &id, &time.to_be_bytes());
        batch.put(self.families.by_time, &key, &value);
        self.by_queue.iter_mut().for_each(|by_queue| by_queue.add(&value, 1));
        self.overlay_ids.insert(id, Some(time));
        self.overlay.insert(key, Some(value));
        self.first_from = self.first_from.min(key);
        self.count += 1;
        self.changed = true;
    }

    /// Removes an existing entry.
    pub(crate) fn remove(&mut self, entry: &Entry, batch: &mut WriteBatch) {
        let (id, key) = (entry.id.encode(), time_key(entry.time, entry.id));
        batch.delete(self.families.by_id, &id);
        batch.delete(self.families.by_time, &key);
        self.by_queue.iter_mut().for_each(|by_queue| by_queue.add(&entry.value, -1));
        self.overlay_ids.insert(id, None);
        self.overlay.insert(key, None);
        self.count = self.count.saturating_sub(1);
        self.changed = true;
    }

    /// Returns the earliest entry.
    pub(crate) fn first(&mut self) -> Result<Option<Entry>, MachineError> {
        let from = self.first_from;
        let mut stored = None;
        let mut bad = false;
        let overlay = &self.overlay;
        self.state.scan(self.families.by_time, &from, None, &mut |key, value| {
            let Ok(key) = <[u8; TIME_KEY_LEN]>::try_from(key) else {
                bad = true;
                return false;
            };
            let overlaid = overlay.contains_key(&key);
            if !overlaid {
                stored = Some((key, value.to_vec()));
            }
            overlaid
        })?;
        if bad {
            return Err(CorruptState::new(self.families.by_time).into());
        }
        let overlay = self.overlay.iter().find_map(|(key, value)| Some((*key, value.clone()?)));
        let first = [stored, overlay].into_iter().flatten().min_by_key(|(key, _)| *key);
        let Some((key, value)) = first else { return Ok(None) };
        self.first_from = key;
        let (time, at) = decode_time_key(&key).ok_or_else(|| CorruptState::new(self.families.by_time))?;
        Ok(Some(Entry { time, id: at, value }))
    }

    /// Adds the count to the batch and clears the overlay.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        if std::mem::take(&mut self.changed) {
            batch.put(META, self.families.count, &self.count.to_be_bytes());
        }
        self.overlay_ids.clear();
        self.overlay.clear();
    }
}

/// Start of the next scan.
#[derive(Debug)]
struct ScanStart {
    /// Lower bound on the times of all entries that scans have not skipped.
    low: u64,
    /// Earliest time added since the last scan began.
    added: u64,
}

/// The leader's read-only view of the applied schedule.
#[derive(Debug)]
pub(crate) struct ScheduleView {
    families: Families,
    /// Weak, so that a stale reader cannot keep RocksDB open when the group is reopened.
    state: Weak<dyn State>,
    from: Mutex<ScanStart>,
    len: AtomicU64,
    #[cfg(feature = "seeded-bugs")]
    forgotten: AtomicU64,
    /// Notified when an entry is added.
    pub notifier: Arc<Notify>,
}

/// Result of a scan for due entries.
#[derive(Debug, Default)]
pub(crate) struct Due {
    pub entries: Vec<Entry>,
    /// Time of the first entry that is not due yet, if everything that is due was taken.
    pub next: Option<u64>,
}

impl ScheduleView {
    pub(crate) fn new(state: &Arc<dyn State>, families: Families, notifier: Arc<Notify>) -> Self {
        let from = Mutex::new(ScanStart { low: 0, added: u64::MAX });
        Self {
            families,
            state: Arc::downgrade(state),
            from,
            len: AtomicU64::new(0),
            #[cfg(feature = "seeded-bugs")]
            forgotten: AtomicU64::new(0),
            notifier,
        }
    }

    /// Returns the number of applied entries.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    pub(crate) fn set_len(&self, len: u64) {
        self.len.store(len, Ordering::Relaxed);
    }

    /// Signals that apply wrote new entries, the first due at `earliest`.
    pub(crate) fn added(&self, earliest: u64) {
        let mut from = self.from.lock();
        from.low = from.low.min(earliest);
        from.added = from.added.min(earliest);
        drop(from);
        self.notifier.notify_one();
    }

    /// Returns up to `max` entries due at or before `up_to`, in order. Blocks on disk I/O.
    pub(crate) fn due(&self, up_to: u64, max: usize) -> Result<Due, StoreError> {
        self.due_matching(up_to, max, |entry| !self.forgot(entry))
    }

    #[cfg(not(feature = "seeded-bugs"))]
    #[expect(clippy::unused_self, reason = "only the seeded bug uses it")]
    const fn forgot(&self, _: &Entry) -> bool {
        false
    }

    /// Seeded bug: hides entries written before this process started.
    #[cfg(feature = "seeded-bugs")]
    fn forgot(&self, entry: &Entry) -> bool {
        use mq_store::seeded::{Bug, has};
        has(Bug::TimersInMemory) && entry.id.index <= self.forgotten.load(Ordering::Relaxed)
    }

    /// Sets the last log index that the seeded bug hides.
    #[cfg(feature = "seeded-bugs")]
    pub(crate) fn forget_up_to(&self, index: u64) {
        self.forgotten.store(index, Ordering::Relaxed);
    }

    /// Like [`Self::due`], for entries matching `filter`. Later scans may skip the others until
    /// [`Self::rewind`].
    pub(crate) fn due_matching(
        &self,
        up_to: u64,
        max: usize,
        mut filter: impl FnMut(&Entry) -> bool,
    ) -> Result<Due, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        let low = {
            let mut from = self.from.lock();
            from.added = u64::MAX;
            from.low
        };
        let mut due = Due::default();
        // Time at which the next scan must resume.
        let mut resume_at = None;
        state.scan(self.families.by_time, &low.to_be_bytes(), None, &mut |key, value| {
            let Some((time, at)) = decode_time_key(key) else {
                resume_at = resume_at.or(Some(low));
                return false;
            };
            if time > up_to {
                due.next = Some(time);
                resume_at = resume_at.or(due.next);
                return false;
            }
            let entry = Entry { time, id: at, value: value.to_vec() };
            if filter(&entry) {
                resume_at = resume_at.or(Some(time));
                due.entries.push(entry);
            }
            due.entries.len() < max
        })?;
        let mut from = self.from.lock();
        // Only entries added during the scan can match below this time.
        from.low = resume_at.unwrap_or_else(|| low.max(up_to.saturating_add(1))).min(from.added);
        Ok(due)
    }

    /// Makes the next scan revisit skipped entries at or after `time`.
    pub(crate) fn rewind(&self, time: u64) {
        let mut from = self.from.lock();
        from.low = from.low.min(time);
    }

    /// Scans at most `seen_max` entries from key `from` in time order. Returns up to `max` matches and the
    /// key to resume at. Blocks on disk I/O.
    pub(crate) fn scan_page(
        &self,
        from: &[u8],
        (max, seen_max): (usize, usize),
        filter: impl Fn(&Entry) -> bool,
    ) -> Result<(Vec<Entry>, Option<[u8; TIME_KEY_LEN]>), StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        let (mut found, mut seen, mut next) = (Vec::new(), 0, None);
        state.scan(self.families.by_time, from, None, &mut |key, value| {
            let Some((time, at)) = decode_time_key(key) else { return false };
            if found.len() >= max || seen >= seen_max {
                next = Some(time_key(time, at));
                return false;
            }
            seen += 1;
            let entry = Entry { time, id: at, value: value.to_vec() };
            if filter(&entry) {
                found.push(entry);
            }
            true
        })?;
        Ok((found, next))
    }

    /// Runs `read` on the store. Blocks on disk I/O.
    pub(crate) fn with_state<T>(
        &self,
        read: impl FnOnce(&dyn State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        read(&*state)
    }

    /// Returns the entry of a message. Blocks on disk I/O.
    pub(crate) fn get(&self, at: ItemId) -> Result<Option<Entry>, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        let mut missed = None;
        // Apply may reschedule the entry between the two reads, so a miss counts only if the time is unchanged.
        loop {
            let time = state.get(self.families.by_id, &at.encode())?;
            let time = time.and_then(|value| KeyReader(&value).u64());
            let Some(time) = time.filter(|time| missed != Some(*time)) else { return Ok(None) };
            if let Some(value) = state.get(self.families.by_time, &time_key(time, at))? {
                return Ok(Some(Entry { time, id: at, value }));
            }
            missed = Some(time);
        }
    }
}
