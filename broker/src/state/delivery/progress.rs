//! The progress of one consumer group in one queue.
//!
//! A value of family `cursors` is the cursor, u64. After a reset at feature level 4, the log index of that reset follows,
//! u64, and whether the cursor is still fenced, u8. From level 8, [`Moved`] may follow, u8. From level 11, a
//! cursor that a pop has moved has all of these, then a 1, u8, and perhaps the last commit, u64. It was not moved by a
//! reset since, so a 0 then stands for no [`Moved`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{InFlight, MessageGroups, NO_MESSAGE_GROUP};
use crate::state::keys::KeyReader;

/// What has set a cursor without its consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Moved {
    ByReset = 0,
    /// A restore or forced recovery, or the return of a consumer with a position from before one or the topic's recreation.
    ByRecovery = 1,
}

/// The cursor and the unsettled offsets below it.
#[derive(Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Progress {
    pub cursor: u64,
    /// Log index of the last reset, or 0.
    pub reset_index: u64,
    /// No consumer has followed the last reset yet, so commits of remoting consumers are void.
    pub fenced: bool,
    /// Outlasts the fence until a consumer moves the cursor. A consumer may follow with its pulls and still commit its old offset.
    pub moved: Option<Moved>,
    /// A pop has moved the cursor last, so consumers that pull may be behind it without having gone back.
    pub popped: bool,
    /// The last commit of a consumer that pulls, while it is below the cursor. It can be lower than the first unsettled offset.
    pub pull_commit: Option<u64>,
    pub in_flight: BTreeMap<u64, InFlight>,
    /// (invisible end, queue offset) of each in-flight delivery.
    pub due: BTreeSet<(u64, u64)>,
    pub message_groups: MessageGroups,
    /// In-flight offsets by the attempt id of their receive.
    pub by_attempt_id: BTreeMap<Arc<str>, BTreeSet<u64>>,
    /// Number of in-flight deliveries whose message group is unknown.
    pub unidentified: usize,
    /// Number of in-flight deliveries that are postponed.
    pub postponed: u64,
}

impl Progress {
    pub(super) fn encode_cursor(&self) -> Vec<u8> {
        let mut value = self.cursor.to_be_bytes().to_vec();
        let is_ahead = self.popped || self.pull_commit.is_some();
        if self.reset_index != 0 || is_ahead {
            value.extend_from_slice(&self.reset_index.to_be_bytes());
            value.push(self.fenced.into());
            value.extend(self.moved.map(|moved| moved as u8).or(is_ahead.then_some(0)));
        }
        if is_ahead {
            value.push(self.popped.into());
            value.extend(self.pull_commit.into_iter().flat_map(u64::to_be_bytes));
        }
        value
    }

    pub(super) fn decode_cursor(value: &[u8]) -> Option<Self> {
        let mut reader = KeyReader(value);
        let cursor = reader.u64()?;
        let (reset_index, fenced) =
            if reader.rest().is_empty() { (0, false) } else { (reader.u64()?, reader.u8()? != 0) };
        let (moved, popped, pull_commit) = (reader.u8(), reader.u8(), reader.u64());
        let (moved, popped) = (moved.filter(|moved| popped.is_none() || *moved != 0), popped == Some(1));
        let moved = moved.map(|moved| if moved == 0 { Moved::ByReset } else { Moved::ByRecovery });
        Some(Self { cursor, reset_index, fenced, moved, popped, pull_commit, ..Self::default() })
    }

    /// Sets the cursor on behalf of a consumer, which has therefore followed the last reset.
    pub(super) fn set_by_consumer(&mut self, cursor: u64) {
        (self.cursor, self.fenced, self.moved) = (cursor, false, None);
        (self.popped, self.pull_commit) = (false, None);
    }

    /// Returns whether a delivery without a known message group is in flight. In an ordered group it blocks
    /// the whole queue.
    pub(crate) fn is_locked(&self) -> bool {
        self.in_flight.len() > self.message_groups.in_flight()
    }

    /// Returns the number of offsets below the cursor that are in flight or waiting.
    pub(crate) fn unsettled(&self) -> u64 {
        (self.in_flight.len() + self.message_groups.waiting().len()) as u64
    }

    /// Returns the offset below which all messages are settled.
    pub(crate) fn first_unsettled(&self) -> u64 {
        let firsts = [self.in_flight.keys().next(), self.message_groups.waiting().keys().next()];
        firsts.into_iter().flatten().copied().fold(self.cursor, u64::min)
    }

    pub(crate) fn is_settled(&self, offset: u64) -> bool {
        offset < self.cursor
            && !self.in_flight.contains_key(&offset)
            && !self.message_groups.waiting().contains_key(&offset)
    }

    /// Returns whether the invisible duration of every delivery has ended.
    pub(crate) fn all_due(&self, lease_time: u64) -> bool {
        self.due.last().is_none_or(|(end, _)| *end <= lease_time)
    }

    pub(super) fn insert(&mut self, offset: u64, entry: InFlight) {
        self.due.insert((entry.invisible_end, offset));
        self.postponed += u64::from(entry.postponed);
        match entry.message_group {
            None => self.unidentified += 1,
            Some(NO_MESSAGE_GROUP) => {}
            Some(hash) => self.message_groups.set_in_flight(hash, true),
        }
        if !entry.attempt_id.is_empty() {
            self.by_attempt_id.entry(Arc::clone(&entry.attempt_id)).or_default().insert(offset);
        }
        self.in_flight.insert(offset, entry);
    }

    pub(super) fn remove(&mut self, offset: u64) -> Option<InFlight> {
        let entry = self.in_flight.remove(&offset)?;
        self.due.remove(&(entry.invisible_end, offset));
        self.postponed -= u64::from(entry.postponed);
        match entry.message_group {
            None => self.unidentified -= 1,
            Some(NO_MESSAGE_GROUP) => {}
            Some(hash) => self.message_groups.set_in_flight(hash, false),
        }
        if let Some(offsets) = self.by_attempt_id.get_mut(&entry.attempt_id) {
            offsets.remove(&offset);
            if offsets.is_empty() {
                self.by_attempt_id.remove(&entry.attempt_id);
            }
        }
        Some(entry)
    }
}
