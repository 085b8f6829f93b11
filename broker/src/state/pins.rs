//! Tracks records that retention must not purge. A pending message pins its record, as does a pointer for as
//! long as the pointer is retained. A pinned record outlasts its segment in a kept file. Below feature level 13, a `RELOCATE` item
//! copies it to the end of the log instead.
//!
//! ```text
//! `needed`  key offset u64, holder u64   value original offset u64, log index u64, item u32, size u32
//! `moved`   key original offset u64      value offset u64
//! ```
//! Integers are big-endian and offsets refer to item bodies. Units, pointers and state entries always use the
//! original offset. The holder is the offset of the pointer, all ones for a pending message, or the record's
//! own offset for an expired transaction, which pins nothing but is dropped with its record. Log index and
//! item identify a pending or expired message. For a pointer they hold the key of its queue from feature level 11, and are
//! zero below it. The holder of a send-back is the offset of its command with
//! bit 63 set, so it outlives every floor.
//!
//! Invariants:
//! - `needed` has a row per pending message, per send-back, per expired transaction, and per queued pointer whose record is
//!   in another segment or was relocated, until the record is purged.
//! - `moved` has a row for exactly the relocated records in `needed`.
//! - A `retention` command never passes a record pinned by a holder at or above the floor, unless that is a pointer whose queue
//!   no longer has it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use mq_store::{LogOffset, QueueId, State, StoreError, WriteBatch};

use super::keys::{CorruptState, KeyReader, PINS, RELOCATIONS, queue_key};
use super::send_back::MARK;
use super::types::{ItemId, MachineError};

const KEY_LEN: usize = 16;
const VALUE_LEN: usize = 24;
/// The pins that one scan reads.
const PAGE_LEN: usize = 4_096;
/// Holder value of a pending message.
const PENDING: u64 = u64::MAX;

type Key = [u8; KEY_LEN];

fn key(offset: LogOffset, holder: u64) -> Key {
    let mut key = [0; KEY_LEN];
    key[..8].copy_from_slice(&offset.0.to_be_bytes());
    key[8..].copy_from_slice(&holder.to_be_bytes());
    key
}

/// A reference that keeps a record from being purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPin {
    /// Current physical offset of the record.
    pub offset: LogOffset,
    holder: u64,
    /// Physical offset at which the record was first stored.
    pub original_offset: LogOffset,
    /// The pending or expired message.
    at: ItemId,
    /// Size of the record.
    pub size: u32,
}

impl RecordPin {
    fn key(&self) -> Key {
        key(self.offset, self.holder)
    }

    fn value(&self) -> [u8; VALUE_LEN] {
        let mut value = [0; VALUE_LEN];
        value[..8].copy_from_slice(&self.original_offset.0.to_be_bytes());
        value[8..20].copy_from_slice(&self.at.encode());
        value[20..].copy_from_slice(&self.size.to_be_bytes());
        value
    }

    fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (mut key, mut value) = (KeyReader(key), KeyReader(value));
        Some(Self {
            offset: LogOffset(key.u64()?),
            holder: key.u64()?,
            original_offset: LogOffset(value.u64()?),
            at: ItemId::decode(&mut value)?,
            size: value.u32()?,
        })
    }

    /// Returns the queue and the physical offset of the pointer that holds the record, if the row names the queue.
    pub(crate) fn pointer(&self) -> Option<(QueueId, LogOffset)> {
        let is_pointer =
            self.holder & MARK == 0 && self.holder != self.offset.0 && self.at != ItemId::default();
        let queue = KeyReader(&self.at.encode()).queue().filter(|_| is_pointer)?;
        Some((queue, LogOffset(self.holder)))
    }

    /// Returns the physical offset that the floor must pass to end the pin. No floor passes that of a pending message.
    pub(crate) fn holder(&self) -> LogOffset {
        LogOffset(self.holder)
    }

    /// Returns whether a delayed message, a half message or a send-back holds the record.
    pub(crate) fn is_pending(&self) -> bool {
        self.holder & MARK != 0
    }

    /// Returns the expired transaction that this row keeps track of.
    pub(super) fn expired(&self) -> Option<ItemId> {
        (self.holder == self.offset.0).then_some(self.at)
    }

    /// Deletes the row of a pin that has ended. With the record's last pin, its relocation ends too.
    pub(super) fn delete(&self, is_last: bool, batch: &mut WriteBatch) {
        batch.delete(PINS, &self.key());
        if is_last && self.offset != self.original_offset {
            batch.delete(RELOCATIONS, &self.original_offset.0.to_be_bytes());
        }
    }

    /// Returns whether the holder survives purging below `floor`.
    fn outlives(&self, floor: LogOffset) -> bool {
        self.holder >= floor.0
    }
}

/// The writer's view of the pinned records.
#[derive(Debug)]
pub(crate) struct PinnedRecords {
    segment_size: u64,
    state: Arc<dyn State>,
    /// Changes in the batch but not yet in the store; `None` is a deletion.
    overlay: BTreeMap<Key, Option<RecordPin>>,
    overlay_moved: BTreeMap<u64, Option<LogOffset>>,
    /// False if no record was ever relocated, which saves the lookup.
    any_moved: bool,
}

impl PinnedRecords {
    pub(crate) fn load(state: &Arc<dyn State>, segment_size: u64) -> Result<Self, StoreError> {
        let mut any_moved = false;
        state.scan(RELOCATIONS, &[], None, &mut |_, _| {
            any_moved = true;
            false
        })?;
        let (overlay, overlay_moved) = (BTreeMap::new(), BTreeMap::new());
        Ok(Self { segment_size, state: Arc::clone(state), overlay, overlay_moved, any_moved })
    }

    /// Returns the current offset of the record first stored at `original`.
    pub(crate) fn resolve(&self, original: LogOffset) -> Result<LogOffset, StoreError> {
        if !self.any_moved {
            return Ok(original);
        }
        let moved = match self.overlay_moved.get(&original.0) {
            Some(overlay) => *overlay,
            None => moved_to(&*self.state, original)?,
        };
        Ok(moved.unwrap_or(original))
    }

    fn set(&mut self, pin: RecordPin, batch: &mut WriteBatch) {
        batch.put(PINS, &pin.key(), &pin.value());
        self.overlay.insert(pin.key(), Some(pin));
        if pin.offset != pin.original_offset {
            batch.put(RELOCATIONS, &pin.original_offset.0.to_be_bytes(), &pin.offset.0.to_be_bytes());
            self.overlay_moved.insert(pin.original_offset.0, Some(pin.offset));
            self.any_moved = true;
        }
    }

    fn unset(&mut self, key: Key, batch: &mut WriteBatch) {
        batch.delete(PINS, &key);
        self.overlay.insert(key, None);
    }

    /// Pins the record of a new pending message.
    pub(crate) fn pin_pending(&mut self, original: LogOffset, at: ItemId, size: u32, batch: &mut WriteBatch) {
        self.set(RecordPin { offset: original, holder: PENDING, original_offset: original, at, size }, batch);
    }

    /// Unpins a pending message and returns the current offset of its record.
    pub(crate) fn unpin_pending(
        &mut self,
        original: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<LogOffset, StoreError> {
        let offset = self.resolve(original)?;
        self.unset(key(offset, PENDING), batch);
        if offset != original {
            batch.delete(RELOCATIONS, &original.0.to_be_bytes());
            self.overlay_moved.insert(original.0, None);
        }
        Ok(offset)
    }

    /// Pins the record, now at `offset`, of a scheduled send-back.
    pub(super) fn pin_sent_back(
        &mut self,
        original: LogOffset,
        offset: LogOffset,
        holder: u64,
        size: u32,
        batch: &mut WriteBatch,
    ) {
        self.set(RecordPin { offset, holder, original_offset: original, at: ItemId::default(), size }, batch);
    }

    /// Unpins a send-back and returns the current offset of its record, which may have other holders.
    pub(super) fn unpin_sent_back(
        &mut self,
        original: LogOffset,
        holder: u64,
        batch: &mut WriteBatch,
    ) -> Result<LogOffset, MachineError> {
        let offset = self.resolve(original)?;
        self.unset(key(offset, holder), batch);
        if offset != original && self.between(offset, LogOffset(offset.0 + 1))?.is_empty() {
            batch.delete(RELOCATIONS, &original.0.to_be_bytes());
            self.overlay_moved.insert(original.0, None);
        }
        Ok(offset)
    }

    /// Unpins an expired transaction but keeps track of it until its record is purged.
    pub(crate) fn expire(
        &mut self,
        original: LogOffset,
        at: ItemId,
        size: u32,
        batch: &mut WriteBatch,
    ) -> Result<(), StoreError> {
        let offset = self.unpin_pending(original, batch)?;
        self.set(RecordPin { offset, holder: offset.0, original_offset: original, at, size }, batch);
        Ok(())
    }

    /// Pins a record for the pointer at `pointer`, unless both are in one segment. Returns whether it did.
    pub(crate) fn pin_pointer(
        &mut self,
        original: LogOffset,
        offset: LogOffset,
        (queue, pointer): (Option<QueueId>, LogOffset),
        size: u32,
        batch: &mut WriteBatch,
    ) -> bool {
        let apart = original.0 / self.segment_size != pointer.0 / self.segment_size;
        if apart || offset != original {
            let at =
                queue.and_then(|queue| ItemId::decode(&mut KeyReader(&queue_key(queue)))).unwrap_or_default();
            self.set(RecordPin { offset, holder: pointer.0, original_offset: original, at, size }, batch);
        }
        apart || offset != original
    }

    /// Returns the pins of records in `from..to`, in offset order.
    fn between(&self, from: LogOffset, to: LogOffset) -> Result<Vec<RecordPin>, MachineError> {
        let (from, to) = (key(from, 0), key(to, 0));
        let mut found: BTreeMap<Key, RecordPin> = BTreeMap::new();
        let mut bad = false;
        self.state.scan(PINS, &from, Some(&to), &mut |stored, value| {
            match RecordPin::decode(stored, value) {
                Some(pin) if !self.overlay.contains_key(&pin.key()) => drop(found.insert(pin.key(), pin)),
                Some(_) => {}
                None => bad = true,
            }
            !bad
        })?;
        if bad {
            return Err(CorruptState::new(PINS).into());
        }
        found.extend(self.overlay.range(from..to).filter_map(|(key, pin)| Some((*key, (*pin)?))));
        Ok(found.into_values().collect())
    }

    /// Returns whether a record in `bound..floor` has a holder that survives the purge and `is_held`.
    pub(super) fn any_below(
        &self,
        bound: LogOffset,
        floor: LogOffset,
        is_held: impl Fn(&RecordPin) -> bool,
    ) -> Result<bool, MachineError> {
        let overlay = self.overlay.range(..key(floor, 0)).filter_map(|(_, pin)| *pin);
        if overlay.into_iter().any(|pin| pin.outlives(floor) && is_held(&pin)) {
            return Ok(true);
        }
        Ok(is_pinned_below(&*self.state, bound, floor, |pin| {
            !self.overlay.contains_key(&pin.key()) && is_held(pin)
        })?)
    }

    /// Moves the pins of a record to `to`. Returns false if it is not at `from` or not pinned.
    pub(super) fn relocate(
        &mut self,
        original: LogOffset,
        from: LogOffset,
        to: LogOffset,
        bound: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<bool, MachineError> {
        let pins = self.between(from, LogOffset(from.0 + 1))?;
        let kept = |pin: &RecordPin| {
            pin.original_offset == original && pin.holder != pin.offset.0 && pin.outlives(bound)
        };
        if from < bound || !pins.iter().any(kept) {
            return Ok(false);
        }
        for pin in pins {
            self.unset(pin.key(), batch);
            self.set(RecordPin { offset: to, ..pin }, batch);
        }
        Ok(true)
    }

    /// Drops the pins below `floor` and returns the expired transactions among them.
    pub(super) fn drop_below(
        &self,
        floor: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<Vec<ItemId>, StoreError> {
        let mut purged = Vec::new();
        for_each_pinned(&*self.state, LogOffset(0)..floor, &mut |pins| {
            pins.iter().for_each(|pin| pin.delete(true, batch));
            purged.extend(pins.iter().filter_map(RecordPin::expired));
            Ok(())
        })?;
        Ok(purged)
    }

    /// Clears the overlay when the batch is written.
    pub(crate) fn flushed(&mut self) {
        self.overlay.clear();
        self.overlay_moved.clear();
    }
}

/// Visits all pins of each record in a range, in order. `visit` may read the state. Blocks on disk I/O.
pub(super) fn for_each_pinned(
    state: &dyn State,
    Range { mut start, end }: Range<LogOffset>,
    visit: &mut dyn FnMut(&[RecordPin]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    while start < end {
        let (mut page, mut next) = (Vec::<RecordPin>::new(), Some(end));
        state.scan(PINS, &key(start, 0), Some(&key(end, 0)), &mut |stored, value| {
            let pin = RecordPin::decode(stored, value);
            let fits = |pin: &RecordPin| page.len() < PAGE_LEN || page[page.len() - 1].offset == pin.offset;
            match pin.filter(fits) {
                Some(pin) => page.push(pin),
                None => next = pin.map(|pin| pin.offset),
            }
            next == Some(end)
        })?;
        start = next.ok_or_else(|| StoreError::corrupt("state".as_ref(), 0, "a pin", "other bytes"))?;
        page.chunk_by(|one, other| one.offset == other.offset).try_for_each(&mut *visit)?;
    }
    Ok(())
}

/// Returns the id of the pending message or expired transaction whose record is at `offset`. Blocks on disk I/O.
pub(crate) fn pending_id(state: &dyn State, offset: LogOffset) -> Result<Option<ItemId>, StoreError> {
    for key in [key(offset, PENDING), key(offset, offset.0)] {
        if let Some(value) = state.get(PINS, &key)? {
            return Ok(RecordPin::decode(&key, &value).map(|pin| pin.at));
        }
    }
    Ok(None)
}

/// Returns the current offset of a relocated record, according to the applied state. Blocks on disk I/O.
pub(crate) fn moved_to(state: &dyn State, original: LogOffset) -> Result<Option<LogOffset>, StoreError> {
    let value = state.get(RELOCATIONS, &original.0.to_be_bytes())?;
    Ok(value.and_then(|value| KeyReader(&value).u64()).map(LogOffset))
}

/// Returns whether a record in `bound..floor` has a pin that `is_held`, with a holder at or above `floor`. An undecodable row
/// counts as one. Blocks on disk I/O.
fn is_pinned_below(
    state: &dyn State,
    bound: LogOffset,
    floor: LogOffset,
    is_held: impl Fn(&RecordPin) -> bool,
) -> Result<bool, StoreError> {
    let mut found = false;
    state.scan(PINS, &key(bound, 0), Some(&key(floor, 0)), &mut |stored, value| {
        found = RecordPin::decode(stored, value).is_none_or(|pin| pin.outlives(floor) && is_held(&pin));
        !found
    })?;
    Ok(found)
}

/// Returns the pins that are `wanted` of up to `max` records in `from..to`, in offset order. Each has a holder at or above
/// `to`. Blocks on disk I/O.
pub(crate) fn pins_between(
    state: &dyn State,
    (from, to): (LogOffset, LogOffset),
    max: usize,
    wanted: impl Fn(&RecordPin) -> bool,
) -> Result<Vec<RecordPin>, StoreError> {
    let (mut found, mut records) = (Vec::<RecordPin>::new(), 0);
    state.scan(PINS, &key(from, 0), Some(&key(to, 0)), &mut |stored, value| {
        if let Some(pin) = RecordPin::decode(stored, value).filter(|pin| pin.outlives(to) && wanted(pin)) {
            records += usize::from(found.last().is_none_or(|last| last.offset != pin.offset));
            found.extend((records <= max).then_some(pin));
        }
        records <= max
    })?;
    Ok(found)
}
