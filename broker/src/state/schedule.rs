//! Things that wait for a time, each named by the place of its message in the log: delayed messages, half messages,
//! remembered outcomes. The store alone holds them, so that millions may wait; apply sees beside it what is in its batch.
//!
//! ```text
//! by id     key   log index u64, item u32                   value time u64
//! by time   key   time u64, log index u64, item u32         value the owner's
//! meta      key   name of the schedule                      value number of entries u64
//! big-endian
//! ```
//!
//! What always holds: both families name the same entries; an entry has one time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use mq_store::{State, StoreError, WriteBatch};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::keys::{CorruptState, KeyReader, META};
use super::types::{ITEM_ID_LEN, ItemId, MachineError};

pub(crate) const TIME_KEY_LEN: usize = 8 + ITEM_ID_LEN;

/// Key by time; also what a pointer names as its source.
pub(crate) fn time_key(time: u64, at: ItemId) -> [u8; TIME_KEY_LEN] {
    let mut key = [0; TIME_KEY_LEN];
    key[..8].copy_from_slice(&time.to_be_bytes());
    key[8..].copy_from_slice(&at.encode());
    key
}

/// The parts of a key by time.
pub(crate) fn decode_time_key(key: &[u8]) -> Option<(u64, ItemId)> {
    let mut numbers = KeyReader(key);
    let found = (numbers.u64()?, ItemId::decode(&mut numbers)?);
    numbers.rest().is_empty().then_some(found)
}

/// Where a schedule lies in the state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Families {
    pub by_id: usize,
    pub by_time: usize,
    /// Key in `meta` of the number of entries.
    pub count: &'static [u8],
}

/// One entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub time: u64,
    pub id: ItemId,
    pub value: Vec<u8>,
}

/// The entries as apply sees and changes them.
#[derive(Debug)]
pub(crate) struct Schedule {
    families: Families,
    state: Arc<dyn State>,
    /// What is in the batch and not yet in the state; `None` = deleted. By time: what a key by id says follows from it.
    fresh_ids: BTreeMap<[u8; ITEM_ID_LEN], Option<u64>>,
    fresh: BTreeMap<[u8; TIME_KEY_LEN], Option<Vec<u8>>>,
    count: u64,
    /// The batch has changes; then it gets the count too, whatever it was, so that the grouping of frames shows nowhere.
    changed: bool,
    /// No entry lies below this key.
    first_from: [u8; TIME_KEY_LEN],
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
            fresh_ids: BTreeMap::new(),
            fresh: BTreeMap::new(),
            count,
            changed: false,
            first_from: [0; TIME_KEY_LEN],
        })
    }

    /// Number of entries.
    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    fn time_of(&self, at: ItemId) -> Result<Option<u64>, MachineError> {
        let id = at.encode();
        if let Some(fresh) = self.fresh_ids.get(&id) {
            return Ok(*fresh);
        }
        let bad = || CorruptState::new(self.families.by_id).into();
        let value = self.state.get(self.families.by_id, &id)?;
        value.map(|value| KeyReader(&value).u64().ok_or_else(bad)).transpose()
    }

    /// The entry of a message.
    pub(crate) fn get(&self, at: ItemId) -> Result<Option<Entry>, MachineError> {
        let Some(time) = self.time_of(at)? else { return Ok(None) };
        let key = time_key(time, at);
        let value = match self.fresh.get(&key) {
            Some(fresh) => fresh.clone(),
            None => self.state.get(self.families.by_time, &key)?,
        };
        let value = value.ok_or_else(|| CorruptState::new(self.families.by_time))?;
        Ok(Some(Entry { time, id: at, value }))
    }

    /// Adds an entry; one message has one at most.
    pub(crate) fn insert(&mut self, entry: Entry, batch: &mut WriteBatch) {
        let Entry { time, id: at, value } = entry;
        let (id, key) = (at.encode(), time_key(time, at));
        batch.put(self.families.by_id, &id, &time.to_be_bytes());
        batch.put(self.families.by_time, &key, &value);
        self.fresh_ids.insert(id, Some(time));
        self.fresh.insert(key, Some(value));
        self.first_from = self.first_from.min(key);
        self.count += 1;
        self.changed = true;
    }

    /// Takes an entry away that is there.
    pub(crate) fn remove(&mut self, entry: &Entry, batch: &mut WriteBatch) {
        let (id, key) = (entry.id.encode(), time_key(entry.time, entry.id));
        batch.delete(self.families.by_id, &id);
        batch.delete(self.families.by_time, &key);
        self.fresh_ids.insert(id, None);
        self.fresh.insert(key, None);
        self.count = self.count.saturating_sub(1);
        self.changed = true;
    }

    /// The entry of the lowest time.
    pub(crate) fn first(&mut self) -> Result<Option<Entry>, MachineError> {
        let from = self.first_from;
        let mut stored = None;
        let mut bad = false;
        let fresh = &self.fresh;
        self.state.scan(self.families.by_time, &from, None, &mut |key, value| {
            let Ok(key) = <[u8; TIME_KEY_LEN]>::try_from(key) else {
                bad = true;
                return false;
            };
            let gone = fresh.contains_key(&key);
            if !gone {
                stored = Some((key, value.to_vec()));
            }
            gone
        })?;
        if bad {
            return Err(CorruptState::new(self.families.by_time).into());
        }
        let fresh = self.fresh.iter().find_map(|(key, value)| Some((*key, value.clone()?)));
        let first = [stored, fresh].into_iter().flatten().min_by_key(|(key, _)| *key);
        let Some((key, value)) = first else { return Ok(None) };
        self.first_from = key;
        let (time, at) = decode_time_key(&key).ok_or_else(|| CorruptState::new(self.families.by_time))?;
        Ok(Some(Entry { time, id: at, value }))
    }

    /// The batch goes into the state.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        if std::mem::take(&mut self.changed) {
            batch.put(META, self.families.count, &self.count.to_be_bytes());
        }
        self.fresh_ids.clear();
        self.fresh.clear();
    }
}

/// From where a look begins.
#[derive(Debug)]
struct From {
    /// No entry of the state has a lower time, but those that looks passed over.
    low: u64,
    /// Lowest time that was added since the last look began.
    added: u64,
}

/// The entries as the leader looks at them. Shows what is applied.
#[derive(Debug)]
pub(crate) struct ScheduleView {
    families: Families,
    /// Not held: whoever opens the group again must not meet an open RocksDB because of an old reader.
    state: Weak<dyn State>,
    from: Mutex<From>,
    len: AtomicU64,
    #[cfg(feature = "seeded-bugs")]
    forgotten: AtomicU64,
    /// Rings when an entry was added.
    pub notifier: Arc<Notify>,
}

/// What a look found.
#[derive(Debug, Default)]
pub(crate) struct Due {
    pub entries: Vec<Entry>,
    /// Time of the first entry that is not due yet, if everything that is due was taken.
    pub next: Option<u64>,
}

impl ScheduleView {
    pub(crate) fn new(state: &Arc<dyn State>, families: Families, notifier: Arc<Notify>) -> Self {
        let from = Mutex::new(From { low: 0, added: u64::MAX });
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

    /// Number of entries, as apply left it.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    pub(crate) fn set_len(&self, len: u64) {
        self.len.store(len, Ordering::Relaxed);
    }

    /// Apply wrote entries, the earliest with this time.
    pub(crate) fn added(&self, earliest: u64) {
        let mut from = self.from.lock();
        from.low = from.low.min(earliest);
        from.added = from.added.min(earliest);
        drop(from);
        self.notifier.notify_one();
    }

    /// At most `max` entries whose time is `up_to` or earlier, in order. Waits for the disk.
    pub(crate) fn due(&self, up_to: u64, max: usize) -> Result<Due, StoreError> {
        self.due_matching(up_to, max, |entry| !self.forgot(entry))
    }

    #[cfg(not(feature = "seeded-bugs"))]
    #[expect(clippy::unused_self, reason = "of interest to a bug only")]
    const fn forgot(&self, _: &Entry) -> bool {
        false
    }

    /// With the bug of timers that live in memory only: the entry comes from before the start of this process.
    #[cfg(feature = "seeded-bugs")]
    fn forgot(&self, entry: &Entry) -> bool {
        use mq_store::seeded::{Bug, has};
        has(Bug::TimersInMemory) && entry.id.index <= self.forgotten.load(Ordering::Relaxed)
    }

    /// What lies in the log up to here is forgotten, if this process has the bug.
    #[cfg(feature = "seeded-bugs")]
    pub(crate) fn forget_up_to(&self, index: u64) {
        self.forgotten.store(index, Ordering::Relaxed);
    }

    /// The same of those that `wanted` wants. Later looks pass over the others without a question, until [`Self::rewind`].
    pub(crate) fn due_matching(
        &self,
        up_to: u64,
        max: usize,
        mut wanted: impl FnMut(&Entry) -> bool,
    ) -> Result<Due, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        let low = {
            let mut from = self.from.lock();
            from.added = u64::MAX;
            from.low
        };
        let mut due = Due::default();
        // Time of the first entry that is left for the next look.
        let mut left = None;
        state.scan(self.families.by_time, &low.to_be_bytes(), None, &mut |key, value| {
            let Some((time, at)) = decode_time_key(key) else {
                left = left.or(Some(low));
                return false;
            };
            if time > up_to {
                due.next = Some(time);
                left = left.or(due.next);
                return false;
            }
            let entry = Entry { time, id: at, value: value.to_vec() };
            if wanted(&entry) {
                left = left.or(Some(time));
                due.entries.push(entry);
            }
            due.entries.len() < max
        })?;
        let mut from = self.from.lock();
        // Nothing is wanted below, but what came meanwhile.
        from.low = left.unwrap_or_else(|| low.max(up_to.saturating_add(1))).min(from.added);
        Ok(due)
    }

    /// The next look sees what has this time or a later one, also if looks passed over it.
    pub(crate) fn rewind(&self, time: u64) {
        let mut from = self.from.lock();
        from.low = from.low.min(time);
    }

    /// Entries in the order of their times, from a key on, of which `wanted` wants at most `max` and `seen_max` are looked
    /// at; with the key to go on at. Waits for the disk.
    pub(crate) fn scan_page(
        &self,
        from: &[u8],
        (max, seen_max): (usize, usize),
        wanted: impl Fn(&Entry) -> bool,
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
            if wanted(&entry) {
                found.push(entry);
            }
            true
        })?;
        Ok((found, next))
    }

    /// Whether `look` finds something in the state. Waits for the disk.
    pub(crate) fn with_state<T>(
        &self,
        look: impl FnOnce(&dyn State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        look(&*state)
    }

    /// The entry of a message. Waits for the disk.
    pub(crate) fn get(&self, at: ItemId) -> Result<Option<Entry>, StoreError> {
        let state = self.state.upgrade().ok_or(StoreError::Stopped)?;
        let time = state.get(self.families.by_id, &at.encode())?;
        let Some(time) = time.and_then(|value| KeyReader(&value).u64()) else { return Ok(None) };
        // Two reads: in between, apply may have taken it away or given it another time.
        let value = state.get(self.families.by_time, &time_key(time, at))?;
        Ok(value.map(|value| Entry { time, id: at, value }))
    }
}
