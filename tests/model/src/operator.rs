//! Subscriptions, resets, redrives and deletions.

use crate::topic::{Bounds, Reader};
use crate::{
    Cause, Checked, Exception, Fate, Millis, Model, Outcome, Place, Promise, QueueId, Reason, Slot,
    dead_letter_owner, dead_letter_topic, require, retry_topic, violation,
};

impl Model {
    /// Records a request that subscribes a group, if the topic exists.
    pub fn subscribed(&mut self, name: &str, topic: &str) {
        let Some(topic) = self.topics.get_mut(topic).filter(|topic| !topic.is_subscribed(name)) else {
            return;
        };
        let balance = topic.balances.entry(name.to_owned()).or_default();
        (balance.is_subscribed, balance.round) = (true, Some(self.round));
        topic.first_subscribed.get_or_insert(self.round);
        for queue in topic.queues.values_mut() {
            let reader = queue.readers.entry(name.to_owned()).or_insert_with(|| {
                let fate = |at| if at < queue.booked { Fate::Settled(Outcome::Passed) } else { Fate::Owed };
                let slots = (0..queue.entries.len()).map(|at| Slot { fate: fate(at), ..Slot::default() });
                Reader { slots: slots.collect(), ..Reader::default() }
            });
            if !self.groups[name].starts_at_oldest && queue.min > 0 {
                reader.start = queue.entries.len();
            }
            if !self.groups[name].starts_at_oldest && !reader.has_offset && queue.min > 0 {
                reader
                    .slots
                    .iter_mut()
                    .filter(|slot| slot.fate == Fate::Owed)
                    .for_each(|slot| slot.fate = Fate::Optional);
            }
        }
    }

    /// Records that a group continues with another kind of consumer, which may or may not continue the attempts.
    pub fn restyled(&mut self, name: &str, starts_at_oldest: bool) {
        let Some(group) = self.groups.get_mut(name) else { return };
        group.starts_at_oldest &= starts_at_oldest;
        for topic in self.topics.values_mut() {
            topic.balances.get_mut(name).into_iter().for_each(|balance| balance.lost += group.max_attempts);
            for slot in topic
                .queues
                .values_mut()
                .filter_map(|queue| queue.readers.get_mut(name))
                .flat_map(|reader| &mut reader.slots)
            {
                slot.attempts = 0;
            }
        }
    }

    pub fn unsubscribed(&mut self, group: &str, topic: &str) {
        if let Some(balance) = self.topics.get_mut(topic).and_then(|topic| topic.balances.get_mut(group)) {
            (balance.is_subscribed, balance.round) = (false, Some(self.round));
        }
    }

    pub(crate) fn skipped(&mut self, group: &str, id: &QueueId, reason: Reason) -> &mut Bounds {
        let balance = self.topics.get_mut(&id.topic).and_then(|topic| topic.balances.get_mut(group));
        balance.expect("the group reads the topic").skipped.entry((id.broker_group, reason)).or_default()
    }

    /// Checks that a reset to `time` has chosen the first entry that was stored at or after it. `known` entries existed before.
    pub fn check_offset_at(&self, (id, offset): &Place, time: Millis, known: usize) -> Checked {
        let queue = self.queue(id).ok_or_else(|| violation!(Balance, "the unknown {id:?} was reset"))?;
        let first = (queue.min..queue.entries.len()).find(|at| queue.entries[*at].store_time >= time);
        let is_right = match first {
            _ if *offset < queue.min => *offset >= queue.booked,
            Some(first) if first < known => *offset == first,
            first => (known..=first.unwrap_or(queue.entries.len())).contains(offset),
        };
        require!(
            Time,
            is_right,
            "a reset to {time} chose {offset} in {id:?} instead of {first:?} or the end"
        );
        Ok(())
    }

    /// Records the reset of one queue.
    pub fn reset(&mut self, name: &str, (id, offset): &Place) {
        let was_subscribed = self.topics[&id.topic]
            .balances
            .get(name)
            .is_some_and(|balance| balance.round != Some(self.round));
        let queue = &self.topics[&id.topic].queues[id];
        for at in queue.booked..queue.entries.len() {
            let (queue, place) = (&self.topics[&id.topic].queues[id], (id.clone(), at));
            let slot = &queue.readers[name].slots[at];
            if at >= *offset {
                let is_purged = at < queue.min;
                *self.change(name, &place) =
                    Slot { round: is_purged.then_some(self.round), ..Slot::default() };
            } else if !slot.is_settled() {
                let is_owed =
                    slot.is_due() && queue.entries[at].is_for(&id.topic, (name, &self.groups[name]));
                let is_certain = is_owed && was_subscribed && at >= queue.min;
                self.skipped(name, id, Reason::Reset).add(is_certain);
                let outcome = if is_certain { Outcome::Skipped(Reason::Reset) } else { Outcome::Passed };
                self.change(name, &place).fate = Fate::Settled(outcome);
            }
        }
        let queue = self.topics.get_mut(&id.topic).and_then(|topic| topic.queues.get_mut(id));
        let reader = queue.and_then(|queue| queue.readers.get_mut(name)).expect("the reset has subscribed");
        reader.has_offset = true;
    }

    /// Records whether the last reset of a topic covered only some queues.
    pub fn set_split(&mut self, group: &str, topic: &str, is_split: bool) {
        self.topics
            .get_mut(topic)
            .and_then(|topic| topic.balances.get_mut(group))
            .into_iter()
            .for_each(|balance| balance.is_split = is_split);
    }

    /// Records a change that moves message groups without a handover.
    pub fn reordered(&mut self, topic: &str) {
        self.topics.entry(topic.to_owned()).or_default().layout += 1;
        self.exceptions.insert(Exception::Reordered);
    }

    /// Records that a dead letter was redriven to `topic` at or after `time`.
    pub fn redriven(&mut self, (id, offset): &Place, topic: &str, time: Millis) -> Checked {
        let queue = self.topics.get_mut(&id.topic).and_then(|topic| topic.queues.get_mut(id));
        let letter = queue.and_then(|queue| queue.entries.get_mut(*offset));
        let letter = letter
            .ok_or_else(|| violation!(Balance, "the unknown dead letter {offset} in {id:?} was redriven"))?;
        letter.is_released = true;
        if let (false, Some(number)) = (std::mem::replace(&mut letter.is_redriven, true), letter.number) {
            let cause = Cause::Redrive(dead_letter_owner(&id.topic).unwrap_or_default().to_owned());
            self.promise(number, Promise { due: Some(self.now), ..Promise::optional(topic, cause, time) });
        }
        Ok(())
    }

    /// Deletes a topic with its delayed and half messages. Retries of its messages may still arrive.
    pub fn topic_deleted(&mut self, name: &str) {
        self.reused.insert(name.to_owned());
        let Some(topic) = self.topics.remove(name) else { return };
        self.promises.values_mut().for_each(|promises| promises.retain(|promise| promise.topic != name));
        for number in topic.queues.values().flat_map(|queue| &queue.entries).filter_map(|entry| entry.number)
        {
            self.messages.entry(number).and_modify(|sent| sent.places.retain(|(id, _)| id.topic != name));
        }
    }

    /// Deletes a consumer group with its offsets. Its retry and dead-letter topics stay.
    pub fn group_deleted(&mut self, name: &str) {
        let Some(group) = self.groups.remove(name) else { return };
        for topic in self.topics.values_mut().filter(|topic| topic.was_subscribed(name)) {
            for id in Vec::from_iter(topic.queues.keys().cloned()) {
                let offsets = 0..topic.queues[&id].entries.len();
                let unread = Vec::from_iter(offsets.map(|at| topic.is_unread((name, &group), (&id, at))));
                let queue = topic.queues.get_mut(&id).expect("it was listed");
                let covers = queue.is_covered_by(name);
                let slots = queue.readers.remove(name).into_iter().flat_map(|reader| reader.slots);
                for ((entry, slot), is_unread) in queue.entries.iter_mut().zip(slots).zip(unread) {
                    entry.is_released |= covers && slot.is_settled();
                    entry.may_be_released |= !is_unread;
                }
            }
            topic.balances.remove(name);
        }
        let own = [retry_topic(name), dead_letter_topic(name)];
        self.promises
            .values_mut()
            .flatten()
            .filter(|promise| own.contains(&promise.topic))
            .for_each(|promise| promise.due = None);
    }

    /// Fails if a broker group has a message that somebody needs.
    pub fn check_drained(&self, broker_group: &str) -> Checked {
        for topic in self.topics.values() {
            for (id, queue) in topic.queues.iter().filter(|(id, _)| id.broker_group == broker_group) {
                let needed = (queue.min..queue.entries.len()).find(|at| self.is_needed(id, *at));
                require!(
                    Balance,
                    needed.is_none(),
                    "{broker_group} counts as drained, but {needed:?} in {id:?} is needed"
                );
            }
        }
        Ok(())
    }

    /// Returns whether nothing at all can hold up the drain of a broker group.
    pub fn is_finished(&self, broker_group: &str) -> bool {
        let is_finished = |(id, queue): (&QueueId, &crate::Queue)| {
            let is_read = self.topics[&id.topic].subscribers().next().is_some();
            (queue.min..queue.entries.len()).all(|at| is_read && !self.may_be_needed(id, at))
        };
        let mut queues = self
            .topics
            .values()
            .flat_map(|topic| &topic.queues)
            .filter(|(id, _)| id.broker_group == broker_group);
        self.promises.values().flatten().next().is_none() && queues.all(is_finished)
    }

    /// Deletes the queues of a broker group. Its promises remain, because a retirement must wait for them.
    pub fn retired(&mut self, broker_group: &str) {
        for topic in self.topics.values_mut() {
            topic.queues.retain(|id, _| id.broker_group != broker_group);
            topic.retention.remove(broker_group);
        }
        self.topics.retain(|_, topic| !topic.queues.is_empty());
        self.messages
            .values_mut()
            .for_each(|sent| sent.places.retain(|(id, _)| id.broker_group != broker_group));
    }

    /// Returns to the state of a backup.
    pub fn restored(&mut self, backup: &Self) {
        let (now, round, exceptions) = (self.now, self.round, std::mem::take(&mut self.exceptions));
        let reused = self.reused.iter().chain(self.topics.keys()).cloned().collect();
        *self = Self { now, round, exceptions, reused, ..backup.clone() };
        for slot in self
            .topics
            .values_mut()
            .flat_map(|topic| topic.queues.values_mut())
            .flat_map(crate::Queue::open_slots)
        {
            // A backup knows of commits, not of pulls.
            if matches!(slot.fate, Fate::Pulled | Fate::Sought) {
                slot.fate = Fate::Owed;
            }
        }
        self.disturbed();
    }
}
