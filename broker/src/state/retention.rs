//! Retention state: segment boundaries, the retention floor and the due time by which segments age.
//!
//! ```text
//! rows of `meta`    key "thinned"                  value the floor before the first `thin` command u64       big-endian
//!                   key "kept/", segment u64       value last store time u64, queue entries u64, pinned records u64
//!                   key "retention/", topic u32    value seconds u64
//! ```
//!
//! Invariants:
//! - The floor is a segment base. Only a `retention` or `thin` command raises it, identically on all members.
//! - Every sealed segment at or above the floor is recorded with its last index and last store time.
//! - Every segment below it that has a queue entry or a pinned record is recorded as kept.
//! - The floor never decreases. Only a correction of store time lowers the times.

use std::collections::BTreeMap;

use mq_protocol::cluster::{RetentionCommand, item_result::Code};
use mq_store::{LogIndex, LogOffset, State, WriteBatch};

use super::keys::{
    CorruptState, DUE_TIME, FLOOR, KEPT_PREFIX, KeyReader, META, SEGMENTS, STORE_TIME, THINNED,
    TOPIC_RETENTION_PREFIX,
};
use super::needs::Released;
use super::settings::StoredSettings;
use super::types::{FrameHead, MachineError, load_family, load_prefix};

/// The replicated start of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFloor {
    /// First byte that the log has. Kept files may have older messages.
    pub offset: LogOffset,
    /// Last entry below it.
    pub index: LogIndex,
}

/// A segment that gets no more frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedSegment {
    /// Its first byte.
    pub base: LogOffset,
    /// First byte of the next segment.
    pub end: LogOffset,
    /// Its last entry.
    pub last: LogIndex,
    /// Store time of the newest message that the log held when it was sealed.
    pub store_time: u64,
}

/// What a kept file is written for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub entries: u64,
    pub pinned: u64,
}

/// A segment below the floor that has a kept file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeptSegment {
    store_time: u64,
    /// As of the file's generation.
    counts: Counts,
}

fn kept_key(segment: u64) -> Vec<u8> {
    [KEPT_PREFIX, &segment.to_be_bytes()].concat()
}

impl KeptSegment {
    fn put(self, segment: u64, batch: &mut WriteBatch) {
        let value = [self.store_time, self.counts.entries, self.counts.pinned].map(u64::to_be_bytes).concat();
        batch.put(META, &kept_key(segment), &value);
    }
}

/// The state behind `retention`, `thin` and `time` commands.
#[derive(Debug, Default)]
pub(crate) struct Retained {
    segment_size: u64,
    floor: LogFloor,
    /// Last index and store time, by segment base.
    segments: BTreeMap<u64, (u64, u64)>,
    kept: BTreeMap<u64, KeptSegment>,
    /// The floor before the first thinning.
    thinned_from: Option<LogOffset>,
    /// See [`Self::start`].
    start: LogOffset,
    /// The topics that have their own retention, in seconds.
    topics: BTreeMap<u32, u64>,
    due_time: u64,
    /// Store time of the newest message; `written` is the value last flushed.
    store_time: u64,
    written: u64,
    pub(crate) settings: StoredSettings,
    pub(super) released: Released,
}

impl Retained {
    pub(crate) fn load(state: &dyn State, segment_size: u64) -> Result<Self, MachineError> {
        let mut loaded = Self { segment_size, settings: StoredSettings::load(state)?, ..Self::default() };
        loaded.released = Released::load(state)?;
        let number =
            |key| state.get(META, key).map(|value| value.map_or(Some(0), |value| KeyReader(&value).u64()));
        let (Some(due_time), Some(store_time)) = (number(DUE_TIME)?, number(STORE_TIME)?) else {
            return Err(CorruptState::new(META).into());
        };
        (loaded.due_time, loaded.store_time, loaded.written) = (due_time, store_time, store_time);
        if let Some(value) = state.get(META, FLOOR)? {
            let mut reader = KeyReader(&value);
            let (offset, index) = reader.u64().zip(reader.u64()).ok_or(CorruptState::new(META))?;
            loaded.floor = LogFloor { offset: LogOffset(offset), index: LogIndex(index) };
        }
        load_family(state, SEGMENTS, |key, value| loaded.load_segment(key, value))?;
        if let Some(value) = state.get(META, THINNED)? {
            loaded.thinned_from = Some(LogOffset(KeyReader(&value).u64().ok_or(CorruptState::new(META))?));
        }
        load_prefix(state, META, KEPT_PREFIX, |key, value| {
            let mut value = KeyReader(value);
            let (store_time, counts) = (value.u64()?, Counts { entries: value.u64()?, pinned: value.u64()? });
            loaded.kept.insert(KeyReader(key).u64()?, KeptSegment { store_time, counts });
            Some(())
        })?;
        load_prefix(state, META, TOPIC_RETENTION_PREFIX, |key, value| {
            loaded.topics.insert(KeyReader(key).u32()?, KeyReader(value).u64()?);
            Some(())
        })?;
        loaded.update_start();
        Ok(loaded)
    }

    fn load_segment(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let mut reader = KeyReader(value);
        let ends = (reader.u64()?, reader.u64()?);
        self.segments.insert(KeyReader(key).u64()?, ends);
        Some(())
    }

    /// Seals the previous segment if this frame, of any kind, is the first in a new one.
    pub(crate) fn begin_frame(&mut self, head: FrameHead, batch: &mut WriteBatch) {
        let base = head.offset.0;
        if base.is_multiple_of(self.segment_size) && base > self.floor.offset.0 {
            let ends = (head.index.saturating_sub(1), self.store_time);
            let sealed = base - self.segment_size;
            self.segments.insert(sealed, ends);
            batch.put(SEGMENTS, &sealed.to_be_bytes(), &pair(ends.0, ends.1));
        }
    }

    /// Records the store time of a new message.
    pub(crate) fn stored(&mut self, store_time: u64) {
        self.store_time = self.store_time.max(store_time);
    }

    /// Writes the newest store time if it changed.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        if self.written != self.store_time {
            self.written = self.store_time;
            batch.put(META, STORE_TIME, &self.store_time.to_be_bytes());
        }
    }

    /// Advances the due time.
    pub(crate) fn time(&mut self, due_time: u64, batch: &mut WriteBatch) {
        if due_time > self.due_time {
            self.due_time = due_time;
            batch.put(META, DUE_TIME, &due_time.to_be_bytes());
        }
    }

    /// Lowers all times to at most `time`. Returns whether any was higher.
    pub(crate) fn correct(&mut self, time: u64, batch: &mut WriteBatch) -> bool {
        if self.store_time.max(self.due_time) <= time {
            return false;
        }
        (self.store_time, self.due_time) = (self.store_time.min(time), self.due_time.min(time));
        batch.put(META, DUE_TIME, &self.due_time.to_be_bytes());
        for (base, (last, store_time)) in self.segments.iter_mut().filter(|(_, ends)| ends.1 > time) {
            *store_time = time;
            batch.put(SEGMENTS, &base.to_be_bytes(), &pair(*last, time));
        }
        for (base, kept) in self.kept.iter_mut().filter(|(_, kept)| kept.store_time > time) {
            kept.store_time = time;
            kept.put(*base, batch);
        }
        true
    }

    /// Raises the floor and returns it, or `None` if it is already that high. Nothing below it is kept.
    pub(crate) fn command(
        &mut self,
        command: &RetentionCommand,
        batch: &mut WriteBatch,
    ) -> Result<Option<LogFloor>, Code> {
        if self.raise(command, batch)?.is_empty() {
            return Ok(None);
        }
        let start = self.update_start();
        self.released.drop_below(start, |_| true, batch);
        Ok(Some(self.floor))
    }

    /// Raises the floor, and returns the segments that it passes. They count as kept until [`Self::keep`] has decided.
    pub(super) fn thin(
        &mut self,
        command: &RetentionCommand,
        batch: &mut WriteBatch,
    ) -> Result<Vec<LogOffset>, Code> {
        let before = self.floor.offset;
        let passed = self.raise(command, batch)?;
        if self.thinned_from.is_none() {
            self.thinned_from = Some(before);
            batch.put(META, THINNED, &before.0.to_be_bytes());
        }
        for (base, (_, store_time)) in &passed {
            self.kept.insert(*base, KeptSegment { store_time: *store_time, counts: Counts::default() });
        }
        Ok(passed.into_keys().map(LogOffset).collect())
    }

    /// Records what a kept segment still holds, or forgets it if that is nothing.
    pub(super) fn keep(&mut self, segment: LogOffset, counts: Counts, batch: &mut WriteBatch) {
        if counts == Counts::default() {
            self.kept.remove(&segment.0);
            batch.delete(META, &kept_key(segment.0));
        } else if let Some(kept) = self.kept.get_mut(&segment.0) {
            kept.counts = counts;
            kept.put(segment.0, batch);
        }
    }

    /// Recomputes and returns [`Self::start`].
    pub(super) fn update_start(&mut self) -> LogOffset {
        let oldest = self.kept.iter().find(|(_, kept)| kept.counts.entries > 0);
        self.start = oldest.map_or(self.floor.offset, |(base, _)| LogOffset(*base));
        self.start
    }

    /// Sets a topic's own retention, or removes it with 0. Returns whether that changed it.
    pub(super) fn set_topic_retention(
        &mut self,
        topic_id: u32,
        seconds: u64,
        batch: &mut WriteBatch,
    ) -> bool {
        let key = [TOPIC_RETENTION_PREFIX, &topic_id.to_be_bytes()].concat();
        if seconds == 0 {
            return self.topics.remove(&topic_id).inspect(|_| batch.delete(META, &key)).is_some();
        }
        batch.put(META, &key, &seconds.to_be_bytes());
        self.topics.insert(topic_id, seconds) != Some(seconds)
    }

    /// Returns the last index and store time of the segments that the new floor passes.
    fn raise(
        &mut self,
        command: &RetentionCommand,
        batch: &mut WriteBatch,
    ) -> Result<BTreeMap<u64, (u64, u64)>, Code> {
        if command.offset <= self.floor.offset.0 {
            return Ok(BTreeMap::new());
        }
        let below = self.segments.range(..command.offset).next_back();
        let known = below.is_some_and(|(base, (last, _))| {
            base + self.segment_size == command.offset && *last == command.index
        });
        if !known {
            return Err(Code::Invalid);
        }
        let remaining = self.segments.split_off(&command.offset);
        let passed = std::mem::replace(&mut self.segments, remaining);
        passed.keys().for_each(|base| batch.delete(SEGMENTS, &base.to_be_bytes()));
        self.floor = LogFloor { offset: LogOffset(command.offset), index: LogIndex(command.index) };
        batch.put(META, FLOOR, &pair(command.offset, command.index));
        Ok(passed)
    }

    /// Returns whether a sealed segment above the floor ends at `offset`.
    pub(super) fn ends_sealed_segment(&self, offset: LogOffset) -> bool {
        offset.0.checked_sub(self.segment_size).is_some_and(|base| self.segments.contains_key(&base))
    }

    pub(crate) fn floor(&self) -> LogFloor {
        self.floor
    }

    pub(crate) fn is_thinned(&self) -> bool {
        self.thinned_from.is_some()
    }

    /// Returns the offset below which the floor has dropped all records that were not relocated.
    pub(crate) fn purged(&self) -> LogOffset {
        self.thinned_from.unwrap_or(self.floor.offset)
    }

    /// Returns the offset below which no queue has an entry.
    pub(crate) fn start(&self) -> LogOffset {
        self.start
    }

    /// Returns the end of the last sealed segment.
    pub(super) fn sealed_end(&self) -> LogOffset {
        self.segments.keys().next_back().map_or(self.floor.offset, |base| LogOffset(base + self.segment_size))
    }

    /// Returns a topic's own retention in seconds, or 0.
    pub(crate) fn topic_retention_s(&self, topic_id: u32) -> u64 {
        self.topics.get(&topic_id).copied().unwrap_or(0)
    }

    /// Returns what the file of a kept segment was written for.
    pub(crate) fn counts(&self, segment: LogOffset) -> Option<Counts> {
        self.kept.get(&segment.0).map(|kept| kept.counts)
    }

    /// Returns the segments that have kept files, oldest first. No member needs their log entries.
    pub(crate) fn kept_segments(&self) -> Vec<SealedSegment> {
        self.kept.iter().map(|(base, kept)| self.segment(*base, (0, kept.store_time))).collect()
    }

    fn segment(&self, base: u64, (last, store_time): (u64, u64)) -> SealedSegment {
        SealedSegment {
            base: LogOffset(base),
            end: LogOffset(base + self.segment_size),
            last: LogIndex(last),
            store_time,
        }
    }

    /// Describes the open segment as if it were sealed now. A lagging member delays its purge, but not the seal.
    pub(crate) fn open_segment(&self) -> SealedSegment {
        self.segment(self.sealed_end().0, (0, self.store_time))
    }

    pub(crate) fn due_time(&self) -> u64 {
        self.due_time
    }

    /// Returns the sealed segments above the floor, oldest first.
    pub(crate) fn segments(&self) -> Vec<SealedSegment> {
        self.segments.iter().map(|(base, ends)| self.segment(*base, *ends)).collect()
    }
}

fn pair(first: u64, second: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&first.to_be_bytes());
    bytes[8..].copy_from_slice(&second.to_be_bytes());
    bytes
}
