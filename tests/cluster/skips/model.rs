//! What `docs/guides/subscriptions.md` promises a consumer group, computed from what clients saw. No I/O.
//!
//! The model keeps the fate of each message and no cursor, so a message that the broker passes silently stays owed.

use std::collections::BTreeMap;
use std::ops::Range;

/// A broker group and a queue number.
pub type QueueId = (&'static str, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    /// Never reused, even after a restore.
    pub number: u64,
    /// Whether the tag filter selects it.
    pub matches: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    Owed,
    /// A pull has returned it or filtered it out, and no commit has followed.
    Pulled,
    /// Received with this receipt handle.
    InFlight(String),
    Acknowledged,
    FilteredOut,
    DeadLettered,
    Skipped(&'static str),
    /// Before the group's start, or deleted while it did not subscribe.
    NotOwed,
}

impl Fate {
    pub fn is_lag(&self) -> bool {
        matches!(self, Self::Owed | Self::Pulled | Self::InFlight(_))
    }
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub message: Message,
    pub fate: Fate,
    /// A dead letter outlasts a rewind.
    pub has_dead_letter: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Queue {
    /// Indexed by queue offset.
    pub entries: Vec<Entry>,
    pub min: usize,
    has_offset: bool,
    /// The highest offset at which a remoting consumer may choose to start.
    latest_start: usize,
}

impl Queue {
    pub fn lag(&self) -> usize {
        self.entries.iter().filter(|entry| entry.fate.is_lag()).count()
    }

    pub fn owes(&self) -> bool {
        self.entries.iter().any(|entry| entry.fate == Fate::Owed)
    }

    /// Returns whether the group is past a stored message at or after `offset`.
    pub fn has_passed(&self, offset: usize) -> bool {
        self.entries.iter().skip(offset.max(self.min)).any(|entry| !entry.fate.is_lag())
    }

    /// Gives the lag below `offset` a final fate, and returns its size.
    fn pass(&mut self, offset: usize, fate: &Fate) -> usize {
        let mut count = 0;
        for entry in self.entries[..offset].iter_mut().filter(|entry| entry.fate.is_lag()) {
            entry.fate = fate.clone();
            count += 1;
        }
        count
    }
}

/// The balance of one consumer group in the topic.
#[derive(Clone, Debug, Default)]
pub struct Balance {
    pub group: &'static str,
    pub filters: bool,
    pub subscribed: bool,
    pub queues: BTreeMap<QueueId, Queue>,
    /// By broker group and reason.
    pub skipped: BTreeMap<(&'static str, &'static str), usize>,
}

impl Balance {
    fn queue(&mut self, id: QueueId) -> &mut Queue {
        self.queues.get_mut(&id).expect("the queue exists")
    }

    pub fn lag(&self) -> usize {
        self.queues.values().map(Queue::lag).sum()
    }

    pub fn skipped_by(&self, reason: &str) -> usize {
        self.skipped.iter().filter(|((_, found), _)| *found == reason).map(|(_, count)| count).sum()
    }

    fn skip(&mut self, id: QueueId, offset: usize, reason: &'static str) -> usize {
        let count = self.queue(id).pass(offset, &Fate::Skipped(reason));
        if count > 0 {
            *self.skipped.entry((id.0, reason)).or_default() += count;
        }
        count
    }

    /// Returns whether the guide fixes the group's position in every queue without a consumer's choice.
    pub fn has_start(&self) -> bool {
        self.subscribed || self.queues.values().all(|queue| queue.has_offset || queue.min == 0)
    }

    /// Returns whether a message is older than the current subscription, in a queue that retention had already cut.
    pub fn is_before_subscription(&self, message: Message) -> bool {
        let mut older = self.queues.values().flat_map(|queue| &queue.entries[..queue.latest_start]);
        older.any(|entry| entry.message == message)
    }

    pub fn subscribe(&mut self) {
        if !std::mem::replace(&mut self.subscribed, true) {
            for queue in self.queues.values_mut() {
                queue.latest_start = if queue.min == 0 { 0 } else { queue.entries.len() };
            }
        }
    }

    pub fn sent(&mut self, id: QueueId, offset: usize, message: Message) {
        let entries = &mut self.queue(id).entries;
        assert_eq!(offset, entries.len(), "the offset of a send to {id:?}");
        entries.push(Entry { message, fate: Fate::Owed, has_dead_letter: false });
    }

    /// Records a queue's new minimum offset, and returns how many messages that skips.
    pub fn purged(&mut self, id: QueueId, min: usize) -> usize {
        self.queue(id).min = min;
        if self.subscribed {
            return self.skip(id, min, "retention");
        }
        self.queue(id).pass(min, &Fate::NotOwed);
        0
    }

    pub fn reset(&mut self, id: QueueId, offset: usize) {
        self.subscribe();
        self.skip(id, offset, "reset");
        let queue = self.queue(id);
        queue.has_offset = true;
        queue.entries[offset..].iter_mut().for_each(|entry| entry.fate = Fate::Owed);
    }

    /// Returns the balance after the restore of a backup that is taken now. A backup knows of commits, not of pulls.
    pub fn backed_up(&self) -> Self {
        let mut copy = self.clone();
        let entries = copy.queues.values_mut().flat_map(|queue| &mut queue.entries);
        entries.filter(|entry| entry.fate == Fate::Pulled).for_each(|entry| entry.fate = Fate::Owed);
        copy
    }

    /// Records that the group is past `offset`. Only its filter can excuse an undelivered message before that.
    pub fn reached(&mut self, id: QueueId, offset: usize) {
        let (group, filters) = (self.group, self.filters);
        for (at, entry) in self.queue(id).entries[..offset].iter_mut().enumerate() {
            if entry.fate == Fate::Owed {
                let is_excluded = filters && !entry.message.matches;
                assert!(is_excluded, "silent skip: {group} is at {offset} in {id:?} and never got {at}");
                entry.fate = Fate::FilteredOut;
            }
        }
    }

    pub fn received(&mut self, id: QueueId, offset: usize, number: u64, handle: String) {
        self.reached(id, offset);
        self.queue(id).has_offset = true;
        let (group, filters) = (self.group, self.filters);
        let entry = &mut self.queue(id).entries[offset];
        assert_eq!(
            (entry.message.number, &entry.fate),
            (number, &Fate::Owed),
            "{group} at {offset} in {id:?}"
        );
        assert!(entry.message.matches || !filters, "{group} got {entry:?} despite its filter");
        entry.fate = Fate::InFlight(handle);
    }

    /// Records a pull that covered `offsets` and returned the messages with `numbers`.
    pub fn pulled(&mut self, id: QueueId, offsets: Range<usize>, numbers: &[u64]) {
        let (group, filters, queue) = (self.group, self.filters, self.queue(id));
        if !std::mem::replace(&mut queue.has_offset, true) {
            queue.pass(offsets.start.min(queue.latest_start), &Fate::NotOwed);
        }
        self.reached(id, offsets.start);
        let entries = &mut self.queue(id).entries[offsets.clone()];
        let selected =
            entries.iter().map(|entry| entry.message).filter(|message| message.matches || !filters);
        let expected: Vec<_> = selected.map(|message| message.number).collect();
        assert_eq!(numbers, expected, "{group} pulled {offsets:?} in {id:?}");
        for entry in entries {
            assert!(entry.fate.is_lag(), "{group} went back to {entry:?} with {offsets:?} in {id:?}");
            entry.fate = Fate::Pulled;
        }
    }

    /// Records a commit. It settles only what has been pulled since the last reset or restore.
    pub fn committed(&mut self, id: QueueId, offset: usize) {
        let entries = self.queue(id).entries.iter_mut().take(offset);
        entries.filter(|entry| entry.fate == Fate::Pulled).for_each(|entry| entry.fate = Fate::Acknowledged);
    }
}
