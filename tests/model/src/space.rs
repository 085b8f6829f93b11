//! Which entries retention must delete, how much a broker group may keep, and what its reports say of that.

use std::collections::BTreeMap;

use crate::{
    Ages, CLOCK_TOLERANCE, Cause, Checked, Entry, Exception, Millis, Model, Queue, QueueId,
    dead_letter_owner, require,
};

/// The least and the most bytes that a record has beside its body, including those that a kept file adds.
const RECORD_OVERHEAD: (u64, u64) = (90, 600);
/// The most bytes of an entry that points to an earlier record.
const POINTER_BYTES: u64 = 300;
const KEPT_FILE_ALLOWANCE: u64 = 8 << 10;

/// What a member of a broker group has on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Log {
    pub broker_group: &'static str,
    pub start: u64,
    pub end: u64,
    pub segment_size: u64,
    /// The offsets that early seals have left unused.
    pub gaps: u64,
    pub kept_bytes: u64,
    pub kept_files: u64,
    /// How far the log offset of an entry may be too low.
    pub offset_error: u64,
}

impl Log {
    pub fn bytes(&self) -> u64 {
        (self.end - self.start).saturating_sub(self.gaps) + self.kept_bytes
    }

    /// Returns the most bytes that may stay for the `needed` ones.
    fn allowance(&self, needed: u64, segments: u64) -> u64 {
        2 * needed + segments * self.segment_size + self.kept_files * KEPT_FILE_ALLOWANCE
    }

    /// Returns the lowest log offset that an entry of the same run can have.
    fn run_start(&self, entry: &Entry) -> u64 {
        match self.offset_error {
            0 => entry.log_offset - entry.log_offset % self.segment_size,
            error => entry.log_offset.saturating_sub(self.segment_size + error),
        }
    }

    /// Returns whether an entry's segment is certain to end at or below `offset`.
    fn is_sealed_below(&self, entry: &Entry, offset: u64) -> bool {
        (entry.log_offset + self.offset_error) / self.segment_size < offset / self.segment_size
    }
}

/// Why the needed messages of a topic are retained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    Retention,
    Group(String),
    DeadLetters,
    NoSubscriber,
}

/// What a broker group reports of its copy of a topic.
#[derive(Clone, Debug)]
pub struct Usage {
    pub bytes: u64,
    pub needed_messages: u64,
    pub holder: Holder,
}

impl Model {
    fn queues_in(&self, broker_group: &str) -> impl Iterator<Item = (&QueueId, &Queue)> {
        let queues = self.topics.values().flat_map(|topic| &topic.queues);
        queues.filter(move |(id, _)| id.broker_group == broker_group)
    }

    /// Returns the least and the most bytes of a message's record.
    pub(crate) fn record_bytes(&self, number: u64) -> (u64, u64) {
        let body = self.message(number).map_or(0, |message| message.bytes);
        (body + RECORD_OVERHEAD.0, body + RECORD_OVERHEAD.1)
    }

    /// Returns the least and the most bytes of the records of some entries.
    fn bytes_of<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) -> (u64, u64) {
        let sizes = entries.into_iter().filter_map(|entry| Some(self.record_bytes(entry.number?)));
        sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1))
    }

    /// Returns the most bytes that some entries need, with the records that they point to.
    fn stored_bytes<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) -> u64 {
        let bytes = |entry: &Entry| self.bytes_of([entry]).1 + u64::from(entry.is_pointer) * POINTER_BYTES;
        entries.into_iter().map(bytes).sum()
    }

    /// Returns the most bytes of a broker group's delayed, half and sent-back messages.
    fn pending_bytes(&self, broker_group: &str) -> u64 {
        let bytes = self.promises.iter().flat_map(|(number, promises)| {
            let pending = promises.iter().filter(|promise| {
                promise.cause != Cause::Send && promise.broker_group.is_none_or(|name| name == broker_group)
            });
            pending.map(|promise| u64::from(1 + promise.repeats) * self.record_bytes(*number).1)
        });
        bytes.sum()
    }

    /// Returns the earliest and the latest offset that a queue's oldest needed entry can have. Without one, that is the end.
    fn oldest_needed(&self, id: &QueueId, queue: &Queue) -> (usize, usize) {
        let end = queue.entries.len();
        let latest = (queue.min..end).find(|at| self.is_needed(id, *at)).unwrap_or(end);
        ((queue.min..latest).find(|at| self.may_be_needed(id, *at)).unwrap_or(latest), latest)
    }

    /// Fails while a member on a nearly full disk keeps more than twice the needed bytes plus three segments.
    pub fn check_cleaned(&mut self, log: Log, deletes: bool) -> Checked {
        let (mut needed, mut is_behind_unread) = (BTreeMap::new(), false);
        for (id, queue) in self.queues_in(log.broker_group).filter(|_| !deletes) {
            let (oldest, _) = self.oldest_needed(id, queue);
            let Some(start) = queue.entries.get(oldest).map(|entry| log.run_start(entry)) else { continue };
            let runs = queue.entries[queue.min..].iter().filter(|entry| entry.log_offset >= start);
            needed.insert(id, self.stored_bytes(runs));
            is_behind_unread |= (oldest..queue.entries.len()).any(|at| !self.may_be_needed(id, at));
        }
        let pending = self.pending_bytes(log.broker_group);
        require!(
            Space,
            log.bytes() <= log.allowance(pending + needed.values().sum::<u64>(), 3),
            "a full disk keeps {} bytes in {log:?}, although at most {pending} are pending, and the queues need {needed:?}",
            log.bytes()
        );
        self.exceptions.extend(is_behind_unread.then_some(Exception::SpaceBehindUnread));
        Ok(())
    }

    /// Fails unless one of the `findings` names what holds the most of a broker group that cannot free more.
    pub fn check_holder(&self, log: Log, findings: &[String]) -> Checked {
        let mut held = BTreeMap::<&str, (u64, u64)>::new();
        for (id, queue) in self.queues_in(log.broker_group) {
            let (earliest, latest) = self.oldest_needed(id, queue);
            let (all, end) = (self.bytes_of(&queue.entries[queue.min..]), queue.entries.len());
            // The report may estimate by the queue's mean size.
            let share = |bytes: u64, from| bytes * (end - from) as u64 / (end - queue.min).max(1) as u64;
            let sum = held.entry(&id.topic).or_default();
            sum.0 += self.bytes_of(&queue.entries[latest..]).0.min(share(all.0, latest));
            sum.1 += self.bytes_of(&queue.entries[earliest..]).1.max(share(all.1, earliest));
        }
        let most = held.values().map(|bytes| bytes.0).max().unwrap_or(0);
        let is_named = |text: &String| match text.contains("are pending") {
            true => self.pending_bytes(log.broker_group) + self.abandoned >= most,
            false => held
                .iter()
                .any(|(topic, bytes)| bytes.1 >= most && text.contains(&format!("topic {topic:?}"))),
        };
        require!(
            Space,
            most == 0
                || log.bytes() <= 2 * log.segment_size
                || findings.iter().filter(|text| text.contains(log.broker_group)).any(is_named),
            "the topics need {held:?} bytes of {log:?}, but the status is {findings:?}"
        );
        Ok(())
    }

    /// Fails while an age rule has left an entry, or much of the log that it covers. `end_at` gives an offset that the log had
    /// reached at a time. Only at the hour of deletion does the rule apply to topics without a retention of their own.
    pub fn check_expired(
        &self,
        log: Log,
        (ages, is_hour): (Ages, bool),
        end_at: impl Fn(Millis) -> u64,
        time: Millis,
    ) -> Checked {
        let end_before = |age: Millis| end_at(time.saturating_sub(age + CLOCK_TOLERANCE));
        let (default, mut own) = (if is_hour { end_before(ages.reserved) } else { 0 }, 0);
        for (id, queue) in self.queues_in(log.broker_group) {
            let expired = ages.replacement(&id.topic, self.own_retention(id)).map(end_before);
            own = own.max(expired.unwrap_or(0));
            let (below, oldest) = (expired.unwrap_or(default), queue.entries.get(queue.min));
            require!(
                Space,
                oldest.is_none_or(|entry| !log.is_sealed_below(entry, below)),
                "{id:?} has expired below {below}, but has {oldest:?} in {log:?}"
            );
        }
        self.check_thinned(log, default, 0)?;
        // Expired transactions stay for the broker's own retention.
        self.check_thinned(log, own, self.abandoned)
    }

    /// Fails while a member keeps more than twice what survives below `offset`, plus two segments.
    fn check_thinned(&self, log: Log, offset: u64, unlisted: u64) -> Checked {
        if offset <= log.start {
            return Ok(());
        }
        let entries = self.queues_in(log.broker_group).flat_map(|(_, queue)| &queue.entries[queue.min..]);
        let survivors =
            self.stored_bytes(entries.filter(|entry| entry.log_offset < offset || entry.is_pointer));
        let needed = survivors + self.pending_bytes(log.broker_group) + unlisted;
        require!(
            Space,
            (offset - log.start).saturating_sub(log.gaps) <= log.allowance(needed, 2),
            "{log:?} has expired below {offset}, where at most {needed} bytes survive"
        );
        Ok(())
    }

    /// Fails while a member exceeds the size limit by more than twice the pinned bytes, plus two segments.
    pub fn check_size(&self, log: Log, bytes_max: u64) -> Checked {
        let entries = self.queues_in(log.broker_group).flat_map(|(_, queue)| &queue.entries[queue.min..]);
        let pinned = self.stored_bytes(entries.filter(|entry| entry.is_pointer))
            + self.pending_bytes(log.broker_group);
        require!(
            Space,
            log.bytes() <= bytes_max + log.allowance(pinned, 2),
            "{log:?} has {} bytes instead of {bytes_max}, and at most {pinned} are pinned",
            log.bytes()
        );
        Ok(())
    }

    /// Checks the usage of a topic's copy.
    pub fn check_usage(&self, name: &str, broker_group: &str, usage: &Usage) -> Checked {
        let queues = || self.queues_in(broker_group).filter(|(id, _)| id.topic == name);
        let bytes = self.bytes_of(queues().flat_map(|(_, queue)| &queue.entries[queue.min..]));
        let needed = queues().fold((0, 0), |sum, (id, queue)| {
            let ((earliest, latest), end) = (self.oldest_needed(id, queue), queue.entries.len());
            (sum.0 + (end - latest) as u64, sum.1 + (end - earliest) as u64)
        });
        let is_holder = match (&usage.holder, self.topics.get(name)) {
            (Holder::Group(group), Some(topic)) => {
                topic.is_subscribed(group) && queues().any(|(_, queue)| queue.open(group).next().is_some())
            }
            (Holder::DeadLetters, _) => dead_letter_owner(name).is_some(),
            (Holder::NoSubscriber, Some(topic)) => topic.subscribers().next().is_none(),
            (holder, _) => *holder == Holder::Retention,
        };
        require!(
            Space,
            (bytes.0..=bytes.1).contains(&usage.bytes)
                && (needed.0..=needed.1).contains(&usage.needed_messages)
                && is_holder
                && (usage.holder == Holder::Retention) == (usage.needed_messages == 0),
            "{name} has {bytes:?} bytes and {needed:?} needed messages in {broker_group}, but reports {usage:?}"
        );
        Ok(())
    }
}
