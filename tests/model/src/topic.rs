//! Topics, their queue entries, and the fate of each entry for each consumer group.

use std::collections::BTreeMap;
use std::fmt;

use crate::{Cause, Group, Millis};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId {
    pub topic: String,
    pub broker_group: &'static str,
    pub number: u32,
}

impl fmt::Debug for QueueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.topic, self.broker_group, self.number)
    }
}

/// A queue and an offset.
pub type Place = (QueueId, usize);

#[derive(Clone, Debug)]
pub struct Entry {
    /// `None` if it was purged before anybody read it.
    pub number: Option<u64>,
    pub cause: Cause,
    pub store_time: Millis,
    pub log_offset: u64,
    /// The physical offset by which clients know it.
    pub offset_id: u64,
    /// Whether it only points to an earlier record.
    pub is_pointer: bool,
    /// Whether the tag filter selects it.
    pub matches: bool,
    /// The message group, and the [`Topic::layout`] at its send.
    pub key: Option<(u32, u32)>,
    /// A dead letter that was redriven, or read by a group that is now deleted.
    pub is_released: bool,
    /// A group that is now deleted may have read it.
    pub may_be_released: bool,
    pub is_redriven: bool,
}

impl Entry {
    /// Returns whether a consumer group gets this entry of `topic`.
    pub fn is_for(&self, topic: &str, (name, group): (&str, &Group)) -> bool {
        let is_foreign = matches!(&self.cause, Cause::Redrive(owner) if owner != name);
        !is_foreign && (self.matches || !group.filters || topic.starts_with("%RETRY%"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Retention,
    Reset,
    Restore,
}

/// The invisible duration of a delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub id: u64,
    /// It ends between these times.
    pub earliest: Millis,
    pub latest: Millis,
    pub(crate) duration: Millis,
    /// Whether a dead letter must follow.
    pub(crate) is_last: bool,
}

impl Lease {
    /// A new leader continues lease time from the last log entry, which may be as old as the lease.
    pub(crate) fn pause(&mut self, now: Millis) {
        self.latest = self.latest.max(now + self.duration);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    FilteredOut,
    DeadLettered,
    Skipped(Reason),
    /// Before the group's start, or one of the others for all that a client can tell.
    Passed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fate {
    #[default]
    Owed,
    /// The group may get it or pass it, as it is older than the subscription or may be a dead letter.
    Optional,
    InFlight(Lease),
    /// A pull has returned it or filtered it out, and no commit has followed.
    Pulled,
    /// A seek has passed it, and no commit has followed.
    Sought,
    /// A one-way commit has passed it.
    Committed {
        is_certain: bool,
    },
    /// It is never delivered again.
    Settled(Outcome),
}

#[derive(Clone, Debug, Default)]
pub struct Slot {
    pub fate: Fate,
    pub(crate) attempts: u32,
    /// The consumer has asked for a dead letter.
    pub(crate) is_forwarded: bool,
    /// If it was sent back, whether one of the requests is known to be stored.
    pub(crate) sent_back: Option<bool>,
    /// The round of its last change.
    pub(crate) round: Option<u64>,
}

impl Slot {
    pub(crate) fn is_settled(&self) -> bool {
        matches!(self.fate, Fate::Settled(_))
    }

    /// Returns whether the application has yet to process it.
    pub(crate) fn is_due(&self) -> bool {
        matches!(self.fate, Fate::Owed | Fate::InFlight(_))
    }
}

/// One consumer group in one queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reader {
    /// Indexed by queue offset.
    pub slots: Vec<Slot>,
    /// All slots below it are settled.
    pub first_open: usize,
    pub has_offset: bool,
    /// Its subscription begins no later than this.
    pub start: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Queue {
    /// Indexed by queue offset.
    pub entries: Vec<Entry>,
    pub min: usize,
    /// The purges below it have been booked.
    pub(crate) booked: usize,
    pub(crate) readers: BTreeMap<String, Reader>,
}

impl Queue {
    pub(crate) fn open_slots(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.readers.values_mut().flat_map(|reader| &mut reader.slots[reader.first_open..])
    }

    /// Returns the retained entries that a group has not settled.
    pub(crate) fn open(&self, group: &str) -> impl Iterator<Item = (usize, &Entry, &Slot)> {
        self.readers.get(group).into_iter().flat_map(|reader| {
            let offsets = reader.first_open.max(self.min)..self.entries.len();
            offsets
                .map(|at| (at, &self.entries[at], &reader.slots[at]))
                .filter(|(.., slot)| !slot.is_settled())
        })
    }

    /// Returns whether a group is certain to have started at or before the oldest retained entry.
    pub(crate) fn is_covered_by(&self, group: &str) -> bool {
        self.readers[group].start <= self.min
    }

    pub fn has_offset(&self, group: &str) -> bool {
        self.readers.get(group).is_some_and(|reader| reader.has_offset)
    }

    /// Returns whether a group has settled a retained entry at or after `offset`, or may have.
    pub fn has_passed(&self, group: &str, offset: usize) -> bool {
        let mut slots =
            self.readers.get(group).into_iter().flat_map(|reader| &reader.slots).skip(offset.max(self.min));
        slots.any(|slot| matches!(slot.fate, Fate::Settled(_) | Fate::Committed { .. }))
    }
}

/// The least and the most that a count can be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds(pub u64, pub u64);

impl Bounds {
    pub(crate) fn add(&mut self, is_certain: bool) {
        *self = Self(self.0 + u64::from(is_certain), self.1 + 1);
    }

    pub(crate) fn contains(self, count: u64) -> bool {
        (self.0..=self.1).contains(&count)
    }
}

/// One consumer group in one topic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Balance {
    pub is_subscribed: bool,
    /// The round in which the subscription began or ended.
    pub round: Option<u64>,
    pub skipped: BTreeMap<(&'static str, Reason), Bounds>,
    /// Receives whose response was lost, and the lease of what they may have taken.
    pub lost: u32,
    pub hidden: Lease,
    /// Single queues were reset, so order holds only within a broker group.
    pub is_split: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Topic {
    pub queues: BTreeMap<QueueId, Queue>,
    /// Rises with each change that breaks order.
    pub layout: u32,
    /// The own retention of each broker group's copy, or 0.
    pub retention: BTreeMap<&'static str, Millis>,
    pub(crate) balances: BTreeMap<String, Balance>,
    /// The round in which its first subscription began.
    pub(crate) first_subscribed: Option<u64>,
}

impl Topic {
    pub fn is_subscribed(&self, group: &str) -> bool {
        self.balances.get(group).is_some_and(|balance| balance.is_subscribed)
    }

    pub fn was_subscribed(&self, group: &str) -> bool {
        self.balances.contains_key(group)
    }

    /// Returns whether a present or former subscriber is certain to have neither read nor skipped an entry.
    pub(crate) fn is_unread(&self, (name, group): (&str, &Group), (id, at): (&QueueId, usize)) -> bool {
        let queue = &self.queues[id];
        let Slot { fate, round, .. } = queue.readers[name].slots[at];
        let is_before_start =
            round.is_none() && matches!(fate, Fate::Optional | Fate::Settled(Outcome::Passed));
        (fate == Fate::Owed || is_before_start)
            && self.balances[name].lost == 0
            && queue.entries[at].is_for(&id.topic, (name, group))
    }

    pub fn subscribers(&self) -> impl Iterator<Item = &String> {
        self.balances.iter().filter(|(_, balance)| balance.is_subscribed).map(|(group, _)| group)
    }
}
