//! What keeps the log: records that something above them still needs (D13). A message that waits needs its record; so does a
//! pointer in a queue as long as the pointer itself is kept. A record whose segment is to go although it is needed is
//! written again by a `rescue` item; from then on its name stands for that place.
//!
//! ```text
//! family `needed`   key   place u64, needer u64           value name u64, log index u64, item u32, record size u32
//! family `moved`    key   name u64                        value place u64
//! big-endian; name = offset of the body of the item that stored the record first, which is what units, pointers and
//! entries of the state call it; place = offset of the body of the item that holds it now.
//! needer: the body of the pointer that shows it; all ones = a message that waits; the place itself = a transaction that
//! was given up, which keeps nothing, but is forgotten with its record. Log index and item are those of the message, zero
//! for a pointer.
//! ```
//!
//! What always holds:
//! * `needed` has an entry for each message that waits, for each given-up transaction, and for each pointer in a queue
//!   whose record lies in another segment or was moved, until the log is given up above the record.
//! * `moved` has an entry for each record of `needed` whose place is not its name, and for no other.
//! * The log's lower bound never passes a record that something at or above the bound needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use mq_protocol::cluster::{ItemResult, item_result::Code};
use mq_protocol::message::Rescue;
use mq_store::item::{ITEM_HEADER_LEN, ItemView};
use mq_store::{LogOffset, State, StoreError, WriteBatch};

use super::keys::{CorruptState, KeyReader, MOVED, NEEDED};
use super::machine::{Machine, code_only, undecodable};
use super::types::{FrameHead, ItemId, MachineError};

const KEY_LEN: usize = 16;
const VALUE_LEN: usize = 24;
/// Needer of a message that waits.
const WAITING: u64 = u64::MAX;

type Key = [u8; KEY_LEN];

fn key(place: LogOffset, needer: u64) -> Key {
    let mut key = [0; KEY_LEN];
    key[..8].copy_from_slice(&place.0.to_be_bytes());
    key[8..].copy_from_slice(&needer.to_be_bytes());
    key
}

/// A record and what needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPin {
    /// Where the record lies.
    pub offset: LogOffset,
    needer: u64,
    /// What it is called.
    pub original_offset: LogOffset,
    /// The message that waits or was given up.
    at: ItemId,
    /// Size of the record.
    pub size: u32,
}

impl RecordPin {
    fn key(&self) -> Key {
        key(self.offset, self.needer)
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
            needer: key.u64()?,
            original_offset: LogOffset(value.u64()?),
            at: ItemId::decode(&mut value)?,
            size: value.u32()?,
        })
    }

    /// Whether this keeps the record, once the log is given up below `floor`.
    fn outlives(&self, floor: LogOffset) -> bool {
        self.needer >= floor.0
    }
}

/// The records that are needed, as apply sees and changes them.
#[derive(Debug)]
pub(crate) struct PinnedRecords {
    segment_size: u64,
    state: Arc<dyn State>,
    /// What is in the batch and not yet in the state; `None` = deleted.
    fresh: BTreeMap<Key, Option<RecordPin>>,
    fresh_moved: BTreeMap<u64, Option<LogOffset>>,
    /// False: no record was ever moved; then nobody needs to look.
    any_moved: bool,
}

impl PinnedRecords {
    pub(crate) fn load(state: &Arc<dyn State>, segment_size: u64) -> Result<Self, StoreError> {
        let mut any_moved = false;
        state.scan(MOVED, &[], None, &mut |_, _| {
            any_moved = true;
            false
        })?;
        let (fresh, fresh_moved) = (BTreeMap::new(), BTreeMap::new());
        Ok(Self { segment_size, state: Arc::clone(state), fresh, fresh_moved, any_moved })
    }

    /// Where the record of that name lies.
    pub(crate) fn place(&self, name: LogOffset) -> Result<LogOffset, StoreError> {
        if !self.any_moved {
            return Ok(name);
        }
        let moved = match self.fresh_moved.get(&name.0) {
            Some(fresh) => *fresh,
            None => moved(&*self.state, name)?,
        };
        Ok(moved.unwrap_or(name))
    }

    fn set(&mut self, need: RecordPin, batch: &mut WriteBatch) {
        batch.put(NEEDED, &need.key(), &need.value());
        self.fresh.insert(need.key(), Some(need));
        if need.offset != need.original_offset {
            batch.put(MOVED, &need.original_offset.0.to_be_bytes(), &need.offset.0.to_be_bytes());
            self.fresh_moved.insert(need.original_offset.0, Some(need.offset));
            self.any_moved = true;
        }
    }

    fn unset(&mut self, key: Key, batch: &mut WriteBatch) {
        batch.delete(NEEDED, &key);
        self.fresh.insert(key, None);
    }

    /// A message waits, at the place of its name.
    pub(crate) fn wait(&mut self, name: LogOffset, (at, size): (ItemId, u32), batch: &mut WriteBatch) {
        self.set(RecordPin { offset: name, needer: WAITING, original_offset: name, at, size }, batch);
    }

    /// It does not wait any more; gives the place of its record.
    pub(crate) fn end_wait(
        &mut self,
        name: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<LogOffset, StoreError> {
        let place = self.place(name)?;
        self.unset(key(place, WAITING), batch);
        if place != name {
            batch.delete(MOVED, &name.0.to_be_bytes());
            self.fresh_moved.insert(name.0, None);
        }
        Ok(place)
    }

    /// A transaction waits no more and is to be known as long as its record is there.
    pub(crate) fn give_up(
        &mut self,
        name: LogOffset,
        (at, size): (ItemId, u32),
        batch: &mut WriteBatch,
    ) -> Result<(), StoreError> {
        let place = self.end_wait(name, batch)?;
        self.set(RecordPin { offset: place, needer: place.0, original_offset: name, at, size }, batch);
        Ok(())
    }

    /// A pointer at `pointer` shows the record.
    pub(crate) fn show(
        &mut self,
        (name, place): (LogOffset, LogOffset),
        (pointer, size): (LogOffset, u32),
        batch: &mut WriteBatch,
    ) {
        let apart = name.0 / self.segment_size != pointer.0 / self.segment_size;
        if apart || place != name {
            self.set(
                RecordPin {
                    offset: place,
                    needer: pointer.0,
                    original_offset: name,
                    at: ItemId::default(),
                    size,
                },
                batch,
            );
        }
    }

    /// Needs of records that lie in `from..to`, in their order, at most `max`.
    fn between(&self, from: LogOffset, to: LogOffset) -> Result<Vec<RecordPin>, MachineError> {
        let (from, to) = (key(from, 0), key(to, 0));
        let mut found: BTreeMap<Key, RecordPin> = BTreeMap::new();
        let mut bad = false;
        self.state.scan(NEEDED, &from, Some(&to), &mut |stored, value| {
            match RecordPin::decode(stored, value) {
                Some(need) if !self.fresh.contains_key(&need.key()) => drop(found.insert(need.key(), need)),
                Some(_) => {}
                None => bad = true,
            }
            !bad
        })?;
        if bad {
            return Err(CorruptState::new(NEEDED).into());
        }
        found.extend(self.fresh.range(from..to).filter_map(|(key, need)| Some((*key, (*need)?))));
        Ok(found.into_values().collect())
    }

    /// Whether something that stays needs a record between the bound and `floor`.
    fn any_below(&self, bound: LogOffset, floor: LogOffset) -> Result<bool, MachineError> {
        let fresh = self.fresh.range(..key(floor, 0)).filter_map(|(_, need)| *need);
        if fresh.into_iter().any(|need| need.outlives(floor)) {
            return Ok(true);
        }
        let left = |need: &RecordPin| !self.fresh.contains_key(&need.key());
        Ok(first_needed(&*self.state, (bound, floor), left)?.is_some())
    }

    /// The record `name` is written again at `to`; false when it does not lie at `from` or nobody needs it.
    fn moves(
        &mut self,
        (name, from, to): (LogOffset, LogOffset, LogOffset),
        bound: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<bool, MachineError> {
        let needs = self.between(from, LogOffset(from.0 + 1))?;
        let kept = |need: &RecordPin| {
            need.original_offset == name && need.needer != need.offset.0 && need.outlives(bound)
        };
        if from < bound || !needs.iter().any(kept) {
            return Ok(false);
        }
        for need in needs {
            self.unset(need.key(), batch);
            self.set(RecordPin { offset: to, ..need }, batch);
        }
        Ok(true)
    }

    /// The batch goes into the state.
    pub(crate) fn flushed(&mut self) {
        self.fresh.clear();
        self.fresh_moved.clear();
    }
}

fn moved(state: &dyn State, name: LogOffset) -> Result<Option<LogOffset>, StoreError> {
    let value = state.get(MOVED, &name.0.to_be_bytes())?;
    Ok(value.and_then(|value| KeyReader(&value).u64()).map(LogOffset))
}

/// Where a record lies that was written again, as far as this is applied. Waits for the disk.
pub(crate) fn moved_to(state: &dyn State, name: LogOffset) -> Result<Option<LogOffset>, StoreError> {
    moved(state, name)
}

/// The first of the records between `bound` and `floor` that something at or above `floor` needs. What cannot be read is
/// rather kept.
fn first_needed(
    state: &dyn State,
    (bound, floor): (LogOffset, LogOffset),
    left: impl Fn(&RecordPin) -> bool,
) -> Result<Option<LogOffset>, StoreError> {
    let mut first = None;
    state.scan(NEEDED, &key(bound, 0), Some(&key(floor, 0)), &mut |stored, value| {
        first = match RecordPin::decode(stored, value) {
            Some(need) => Some(need.offset).filter(|_| need.outlives(floor) && left(&need)),
            None => Some(bound),
        };
        first.is_none()
    })?;
    Ok(first)
}

/// Whether something that stays needs a record between the bound and `floor`, by what is applied. Waits for the disk.
pub(crate) fn is_pinned_below(
    state: &dyn State,
    bound: LogOffset,
    floor: LogOffset,
) -> Result<bool, StoreError> {
    Ok(first_needed(state, (bound, floor), |_| true)?.is_some())
}

/// Records between `from` and `to` that something at or above `to` needs, in the order of their places, each once, at most
/// `max`; with `max` of them there may be more. Waits for the disk.
pub(crate) fn pins_between(
    state: &dyn State,
    (from, to): (LogOffset, LogOffset),
    max: usize,
) -> Result<Vec<RecordPin>, StoreError> {
    let mut found: Vec<RecordPin> = Vec::new();
    state.scan(NEEDED, &key(from, 0), Some(&key(to, 0)), &mut |stored, value| {
        let need = RecordPin::decode(stored, value);
        if let Some(need) = need.filter(|need| need.outlives(to))
            && found.last().is_none_or(|last| last.offset != need.offset)
        {
            found.push(need);
        }
        found.len() < max
    })?;
    Ok(found)
}

impl Machine {
    /// Whether something that stays needs a record below `floor`.
    pub(super) fn needs_below(&mut self, floor: LogOffset) -> Result<bool, MachineError> {
        let bound = self.retained.read().floor().offset;
        self.needs.any_below(bound, floor)
    }

    /// A record is written again; from now on its name stands for this place.
    pub(super) fn rescue(
        &mut self,
        head: FrameHead,
        item: &ItemView,
        batch: &mut WriteBatch,
    ) -> Result<ItemResult, MachineError> {
        let Rescue { name, from, .. } =
            Rescue::parse(&item.body).map_err(|error| undecodable(item, error))?;
        let to = LogOffset(head.offset.0 + u64::from(item.position) + ITEM_HEADER_LEN as u64);
        let bound = self.retained.read().floor().offset;
        if !self.needs.moves((LogOffset(name), LogOffset(from), to), bound, batch)? {
            return Ok(code_only(Code::SourceGone));
        }
        // Its segment is kept as one of messages that are new: a record is written again once in a retention time.
        self.retained.write().stored(head.store_time);
        Ok(ItemResult::default())
    }

    /// The log was given up below `floor`, by a command that everything needed let pass. The state has everything up to it.
    pub(crate) fn drop_below(
        &mut self,
        floor: LogOffset,
        batch: &mut WriteBatch,
    ) -> Result<(), MachineError> {
        let mut gone = Vec::new();
        self.needs.state.scan(NEEDED, &[], Some(&key(floor, 0)), &mut |stored, value| {
            batch.delete(NEEDED, stored);
            if let Some(need) = RecordPin::decode(stored, value) {
                if need.offset != need.original_offset {
                    batch.delete(MOVED, &need.original_offset.0.to_be_bytes());
                }
                gone.extend((need.needer == need.offset.0).then_some(need.at));
            }
            true
        })?;
        for at in gone {
            if let Some(entry) = self.expired.get(at)? {
                self.expired.remove(&entry, batch);
            }
        }
        self.expired.flush(batch);
        Ok(())
    }
}
