//! The broker group's state machine: turns a frame into state changes and results. Writes nothing itself.
//!
//! Invariants:
//! - The outcome depends only on the frames applied so far: not on clocks, randomness, settings, hash-map
//!   order or how frames are batched.
//! - Every item gets one result. An invalid command is rejected, not an error, because it stays in the log.
//!   From feature level 2 an unknown or undecodable command is an error: another member may understand it.

mod consume;
mod effects;
mod resources;
mod results;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mq_protocol::cluster::{DigestMarkCommand, ItemResult, TimeCommand};
use mq_protocol::message::{Origin, Release};
use mq_protocol::{command, feature_level};
use mq_store::item::{ItemView, items};
use mq_store::{QueueId, QueueOffset, QueueRun, State, StoreError, WriteBatch};
use parking_lot::{Mutex, RwLock};
use prost::Message;

pub(crate) use self::effects::{Effects, Skipped};
pub(super) use self::results::{code_only, refused, stored, undecodable};
use self::results::{decoded, legacy_feature_level, try_decoded, unknown};
use super::catalog::Catalog;
use super::dedup::{DedupWindow, MAX_DEDUP_ENTRIES};
use super::delivery::Deliveries;
use super::groups::Groups;
use super::message::{self, MessageMeta};
use super::pins::PinnedRecords;
use super::pointers::{MAX_OUTCOMES, NO_OFFSET, OUTCOME_FAMILIES, TIMER_FAMILIES};
use super::producers::{MAX_PRODUCERS, Producers, Verdict};
use super::queue_ranges::{self, SegmentQueueRanges};
use super::retention::Retained;
use super::schedule::Schedule;
use super::topics::Topics;
use super::transactions::{GIVEN_UP_FAMILIES, HALF_FAMILIES};
use super::types::{FrameHead, ItemId, MachineError, StoredLocation};

/// Window limits (fixed by the feature level) and the segment size (fixed per group). Only tests use smaller
/// limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Windows {
    pub producers: usize,
    pub repeats: usize,
    pub outcomes: u64,
    pub segment_size: u64,
}

impl Windows {
    pub(crate) fn new(segment_size: u64) -> Self {
        Self { producers: MAX_PRODUCERS, repeats: MAX_DEDUP_ENTRIES, outcomes: MAX_OUTCOMES, segment_size }
    }
}

/// The state machine. Only [`Machine::apply_frame`] changes it.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(super) topics: Topics,
    pub(super) timers: Schedule,
    pub(super) outcomes: Schedule,
    pub(super) halves: Schedule,
    pub(super) expired: Schedule,
    pub(super) needs: PinnedRecords,
    pub(super) groups: Groups,
    producers: Producers,
    repeats: DedupWindow,
    rolls: SegmentQueueRanges,
    pub(super) max_outcomes: u64,
    /// This and the following fields are shared with readers, which never write them.
    pub retained: Arc<RwLock<Retained>>,
    pub catalog: Arc<RwLock<Catalog>>,
    pub deliveries: Arc<Mutex<Deliveries>>,
}

impl Machine {
    /// Loads the state machine from the store.
    pub(crate) fn load(shared: &Arc<dyn State>, windows: Windows) -> Result<Self, MachineError> {
        let state = &**shared;
        let topics = Topics::load(state)??;
        let groups = Groups::load(state)??;
        let mut catalog = Catalog::default();
        topics.all_living().for_each(|topic| catalog.put_topic(Arc::clone(topic), 0));
        groups.all_living().for_each(|group| catalog.put_group(Arc::clone(group)));
        Ok(Self {
            topics,
            groups,
            timers: Schedule::load(shared, TIMER_FAMILIES)?,
            outcomes: Schedule::load(shared, OUTCOME_FAMILIES)?,
            halves: Schedule::load(shared, HALF_FAMILIES)?,
            expired: Schedule::load(shared, GIVEN_UP_FAMILIES)?,
            needs: PinnedRecords::load(shared, windows.segment_size)?,
            producers: Producers::load(state, windows.producers)??,
            repeats: DedupWindow::load(state, windows.repeats)??,
            rolls: SegmentQueueRanges::load(state, windows.segment_size)??,
            max_outcomes: windows.outcomes,
            retained: Arc::new(RwLock::new(Retained::load(state, windows.segment_size)??)),
            catalog: Arc::new(RwLock::new(catalog)),
            deliveries: Arc::new(Mutex::new(Deliveries::load(state)??)),
        })
    }

    pub(crate) fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Must be called for a frame of any kind before its items are applied.
    pub(crate) fn begin_frame(&mut self, head: FrameHead, batch: &mut WriteBatch) {
        self.retained.write().begin_frame(head, batch);
    }

    /// Applies the items of one frame and returns an encoded result for each.
    pub(crate) fn apply_frame(
        &mut self,
        head: FrameHead,
        body: &Bytes,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<Vec<Bytes>, MachineError> {
        if let Some(sealed) = self.rolls.begin_frame(head.offset, batch) {
            self.rolls.put(&self.topics.roll(sealed), batch);
        }
        self.producers.begin_frame(head.lease_time, batch);
        self.repeats.begin_frame(head, batch);
        let mut results = Vec::new();
        let mut buffer = BytesMut::new();
        for (number, item) in (0..).zip(items(body)) {
            let mut result = match self.apply_item((head, number), &item?, batch, effects) {
                Err(MachineError::BadCommand { code, detail }) => {
                    if head.feature_level >= feature_level::STRICT_COMMANDS {
                        let detail =
                            format!("cannot apply item {number} of log entry {}: {detail}", head.index);
                        return Err(MachineError::BadCommand { code, detail });
                    }
                    refused(code, detail)
                }
                result => result?,
            };
            result.index = head.index;
            result.lease_time = head.lease_time;
            let len = result.encoded_len();
            if buffer.capacity() < len {
                buffer.reserve(len.max(4_096));
            }
            // A BytesMut grows, so that encoding cannot fail.
            let _ = result.encode(&mut buffer);
            results.push(buffer.split().freeze());
        }
        self.producers.end_frame(head.index, head.lease_time, batch);
        self.repeats.end_frame(head.index, head.lease_time, batch);
        Ok(results)
    }

    /// Adds the changes accumulated over several frames to the batch.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        self.topics.flush(batch);
        self.timers.flush(batch);
        self.outcomes.flush(batch);
        self.halves.flush(batch);
        self.expired.flush(batch);
        self.needs.flushed();
        self.rolls.flushed();
        self.retained.write().flush(batch);
    }

    /// Drops the queue ranges of deleted topic incarnations. Must precede [`Machine::flush`] for the same
    /// batch.
    pub(crate) fn forget_queues(
        &self,
        state: &dyn State,
        deleted: &[(u32, u32)],
        batch: &mut WriteBatch,
    ) -> Result<(), StoreError> {
        deleted.iter().try_for_each(|life| self.rolls.forget(state, *life, batch))
    }

    /// Returns the newest run of each existing queue.
    pub(crate) fn tails(&self) -> Vec<QueueRun> {
        self.topics.tails(self.rolls.segment())
    }

    /// Raises the minimum offsets of queues, advancing cursors and ending deliveries below them.
    pub(crate) fn raise_minimums(
        &mut self,
        minimums: &BTreeMap<QueueId, QueueOffset>,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Vec<Skipped> {
        let mut raised = BTreeMap::new();
        for (queue, min) in minimums {
            if let Some(before) = self.topics.raise(*queue, min.0, batch) {
                raised.insert(*queue, (before, min.0));
                // An ordered group may have been blocked by a purged message.
                effects.wake.insert(queue.topic_id);
            }
        }
        let starts_at_latest = |group| self.groups.living(group).is_some_and(|group| group.from_latest);
        let lost = self.deliveries.lock().raise(&raised, starts_at_latest, batch);
        let mut retained = self.retained.write();
        let mut skipped = Vec::with_capacity(lost.len());
        for (key @ (group, topic_id, _), count) in lost {
            retained.skip(key, count, batch);
            skipped.push(Skipped { group, topic_id, count });
        }
        skipped
    }

    fn apply_item(
        &mut self,
        (head, number): (FrameHead, u32),
        item: &ItemView,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<ItemResult, MachineError> {
        if command::required_level(item.kind, item.version).is_none_or(|level| level > head.feature_level) {
            return Err(unknown(item));
        }
        let at = head.at();
        match item.kind {
            command::MESSAGE => {
                let meta = message::read(item).map_err(|error| undecodable(item, error))?;
                Ok(self.message((head, number), item, meta, batch, effects))
            }
            command::PLACE => self.place((head, number), item, batch, effects),
            command::RESCUE => self.rescue(head, item, batch),
            command::RECALL => try_decoded(item, |command| self.recall(&command, at, batch)),
            command::DELIVER => {
                decoded(item, |command| self.deliver(&command, at, batch, effects).unwrap_or_else(code_only))
            }
            command::ACK => {
                decoded(item, |command| self.ack(&command, at, batch, effects).unwrap_or_else(code_only))
            }
            command::CHANGE_INVISIBLE => {
                decoded(item, |command| self.change(&command, at, batch, effects).unwrap_or_else(code_only))
            }
            command::CLIENT_GONE => decoded(item, |command| self.client_gone(&command, at, batch, effects)),
            command::END_TRANSACTION => {
                try_decoded(item, |command| self.end_transaction(&command, at, batch))
            }
            command::CHECK_TRANSACTION => {
                try_decoded(item, |command| self.check_transaction(&command, at, batch, effects))
            }
            command::TOPIC => decoded(item, |command| self.topic(&command, at, batch, effects)),
            command::COMMIT_OFFSET => decoded(item, |command| {
                self.commit_offset(&command, batch, effects).unwrap_or_else(code_only)
            }),
            command::SUBSCRIPTION_GROUP => decoded(item, |command| self.group(&command, head.offset, batch)),
            command::PRODUCER => decoded(item, |command| self.producer(command, batch)),
            command::DIGEST_MARK => decoded(item, |command: DigestMarkCommand| {
                effects.marks.push(command);
                ItemResult::default()
            }),
            command::RETENTION => try_decoded(item, |command| self.retention(&command, batch, effects)),
            command::TIME => decoded(item, |command: TimeCommand| {
                self.retained.write().time(command.due_time, batch);
                ItemResult::default()
            }),
            command::FEATURE_LEVEL => decoded(item, legacy_feature_level),
            _ => Err(unknown(item)),
        }
    }

    fn message(
        &mut self,
        (head, number): (FrameHead, u32),
        item: &ItemView,
        meta: MessageMeta,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> ItemResult {
        let unit = meta.unit(head.offset, item);
        let at_once = meta.release == Release::AtOnce;
        if let Some(result) = self.deduplicate(&meta, batch) {
            if at_once {
                queue_ranges::unplaced(unit.offset, batch);
            }
            return result;
        }
        let assigned = if at_once {
            self.topics.assign(meta.queue, &unit)
        } else {
            self.topics.takes(meta.queue).map(|()| QueueOffset(NO_OFFSET))
        };
        let queue_offset = match assigned {
            Ok(queue_offset) => queue_offset,
            Err(code) => {
                if at_once {
                    queue_ranges::unplaced(unit.offset, batch);
                }
                return code_only(code);
            }
        };
        let queue = meta.queue;
        self.retained.write().stored(head.store_time);
        let at = ItemId { index: head.index, item: number };
        let place =
            StoredLocation { queue, queue_offset, item_offset: unit.offset, store_time: head.store_time, at };
        match meta.release {
            Release::AtOnce => {
                effects.units.push((queue, queue_offset, unit));
                effects.wake.insert(queue.topic_id);
            }
            Release::Due(due) => self.delay(&meta, (place, due), unit, batch, effects),
            Release::Commit { check_after_ms } => {
                self.prepare(&meta, (place, head.lease_time, check_after_ms), unit, batch, effects);
            }
        }
        match meta.origin {
            Origin::Anonymous => {}
            Origin::Native(numbered) => self.producers.stored(numbered, place),
            Origin::SendKey(key) => self.repeats.stored(&key, &place),
        }
        stored(place, false)
    }

    /// Returns the result for a duplicate send, or for one that its producer sequence rules out.
    fn deduplicate(&mut self, meta: &MessageMeta, batch: &mut WriteBatch) -> Option<ItemResult> {
        match meta.origin {
            Origin::Anonymous => None,
            Origin::Native(numbered) => match self.producers.check(numbered, batch) {
                Verdict::New => None,
                Verdict::Repeat(place) => Some(stored(place, true)),
                Verdict::Refused(code) => Some(code_only(code)),
            },
            // The key covers the topic incarnation, so a match is in the current one.
            Origin::SendKey(key) => self.repeats.find(&key).map(|place| stored(place, true)),
        }
    }
}
