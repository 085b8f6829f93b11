//! Which entries retention may delete.

use crate::{
    CLOCK_TOLERANCE, Checked, Exception, Fate, Millis, Model, Outcome, QueueId, Reason, dead_letter_owner,
    require,
};

/// A broker's settings for the age of messages.
#[derive(Clone, Copy, Debug)]
pub struct Ages {
    pub reserved: Millis,
    /// 0 if dead letters have no setting of their own.
    pub dead_letters: Millis,
}

impl Ages {
    /// Returns the retention that replaces `reserved` for a topic whose own setting is `own`.
    pub fn replacement(self, topic: &str, own: Millis) -> Option<Millis> {
        let dead_letters = dead_letter_owner(topic).map(|_| self.dead_letters);
        [own].into_iter().chain(dead_letters).find(|age| *age > 0)
    }
}

/// The retention rules that may have applied since the last purges were booked.
#[derive(Clone, Debug, Default)]
pub struct Permits {
    pub ages: Vec<Ages>,
    /// The earlier settings of topics, each for one broker group.
    pub former: Vec<(String, &'static str, Millis)>,
    /// For each broker group that may have exceeded a size limit, the log offset below which it may delete.
    pub oversize: Vec<(&'static str, u64)>,
    pub is_disk_full: bool,
    pub deletes_when_full: bool,
}

impl Permits {
    /// Returns the shortest retention that a queue may have had, if its topic's own is now `own`.
    fn reserved(&self, id: &QueueId, own: Millis) -> Millis {
        let former =
            self.former.iter().filter(|(topic, name, _)| (topic, *name) == (&id.topic, id.broker_group));
        let with_ages =
            |own| self.ages.iter().map(move |ages| ages.replacement(&id.topic, own).unwrap_or(ages.reserved));
        former.map(|(.., own)| *own).chain([own]).flat_map(with_ages).min().unwrap_or(0)
    }
}

impl Model {
    /// Returns the own retention of a queue's topic, or 0.
    pub(crate) fn own_retention(&self, id: &QueueId) -> Millis {
        self.topics[&id.topic].retention.get(id.broker_group).copied().unwrap_or(0)
    }

    /// Checks the own retention that a copy of a topic reports. A new copy gets that of another, except that the broker may
    /// create a retry or dead-letter topic without one.
    pub fn retention_listed(&mut self, name: &str, broker_group: &'static str, own: Millis) -> Checked {
        let known = &mut self.topics.entry(name.to_owned()).or_default().retention;
        let is_right = match known.get(broker_group) {
            Some(set) => *set == own,
            None if own == 0 && (known.is_empty() || name.starts_with('%')) => true,
            None => known.values().any(|other| *other == own),
        };
        require!(Balance, is_right, "{name} has a retention of {own} in {broker_group}, but had {known:?}");
        known.insert(broker_group, own);
        Ok(())
    }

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
        let reserved = permits.reserved(id, self.own_retention(id));
        let is_old = entry.store_time + reserved <= self.now + CLOCK_TOLERANCE;
        let is_beyond = permits
            .oversize
            .iter()
            .any(|(name, below)| *name == id.broker_group && entry.log_offset < *below);
        let is_cleaned = permits.is_disk_full && (permits.deletes_when_full || !is_needed);
        require!(
            Balance,
            is_old || is_beyond || is_cleaned,
            "{entry:?} at {at} in {id:?} (needed: {is_needed}, reserved: {reserved}) was purged at {} under {permits:?}",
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
}
