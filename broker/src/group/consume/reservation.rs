//! What a leader has picked and proposed, but not seen applied yet.
//!
//! What always holds, per subscription group and queue, on the leader of a term:
//! * A position is under way in at most one proposal: two receives never ask for the same message.
//! * New positions form a chain: each proposal expects the cursor where the one before it ends. When one fails, those
//!   behind it fail in apply, too; nothing new is picked until the last of them is done.
//! * A reservation ends when its entry is applied, when it was refused before the log, or with the term. An entry
//!   whose outcome is unknown keeps it: the entry may still be applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mq_store::Term;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashSet;

use super::selector::{Picker, QueuePick};
use crate::state::keys::GroupRef;

/// Reservations in one queue.
#[derive(Debug, Default)]
pub(crate) struct QueueReservation {
    /// Where the last proposal under way ends.
    chain_end: u64,
    /// Proposals under way with new positions.
    chained: u32,
    /// One of the chain failed.
    broken: bool,
    /// New positions that the chain hands out.
    taken: u64,
    /// Retries under way.
    again: FxHashSet<u64>,
}

impl QueueReservation {
    /// Where new positions may be picked when the applied cursor is `cursor`; `None` while a broken chain ends.
    pub(crate) fn start(&self, cursor: u64) -> Option<u64> {
        match self.chained {
            0 => Some(cursor),
            _ => (!self.broken).then_some(self.chain_end),
        }
    }

    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    pub(crate) fn holds(&self, position: u64) -> bool {
        self.again.contains(&position)
    }

    pub(crate) fn retries(&self) -> usize {
        self.again.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.chained == 0 && self.again.is_empty()
    }

    pub(crate) fn reserve(&mut self, reserved: &Reserved) {
        if let Some(end) = reserved.chain_end {
            self.chain_end = end;
            self.chained += 1;
            self.taken += reserved.taken;
        }
        self.again.extend(&reserved.again);
    }

    pub(crate) fn release(&mut self, reserved: &Reserved, chain_moved: bool) {
        if reserved.chain_end.is_some() {
            self.chained = self.chained.saturating_sub(1);
            self.taken = self.taken.saturating_sub(reserved.taken);
            self.broken = (self.broken || !chain_moved) && self.chained > 0;
        }
        for position in &reserved.again {
            self.again.remove(position);
        }
    }
}

/// What one proposal reserves in one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reserved {
    /// Where its new positions end; `None` without new positions.
    pub chain_end: Option<u64>,
    /// How many of them it hands out.
    pub taken: u64,
    /// Its retries.
    pub again: Vec<u64>,
}

impl Reserved {
    /// Whether its end may leave something to pick that was not to be had before.
    pub(crate) fn gives_back(&self, chain_moved: bool) -> bool {
        !chain_moved || self.taken == 0 || !self.again.is_empty()
    }
}

/// Reservations of one subscription group in one topic.
#[derive(Debug, Default)]
pub(crate) struct GroupTopic {
    pub term: Term,
    /// Where the next receive begins to look among the queues.
    pub turn: u32,
    pub queues: Vec<QueueReservation>,
}

impl GroupTopic {
    /// Reservations of another term are over.
    pub(crate) fn enter(&mut self, term: Term, queues: u32) {
        if self.term != term {
            self.term = term;
            self.queues.clear();
        }
        if self.queues.len() < queues as usize {
            self.queues.resize_with(queues as usize, QueueReservation::default);
        }
    }

    /// Ends a reservation of `term`; `chain_moved`: apply accepted its new positions.
    pub(crate) fn release(&mut self, term: Term, queue: u32, reserved: &Reserved, chain_moved: bool) {
        if self.term == term
            && let Some(queue) = self.queues.get_mut(queue as usize)
        {
            queue.release(reserved, chain_moved);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queues.iter().all(QueueReservation::is_idle)
    }
}

/// Another pick of the same group and topic may take this long in memory; with files, longer.
const HOT_PICK: Duration = Duration::from_millis(2);

/// Reservations of one group in one topic. A pick holds them as long as it reads, from files maybe; so what ends is
/// noted beside, without a wait, and carried out by the next pick.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) reservations: Mutex<GroupTopic>,
    pub(super) ended: Mutex<Vec<Ended>>,
    /// Picks that may wait for files: the others do not wait for them.
    pub(super) cold: AtomicUsize,
    /// Whose turn it is to pick with files.
    pub(super) turn: Arc<Turn>,
}

/// Held by the one pick of a group and topic that may wait for files: those behind it wait without a thread.
pub(super) type Turn = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(super) struct Ended {
    pub(super) term: Term,
    pub(super) queue: u32,
    pub(super) reserved: Reserved,
    pub(super) chain_moved: bool,
}

impl Entry {
    /// The reservations, without those that ended; none when another pick has them for too long.
    pub(super) fn reservations(&self, may_block: bool) -> Option<MutexGuard<'_, GroupTopic>> {
        let mut reservations = match may_block {
            true => self.reservations.lock(),
            false if self.cold.load(Ordering::Acquire) > 0 => return None,
            false => self.reservations.try_lock_for(HOT_PICK)?,
        };
        self.carry_out(&mut reservations);
        Some(reservations)
    }

    fn carry_out(&self, reservations: &mut GroupTopic) {
        for ended in std::mem::take(&mut *self.ended.lock()) {
            reservations.release(ended.term, ended.queue, &ended.reserved, ended.chain_moved);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.reservations.try_lock().is_some_and(|mut reservations| {
            self.carry_out(&mut reservations);
            reservations.is_idle()
        })
    }
}

/// Counts a pick that may wait for files, for as long as it lasts.
pub(super) struct Cold<'a>(&'a AtomicUsize);

impl<'a> Cold<'a> {
    pub(super) fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for Cold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Reservations of one pick. Dropped, it gives back what was not ended otherwise: nothing of it was proposed then.
#[derive(Debug)]
pub(crate) struct Hold {
    picker: Arc<Picker>,
    group: GroupRef,
    term: Term,
    pub picks: Vec<QueuePick>,
}

impl Hold {
    pub(crate) fn new(picker: Arc<Picker>, group: GroupRef, term: Term, picks: Vec<QueuePick>) -> Self {
        Self { picker, group, term, picks }
    }

    pub(crate) fn group(&self) -> GroupRef {
        self.group
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// The entry is applied: `moved` says per pick whether apply accepted its new positions.
    pub(crate) fn applied(mut self, moved: impl Fn(usize) -> bool) -> Vec<QueuePick> {
        let picks = std::mem::take(&mut self.picks);
        for (number, pick) in picks.iter().enumerate() {
            self.picker.release(self.group, self.term, pick, moved(number));
        }
        picks
    }

    /// The entry may still be applied: only the end of the term gives the reservations back.
    pub(crate) fn unknown(mut self) {
        self.picks.clear();
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        for pick in &self.picks {
            self.picker.release(self.group, self.term, pick, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(end: u64, taken: u64) -> Reserved {
        Reserved { chain_end: Some(end), taken, again: Vec::new() }
    }

    #[test]
    fn receives_pipeline_behind_each_other() {
        let mut queue = QueueReservation::default();
        assert_eq!(queue.start(10), Some(10));
        queue.reserve(&chain(15, 5));
        assert_eq!(queue.start(10), Some(15), "the next one begins where the first ends");
        queue.reserve(&chain(20, 5));
        queue.release(&chain(15, 5), true);
        assert_eq!((queue.start(15), queue.taken()), (Some(20), 5));
        queue.release(&chain(20, 5), true);
        assert_eq!((queue.start(20), queue.taken()), (Some(20), 0));
    }

    #[test]
    fn broken_chain_starts_again_when_its_last_proposal_is_done() {
        let mut queue = QueueReservation::default();
        queue.reserve(&chain(15, 5));
        queue.reserve(&chain(20, 5));
        queue.release(&chain(15, 5), false);
        assert_eq!(queue.start(10), None, "what was picked behind it will be rejected");
        queue.release(&chain(20, 5), false);
        assert_eq!(queue.start(10), Some(10));
    }

    #[test]
    fn new_term_ends_all_reservations() {
        let mut topic = GroupTopic::default();
        topic.enter(Term(1), 1);
        topic.queues[0].reserve(&Reserved { again: vec![3], ..chain(5, 1) });
        topic.enter(Term(2), 2);
        assert!(topic.is_idle());
        topic.queues[0].reserve(&chain(9, 1));
        topic.release(Term(1), 0, &chain(5, 1), false);
        assert_eq!(topic.queues[0].start(0), Some(9), "a late end of the old term changes nothing");
    }

    #[test]
    fn only_a_chain_that_moved_and_handed_out_gives_nothing_back() {
        assert!(!chain(5, 1).gives_back(true));
        assert!(chain(5, 1).gives_back(false), "refused");
        assert!(chain(5, 0).gives_back(true), "an ordered queue is free again");
        assert!(Reserved { again: vec![1], ..chain(5, 1) }.gives_back(true), "retries may have been refused");
    }

    #[test]
    fn retry_is_held_until_released() {
        let mut queue = QueueReservation::default();
        let reserved = Reserved { again: vec![4, 7], ..Reserved::default() };
        queue.reserve(&reserved);
        assert!(queue.holds(4) && queue.holds(7) && !queue.holds(5) && !queue.is_idle());
        queue.release(&reserved, false);
        assert!(queue.is_idle());
    }
}
