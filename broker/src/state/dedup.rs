//! Deduplicates retries from producers without sequence numbers, using a window of recent send keys.
//!
//! A value in family `repeats` holds the sends of one frame, and has the same layout in memory:
//!
//! ```text
//! 0            8            16
//! +------------+------------+----------------------------------------------------------------------------+
//! | lease time | store time | {send key 16 bytes, topic u32, incarnation u32, queue u32,                 |
//! | u64        | u64        |  queue offset u64, item offset u64, item number u32}*      48 bytes each   |
//! +------------+------------+----------------------------------------------------------------------------+
//! big-endian; both times are those of the frame
//! ```
//!
//! Invariants:
//! - Frames are evicted in log order, once they are more than two minutes old in lease time or newer frames
//!   hold 1,000,000 sends.
//! - The full key is compared before a send counts as a duplicate: a false positive would lose a message.
//! - Entries of deleted topics are removed. They could never match, as the key covers the incarnation.

use std::collections::VecDeque;

use mq_store::{LogOffset, QueueOffset, State, WriteBatch};
use rustc_hash::FxHashMap;

use super::keys::{DEDUP, KeyReader, queue_key};
use super::types::{FrameHead, ItemId, MachineError, StoredLocation, load_family};

/// How long a send key is kept, in milliseconds of lease time.
pub const DEDUP_TTL_MS: u64 = 2 * 60 * 1_000;
/// Maximum number of send keys kept, exceeded by at most one frame.
pub const MAX_DEDUP_ENTRIES: usize = 1_000_000;

const HEAD: usize = 16;
const ENTRY: usize = 48;

/// Hash of a send's client id, message id, topic and content.
pub(crate) type SendKey = [u8; 16];

#[derive(Debug)]
struct Frame {
    index: u64,
    lease_time: u64,
    /// The stored value; empty if topic deletion removed all entries.
    value: Vec<u8>,
}

impl Frame {
    fn entries(&self) -> usize {
        self.value.len().saturating_sub(HEAD) / ENTRY
    }

    fn entry(&self, item: usize) -> Option<&[u8; ENTRY]> {
        self.value.get(HEAD..)?.as_chunks::<ENTRY>().0.get(item)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    /// Sequence number of the frame.
    frame: u64,
    item: u32,
}

/// Slots by the first 8 bytes of the key. On a collision the later key wins. Resizing a single table of a full window
/// would stall apply.
#[derive(Debug)]
struct Slots(Box<[FxHashMap<u64, Slot>; 256]>);

impl Default for Slots {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| FxHashMap::default())))
    }
}

impl Slots {
    fn get(&self, key: &[u8]) -> Option<&Slot> {
        self.0[usize::from(key[0])].get(&prefix(key))
    }

    fn insert(&mut self, key: &[u8], slot: Slot) {
        self.0[usize::from(key[0])].insert(prefix(key), slot);
    }

    /// Removes the key unless a later send has its slot.
    fn remove(&mut self, key: &[u8], slot: Slot) {
        let (table, key) = (&mut self.0[usize::from(key[0])], prefix(key));
        if table.get(&key) == Some(&slot) {
            table.remove(&key);
        }
    }
}

/// The window of recent sends.
#[derive(Debug)]
pub(crate) struct DedupWindow {
    frames: VecDeque<Frame>,
    /// Sequence number of the first frame.
    first: u64,
    slots: Slots,
    entries: usize,
    max: usize,
    current: Vec<u8>,
    /// Store time and index of the frame being applied.
    store_time: u64,
    index: u64,
}

fn prefix(key: &[u8]) -> u64 {
    key.first_chunk::<8>().map_or(0, |head| u64::from_be_bytes(*head))
}

fn topic_of(entry: &[u8; ENTRY]) -> u32 {
    u32::from_be_bytes([entry[16], entry[17], entry[18], entry[19]])
}

impl DedupWindow {
    pub(crate) fn load(state: &dyn State, max: usize) -> Result<Self, MachineError> {
        let mut loaded = Self {
            frames: VecDeque::new(),
            first: 0,
            slots: Slots::default(),
            entries: 0,
            max,
            current: Vec::new(),
            store_time: 0,
            index: 0,
        };
        load_family(state, DEDUP, |key, value| {
            let well_formed = value.len() > HEAD && (value.len() - HEAD).is_multiple_of(ENTRY);
            let (index, lease_time) = (KeyReader(key).u64()?, KeyReader(value).u64()?);
            well_formed.then(|| loaded.push(Frame { index, lease_time, value: value.to_vec() }))
        })?;
        Ok(loaded)
    }

    fn push(&mut self, frame: Frame) {
        let number = self.first + self.frames.len() as u64;
        for (item, entry) in frame.value[HEAD..].as_chunks::<ENTRY>().0.iter().enumerate() {
            self.slots.insert(entry, Slot { frame: number, item: item as u32 });
        }
        self.entries += frame.entries();
        self.frames.push_back(frame);
    }

    /// Evicts expired frames. Must be called before a frame's items.
    pub(crate) fn begin_frame(&mut self, head: FrameHead, batch: &mut WriteBatch) {
        let FrameHead { index, store_time, lease_time, .. } = head;
        while self.frames.front().is_some_and(|frame| frame.lease_time + DEDUP_TTL_MS < lease_time) {
            self.evict_first(batch);
        }
        (self.store_time, self.index) = (store_time, index);
    }

    fn evict_first(&mut self, batch: &mut WriteBatch) {
        let Some(frame) = self.frames.pop_front() else { return };
        let number = self.first;
        self.first += 1;
        if frame.value.is_empty() {
            return;
        }
        self.entries -= frame.entries();
        for (item, entry) in frame.value[HEAD..].as_chunks::<ENTRY>().0.iter().enumerate() {
            self.slots.remove(entry, Slot { frame: number, item: item as u32 });
        }
        batch.delete(DEDUP, &frame.index.to_be_bytes());
    }

    /// Returns where the send with this key was stored.
    pub(crate) fn find(&self, key: &SendKey) -> Option<StoredLocation> {
        let slot = self.slots.get(key)?;
        let number = slot.frame - self.first;
        let (entry, store_time, index) = match self.frames.get(usize::try_from(number).ok()?) {
            Some(frame) => {
                let time = KeyReader(frame.value.get(8..16)?).u64()?;
                (frame.entry(slot.item as usize)?, time, frame.index)
            }
            None => {
                (self.current.as_chunks::<ENTRY>().0.get(slot.item as usize)?, self.store_time, self.index)
            }
        };
        let mut reader = KeyReader(&entry[16..]);
        (entry[..16] == key[..]).then_some(StoredLocation {
            queue: reader.queue()?,
            queue_offset: QueueOffset(reader.u64()?),
            item_offset: LogOffset(reader.u64()?),
            store_time,
            at: ItemId { index, item: reader.u32()? },
        })
    }

    /// Records a send stored by the current frame.
    pub(crate) fn stored(&mut self, key: &SendKey, location: &StoredLocation) {
        let slot =
            Slot { frame: self.first + self.frames.len() as u64, item: (self.current.len() / ENTRY) as u32 };
        self.current.extend_from_slice(key);
        self.current.extend_from_slice(&queue_key(location.queue));
        self.current.extend_from_slice(&location.queue_offset.0.to_be_bytes());
        self.current.extend_from_slice(&location.item_offset.0.to_be_bytes());
        self.current.extend_from_slice(&location.at.item.to_be_bytes());
        self.slots.insert(key, slot);
    }

    /// Writes the current frame's sends. Must be called after its items.
    pub(crate) fn end_frame(&mut self, index: u64, lease_time: u64, batch: &mut WriteBatch) {
        if self.current.is_empty() {
            return;
        }
        let mut value = Vec::with_capacity(HEAD + self.current.len());
        value.extend_from_slice(&lease_time.to_be_bytes());
        value.extend_from_slice(&self.store_time.to_be_bytes());
        value.append(&mut self.current);
        batch.put(DEDUP, &index.to_be_bytes(), &value);
        let frame = Frame { index, lease_time, value };
        self.entries += frame.entries();
        self.frames.push_back(frame);
        while self.frames.front().is_some_and(|first| self.entries - first.entries() >= self.max) {
            self.evict_first(batch);
        }
    }

    /// Drops all entries of a deleted topic.
    pub(crate) fn remove_topic(&mut self, topic_id: u32, batch: &mut WriteBatch) {
        let is_deleted = |entry: &[u8; ENTRY]| topic_of(entry) == topic_id;
        let touched = |value: &[u8]| {
            value.get(HEAD..).is_some_and(|rest| rest.as_chunks::<ENTRY>().0.iter().any(is_deleted))
        };
        let mut changed = self.current.as_chunks::<ENTRY>().0.iter().any(is_deleted);
        for frame in self.frames.iter_mut().filter(|frame| touched(&frame.value)) {
            changed = true;
            let before = frame.entries();
            let mut kept = frame.value[..HEAD].to_vec();
            let rest = frame.value[HEAD..].as_chunks::<ENTRY>().0;
            rest.iter().filter(|entry| !is_deleted(entry)).for_each(|entry| kept.extend_from_slice(entry));
            if kept.len() == HEAD {
                kept.clear();
                batch.delete(DEDUP, &frame.index.to_be_bytes());
            } else {
                batch.put(DEDUP, &frame.index.to_be_bytes(), &kept);
            }
            frame.value = kept;
            self.entries -= before - frame.entries();
        }
        let current = std::mem::take(&mut self.current);
        current.as_chunks::<ENTRY>().0.iter().filter(|entry| !is_deleted(entry)).for_each(|entry| {
            self.current.extend_from_slice(entry);
        });
        // Removal shifts later entries. Usually nothing was removed.
        if changed {
            self.rebuild_slots();
        }
    }

    fn rebuild_slots(&mut self) {
        self.slots = Slots::default();
        let frames = self.frames.iter().map(|frame| frame.value.get(HEAD..).unwrap_or_default());
        for (number, entries) in (self.first..).zip(frames.chain([self.current.as_slice()])) {
            for (item, entry) in entries.as_chunks::<ENTRY>().0.iter().enumerate() {
                self.slots.insert(entry, Slot { frame: number, item: item as u32 });
            }
        }
    }
}
