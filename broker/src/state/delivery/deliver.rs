//! Applies `deliver` commands. Order and limits are checked here, so a stale selection cannot break them.

use std::collections::BTreeSet;
use std::sync::Arc;

use mq_protocol::cluster::{DeliverCommand, DeliverResult, GroupedOffset, Redelivery, item_result::Code};
use mq_store::WriteBatch;

use super::{Deliveries, InFlight, NO_MESSAGE_GROUP, Progress, Rules};
use crate::state::keys::{IN_FLIGHT, ProgressKey};
use crate::state::types::LogTime;

/// The fields of a command that concern message groups. Below their feature level they are ignored.
#[derive(Clone, Copy, Default)]
struct Grouping<'a> {
    message_groups: &'a [u64],
    deferred: &'a [GroupedOffset],
    resumed: &'a [u64],
    discarded: &'a [u64],
    identified: &'a [GroupedOffset],
}

impl<'a> Grouping<'a> {
    fn new(command: &'a DeliverCommand) -> Self {
        let DeliverCommand { message_groups, deferred, resumed, discarded, identified, .. } = command;
        Self { message_groups, deferred, resumed, discarded, identified }
    }
}

impl Deliveries {
    /// Delivers the requested offsets that are still available. `(min, next)` is the queue's range.
    ///
    /// New offsets are accepted all or nothing; all others are accepted individually.
    pub(crate) fn deliver(
        &mut self,
        key: ProgressKey,
        command: &DeliverCommand,
        ((min, next), rules): ((u64, u64), Rules),
        at: LogTime,
        batch: &mut WriteBatch,
    ) -> Result<DeliverResult, Code> {
        let grouping =
            if self.has_independent_deliveries() { Grouping::new(command) } else { Grouping::default() };
        check_new_offsets(command, grouping, next)?;
        let first_deferred = grouping.deferred.first().map(|deferred| &deferred.position);
        if command.taken.first().into_iter().chain(first_deferred).any(|first| *first < min) {
            // The offsets were purged after the leader selected them.
            return Err(Code::Rejected);
        }
        let none = Progress::default();
        let progress = self.queues.get(&key).unwrap_or(&none);
        let locked = rules.ordered && progress.is_locked();
        let moved = command.next_cursor > command.expected_cursor
            && progress.cursor == command.expected_cursor
            && !locked
            && grouping.deferred.len() as u64 <= self.waiting_capacity(&key)
            && new_offsets_keep_order(progress, &command.taken, grouping, rules);
        let taken = if moved { command.taken.as_slice() } else { &[] };
        let capacity = self.capacity(&key).checked_sub(taken.len() as u64).ok_or(Code::InFlightLimit)?;
        let again = command.again.iter().filter(|again| is_free(progress, again, command, at.lease_time));
        let mut again: Vec<Redelivery> = again.copied().collect();
        if locked {
            keep_queue_order(progress, &mut again, at.lease_time);
        }

        let first = first_delivery(command, rules, at);
        for &Redelivery { position: offset, attempt, .. } in &again {
            let message_group = self.in_flight(key, offset).and_then(|entry| entry.message_group);
            let last_attempt = attempt >= rules.max_attempts;
            self.put(key, offset, InFlight { attempt, last_attempt, message_group, ..first.clone() }, batch);
        }
        let mut changed = false;
        for &offset in grouping.discarded {
            changed |= self.remove_waiting(key, offset, batch).is_some();
        }
        let mut result = DeliverResult { taken: Vec::new(), again, moved };
        for &offset in grouping.resumed.iter().take(if locked { 0 } else { capacity as usize }) {
            if self.queues.get(&key).is_some_and(|progress| progress.message_groups.ready().contains(&offset))
            {
                let message_group = self.remove_waiting(key, offset, batch);
                self.put(key, offset, InFlight { message_group, ..first.clone() }, batch);
                result.taken.push(offset);
            }
        }
        for (i, &offset) in taken.iter().enumerate() {
            let message_group = grouping.message_groups.get(i).copied();
            self.put(key, offset, InFlight { message_group, ..first.clone() }, batch);
            result.taken.push(offset);
        }
        if moved {
            for &GroupedOffset { position, message_group } in grouping.deferred {
                self.insert_waiting(key, position, message_group);
                batch.put(IN_FLIGHT, &key.with_offset(position), &message_group.to_be_bytes());
            }
            let popped = self.records_pops();
            self.update_cursor(key, batch, |progress| {
                progress.set_by_consumer(command.next_cursor);
                progress.popped = popped;
            });
        }
        for &identified in grouping.identified {
            changed |= self.identify(key, identified, batch);
        }
        let accepted = changed || moved || !result.taken.is_empty() || !result.again.is_empty();
        if accepted { Ok(result) } else { Err(Code::Rejected) }
    }

    /// Records the message group of a delivery that has none yet, so that it no longer locks the queue. A
    /// message group that is already busy was delivered without order; that delivery keeps the lock.
    fn identify(&mut self, key: ProgressKey, identified: GroupedOffset, batch: &mut WriteBatch) -> bool {
        let GroupedOffset { position, message_group } = identified;
        let entry = self.in_flight(key, position).filter(|entry| entry.message_group.is_none());
        let Some(entry) = entry.cloned() else { return false };
        let busy =
            self.queues.get(&key).is_some_and(|progress| progress.message_groups.is_busy(message_group));
        let message_group = Some(if busy { NO_MESSAGE_GROUP } else { message_group });
        self.put(key, position, InFlight { message_group, ..entry }, batch);
        true
    }
}

/// Returns whether no taken offset overtakes an unsettled message of its message group or, if it has no known
/// message group, of an ordered queue.
fn new_offsets_keep_order(progress: &Progress, taken: &[u64], grouping: Grouping<'_>, rules: Rules) -> bool {
    let mut deferred = grouping.deferred.iter().peekable();
    let (mut earlier, mut overtakes) = (BTreeSet::new(), progress.unsettled() > 0);
    taken.iter().enumerate().all(|(i, offset)| {
        while let Some(passed) = deferred.next_if(|deferred| deferred.position < *offset) {
            earlier.insert(passed.message_group);
            overtakes = true;
        }
        match grouping.message_groups.get(i).copied() {
            None | Some(NO_MESSAGE_GROUP) => !(rules.ordered && overtakes),
            Some(hash) => !progress.message_groups.is_busy(hash) && earlier.insert(hash),
        }
    })
}

/// Builds the entry for the first attempt of a delivery.
fn first_delivery(command: &DeliverCommand, rules: Rules, at: LogTime) -> InFlight {
    let client = &command.client_id[..command.client_id.floor_char_boundary(usize::from(u16::MAX))];
    InFlight {
        deliver_index: at.index,
        invisible_end: at.lease_time.saturating_add(command.invisible_ms),
        attempt: 1,
        auto_renew: command.auto_renew,
        last_attempt: rules.max_attempts <= 1,
        received: false,
        changed_by: None,
        postponed: false,
        message_group: None,
        delivered_at: at.lease_time,
        client: Arc::from(client),
        attempt_id: Arc::from(if rules.ordered { command.attempt_id.as_str() } else { "" }),
    }
}

/// Returns whether an offset may be redelivered: it is visible again and has attempts left, or the same
/// receive is being retried.
fn is_free(progress: &Progress, again: &Redelivery, command: &DeliverCommand, lease_time: u64) -> bool {
    let entry = progress.in_flight.get(&again.position);
    let entry = entry.filter(|entry| entry.deliver_index == again.previous_deliver_index);
    entry.is_some_and(|entry| match again.repeat {
        true => {
            entry.attempt == again.attempt
                && entry.matches_retry(&command.client_id, &command.attempt_id, lease_time)
        }
        false => {
            !entry.last_attempt
                && entry.invisible_end <= lease_time
                && entry.attempt.checked_add(1) == Some(again.attempt)
        }
    })
}

/// Keeps only the redeliveries of a locked queue that have nothing in flight before them, and none while a
/// message of the queue is invisible. A retried receive does not affect order.
fn keep_queue_order(progress: &Progress, again: &mut Vec<Redelivery>, lease_time: u64) {
    if again.iter().all(|again| again.repeat) {
        return;
    }
    let (mut expected, mut in_order) = (progress.in_flight.keys(), progress.all_due(lease_time));
    again.retain(|again| {
        in_order = in_order && !again.repeat && expected.next() == Some(&again.position);
        in_order
    });
}

/// Checks that the new offsets ascend within the cursor's move, that none is both taken and deferred, and that
/// the move stays in the queue.
fn check_new_offsets(command: &DeliverCommand, grouping: Grouping<'_>, queue_next: u64) -> Result<(), Code> {
    let DeliverCommand { expected_cursor, next_cursor, taken, .. } = command;
    let moved = *expected_cursor..*next_cursor;
    let valid_deferred = |deferred: &GroupedOffset| {
        moved.contains(&deferred.position)
            && deferred.message_group != NO_MESSAGE_GROUP
            && taken.binary_search(&deferred.position).is_err()
    };
    let valid = expected_cursor <= next_cursor
        && *next_cursor <= queue_next
        && taken.is_sorted_by(|a, b| a < b)
        && taken.iter().all(|offset| moved.contains(offset))
        && [0, taken.len()].contains(&grouping.message_groups.len())
        && grouping.deferred.is_sorted_by(|a, b| a.position < b.position)
        && grouping.deferred.iter().all(valid_deferred);
    if valid { Ok(()) } else { Err(Code::Invalid) }
}
