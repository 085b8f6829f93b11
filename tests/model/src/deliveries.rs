//! Receives and pops: leases, attempts, acks, order and dead letters.

use crate::java::REPORTED_ATTEMPTS_MAX;
use crate::{
    CLOCK_TOLERANCE, Cause, Checked, Exception, Fate, Lease, Millis, Model, Outcome, Place, Slot, require,
    retry_topic, violation,
};

/// A received message.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Unique among all deliveries.
    pub id: u64,
    pub place: Place,
    pub number: u64,
    pub attempt: u32,
}

impl Model {
    /// Records a delivery that was requested at `time`.
    pub fn received(&mut self, name: &str, delivery: &Delivery, time: Millis, invisible: Millis) -> Checked {
        let Delivery { id, ref place, number, attempt } = *delivery;
        let slot = self
            .slot(name, place)
            .ok_or_else(|| violation!(Balance, "{name} got the unknown {delivery:?}"))?;
        let (topic, group) = (&self.topics[&place.0.topic], &self.groups[name]);
        let (entry, lost) = (&topic.queues[&place.0].entries[place.1], topic.balances[name].lost);
        let is_right =
            entry.number.is_none_or(|own| own == number) && entry.is_for(&place.0.topic, (name, group));
        require!(Balance, is_right, "{name} got {delivery:?} for {entry:?}");
        match slot.fate {
            Fate::InFlight(lease) => {
                let is_over = lease.earliest <= self.now + CLOCK_TOLERANCE;
                require!(Time, is_over, "{name} got {delivery:?} at {} during {lease:?}", self.now);
            }
            fate => require!(Balance, !slot.is_settled(), "{name} got {delivery:?} after it was {fate:?}"),
        }
        let next = slot.attempts + 1;
        // A dead letter continues the count that it had.
        let attempt = if entry.cause == Cause::DeadLetter { next } else { attempt };
        let is_counted = (next.min(REPORTED_ATTEMPTS_MAX)..=next + lost).contains(&attempt);
        let attempts = next.max(attempt);
        require!(
            Balance,
            is_counted && attempts <= group.max_attempts,
            "{name} got {delivery:?} after {slot:?}"
        );
        self.check_order(name, place)?;
        self.exceptions.extend((attempt > next).then_some(Exception::UnseenAttempt));
        let is_last = attempts == self.groups[name].max_attempts;
        let lease = Lease {
            id,
            earliest: time + invisible,
            latest: self.now + invisible,
            duration: invisible,
            is_last,
        };
        let slot = self.change(name, place);
        (slot.fate, slot.attempts) = (Fate::InFlight(lease), attempts);
        Ok(())
    }

    /// Fails if an ordered group has yet to process an earlier message of this entry's message group.
    pub(crate) fn check_order(&self, name: &str, (id, offset): &Place) -> Checked {
        let (topic, group) = (&self.topics[&id.topic], &self.groups[name]);
        let entry = &topic.queues[id].entries[*offset];
        if !group.is_ordered || entry.key.is_none() {
            return Ok(());
        }
        let is_split = topic.balances[name].is_split;
        for (other, queue) in
            topic.queues.iter().filter(|(other, _)| !is_split || other.broker_group == id.broker_group)
        {
            for (at, earlier, slot) in queue.open(name) {
                let blocks = earlier.key == entry.key && earlier.number < entry.number && slot.is_due();
                require!(
                    Order,
                    !(blocks && earlier.is_for(&id.topic, (name, group))),
                    "{name} got message {:?} at {offset} in {id:?} before {:?} at {at} in {other:?}, which is {:?}",
                    entry.number,
                    earlier.number,
                    slot.fate
                );
            }
        }
        Ok(())
    }

    /// Records a receive that may have taken messages without returning them.
    pub fn receive_lost(&mut self, group: &str, topic: &str, invisible: Millis) {
        if let Some(balance) = self.topics.get_mut(topic).and_then(|topic| topic.balances.get_mut(group)) {
            balance.lost += 1;
            balance.hidden.duration = balance.hidden.duration.max(invisible);
            balance.hidden.pause(self.now);
        }
    }

    /// Returns the lease of a delivery, unless a later event has ended it.
    pub fn lease(&self, group: &str, delivery: &Delivery) -> Option<Lease> {
        match self.slot(group, &delivery.place)?.fate {
            Fate::InFlight(lease) if lease.id == delivery.id => Some(lease),
            _ => None,
        }
    }

    /// Checks the response to a request with a receipt handle.
    fn check_handle(&self, group: &str, delivery: &Delivery, is_accepted: bool) -> Checked<Option<Lease>> {
        let (lease, (id, offset)) = (self.lease(group, delivery), &delivery.place);
        let is_purged = self.queue(id).is_none_or(|queue| *offset < queue.min);
        if is_accepted && lease.is_none() && !is_purged {
            let slot = self.slot(group, &delivery.place);
            require!(
                Balance,
                slot.is_none_or(|slot| slot.is_settled() || slot.fate == Fate::Optional),
                "{group} settled {slot:?} with the old {delivery:?}"
            );
        }
        let is_valid = lease.is_some_and(|lease| self.now + CLOCK_TOLERANCE < lease.earliest) && !is_purged;
        require!(
            Balance,
            is_accepted || !is_valid,
            "the handle of {delivery:?} was rejected during {lease:?}"
        );
        Ok(lease.filter(|_| is_accepted))
    }

    pub fn acknowledged(&mut self, group: &str, delivery: &Delivery, is_accepted: bool) -> Checked {
        if self.check_handle(group, delivery, is_accepted)?.is_some() {
            self.change(group, &delivery.place).fate = Fate::Settled(Outcome::Acknowledged);
        }
        Ok(())
    }

    /// Records that the consumer is about to ask for a dead letter.
    pub fn forwarding(&mut self, group: &str, delivery: &Delivery) {
        if self.lease(group, delivery).is_some() {
            self.change(group, &delivery.place).is_forwarded = true;
        }
    }

    pub fn forwarded(&mut self, group: &str, delivery: &Delivery, is_accepted: bool) -> Checked {
        if let Some(lease) = self.check_handle(group, delivery, is_accepted)? {
            let lease = Lease { earliest: 0, latest: self.now, duration: 0, is_last: true, ..lease };
            self.change(group, &delivery.place).fate = Fate::InFlight(lease);
        }
        Ok(())
    }

    /// Records a change of the invisible duration that was requested at `time`. `None` is an unknown outcome.
    pub fn postponed(
        &mut self,
        group: &str,
        delivery: &Delivery,
        (time, by): (Millis, Millis),
        is_accepted: Option<bool>,
    ) -> Checked {
        let (earliest, latest) = (time + by, self.now + by);
        let lease = match is_accepted {
            Some(is_accepted) => self.check_handle(group, delivery, is_accepted)?.map(|lease| Lease {
                earliest,
                latest,
                duration: by,
                ..lease
            }),
            None => self.lease(group, delivery).map(|lease| Lease {
                earliest: lease.earliest.min(earliest),
                latest: lease.latest.max(latest),
                duration: lease.duration.max(by),
                ..lease
            }),
        };
        lease.into_iter().for_each(|lease| self.change(group, &delivery.place).fate = Fate::InFlight(lease));
        Ok(())
    }

    /// Returns the time from which a slot can become a dead letter, if it can.
    pub(crate) fn exhausted_at(&self, group: &str, place: &Place) -> Option<Millis> {
        let slot = self.slot(group, place)?;
        let attempts = slot.attempts + self.topics[&place.0.topic].balances[group].lost;
        let is_exhausted = attempts >= self.groups.get(group)?.max_attempts;
        match slot.fate {
            Fate::InFlight(_) if slot.is_forwarded => Some(0),
            Fate::InFlight(lease) if is_exhausted => Some(lease.earliest),
            Fate::Settled(_) | Fate::InFlight(_) => None,
            _ => is_exhausted.then_some(0),
        }
    }

    /// Settles the delivery that a dead letter stands for, and returns the time from which it could.
    pub(crate) fn dead_lettered(&mut self, group: &str, broker_group: &str, number: u64) -> Checked<Millis> {
        let places = self.messages[&number].places.iter().filter(|(id, _)| id.broker_group == broker_group);
        let rank = |place: &Place| {
            let time = self.exhausted_at(group, place)?;
            let doubt = match self.slot(group, place)? {
                Slot { fate: Fate::InFlight(lease), is_forwarded, .. } => {
                    u8::from(!(lease.is_last || *is_forwarded))
                }
                _ => 2,
            };
            Some((time > self.now + CLOCK_TOLERANCE, doubt, time, place.clone()))
        };
        let mut candidates = Vec::from_iter(places.clone().filter_map(rank));
        candidates.sort();
        let Some((is_early, doubt, time, place)) = candidates.first().cloned() else {
            let slots = Vec::from_iter(places.map(|place| (place, self.slot(group, place))));
            return Err(violation!(
                Balance,
                "nothing explains {group}'s dead letter of message {number}: {slots:?}"
            ));
        };
        candidates.retain(|(is_also_early, ..)| *is_also_early == is_early);
        if doubt == 0 || candidates.len() == 1 {
            self.change(group, &place).fate = Fate::Settled(Outcome::DeadLettered);
        } else {
            // After lost responses, it can stand for any of the message's entries.
            candidates.iter().for_each(|(.., place)| self.change(group, place).fate = Fate::Optional);
        }
        Ok(time)
    }

    /// Records dead letters that nobody has read. They can stand for any delivery that could become one.
    pub(crate) fn missed_dead_letters(&mut self, group: &str, broker_group: &str) {
        let queues = self
            .topics
            .values()
            .flat_map(|topic| &topic.queues)
            .filter(|(id, _)| id.broker_group == broker_group);
        let places =
            queues.flat_map(|(id, queue)| (queue.booked..queue.entries.len()).map(|at| (id.clone(), at)));
        let is_over = |place: &Place| {
            self.exhausted_at(group, place).is_some_and(|time| time <= self.now + CLOCK_TOLERANCE)
        };
        for place in Vec::from_iter(places.filter(is_over)) {
            self.change(group, &place).fate = Fate::Optional;
        }
    }

    pub(crate) fn check_dead_letters(&self, time: Millis) -> Checked {
        for (id, queue) in self.topics.values().flat_map(|topic| &topic.queues) {
            for (group, (at, entry, slot)) in
                queue.readers.keys().flat_map(|group| std::iter::repeat(group).zip(queue.open(group)))
            {
                let is_late =
                    matches!(slot.fate, Fate::InFlight(lease) if lease.is_last && lease.latest <= time);
                require!(
                    Progress,
                    !is_late,
                    "{group} has no dead letter of {:?} at {at} in {id:?}: {slot:?}",
                    entry.number
                );
            }
        }
        Ok(())
    }

    /// Fails while a group has a message left to process.
    pub fn check_caught_up(&self, name: &str) -> Checked {
        for topic in self.topics.values().filter(|topic| topic.is_subscribed(name)) {
            for (id, queue) in &topic.queues {
                for (at, entry, slot) in queue.open(name) {
                    let is_left = slot.is_due() && entry.is_for(&id.topic, (name, &self.groups[name]));
                    require!(Progress, !is_left, "{name} never gets {entry:?} at {at} in {id:?}: {slot:?}");
                }
            }
        }
        require!(
            Progress,
            self.last_due(Some(&retry_topic(name))).is_none(),
            "a retry of {name} never arrives"
        );
        Ok(())
    }

    /// Returns the time at which all leases and retries of a group are over.
    pub fn last_wait(&self, group: &str) -> Millis {
        let slots =
            self.topics.values().flat_map(|topic| topic.queues.values()).flat_map(|queue| queue.open(group));
        let leases = slots
            .filter_map(|(.., slot)| if let Fate::InFlight(lease) = slot.fate { Some(lease) } else { None });
        let hidden = self
            .topics
            .values()
            .filter_map(|topic| topic.balances.get(group))
            .filter(|balance| balance.lost > 0);
        let ends = leases.chain(hidden.map(|balance| balance.hidden)).map(|lease| lease.latest);
        ends.chain(self.last_due(Some(&retry_topic(group)))).max().unwrap_or(0)
    }
}
