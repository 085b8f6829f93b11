//! Which entries retention may delete, and which it must.

use crate::{
    CLOCK_TOLERANCE, Cause, Checked, Exception, Fate, Millis, Model, Outcome, QueueId, Reason,
    dead_letter_owner, require,
};

/// The bytes that a record has beside its body.
const RECORD_OVERHEAD: u64 = 600;

/// The retention rules that may have applied since the last purges were booked.
#[derive(Clone, Debug, Default)]
pub struct Permits {
    pub reserved: Millis,
    /// For each broker group with a size limit, the log offset below which it may delete.
    pub oversize: Vec<(&'static str, u64)>,
    pub is_disk_full: bool,
    pub deletes_when_full: bool,
}

/// The log of a broker group.
#[derive(Clone, Copy, Debug)]
pub struct Log {
    pub broker_group: &'static str,
    pub start: u64,
    pub end: u64,
    pub segment_size: u64,
}

impl Model {
    /// Returns whether an entry is certain to be needed, as `docs/operations/disks.md` defines it.
    pub(crate) fn is_needed(&self, id: &QueueId, at: usize) -> bool {
        let (topic, round) = (&self.topics[&id.topic], Some(self.round));
        let (queue, entry) = (&topic.queues[id], &topic.queues[id].entries[at]);
        let is_needed_by = |name: &String| {
            let slot = &queue.readers[name].slots[at];
            let is_open = slot.is_due() || slot.fate == Fate::Pulled;
            is_open
                && slot.round != round
                && topic.balances[name].round != round
                && entry.is_for(&id.topic, (name, &self.groups[name]))
        };
        let is_unread_by = |name: &String| {
            topic.is_unread((name, &self.groups[name]), (id, at))
                && queue.readers[name].slots[at].round != round
        };
        let awaits_operator = topic.first_subscribed.is_none()
            || (dead_letter_owner(&id.topic).is_some() && topic.balances.keys().all(is_unread_by));
        topic.subscribers().any(is_needed_by)
            || (awaits_operator && !entry.is_released && !entry.may_be_released)
    }

    pub(crate) fn may_be_needed(&self, id: &QueueId, at: usize) -> bool {
        let topic = &self.topics[&id.topic];
        let queue = &topic.queues[id];
        let is_settled = |name: &String| queue.readers[name].slots[at].is_settled();
        let waits = dead_letter_owner(&id.topic).is_some() || topic.first_subscribed.is_none();
        let is_read = topic.balances.keys().any(|name| is_settled(name) && queue.is_covered_by(name));
        !topic.subscribers().all(is_settled) || (waits && !is_read && !queue.entries[at].is_released)
    }

    /// Books the entries that have been purged, and returns their number.
    pub fn book_purges(&mut self, permits: &Permits) -> Checked<usize> {
        let queues = self
            .topics
            .values()
            .flat_map(|topic| &topic.queues)
            .filter(|(_, queue)| queue.booked < queue.min);
        let purged = Vec::from_iter(queues.map(|(id, queue)| (id.clone(), queue.booked..queue.min)));
        for (id, offsets) in &purged {
            for at in offsets.clone() {
                self.check_purge(id, at, permits)?;
                self.book_purge(id, at);
            }
            let queue = self.topics.get_mut(&id.topic).and_then(|topic| topic.queues.get_mut(id));
            queue.expect("it was just found").booked = offsets.end;
        }
        Ok(purged.iter().map(|(_, offsets)| offsets.len()).sum())
    }

    fn check_purge(&mut self, id: &QueueId, at: usize, permits: &Permits) -> Checked {
        let (entry, is_needed) = (&self.topics[&id.topic].queues[id].entries[at], self.is_needed(id, at));
        let is_old = entry.store_time + permits.reserved <= self.now + CLOCK_TOLERANCE;
        let is_beyond = permits
            .oversize
            .iter()
            .any(|(name, below)| *name == id.broker_group && entry.log_offset < *below);
        let is_cleaned = permits.is_disk_full && (permits.deletes_when_full || !is_needed);
        require!(
            Balance,
            is_old || is_beyond || is_cleaned,
            "{entry:?} at {at} in {id:?} (needed: {is_needed}) was purged at {} under {permits:?}",
            self.now
        );
        self.exceptions.extend(is_needed.then_some(Exception::DeletedUnread));
        Ok(())
    }

    fn book_purge(&mut self, id: &QueueId, at: usize) {
        let (topic, round) = (&self.topics[&id.topic], Some(self.round));
        let (queue, entry) = (&topic.queues[id], &topic.queues[id].entries[at]);
        let counts = Vec::from_iter(topic.balances.iter().map(|(name, balance)| {
            let slot = &queue.readers[name].slots[at];
            let is_open = !slot.is_settled() || slot.round == round;
            let is_owed = slot.is_due() && entry.is_for(&id.topic, (name, &self.groups[name]));
            let may_count = is_open && (balance.is_subscribed || balance.round == round);
            (name.clone(), may_count.then_some(is_owed && balance.round != round && slot.round != round))
        }));
        for (name, count) in counts {
            count
                .into_iter()
                .for_each(|is_certain| self.skipped(&name, id, Reason::Retention).add(is_certain));
            let slot = self.change(&name, &(id.clone(), at));
            if !slot.is_settled() {
                slot.fate = Fate::Settled(Outcome::Skipped(Reason::Retention));
            }
        }
    }

    /// Returns the most bytes that can be pinned in a log whose entries below `offset` are gone.
    fn pinned(&self, broker_group: &str, offset: u64) -> u64 {
        let is_here = |name: Option<&str>| name.is_none_or(|name| name == broker_group);
        let pending = self.promises.iter().filter(|(_, promises)| {
            promises.iter().any(|promise| promise.cause != Cause::Send && is_here(promise.broker_group))
        });
        let queues = self
            .topics
            .values()
            .flat_map(|topic| &topic.queues)
            .filter(|(id, _)| id.broker_group == broker_group);
        let entries = queues.flat_map(|(_, queue)| &queue.entries[queue.min..]);
        let pointers = entries.filter(|entry| entry.cause != Cause::Send && entry.log_offset >= offset);
        let numbers = pending.map(|(number, _)| *number).chain(pointers.filter_map(|entry| entry.number));
        numbers.map(|number| self.messages[&number].message.bytes + RECORD_OVERHEAD).sum()
    }

    /// Fails while a log on a nearly full disk keeps much more than the part from the oldest needed entry on. Returns the topic of that entry if it keeps
    /// sealed segments.
    pub fn check_cleaned(&mut self, log: Log, deletes: bool) -> Checked<Option<String>> {
        let queues = self
            .topics
            .values()
            .flat_map(|topic| &topic.queues)
            .filter(|(id, _)| id.broker_group == log.broker_group);
        let oldest = queues.filter(|_| !deletes).filter_map(|(id, queue)| {
            let at = (queue.min..queue.entries.len()).find(|at| self.may_be_needed(id, *at))?;
            Some((queue.entries[at].log_offset, id.clone(), at))
        });
        let oldest = oldest.min();
        let needed = oldest.as_ref().map_or(log.end, |oldest| oldest.0);
        // A needed entry keeps its segment, with the pointers in it.
        let pinned = self.pinned(
            log.broker_group,
            if oldest.is_some() { needed.saturating_sub(log.segment_size) } else { needed },
        );
        require!(
            Space,
            needed.saturating_sub(log.start) <= 2 * (pinned + log.segment_size),
            "a full disk keeps {log:?}, although the oldest needed entry is {oldest:?} and at most {pinned} bytes are pinned"
        );
        self.exceptions.extend(oldest.is_some().then_some(Exception::SpaceBehindUnread));
        Ok(oldest
            .filter(|(offset, id, at)| self.is_needed(id, *at) && offset + 2 * log.segment_size < log.end)
            .map(|(_, id, _)| id.topic))
    }

    /// Fails while a log keeps much of what is below `offset`, which the age or size rule covers.
    pub fn check_expired(&self, log: Log, offset: u64) -> Checked {
        // A pointer stays for as long as anything else in its segment.
        let pinned = self.pinned(log.broker_group, offset.saturating_sub(log.segment_size));
        let held = if pinned > 0 { ((log.end - log.start) / 4).max(2 * pinned) } else { 0 };
        require!(
            Space,
            offset.saturating_sub(log.start) <= held + 2 * log.segment_size,
            "{log:?} has expired below {offset}, and at most {pinned} bytes are pinned"
        );
        Ok(())
    }
}
