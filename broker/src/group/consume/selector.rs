//! Picks what a receive is to get: due retries in the order of their positions, then new positions.
//!
//! A pick reserves and decides nothing: apply does, by the frame's lease time. What is picked here is right as long
//! as this node leads in the term of the pick.

use std::sync::Arc;

use mq_protocol::MessageType;
use mq_protocol::cluster::Redelivery;
use mq_protocol::message::properties::{self, name};
use mq_store::{QueueId, QueueOffset, StoreError, Term, Unit};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::filter::Filter;
use super::read;
use super::reservation::{Cold, Ended, Entry, GroupTopic, QueueReservation, Reserved, Turn};
use super::skipped::Unwanted;
use crate::model::BrokerError;
use crate::state::delivery::Progress;
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::{MAX_IN_FLIGHT, MAX_IN_FLIGHT_PER_QUEUE, StateView, SubscriptionGroup, Topic};

/// One life of a group with one life of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PickKey {
    pub group: GroupRef,
    pub topic_id: u32,
    pub incarnation: u32,
}

impl PickKey {
    pub(crate) fn of(group: &SubscriptionGroup, topic: &Topic) -> Self {
        let group = GroupRef { id: group.id, incarnation: group.incarnation };
        Self { group, topic_id: topic.id, incarnation: topic.incarnation }
    }
}

/// What a receive asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted<'a> {
    pub topic: &'a Topic,
    pub group: &'a SubscriptionGroup,
    pub filter: &'a Filter,
    /// Messages at most.
    pub batch: usize,
    /// Who asks, and the key by which an ordered group knows the same receive again.
    pub client_id: &'a str,
    pub attempt_id: &'a str,
    pub term: Term,
    /// Lease time now.
    pub lease_time: u64,
    /// Positions passed over may be a `deliver` without messages.
    pub may_skip: bool,
    /// Files may be read; else the pick ends with [`PickError::Cold`].
    pub may_block: bool,
}

/// A message that was picked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub position: u64,
    pub unit: Unit,
    /// Of a retry: what it comes from.
    pub again: Option<Redelivery>,
}

/// What was picked in one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueuePick {
    pub queue: QueueId,
    /// New positions lie in this range of the cursor; empty without.
    pub from: u64,
    pub to: u64,
    pub candidates: Vec<Candidate>,
    pub reserved: Reserved,
}

/// What was picked in all queues.
#[derive(Debug, Default)]
pub(crate) struct Picked {
    pub queues: Vec<QueuePick>,
    /// Positions were passed over that no `deliver` covers yet.
    pub skipped: bool,
    /// Something was left because too much is in flight.
    pub limited: bool,
    /// Lease time at which the next retry becomes due, or one that is due is passed over for too long.
    pub next_due: Option<u64>,
}

impl Picked {
    pub(crate) fn messages(&self) -> usize {
        self.queues.iter().map(|queue| queue.candidates.len()).sum()
    }
}

/// Why nothing was picked.
#[derive(Debug)]
pub(crate) enum PickError {
    /// A file would have to be read.
    Cold,
    /// It could not be read.
    Store(StoreError),
    /// What was read is no message.
    Record(BrokerError),
}

impl From<StoreError> for PickError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<PickError> for BrokerError {
    fn from(error: PickError) -> Self {
        match error {
            PickError::Store(error) => error.into(),
            PickError::Record(error) => error,
            PickError::Cold => Self::Internal { detail: "a read that may wait did not".to_owned() },
        }
    }
}

/// Records that one pick reads, and bytes of them, where only the record says what is wanted.
const LOOK_RECORDS: u64 = super::selector::SKIP_AT_ONCE;
const LOOK_BYTES: u64 = 8 << 20;

/// Message groups that a pick has a message of, in one queue.
pub(super) type MessageGroups = rustc_hash::FxHashSet<String>;

/// What one answer may still take.
#[derive(Debug)]
pub(super) struct Budget {
    pub(super) batch: usize,
    pub(super) bytes: u64,
    /// Messages that the broker group may still have in flight.
    pub(super) total: u64,
    pub(super) look: Look,
}

/// Records that may still be read, and their bytes.
#[derive(Debug)]
pub(super) struct Look {
    pub(super) records: u64,
    pub(super) bytes: u64,
}

impl Look {
    pub(super) const FULL: Self = Self { records: LOOK_RECORDS, bytes: LOOK_BYTES };
}

impl Budget {
    pub(super) fn is_used_up(&self) -> bool {
        self.batch == 0 || self.bytes == 0
    }

    /// No further record may be read.
    pub(super) fn has_looked_enough(&self) -> bool {
        self.look.records == 0 || self.look.bytes == 0
    }

    pub(super) fn look(&mut self, unit: &Unit) {
        self.look.records = self.look.records.saturating_sub(1);
        self.look.bytes = self.look.bytes.saturating_sub(u64::from(unit.size));
    }

    pub(super) fn take(&mut self, unit: &Unit) {
        self.batch = self.batch.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(unit.size));
    }
}

/// Due retries that one pick with a tag filter looks at in one queue.
const SCAN_RETRIES: usize = 1_024;

/// What apply's state says of one queue, copied out.
#[derive(Debug, Default)]
pub(super) struct Standing {
    /// The group has been in the queue.
    pub(super) known: bool,
    pub(super) cursor: u64,
    pub(super) in_flight: u64,
    /// Everything in flight is due.
    pub(super) all_due: bool,
    /// Due retries, by position.
    pub(super) due: Vec<DueRetry>,
    /// (position, deliver index, attempt) of what the same receive of an ordered group has got already.
    pub(super) repeats: Vec<(u64, u64, u32)>,
}

/// A delivery that ended without success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueRetry {
    pub(super) position: u64,
    pub(super) deliver_index: u64,
    pub(super) next_attempt: u32,
    /// Lease time at which it ended.
    pub(super) ended: u64,
}

/// Copies out what a receive needs to know of a queue; `next_due` becomes the earliest time at which more is due.
pub(super) fn standing(
    progress: &Progress,
    reservation: &QueueReservation,
    wanted: &Wanted<'_>,
    next_due: &mut Option<u64>,
) -> Standing {
    let now = wanted.lease_time;
    let enough = if wanted.filter.is_all() { wanted.batch } else { SCAN_RETRIES };
    let enough = if wanted.group.ordered { usize::MAX } else { enough + reservation.retries() };
    let due = progress.due.range(..=(now, u64::MAX));
    let due = due.filter_map(|(_, position)| Some((*position, progress.in_flight.get(position)?)));
    // What was handed out for the last time becomes a dead letter.
    let due = due.filter(|(_, entry)| !entry.last_attempt).take(enough);
    let mut due: Vec<DueRetry> = due
        .filter(|(position, _)| !reservation.holds(*position))
        .map(|(position, entry)| DueRetry {
            position,
            deliver_index: entry.deliver_index,
            next_attempt: entry.attempt.saturating_add(1),
            ended: entry.invisible_end,
        })
        .collect();
    due.sort_unstable();
    let repeats = match wanted.group.ordered && !wanted.attempt_id.is_empty() {
        true => {
            let held = progress.in_flight.iter().filter(|(position, _)| !reservation.holds(**position));
            let repeats =
                held.filter(|(_, entry)| entry.matches_retry(wanted.client_id, wanted.attempt_id, now));
            repeats.map(|(position, entry)| (*position, entry.deliver_index, entry.attempt)).collect()
        }
        false => Vec::new(),
    };
    let later = progress.due.range((now.saturating_add(1), 0)..).next().map(|(end, _)| *end);
    *next_due = [*next_due, later].into_iter().flatten().min();
    Standing {
        known: true,
        cursor: progress.cursor,
        in_flight: progress.in_flight.len() as u64,
        all_due: reservation.is_idle() && due.len() == progress.in_flight.len(),
        due,
        repeats,
    }
}

/// Skipped positions of a queue that are worth a `deliver` of their own.
pub(super) const SKIP_AT_ONCE: u64 = 1_024;
/// Units that one pick looks at in one queue.
const SCAN_UNITS: u64 = 4_096;
/// Bytes of records in one answer, after which no further message is picked.
pub(super) const ANSWER_BYTES: u64 = 16 << 20;
/// Entries without reservations that are kept, at most.
const IDLE_ENTRIES: usize = 4_096;

/// What becomes of a message that its tag hash lets pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Take,
    PassOver,
    /// Not now, and nothing behind it.
    Stop,
}

/// Picks and keeps the reservations of one broker group.
#[derive(Debug)]
pub(crate) struct Picker {
    view: StateView,
    topics: Mutex<FxHashMap<PickKey, Arc<Entry>>>,
    pub(super) unwanted: Unwanted,
}

impl Picker {
    pub(super) fn new(view: StateView, unwanted: Unwanted) -> Self {
        Self { view, topics: Mutex::default(), unwanted }
    }

    /// The turn of picks of this group and topic that may wait for files.
    pub(crate) fn turn(&self, key: PickKey) -> Arc<Turn> {
        Arc::clone(&self.entry(key).turn)
    }

    fn entry(&self, key: PickKey) -> Arc<Entry> {
        let mut topics = self.topics.lock();
        if topics.len() >= IDLE_ENTRIES && !topics.contains_key(&key) {
            topics.retain(|_, entry| Arc::strong_count(entry) > 1 || !entry.is_idle());
        }
        Arc::clone(topics.entry(key).or_default())
    }

    /// As a pick does that waits for its disk: keeps the reservations until `meanwhile` returns.
    #[cfg(test)]
    pub(super) fn occupied(&self, key: PickKey, meanwhile: impl FnOnce()) {
        let entry = self.entry(key);
        let _held = entry.reservations.lock();
        meanwhile();
    }

    /// Picks and reserves.
    pub(crate) fn pick(&self, wanted: Wanted<'_>) -> Result<Picked, PickError> {
        let key = PickKey::of(wanted.group, wanted.topic);
        let entry = self.entry(key);
        let _cold = wanted.may_block.then(|| Cold::begin(&entry.cold));
        let mut reservations = entry.reservations(wanted.may_block).ok_or(PickError::Cold)?;
        reservations.enter(wanted.term, wanted.topic.queues);
        let mut picked = Picked::default();
        let (standings, total) = self.standings(key, &wanted, &reservations, &mut picked);
        let queues = wanted.topic.queues;
        let mut budget = Budget {
            batch: wanted.batch,
            bytes: ANSWER_BYTES,
            total: MAX_IN_FLIGHT.saturating_sub(total),
            look: Look::FULL,
        };
        let mut by_queue: FxHashMap<u32, QueuePick> = FxHashMap::default();
        let turn = reservations.turn;
        // The queue of a PRIORITY topic is its messages' priority: higher ones first. Else the queues take turns.
        let by_priority = wanted.topic.message_type == MessageType::Priority as u32;
        let order = || {
            (0..queues).map(|step| match by_priority {
                true => queues - 1 - step,
                false => turn.wrapping_add(step) % queues,
            })
        };
        if standings.iter().any(|standing| !standing.repeats.is_empty()) {
            // The client did not see its answer: the same again, and nothing else.
            for (queue, standing) in (0..queues).zip(&standings) {
                let again = self.repeats(&wanted, key, queue, standing, &mut budget)?;
                if !again.is_empty() {
                    let pick = again_pick(key, queue, again);
                    reservations.queues[queue as usize].reserve(&pick.reserved);
                    picked.queues.push(pick);
                }
            }
            return Ok(picked);
        }
        for queue in order() {
            let standing = &standings[queue as usize];
            let again = self.retries(&wanted, key, queue, standing, (&mut budget, &mut picked))?;
            if !again.is_empty() {
                by_queue.insert(queue, again_pick(key, queue, again));
            }
        }
        // Those that nobody wants any more leave room to look at what is new.
        budget.look = Look::FULL;
        for queue in order() {
            let (standing, reservation) = (&standings[queue as usize], &reservations.queues[queue as usize]);
            let new =
                self.new_positions(&wanted, key, queue, (standing, reservation), &mut budget, &mut picked)?;
            if let Some(new) = new {
                merge(&mut by_queue, queue, new);
            }
        }
        reservations.turn = turn.wrapping_add(1) % queues.max(1);
        for queue in order() {
            if let Some(pick) = by_queue.remove(&queue) {
                reservations.queues[queue as usize].reserve(&pick.reserved);
                picked.queues.push(pick);
            }
        }
        Ok(picked)
    }

    /// Ends the reservation of one queue. `chain_moved`: apply accepted its new positions.
    pub(crate) fn release(&self, group: GroupRef, term: Term, pick: &QueuePick, chain_moved: bool) {
        let QueueId { topic_id, incarnation, queue } = pick.queue;
        let entry = self.topics.lock().get(&PickKey { group, topic_id, incarnation }).cloned();
        if let Some(entry) = entry {
            entry.ended.lock().push(Ended { term, queue, reserved: pick.reserved.clone(), chain_moved });
        }
        // Others may have found these positions reserved and gone to sleep; for what was handed out apply rings.
        if pick.reserved.gives_back(chain_moved) {
            self.view.shared().arrivals.notify(topic_id);
        }
    }

    /// Copies out what apply's state says of the topic's queues.
    fn standings(
        &self,
        key: PickKey,
        wanted: &Wanted<'_>,
        reservations: &GroupTopic,
        picked: &mut Picked,
    ) -> (Vec<Standing>, u64) {
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let standings = (0..wanted.topic.queues).map(|queue| {
            let progress_key = progress_key(key, queue);
            let reservation = &reservations.queues[queue as usize];
            deliveries.progress(&progress_key).map_or_else(Standing::default, |progress| {
                standing(progress, reservation, wanted, &mut picked.next_due)
            })
        });
        (standings.collect(), deliveries.total())
    }

    fn repeats(
        &self,
        wanted: &Wanted<'_>,
        key: PickKey,
        queue: u32,
        standing: &Standing,
        budget: &mut Budget,
    ) -> Result<Vec<Candidate>, PickError> {
        let mut candidates = Vec::new();
        for &(position, previous_deliver_index, attempt) in &standing.repeats {
            if budget.is_used_up() {
                break;
            }
            let Some(unit) = self.units(wanted, queue_id(key, queue), position, 1)?.pop() else { continue };
            let again = Some(Redelivery { position, attempt, previous_deliver_index, repeat: true });
            budget.take(&unit);
            candidates.push(Candidate { position, unit, again });
        }
        Ok(candidates)
    }

    fn retries(
        &self,
        wanted: &Wanted<'_>,
        key: PickKey,
        queue: u32,
        standing: &Standing,
        (budget, picked): (&mut Budget, &mut Picked),
    ) -> Result<Vec<Candidate>, PickError> {
        let (mut candidates, mut message_groups) = (Vec::new(), MessageGroups::default());
        if wanted.group.ordered && !standing.all_due {
            return Ok(candidates);
        }
        let id = queue_id(key, queue);
        for &due in &standing.due {
            let DueRetry { position, deliver_index, next_attempt, ended } = due;
            if budget.is_used_up() {
                break;
            }
            let Some(unit) = self.units(wanted, id, position, 1)?.pop() else { continue };
            match self.verdict(wanted, &unit, budget, &mut message_groups)? {
                Verdict::Take => {
                    let previous_deliver_index = deliver_index;
                    let attempt = next_attempt;
                    let again = Some(Redelivery { position, attempt, previous_deliver_index, repeat: false });
                    budget.take(&unit);
                    candidates.push(Candidate { position, unit, again });
                }
                Verdict::PassOver => {
                    let place = (progress_key(key, queue), position);
                    let again = self.unwanted.passed_over(place, deliver_index, (ended, wanted.lease_time));
                    picked.next_due = [picked.next_due, again].into_iter().flatten().min();
                    if wanted.group.ordered {
                        break;
                    }
                }
                Verdict::Stop => break,
            }
        }
        Ok(candidates)
    }

    fn new_positions(
        &self,
        wanted: &Wanted<'_>,
        key: PickKey,
        queue: u32,
        (standing, reservation): (&Standing, &QueueReservation),
        budget: &mut Budget,
        picked: &mut Picked,
    ) -> Result<Option<QueuePick>, PickError> {
        let ordered_busy = wanted.group.ordered && (standing.in_flight > 0 || !reservation.is_idle());
        let Some(from) = reservation.start(standing.cursor).filter(|_| !ordered_busy) else {
            return Ok(None);
        };
        let id = queue_id(key, queue);
        let (min, end) = self.view.queue_range(id);
        let mut at = from.max(min);
        let begins = !standing.known && reservation.is_idle() && wanted.group.from_latest && at < end;
        if begins {
            at = self.first_behind(wanted, id)?.max(at);
        }
        if budget.is_used_up() || at >= end && !begins {
            return Ok(None);
        }
        let room = MAX_IN_FLIGHT_PER_QUEUE.saturating_sub(standing.in_flight + reservation.taken());
        let room = (room.min(budget.total).min(budget.batch as u64)) as usize;
        let scan_end = end.min(at.saturating_add(SCAN_UNITS));
        let (mut candidates, mut message_groups) = (Vec::new(), MessageGroups::default());
        'scan: while at < scan_end && candidates.len() < room && !budget.is_used_up() {
            let want = if wanted.filter.is_all() { (room - candidates.len()) as u64 } else { SKIP_AT_ONCE };
            let units = self.units(wanted, id, at, want.min(scan_end - at) as usize)?;
            if units.is_empty() {
                break;
            }
            for unit in units {
                if candidates.len() == room || budget.is_used_up() {
                    break;
                }
                match self.verdict(wanted, &unit, budget, &mut message_groups)? {
                    Verdict::Take => {
                        budget.take(&unit);
                        candidates.push(Candidate { position: at, unit, again: None });
                    }
                    Verdict::PassOver => {}
                    Verdict::Stop => break 'scan,
                }
                at += 1;
            }
        }
        picked.limited |= room == 0;
        if at == from || room == 0 {
            return Ok(None);
        }
        let passed = at - from;
        let worth_it = begins || passed >= SKIP_AT_ONCE || budget.has_looked_enough();
        if candidates.is_empty() && !worth_it && !wanted.may_skip {
            picked.skipped = true;
            return Ok(None);
        }
        budget.total -= candidates.len() as u64;
        let taken = candidates.len() as u64;
        let reserved = Reserved { chain_end: Some(at), taken, again: Vec::new() };
        Ok(Some(QueuePick { queue: id, from, to: at, candidates, reserved }))
    }

    /// Whether a message is wanted now. An ordered group gets one message of a message group at a time.
    fn verdict(
        &self,
        wanted: &Wanted<'_>,
        unit: &Unit,
        budget: &mut Budget,
        message_groups: &mut MessageGroups,
    ) -> Result<Verdict, PickError> {
        let Wanted { filter, group, may_block, .. } = *wanted;
        if !filter.may_match(unit.tag_hash) {
            return Ok(Verdict::PassOver);
        }
        if !filter.needs_record() && !group.ordered {
            return Ok(Verdict::Take);
        }
        if budget.has_looked_enough() {
            return Ok(Verdict::Stop);
        }
        budget.look(unit);
        let Some(stored) = read::read_now(&self.view.shared().records, unit.offset, may_block)? else {
            return Ok(Verdict::PassOver);
        };
        let properties = stored.properties().map_err(PickError::Record)?;
        if filter.needs_record() && !filter.matches(&properties) {
            return Ok(Verdict::PassOver);
        }
        if !group.ordered {
            return Ok(Verdict::Take);
        }
        let message_group = properties::find(&properties, name::SHARDING_KEY).map(str::to_owned);
        // Messages without a message group have the order of their queue, which is handed out as a block.
        let first = message_group.is_none_or(|message_group| message_groups.insert(message_group));
        Ok(if first { Verdict::Take } else { Verdict::Stop })
    }

    /// First position behind what was stored before the group was made.
    fn first_behind(&self, wanted: &Wanted<'_>, id: QueueId) -> Result<u64, PickError> {
        if !wanted.may_block {
            return Err(PickError::Cold);
        }
        let (mut low, mut high) = self.view.queue_range(id);
        // Units lie in the order of the log.
        while low < high {
            let middle = low + (high - low) / 2;
            match self.units(wanted, id, middle, 1)?.pop() {
                Some(unit) if unit.offset >= wanted.group.created_at => high = middle,
                _ => low = middle + 1,
            }
        }
        Ok(low)
    }

    fn units(&self, wanted: &Wanted<'_>, id: QueueId, from: u64, max: usize) -> Result<Vec<Unit>, PickError> {
        let queues = &self.view.shared().queues;
        match queues.read_hot(id, QueueOffset(from), max) {
            Some(units) => Ok(units),
            None if wanted.may_block => match queues.read(id, QueueOffset(from), max) {
                // Given up since the look at its range: what is left is picked next time.
                Err(StoreError::BelowMinimum { .. }) => Ok(Vec::new()),
                read => Ok(read?),
            },
            None => Err(PickError::Cold),
        }
    }
}

fn queue_id(key: PickKey, queue: u32) -> QueueId {
    QueueId::new(key.topic_id, key.incarnation, queue)
}

fn progress_key(key: PickKey, queue: u32) -> ProgressKey {
    ProgressKey { group: key.group, queue: queue_id(key, queue) }
}

fn again_pick(key: PickKey, queue: u32, candidates: Vec<Candidate>) -> QueuePick {
    let again = candidates.iter().map(|candidate| candidate.position).collect();
    let reserved = Reserved { chain_end: None, taken: 0, again };
    QueuePick { queue: queue_id(key, queue), from: 0, to: 0, candidates, reserved }
}

fn merge(by_queue: &mut FxHashMap<u32, QueuePick>, queue: u32, new: QueuePick) {
    match by_queue.get_mut(&queue) {
        None => {
            by_queue.insert(queue, new);
        }
        Some(pick) => {
            (pick.from, pick.to) = (new.from, new.to);
            pick.candidates.extend(new.candidates);
            pick.reserved.chain_end = new.reserved.chain_end;
            pick.reserved.taken = new.reserved.taken;
        }
    }
}
