//! One selection in progress: examines the messages of each queue and fills the response within its limits.

use std::collections::BTreeSet;
use std::mem::take;

use mq_protocol::cluster::{GroupedOffset, Redelivery};
use mq_protocol::message::properties::{self, name};
use mq_store::{QueueId, QueueOffset, Unit};
use rustc_hash::FxHashSet;

use super::progress::QueueProgress;
use super::{Candidate, QueueSelection, SelectRequest, Selection, Selector};
use crate::group::consume::read::{self, ReadError, StoredMessage};
use crate::group::consume::reservation::QueueReservations;
use crate::state::delivery::{MessageGroups, NO_MESSAGE_GROUP, message_group_hash};
use crate::state::keys::ProgressKey;

/// Number of skipped offsets in a queue that justifies a `deliver` command without messages.
const SKIP_BATCH: u64 = 1_024;
/// Maximum consume queue units that one selection scans per queue.
const MAX_SCAN_UNITS: u64 = 4_096;
/// Number of waiting messages in a queue up to which a selection defers more only to fill its batch.
const LOOKAHEAD: u64 = 1_024;
/// Record size above which a message is delivered alone. Several clients fail the whole receive if one message
/// exceeds gRPC's default limit of 4 MiB; the margin covers what the encoding adds.
const LARGE_RECORD: u32 = (4 << 20) - (64 << 10);

/// Limits the records that a scan reads to evaluate a filter or to find a message group.
struct ScanBudget {
    records: u64,
    bytes: u64,
}

impl ScanBudget {
    /// A record adds up to 22 bytes to a `deliver` command, which must fit one frame.
    fn full(frame_limit: u32) -> Self {
        Self { records: SKIP_BATCH.min(u64::from(frame_limit) / 32), bytes: 8 << 20 }
    }

    fn is_exhausted(&self) -> bool {
        self.records == 0 || self.bytes == 0
    }
}

/// Each kind has its own budget, so that retries that match no filter cannot starve new messages.
#[derive(Clone, Copy)]
enum Kind {
    Retry,
    First,
}

enum Verdict {
    /// The filter matches. Holds the message group if the record was read.
    Match(u64),
    Skip,
    /// Leave this message and all later ones in its queue to another selection.
    Stop,
}

/// When a new message can be delivered.
enum Turn {
    Now,
    /// After the earlier messages of its message group. The cursor moves past it.
    Later,
    /// Unknown. The cursor stays before it.
    Stop,
}

/// One queue of a scan.
pub(super) struct QueueScan {
    key: ProgressKey,
    progress: QueueProgress,
    pub selected: QueueSelection,
}

impl QueueScan {
    pub(super) fn has_duplicates(&self) -> bool {
        !self.progress.duplicates.is_empty()
    }
}

pub(super) struct Scan<'a> {
    selector: &'a Selector,
    request: SelectRequest<'a>,
    /// The state machine tracks the message groups of this consumer group.
    by_message_group: bool,
    /// The response ends with the first message that may have a message group.
    single: bool,
    has_messages: bool,
    messages_left: usize,
    bytes_left: u64,
    /// Remaining in-flight capacity of the broker group.
    in_flight_left: u64,
    /// Indexed by [`Kind`].
    budgets: [ScanBudget; 2],
    /// The first queue whose next first delivery was left out because it needs a response of its own.
    pub left_out: Option<u32>,
    pub selection: Selection,
}

impl<'a> Scan<'a> {
    /// Starts a scan of `queues` and copies their progress under one lock.
    pub(super) fn new(
        selector: &'a Selector,
        request: SelectRequest<'a>,
        queues: impl Iterator<Item = u32>,
        reserved: &[QueueReservations],
    ) -> (Self, Vec<QueueScan>) {
        let shared = selector.view.shared();
        let deliveries = shared.deliveries.lock();
        let mut selection = Selection::default();
        let queues = queues.map(|queue| {
            let key = request.resolved.key().queue(queue);
            let progress = QueueProgress::new(&deliveries, &key, &reserved[queue as usize], &request);
            selection.wake_at(progress.next_due);
            QueueScan { key, progress, selected: QueueSelection::new(key.queue) }
        });
        let queues: Vec<_> = queues.collect();
        let by_message_group = request.resolved.group.ordered && deliveries.tracks_message_groups();
        // Push consumers handle an ordered batch one message after the other, so a slow message would hold up
        // the other message groups in it.
        let single = by_message_group && request.auto_renew && !queues.iter().any(QueueScan::has_duplicates);
        let scan = Self {
            selector,
            request,
            by_message_group,
            has_messages: false,
            single,
            messages_left: request.batch,
            bytes_left: request.max_bytes,
            in_flight_left: deliveries.share_left(request.resolved.group.key()),
            budgets: std::array::from_fn(|_| ScanBudget::full(shared.log.frame_limit())),
            left_out: None,
            selection,
        };
        (scan, queues)
    }

    /// Selects the deliveries that an earlier attempt of the receive obtained.
    pub(super) fn duplicates(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        for duplicate in take(&mut queue.progress.duplicates) {
            if self.is_full() {
                break;
            }
            let Some(unit) = self.unit(queue, duplicate.position)? else { continue };
            if !self.redeliver(queue, unit, duplicate) {
                break;
            }
        }
        Ok(())
    }

    /// Selects due retries. A locked queue yields them in offset order, one per message group.
    pub(super) fn retries(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        let (now, locked) = (self.request.lease_time, queue.progress.locked);
        let mut seen = FxHashSet::default();
        for (retry, due_since) in take(&mut queue.progress.due) {
            if self.is_full() || retry.position >= self.first_gated(queue) {
                break;
            }
            let Some(unit) = self.unit(queue, retry.position)? else { continue };
            let proceed = match self.examine(queue.key.queue, &unit, Kind::Retry, locked)? {
                Verdict::Match(hash) => {
                    (!locked || hash == NO_MESSAGE_GROUP || seen.insert(hash))
                        && self.redeliver(queue, unit, retry)
                }
                Verdict::Skip => {
                    self.selection.wake_at(self.selector.skipped.record(queue.key, retry, due_since, now));
                    !locked
                }
                Verdict::Stop => false,
            };
            if !proceed {
                break;
            }
        }
        Ok(())
    }

    /// Selects messages that were never delivered: first those that waited, then new ones.
    pub(super) fn first_deliveries(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        self.identify(queue)?;
        self.resume(queue)?;
        self.new_messages(queue)
    }

    /// Finds the message groups of deliveries made at a lower feature level or while the group was unordered.
    fn identify(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        for position in take(&mut queue.progress.unidentified) {
            if self.budgets[Kind::First as usize].is_exhausted() {
                break;
            }
            let Some(unit) = self.unit(queue, position)? else { continue };
            let Some(stored) = self.read(queue.key.queue, &unit, Kind::First)? else { continue };
            let message_group = message_group_of(&stored.properties()?);
            queue.selected.identified.push(GroupedOffset { position, message_group });
            queue.selected.reservation.held.push(position);
        }
        Ok(())
    }

    /// Selects waiting messages whose turn has come.
    fn resume(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        let mut ready = BTreeSet::from_iter(take(&mut queue.progress.ready));
        while let Some(offset) = ready.pop_first() {
            if self.is_full()
                || queue.selected.discarded.len() as u64 >= SKIP_BATCH
                || offset >= self.first_gated(queue)
                || self.is_limited(queue)
            {
                break;
            }
            let Some(unit) = self.unit(queue, offset)? else { continue };
            // The filter may have changed while the message waited.
            match self.examine(queue.key.queue, &unit, Kind::First, !self.request.filter.is_all())? {
                Verdict::Match(_) => {
                    let candidate =
                        Candidate { offset, unit, redelivery: None, resumed: true, message_group: None };
                    if !self.add(queue, candidate) {
                        break;
                    }
                }
                Verdict::Skip => {
                    queue.selected.discarded.push(offset);
                    ready
                        .extend(self.with_message_groups(queue, |groups| groups.successor(offset)).flatten());
                }
                Verdict::Stop => break,
            }
            queue.selected.reservation.held.push(offset);
        }
        Ok(())
    }

    fn new_messages(&mut self, queue: &mut QueueScan) -> Result<(), ReadError> {
        let (id, group) = (queue.key.queue, &self.request.resolved.group);
        let Some(from) = queue.progress.start else { return Ok(()) };
        let (min, end) = self.selector.view.queue_range(id);
        let mut offset = from.max(min).max(queue.progress.first_owed);
        let starts_at_latest = queue.progress.untouched && group.from_latest && offset < end;
        if starts_at_latest {
            offset = self.first_offset_after_group_creation(id)?.max(offset);
        }
        let end = if offset < end { end.min(self.first_gated(queue)) } else { end };
        if self.is_full() || offset >= end && !starts_at_latest || self.is_limited(queue) {
            return Ok(());
        }
        let resumed = queue.selected.reservation.taken;
        let to = self.scan_new(queue, offset, end.min(offset.saturating_add(MAX_SCAN_UNITS)))?;
        if to == from {
            return Ok(());
        }
        let selected = &mut queue.selected;
        // Deferring at once spares later selections from reading the same records.
        let must_advance = selected.reservation.taken > resumed
            || !selected.deferred.is_empty()
            || starts_at_latest
            || to - from >= SKIP_BATCH
            || self.budgets[Kind::First as usize].is_exhausted();
        if must_advance || self.request.may_skip {
            (selected.from, selected.to) = (from, to);
            (selected.reservation.chain_end, selected.reservation.exclusive) = (Some(to), group.ordered);
        } else {
            self.selection.skipped = true;
        }
        Ok(())
    }

    /// Takes, defers or skips new messages from `offset` on, and returns the first offset that it left.
    fn scan_new(&mut self, queue: &mut QueueScan, mut offset: u64, end: u64) -> Result<u64, ReadError> {
        let mut seen = FxHashSet::default();
        while offset < end && self.capacity(queue) > 0 {
            let takes_all = self.request.filter.is_all() && queue.selected.deferred.is_empty();
            let count = if takes_all { self.capacity(queue) } else { SKIP_BATCH };
            let units = self.units(queue.key.queue, offset, count.min(end - offset) as usize)?;
            if units.is_empty() {
                break;
            }
            for unit in units {
                if self.capacity(queue) == 0 || !self.pass(queue, offset, unit, &mut seen)? {
                    return Ok(offset);
                }
                offset += 1;
            }
        }
        Ok(offset)
    }

    /// Takes, defers or skips one new message. Returns false if the cursor has to stay before it.
    fn pass(
        &mut self,
        queue: &mut QueueScan,
        offset: u64,
        unit: Unit,
        seen: &mut FxHashSet<u64>,
    ) -> Result<bool, ReadError> {
        let ordered = self.request.resolved.group.ordered;
        let hash = match self.examine(queue.key.queue, &unit, Kind::First, ordered)? {
            Verdict::Match(hash) => hash,
            Verdict::Skip => return Ok(true),
            Verdict::Stop => return Ok(false),
        };
        Ok(match if ordered { self.turn(queue, hash, seen) } else { Turn::Now } {
            Turn::Now => {
                let message_group = self.by_message_group.then_some(hash);
                self.add(queue, Candidate { offset, unit, redelivery: None, resumed: false, message_group })
            }
            Turn::Later => {
                queue.selected.deferred.push(GroupedOffset { position: offset, message_group: hash });
                true
            }
            Turn::Stop => false,
        })
    }

    /// Decides when an ordered group gets a new message. `seen` holds the message groups that the scan has met.
    fn turn(&self, queue: &QueueScan, hash: u64, seen: &mut FxHashSet<u64>) -> Turn {
        let QueueScan { progress, selected, .. } = queue;
        let first = seen.insert(hash);
        if hash == NO_MESSAGE_GROUP {
            // It keeps queue order: it overtakes nothing, and locks the queue while it is in flight.
            return if progress.unsettled || !selected.deferred.is_empty() { Turn::Stop } else { Turn::Now };
        }
        if first && self.with_message_groups(queue, |groups| groups.is_busy(hash)) != Some(true) {
            return Turn::Now;
        }
        let wanted = if self.has_messages { LOOKAHEAD.saturating_sub(progress.waiting) } else { u64::MAX };
        let may_defer = (selected.deferred.len() as u64) < wanted.min(progress.waiting_capacity);
        if may_defer && !seen.contains(&NO_MESSAGE_GROUP) { Turn::Later } else { Turn::Stop }
    }

    fn with_message_groups<T>(
        &self,
        queue: &QueueScan,
        query: impl FnOnce(&MessageGroups) -> T,
    ) -> Option<T> {
        let shared = self.selector.view.shared();
        let deliveries = shared.deliveries.lock();
        deliveries.progress(&queue.key).map(|progress| query(&progress.message_groups))
    }

    /// Returns the offset from which an ordered group waits for another broker group.
    fn first_gated(&self, queue: &QueueScan) -> u64 {
        let is_ordered = self.request.resolved.group.ordered;
        is_ordered.then(|| self.selector.view.first_gated(queue.key)).flatten().unwrap_or(u64::MAX)
    }

    fn is_full(&self) -> bool {
        self.messages_left == 0 || self.bytes_left == 0
    }

    /// Returns how many more first deliveries from a queue the response and the in-flight limits allow.
    fn capacity(&self, queue: &QueueScan) -> u64 {
        let capacity = queue.progress.capacity.saturating_sub(queue.selected.reservation.taken);
        if self.is_full() { 0 } else { capacity.min(self.in_flight_left).min(self.messages_left as u64) }
    }

    /// Returns whether an in-flight limit holds back the next message of a queue, and records it.
    fn is_limited(&mut self, queue: &QueueScan) -> bool {
        let limited = !self.is_full() && self.capacity(queue) == 0;
        self.selection.limited |= limited;
        limited
    }

    fn redeliver(&mut self, queue: &mut QueueScan, unit: Unit, redelivery: Redelivery) -> bool {
        let (offset, redelivery) = (redelivery.position, Some(redelivery));
        let added =
            self.add(queue, Candidate { offset, unit, redelivery, resumed: false, message_group: None });
        queue.selected.reservation.held.extend(added.then_some(offset));
        added
    }

    /// Adds a message to the response. Returns false if it needs a response of its own and this one is in use.
    fn add(&mut self, queue: &mut QueueScan, candidate: Candidate) -> bool {
        let (large, first) = (candidate.unit.size > LARGE_RECORD, candidate.redelivery.is_none());
        if large && self.has_messages {
            if self.request.by_priority() {
                // Lower priorities must not overtake it.
                self.messages_left = 0;
            } else if first {
                self.left_out.get_or_insert(queue.key.queue.queue);
            }
            return false;
        }
        self.has_messages = true;
        let last = large || self.single && candidate.message_group != Some(NO_MESSAGE_GROUP);
        self.messages_left = if last { 0 } else { self.messages_left.saturating_sub(1) };
        self.bytes_left = self.bytes_left.saturating_sub(u64::from(candidate.unit.size));
        self.in_flight_left -= u64::from(first);
        queue.selected.reservation.taken += u64::from(first);
        queue.selected.candidates.push(candidate);
        true
    }

    /// Applies the filter. Unless `read` is set, a tag filter is applied only to the tag hash.
    fn examine(&mut self, queue: QueueId, unit: &Unit, kind: Kind, read: bool) -> Result<Verdict, ReadError> {
        let filter = self.request.filter;
        if !filter.may_match(unit.tag_hash, Some(self.request.resolved.group.id)) {
            return Ok(Verdict::Skip);
        }
        if !read && !filter.needs_record() {
            return Ok(Verdict::Match(NO_MESSAGE_GROUP));
        }
        if self.budgets[kind as usize].is_exhausted() {
            return Ok(Verdict::Stop);
        }
        let Some(stored) = self.read(queue, unit, kind)? else { return Ok(Verdict::Skip) };
        let properties = stored.properties()?;
        Ok(if filter.matches(&properties) {
            Verdict::Match(message_group_of(&properties))
        } else {
            Verdict::Skip
        })
    }

    /// Reads a record and charges it to the budget. Returns `None` if it was purged.
    fn read(&mut self, queue: QueueId, unit: &Unit, kind: Kind) -> Result<Option<StoredMessage>, ReadError> {
        let budget = &mut self.budgets[kind as usize];
        budget.records = budget.records.saturating_sub(1);
        budget.bytes = budget.bytes.saturating_sub(u64::from(unit.size));
        let shared = self.selector.view.shared();
        let stored = read::read_inline(&shared.records, unit.offset, self.request.may_block)?;
        if stored.is_none() {
            read::require_purged(&shared, queue, unit.offset)?;
        }
        Ok(stored)
    }

    fn unit(&self, queue: &QueueScan, offset: u64) -> Result<Option<Unit>, ReadError> {
        Ok(self.units(queue.key.queue, offset, 1)?.pop())
    }

    fn first_offset_after_group_creation(&self, id: QueueId) -> Result<u64, ReadError> {
        if !self.request.may_block {
            return Err(ReadError::WouldBlock);
        }
        // Physical offsets increase along a queue.
        let created_at = self.request.resolved.group.created_at;
        read::binary_search(&self.selector.view, id, |offset| {
            Ok(self.units(id, offset, 1)?.pop().is_some_and(|unit| unit.offset >= created_at))
        })
    }

    fn units(&self, id: QueueId, from: u64, max: usize) -> Result<Vec<Unit>, ReadError> {
        let queues = &self.selector.view.shared().queues;
        match queues.read_hot(id, QueueOffset(from), max) {
            Some(units) => Ok(units),
            None if self.request.may_block => {
                Ok(read::empty_if_purged(queues.read(id, QueueOffset(from), max))?)
            }
            None => Err(ReadError::WouldBlock),
        }
    }
}

fn message_group_of(encoded_properties: &[u8]) -> u64 {
    message_group_hash(properties::find(encoded_properties, name::SHARDING_KEY))
}
