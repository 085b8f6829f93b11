//! The broker group's state machine: turns a frame into state changes and results. Writes nothing itself.
//!
//! Invariants:
//! - The outcome depends only on the frames applied so far: not on clocks, randomness, settings, hash-map
//!   order or how frames are batched.
//! - Every item gets one result. An invalid command is rejected, not an error, because it stays in the log.
//!   From feature level 2 an unknown or undecodable command is an error: another member may understand it.

mod clocks;
mod consume;
mod handovers;
mod members;
mod pending;
mod redrive;
mod resources;
mod results;
mod routes;
mod send_back;
mod thin;
mod trim;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mq_protocol::cluster::{DigestMarkCommand, ItemResult, TrimAllCommand};
use mq_protocol::message::{Origin, Release};
use mq_protocol::{command, feature_level};
use mq_store::item::{ItemView, items};
use mq_store::{QueueId, QueueOffset, QueueRun, State, StoreError, Unit, WriteBatch};
use parking_lot::{Mutex, RwLock};
use prost::Message;

use self::results::{
    code_only, decoded, legacy_feature_level, rejected, stored, try_decoded, undecodable, unknown,
};
pub(crate) use self::thin::Thin;
pub(crate) use self::trim::Trim;
use super::catalog::Catalog;
use super::corrections::Corrections;
use super::dedup::{DedupWindow, MAX_DEDUP_ENTRIES};
use super::delivery::Deliveries;
use super::groups::Groups;
use super::handovers::Handovers;
use super::keys::GroupRef;
use super::locks::QueueLocks;
use super::members::Members;
use super::message::{self, MessageMeta};
use super::pins::PinnedRecords;
use super::pointers::{MAX_OUTCOMES, NO_OFFSET, OUTCOME_FAMILIES, TIMER_FAMILIES};
use super::producers::{MAX_PRODUCERS, Producers, SequenceCheck};
use super::queue_ranges::{self, SegmentQueueRanges};
use super::redrive::Redriven;
use super::request_modes::RequestModes;
use super::retention::{LogFloor, Retained};
use super::schedule::Schedule;
use super::size::Size;
use super::topics::Topics;
use super::transactions::{EXPIRED_FAMILIES, HALF_FAMILIES};
use super::types::{FrameHead, ItemId, MachineError, StoredLocation};

/// Window limits (fixed by the feature level) and the segment size (fixed per group). Only tests use smaller
/// limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Windows {
    pub producers: usize,
    pub dedup: usize,
    pub outcomes: u64,
    pub segment_size: u64,
}

impl Windows {
    pub(crate) fn new(segment_size: u64) -> Self {
        Self { producers: MAX_PRODUCERS, dedup: MAX_DEDUP_ENTRIES, outcomes: MAX_OUTCOMES, segment_size }
    }
}

/// Side effects of apply outside the key-value state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Effects {
    /// Units to append, in log order.
    pub units: Vec<(QueueId, QueueOffset, Unit)>,
    /// Deleted topics, as (id, incarnation).
    pub removed: Vec<(u32, u32)>,
    /// Topics whose long polls must be woken.
    pub wake: BTreeSet<u32>,
    /// Whether a topic was created, updated or deleted, or its routes list another number of queues.
    pub topics_changed: bool,
    /// The queues of the updated and deleted topics, whose pulls must be woken.
    pub changed_queues: Vec<QueueId>,
    /// Requests for a digest of the state after this frame.
    pub marks: Vec<DigestMarkCommand>,
    /// Earliest due time of the new delayed messages.
    pub timer: Option<u64>,
    /// Earliest lease time of the newly scheduled transaction checks.
    pub check: Option<u64>,
    /// New retention floor. Queues must be purged up to it before the next frame.
    pub floor: Option<LogFloor>,
    /// Queues that must be trimmed before the next frame.
    pub trims: Vec<Trim>,
    /// The rules by which all queues must be trimmed then.
    pub trim_all: Vec<TrimAllCommand>,
    /// Segments whose survivors must be captured after those trims.
    pub thin: Option<Thin>,
}

impl Effects {
    /// Returns whether they must take effect before the next frame. Every member must digest the state after exactly this
    /// frame, and frames after a purge or a trim must see the purged queues.
    pub(crate) fn are_urgent(&self) -> bool {
        !(self.marks.is_empty() && self.trims.is_empty() && self.trim_all.is_empty())
            || self.floor.is_some()
            || self.thin.is_some()
    }
}

/// Messages that were purged before a group consumed them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    pub group: GroupRef,
    pub topic_id: u32,
    pub count: u64,
}

/// The state machine. Only [`Machine::apply_frame`] changes it.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(super) topics: Topics,
    pub(super) timers: Schedule,
    pub(super) outcomes: Schedule,
    pub(super) halves: Schedule,
    pub(super) expired: Schedule,
    pins: PinnedRecords,
    pub(super) groups: Groups,
    locks: QueueLocks,
    producers: Producers,
    dedup: DedupWindow,
    ranges: SegmentQueueRanges,
    max_outcomes: u64,
    /// Level of the last frame; 0 before the first.
    feature_level: u32,
    /// The ids of the topics that await [`Self::update_routes`].
    stale_routes: BTreeSet<u32>,
    /// This and the following fields are shared with readers, which never write them.
    pub retained: Arc<RwLock<Retained>>,
    pub corrections: Corrections,
    pub catalog: Arc<RwLock<Catalog>>,
    pub deliveries: Arc<Mutex<Deliveries>>,
    pub handovers: Arc<RwLock<Handovers>>,
    pub members: Arc<RwLock<Members>>,
    pub redriven: Arc<RwLock<Redriven>>,
    pub request_modes: Arc<RwLock<RequestModes>>,
}

impl Machine {
    /// Loads the state machine from the store.
    pub(crate) fn load(shared: &Arc<dyn State>, windows: Windows) -> Result<Self, MachineError> {
        let state = &**shared;
        let topics = Topics::load(state)?;
        let groups = Groups::load(state)?;
        let mut catalog = Catalog::default();
        topics.iter().for_each(|topic| catalog.put_topic(Arc::clone(topic), 0));
        groups.iter().for_each(|group| catalog.put_group(Arc::clone(group)));
        let mut machine = Self {
            stale_routes: topics.iter().map(|topic| topic.id).collect(),
            topics,
            groups,
            timers: Schedule::load_pending(shared, TIMER_FAMILIES)?,
            outcomes: Schedule::load(shared, OUTCOME_FAMILIES)?,
            halves: Schedule::load_pending(shared, HALF_FAMILIES)?,
            expired: Schedule::load(shared, EXPIRED_FAMILIES)?,
            pins: PinnedRecords::load(shared, windows.segment_size)?,
            locks: QueueLocks::load(state)?,
            producers: Producers::load(state, windows.producers)?,
            dedup: DedupWindow::load(state, windows.dedup)?,
            ranges: SegmentQueueRanges::load(state, windows.segment_size)?,
            max_outcomes: windows.outcomes,
            feature_level: 0,
            retained: Arc::new(RwLock::new(Retained::load(state, windows.segment_size)?)),
            corrections: Corrections::load(state)?,
            catalog: Arc::new(RwLock::new(catalog)),
            deliveries: Arc::new(Mutex::new(Deliveries::load(state)?)),
            handovers: Arc::new(RwLock::new(Handovers::load(state)?)),
            members: Arc::new(RwLock::new(Members::load(state)?)),
            redriven: Arc::new(RwLock::new(Redriven::load(state)?)),
            request_modes: Arc::new(RwLock::new(RequestModes::load(state)?)),
        };
        machine.update_routes(0);
        Ok(machine)
    }

    pub(crate) fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Must be called for a frame of any kind before its items are applied.
    pub(crate) fn begin_frame(&mut self, head: FrameHead, batch: &mut WriteBatch) {
        self.retained.write().begin_frame(head, batch);
        if std::mem::replace(&mut self.feature_level, head.feature_level) != head.feature_level {
            self.deliveries.lock().set_feature_level(head.feature_level);
        }
    }

    /// Applies the items of one frame and returns an encoded result for each.
    pub(crate) fn apply_frame(
        &mut self,
        head: FrameHead,
        body: &Bytes,
        batch: &mut WriteBatch,
        effects: &mut Effects,
    ) -> Result<Vec<Bytes>, MachineError> {
        if let Some(sealed) = self.ranges.begin_frame(head.offset, batch) {
            self.ranges.put(&self.topics.roll(sealed), batch);
        }
        self.correct_time(head, batch);
        self.producers.begin_frame(head.lease_time, batch);
        self.dedup.begin_frame(head, batch);
        self.locks.expire(head.lease_time, batch);
        let mut results = Vec::new();
        let mut buffer = BytesMut::new();
        for (number, item) in (0..).zip(items(body)) {
            let id = ItemId { index: head.index, item: number };
            let mut result = match self.apply_item(head, id, &item?, batch, effects) {
                Err(MachineError::BadCommand { code, detail }) => {
                    if head.feature_level >= feature_level::STRICT_COMMANDS {
                        let detail =
                            format!("cannot apply item {number} of log entry {}: {detail}", head.index);
                        return Err(MachineError::BadCommand { code, detail });
                    }
                    rejected(code, detail)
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
        self.date_recovery_purge(head, effects, batch);
        self.producers.end_frame(head.index, head.lease_time, batch);
        self.dedup.end_frame(head.index, head.lease_time, batch);
        effects.topics_changed |= self.update_routes(head.index);
        // Trims follow the frame's items under the same index, and can change routes too.
        if effects.topics_changed && !effects.are_urgent() {
            self.catalog.write().end_frame(head.index);
        }
        Ok(results)
    }

    /// Adds the changes accumulated over several frames to the batch.
    pub(crate) fn flush(&mut self, batch: &mut WriteBatch) {
        self.topics.flush(batch);
        self.timers.flush(batch);
        self.outcomes.flush(batch);
        self.halves.flush(batch);
        self.expired.flush(batch);
        self.pins.flushed();
        self.ranges.flushed();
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
        deleted.iter().try_for_each(|topic| self.ranges.forget(state, *topic, batch))
    }

    /// Returns the newest run of each existing queue.
    pub(crate) fn tails(&self) -> Vec<QueueRun> {
        self.topics.tails(self.ranges.segment())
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
                self.queue_changed(*queue);
                // An ordered group may have been blocked by a purged message.
                effects.wake.insert(queue.topic_id);
            }
        }
        self.redriven
            .write()
            .forget(|queue, end| raised.get(&queue).is_some_and(|(_, min)| end <= *min), batch);
        let starts_at_latest = |group| self.groups.get(group).is_some_and(|group| group.from_latest);
        let lost = self.deliveries.lock().raise(&raised, starts_at_latest, batch);
        lost.into_iter()
            .map(|(key, count)| Skipped { group: key.group, topic_id: key.topic_id, count })
            .collect()
    }

    fn apply_item(
        &mut self,
        head: FrameHead,
        id: ItemId,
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
                Ok(self.message(head, id, item, meta, batch, effects))
            }
            command::POINTER => self.apply_pointer(head, id, item, batch, effects),
            command::RELOCATE => self.relocate(head, item, batch),
            command::SEND_BACK => {
                try_decoded(item, |command| self.send_back(&command, head, item, batch, effects))
            }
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
            command::TOPIC => decoded(item, |command| self.topic(&command, head, batch, effects)),
            command::COMMIT_OFFSET => decoded(item, |command| {
                self.commit_offset(&command, &[], batch, effects).unwrap_or_else(code_only)
            }),
            command::RESET_OFFSET => decoded(item, |command| {
                self.reset_offset(&command, at, batch, effects).unwrap_or_else(code_only)
            }),
            command::PULL_COMMIT => {
                decoded(item, |command| self.pull_commit(&command, &[], batch).unwrap_or_else(code_only))
            }
            command::SKIPPING_COMMIT => decoded(item, |command| {
                self.skipping_commit(&command, batch, effects).unwrap_or_else(code_only)
            }),
            command::PULL_HISTORY => decoded(item, |command| self.pull_history(command, batch)),
            command::SUBSCRIPTION => {
                decoded(item, |command| self.subscribe(command, batch).unwrap_or_else(code_only))
            }
            command::SUBSCRIPTION_GROUP => decoded(item, |command| self.group(&command, head, batch)),
            command::CONSUMER_MEMBER => decoded(item, |command| self.consumer_member(command, head, batch)),
            command::QUEUE_LOCK => decoded(item, |command| self.queue_lock(command, head, batch)),
            command::REQUEST_MODE => decoded(item, |command| self.request_mode(&command, batch)),
            command::HANDOVER => decoded(item, |command| {
                self.handover(command, head, batch, effects).unwrap_or_else(code_only)
            }),
            command::PRODUCER => decoded(item, |command| self.producer(command, batch)),
            command::DIGEST_MARK => decoded(item, |command| defer(command, &mut effects.marks)),
            command::RETENTION => try_decoded(item, |command| self.retention(&command, head, batch, effects)),
            command::TRIM => decoded(item, |command| self.trim(command, effects)),
            command::TRIM_ALL => decoded(item, |command| defer(command, &mut effects.trim_all)),
            command::THIN => decoded(item, |command| self.thin(command, head, batch, effects)),
            command::TIME => decoded(item, |command| self.advance_due_time(command, head, batch)),
            command::SETTINGS => {
                decoded(item, |command| self.retained.write().settings.apply(command, batch))
            }
            command::FEATURE_LEVEL => decoded(item, legacy_feature_level),
            _ => Err(unknown(item)),
        }
    }

    fn message(
        &mut self,
        head: FrameHead,
        at: ItemId,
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
            self.topics.check_writable(meta.queue).map(|()| QueueOffset(NO_OFFSET))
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
        let location =
            StoredLocation { queue, queue_offset, item_offset: unit.offset, store_time: head.store_time, at };
        match meta.release {
            Release::AtOnce => {
                self.count(queue, Size::of(unit.size, item.body.len()));
                effects.units.push((queue, queue_offset, unit));
                effects.wake.insert(queue.topic_id);
            }
            Release::Due(due) => self.delay(location, due, unit, batch, effects),
            Release::Commit { check_after_ms } => {
                self.prepare(location, head.lease_time, check_after_ms, unit, batch, effects);
            }
        }
        match meta.origin {
            Origin::Anonymous => {}
            Origin::Native(send) => self.producers.stored(send, location),
            Origin::SendKey(key) => self.dedup.stored(&key, &location),
        }
        stored(location, false)
    }

    fn count(&mut self, queue: QueueId, size: Size) {
        self.queue_changed(queue);
        if self.feature_level >= feature_level::KEPT_FILES {
            self.topics.count(queue, size);
        }
    }

    /// Returns the result for a duplicate send, or for one that its producer sequence rules out.
    fn deduplicate(&mut self, meta: &MessageMeta, batch: &mut WriteBatch) -> Option<ItemResult> {
        match meta.origin {
            Origin::Anonymous => None,
            Origin::Native(send) => match self.producers.check(send, batch) {
                SequenceCheck::New => None,
                SequenceCheck::Duplicate(location) => Some(stored(location, true)),
                SequenceCheck::Rejected(code) => Some(code_only(code)),
            },
            // The key covers the topic incarnation, so a match is in the current one.
            Origin::SendKey(key) => self.dedup.find(&key).map(|location| stored(location, true)),
        }
    }
}

/// Accepts a command that takes effect after its frame.
fn defer<T>(command: T, deferred: &mut Vec<T>) -> ItemResult {
    deferred.push(command);
    ItemResult::default()
}
