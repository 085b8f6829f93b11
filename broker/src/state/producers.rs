//! Idempotent sends: tracks which sequence numbers of each native producer are stored, and where.
//!
//! ```text
//! value of `producers`:        epoch u32, floor u64, last used: log index u64, lease time u64
//! value of `producer_results`: one producer's sends in one frame: {sequence u64, location 48 bytes}*
//! ```
//!
//! Invariants:
//! - Results belong to the stored epoch, and all kept sequences are in [floor, floor + 1,024).
//! - A frame's row is kept while one of its sequences is at or above the floor.
//! - Producers are evicted least recently used first, by log index and then id. Eviction happens only between
//!   frames, so it does not depend on batching.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::cluster::item_result::Code;
use mq_store::seeded::{self, Bug};
use mq_store::{State, WriteBatch};

use super::keys::{KeyReader, PRODUCER_RESULTS, PRODUCERS};
use super::types::{LOCATION_LEN, MachineError, StoredLocation, load_family};
use mq_protocol::message::NativeSend;

/// Sequences that a producer may have outstanding: results are kept for this many above the floor.
pub const PRODUCER_WINDOW: u64 = 1_024;
/// Maximum number of producers tracked.
pub const MAX_PRODUCERS: usize = 100_000;
/// How long an idle producer is tracked, in milliseconds of lease time.
pub const PRODUCER_AGE_MS: u64 = 24 * 60 * 60 * 1_000;

/// Result of checking a send's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    New,
    Duplicate(StoredLocation),
    Rejected(Code),
}

#[derive(Debug, Default)]
struct Producer {
    epoch: u32,
    floor: u64,
    last_index: u64,
    last_lease: u64,
    results: BTreeMap<u64, StoredLocation>,
    /// (highest sequence, log index) of the frames with results.
    frames: BTreeSet<(u64, u64)>,
    /// Sequences stored by the current frame.
    current: Vec<u64>,
    touched: bool,
}

/// All native producers of a broker group.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    by_id: BTreeMap<u64, Producer>,
    by_age: BTreeSet<(u64, u64)>,
    touched: Vec<u64>,
    max: usize,
}

fn result_key(id: u64, index: u64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&id.to_be_bytes());
    key[8..].copy_from_slice(&index.to_be_bytes());
    key
}

impl Producers {
    pub(crate) fn load(state: &dyn State, max: usize) -> Result<Self, MachineError> {
        let mut loaded = Self { max, ..Self::default() };
        load_family(state, PRODUCERS, |key, value| loaded.load_producer(key, value))?;
        load_family(state, PRODUCER_RESULTS, |key, value| loaded.load_results(key, value))?;
        Ok(loaded)
    }

    fn load_producer(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let id = KeyReader(key).u64()?;
        let mut reader = KeyReader(value);
        let producer = Producer {
            epoch: reader.u32()?,
            floor: reader.u64()?,
            last_index: reader.u64()?,
            last_lease: reader.u64()?,
            ..Producer::default()
        };
        self.by_age.insert((producer.last_index, id));
        self.by_id.insert(id, producer);
        Some(())
    }

    fn load_results(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let mut reader = KeyReader(key);
        let (id, index) = (reader.u64()?, reader.u64()?);
        let producer = self.by_id.get_mut(&id)?;
        let mut highest = 0;
        for result in value.chunks(8 + LOCATION_LEN) {
            let mut reader = KeyReader(result);
            let (sequence, location) = (reader.u64()?, StoredLocation::decode(&mut reader)?);
            highest = highest.max(sequence);
            if sequence >= producer.floor {
                producer.results.insert(sequence, location);
            }
        }
        producer.frames.insert((highest, index));
        Some(())
    }

    /// Evicts producers idle for 24 hours of lease time. Must be called before a frame's items.
    pub(crate) fn begin_frame(&mut self, lease_time: u64, batch: &mut WriteBatch) {
        while let Some(&(_, id)) = self.by_age.first() {
            let last = self.by_id.get(&id).map_or(0, |producer| producer.last_lease);
            if last.saturating_add(PRODUCER_AGE_MS) >= lease_time {
                break;
            }
            self.evict_oldest(batch);
        }
    }

    fn evict_oldest(&mut self, batch: &mut WriteBatch) {
        let Some((_, id)) = self.by_age.pop_first() else { return };
        if let Some(producer) = self.by_id.remove(&id) {
            for (_, index) in producer.frames {
                batch.delete(PRODUCER_RESULTS, &result_key(id, index));
            }
            batch.delete(PRODUCERS, &id.to_be_bytes());
        }
    }

    /// Opens an epoch. A higher one clears the results; a lower one is rejected.
    pub(crate) fn open_epoch(&mut self, id: u64, epoch: u32, batch: &mut WriteBatch) -> Result<(), Code> {
        if id == 0 {
            return Err(Code::Invalid);
        }
        let producer = self.by_id.entry(id).or_default();
        if epoch < producer.epoch {
            return Err(Code::OlderEpoch);
        }
        if epoch > producer.epoch {
            for (_, index) in std::mem::take(&mut producer.frames) {
                batch.delete(PRODUCER_RESULTS, &result_key(id, index));
            }
            producer.results.clear();
            producer.current.clear();
            producer.epoch = epoch;
            producer.floor = 0;
        }
        if !producer.touched {
            producer.touched = true;
            self.touched.push(id);
        }
        Ok(())
    }

    /// Advances the producer's epoch and floor to those of the send and looks up its sequence.
    pub(crate) fn check(&mut self, send: NativeSend, batch: &mut WriteBatch) -> SequenceCheck {
        if let Err(code) = self.open_epoch(send.producer_id, send.epoch, batch) {
            return SequenceCheck::Rejected(code);
        }
        let Some(producer) = self.by_id.get_mut(&send.producer_id) else {
            return SequenceCheck::Rejected(Code::Invalid);
        };
        if send.floor > producer.floor {
            producer.floor = send.floor;
            producer.drop_below_floor(send.producer_id, batch);
        }
        if send.sequence < producer.floor {
            return SequenceCheck::Rejected(Code::BelowFloor);
        }
        if send.sequence - producer.floor >= PRODUCER_WINDOW {
            return SequenceCheck::Rejected(Code::SequenceTooFar);
        }
        producer
            .results
            .get(&send.sequence)
            .map_or(SequenceCheck::New, |location| SequenceCheck::Duplicate(*location))
    }

    /// Records the location of a send that [`Producers::check`] found to be new.
    pub(crate) fn stored(&mut self, send: NativeSend, location: StoredLocation) {
        if let Some(producer) = self.by_id.get_mut(&send.producer_id) {
            if seeded::has(Bug::DuplicatesForgotten) {
                // Assumes that a producer retries only its latest send.
                producer.results.clear();
            }
            producer.results.insert(send.sequence, location);
            producer.current.push(send.sequence);
        }
    }

    /// Writes the current frame's changes. Must be called after its items.
    pub(crate) fn end_frame(&mut self, index: u64, lease_time: u64, batch: &mut WriteBatch) {
        for id in std::mem::take(&mut self.touched) {
            let Some(producer) = self.by_id.get_mut(&id) else { continue };
            self.by_age.remove(&(producer.last_index, id));
            self.by_age.insert((index, id));
            (producer.last_index, producer.last_lease, producer.touched) = (index, lease_time, false);
            producer.write(id, index, batch);
        }
        while self.by_id.len() > self.max {
            self.evict_oldest(batch);
        }
    }
}

impl Producer {
    fn drop_below_floor(&mut self, id: u64, batch: &mut WriteBatch) {
        while self.results.first_key_value().is_some_and(|(sequence, _)| *sequence < self.floor) {
            self.results.pop_first();
        }
        while let Some(&(highest, index)) = self.frames.first() {
            if highest >= self.floor {
                break;
            }
            self.frames.pop_first();
            batch.delete(PRODUCER_RESULTS, &result_key(id, index));
        }
    }

    fn write(&mut self, id: u64, index: u64, batch: &mut WriteBatch) {
        let mut results = Vec::with_capacity(self.current.len() * (8 + LOCATION_LEN));
        let mut highest = 0;
        for sequence in self.current.drain(..) {
            // A later send in the frame may have raised the floor past this sequence.
            if let Some(location) = self.results.get(&sequence) {
                results.extend_from_slice(&sequence.to_be_bytes());
                results.extend_from_slice(&location.encode());
                highest = highest.max(sequence);
            }
        }
        if !results.is_empty() {
            batch.insert(PRODUCER_RESULTS, &result_key(id, index), &results);
            self.frames.insert((highest, index));
        }
        let mut value = [0; 28];
        value[..4].copy_from_slice(&self.epoch.to_be_bytes());
        value[4..12].copy_from_slice(&self.floor.to_be_bytes());
        value[12..20].copy_from_slice(&self.last_index.to_be_bytes());
        value[20..].copy_from_slice(&self.last_lease.to_be_bytes());
        batch.put(PRODUCERS, &id.to_be_bytes(), &value);
    }
}
