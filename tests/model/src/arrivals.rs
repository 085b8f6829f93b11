//! Promises, and the queue entries that keep them.

use crate::topic::Reader;
use crate::{
    CLOCK_TOLERANCE, Checked, Entry, Exception, Fate, Message, Millis, Model, Queue, QueueId, Slot,
    dead_letter_owner, require, retry_topic, violation,
};

/// Why a message enters a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Send,
    Delay,
    Transaction,
    /// With the number of retries so far.
    Retry(u32),
    DeadLetter,
    /// For this consumer group only.
    Redrive(String),
}

#[derive(Clone, Debug)]
pub struct Promise {
    pub topic: String,
    pub cause: Cause,
    /// `Millis::MAX` for a half message.
    pub earliest: Millis,
    /// When it must arrive, or `None` if it need not.
    pub due: Option<Millis>,
    /// How many more copies may arrive.
    pub repeats: u32,
    /// What the receipt says.
    pub broker_group: Option<&'static str>,
    pub offset: Option<u64>,
}

impl Promise {
    /// Creates a promise that need not be kept.
    pub fn optional(topic: &str, cause: Cause, earliest: Millis) -> Self {
        Self {
            topic: topic.to_owned(),
            cause,
            earliest,
            due: None,
            repeats: 0,
            broker_group: None,
            offset: None,
        }
    }

    fn allows(&self, topic: &str) -> bool {
        self.topic == topic || matches!(&self.cause, Cause::Redrive(group) if retry_topic(group) == topic)
    }
}

/// A queue entry as it was read.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    pub offset: usize,
    pub number: u64,
    pub store_time: Millis,
    pub log_offset: u64,
    pub offset_id: u64,
    pub is_pointer: bool,
}

impl Model {
    pub fn sent(&mut self, number: u64, message: Message, promise: Promise) {
        self.messages.insert(number, crate::Sent { message, places: Vec::new(), copies: 0 });
        self.promise(number, promise);
    }

    pub(crate) fn promise(&mut self, number: u64, promise: Promise) {
        self.promises.entry(number).or_default().push(promise);
    }

    /// Records that a delayed message was recalled, or that a transaction has ended without its message.
    pub fn withdrawn(&mut self, number: u64) -> Checked {
        let places = self.messages.get(&number).map_or(&[][..], |sent| &sent.places);
        require!(Balance, places.is_empty(), "message {number} was withdrawn, but is at {places:?}");
        if self.promises.remove(&number).iter().flatten().any(|promise| promise.cause == Cause::Transaction) {
            self.abandoned += self.record_bytes(number).1;
        }
        Ok(())
    }

    /// Records a recall with an unknown outcome.
    pub fn doubted(&mut self, number: u64) {
        self.promises.get_mut(&number).into_iter().flatten().for_each(|promise| promise.due = None);
    }

    /// Records a commit that was requested at `time`. Unless it is certain, the transaction may have expired.
    pub fn transaction_committed(&mut self, number: u64, time: Millis, is_certain: bool) {
        for promise in self.promises.get_mut(&number).into_iter().flatten() {
            (promise.earliest, promise.due) = (time, is_certain.then_some(self.now));
        }
        self.exceptions.extend((!is_certain).then_some(Exception::ExpiredTransaction));
    }

    /// Records a queue's first retained offset, and returns the offset from which its entries are unknown.
    pub fn listed(&mut self, id: &QueueId, min: usize, end: usize) -> Checked<usize> {
        let topic = self.topics.entry(id.topic.clone()).or_default();
        let readers = || topic.balances.keys().map(|group| (group.clone(), Reader::default())).collect();
        let queue = topic
            .queues
            .entry(id.clone())
            .or_insert_with(|| Queue { readers: readers(), ..Queue::default() });
        let known = queue.min..queue.entries.len();
        require!(
            Balance,
            min >= known.start && end >= known.end,
            "{id:?} had {known:?}, and has {min}..{end}"
        );
        queue.min = min;
        if min > known.end {
            self.missed(id, min - known.end);
        }
        Ok(known.end.max(min))
    }

    /// Records entries that were purged before anybody read them. They can be any of those that were due.
    fn missed(&mut self, id: &QueueId, count: usize) {
        let now = self.now;
        for promise in self.promises.values_mut().flatten() {
            if promise.allows(&id.topic) && promise.earliest <= now + CLOCK_TOLERANCE {
                promise.due = None;
            }
        }
        if let Some(group) = dead_letter_owner(&id.topic) {
            self.missed_dead_letters(group, id.broker_group);
        }
        let entry = Entry {
            number: None,
            cause: Cause::Send,
            store_time: 0,
            log_offset: 0,
            offset_id: 0,
            is_pointer: false,
            matches: true,
            key: None,
            is_released: true,
            may_be_released: true,
            is_redriven: false,
        };
        (0..count).for_each(|_| self.append(id, entry.clone(), Fate::Optional));
    }

    /// Records the next entry of a queue, which must keep a promise.
    pub fn stored(&mut self, id: &QueueId, stored: Stored) -> Checked {
        let Stored { offset, number, store_time, log_offset, offset_id, is_pointer } = stored;
        let known = self.queue(id).map_or(0, |queue| queue.entries.len());
        require!(Balance, offset == known, "{id:?} continues at {offset} instead of {known}");
        let message =
            self.message(number).ok_or_else(|| violation!(Balance, "nobody sent {stored:?} in {id:?}"))?;
        let (matches, key, now) = (message.matches, message.key, self.now);
        require!(
            Time,
            store_time <= now + CLOCK_TOLERANCE,
            "{stored:?} in {id:?} is {} ms ahead",
            store_time - now
        );
        let (cause, earliest) = match (self.keep_promise(id, stored)?, dead_letter_owner(&id.topic)) {
            (Some(kept), _) => kept,
            (None, Some(group)) => (Cause::DeadLetter, self.dead_lettered(group, id.broker_group, number)?),
            (None, None) => {
                let places = &self.messages[&number].places;
                return Err(violation!(
                    Balance,
                    "nothing explains {stored:?} in {id:?}; it is also at {places:?}"
                ));
            }
        };
        require!(Balance, earliest != Millis::MAX, "{stored:?} in {id:?} was never committed");
        require!(
            Time,
            earliest <= store_time.min(now) + CLOCK_TOLERANCE,
            "{stored:?} ({cause:?}) is in {id:?} at {now}, but was due at {earliest}"
        );
        if let Cause::Redrive(group) = &cause {
            self.subscribed(group, &id.topic);
        }
        let key = key.filter(|_| cause == Cause::Send).map(|key| (key, self.topics[&id.topic].layout));
        let entry = Entry {
            number: Some(number),
            cause,
            store_time,
            log_offset,
            offset_id,
            is_pointer,
            matches,
            key,
            is_released: false,
            may_be_released: false,
            is_redriven: false,
        };
        self.messages.entry(number).and_modify(|sent| {
            sent.places.push((id.clone(), offset));
            sent.copies += 1;
        });
        self.append(id, entry, Fate::Owed);
        Ok(())
    }

    /// Takes the promise that fits an entry best, and returns its cause and earliest time.
    fn keep_promise(&mut self, id: &QueueId, stored: Stored) -> Checked<Option<(Cause, Millis)>> {
        let Some(promises) = self.promises.get_mut(&stored.number) else { return Ok(None) };
        let candidates = promises.iter().enumerate().filter(|(_, promise)| promise.allows(&id.topic));
        let rank = |promise: &Promise| {
            let is_elsewhere = promise.broker_group.is_some_and(|name| name != id.broker_group);
            (
                promise.earliest > stored.store_time + CLOCK_TOLERANCE,
                is_elsewhere,
                promise.due.is_none(),
                promise.earliest,
            )
        };
        let Some((at, _)) = candidates.min_by_key(|(_, promise)| rank(promise)) else { return Ok(None) };
        let promise = &mut promises[at];
        let kept = (promise.cause.clone(), promise.earliest);
        let is_receipt = promise.offset.is_none_or(|offset| {
            offset == stored.offset as u64 && promise.broker_group.is_none_or(|name| name == id.broker_group)
        });
        if promise.repeats > 0 {
            promise.repeats -= 1;
            if is_receipt {
                (promise.due, promise.offset) = (None, None);
            } else {
                self.exceptions.insert(Exception::RepeatedSend);
            }
            return Ok(Some(kept));
        }
        require!(Balance, is_receipt, "{stored:?} in {id:?} differs from its receipt: {promise:?}");
        promises.remove(at);
        if promises.is_empty() {
            self.promises.remove(&stored.number);
        }
        Ok(Some(kept))
    }

    fn append(&mut self, id: &QueueId, entry: Entry, fate: Fate) {
        let queue =
            self.topics.get_mut(&id.topic).and_then(|topic| topic.queues.get_mut(id)).expect("it was listed");
        queue.entries.push(entry);
        queue.readers.values_mut().for_each(|reader| reader.slots.push(Slot { fate, ..Slot::default() }));
    }

    /// Fails while something that was due at `time` has not arrived.
    pub fn check_arrivals(&self, time: Millis) -> Checked {
        for (number, promises) in &self.promises {
            for promise in promises {
                let is_late = promise.due.is_some_and(|due| due <= time);
                require!(Progress, !is_late, "message {number} has not arrived at {}: {promise:?}", self.now);
            }
        }
        self.check_dead_letters(time)
    }

    /// Returns when the last promise that must be kept is due, in all topics or in one.
    pub fn last_due(&self, topic: Option<&str>) -> Option<Millis> {
        let promises = self
            .promises
            .values()
            .flatten()
            .filter(|promise| topic.is_none_or(|topic| promise.topic == topic));
        promises.filter_map(|promise| promise.due).max()
    }
}
