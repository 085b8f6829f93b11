//! Copies what one selection needs of a queue's progress, so that it holds no state lock while it reads.

use mq_protocol::cluster::Redelivery;

use super::SelectRequest;
use crate::group::consume::reservation::QueueReservations;
use crate::state::delivery::{Deliveries, InFlight, Progress};
use crate::state::keys::ProgressKey;

/// Maximum offsets below the cursor that one selection examines per queue, if it may not take them all.
const MAX_EXAMINED: usize = 1_024;

/// A consumer group's progress in one queue, less what pending proposals have reserved.
#[derive(Debug, Default)]
pub(super) struct QueueProgress {
    /// The first new offset, or `None` if none may be selected now.
    pub start: Option<u64>,
    /// The group has never consumed from the queue.
    pub untouched: bool,
    /// Where the subscription begins if the group has no cursor; otherwise 0.
    pub first_owed: u64,
    /// The group is ordered, and a delivery without a known message group blocks the queue.
    pub locked: bool,
    /// Messages below the cursor are in flight or waiting.
    pub unsettled: bool,
    /// How many first deliveries the queue may make.
    pub capacity: u64,
    /// How many messages wait for their message group, and how many more may.
    pub waiting: u64,
    pub waiting_capacity: u64,
    /// Lease time at which the next retry becomes due.
    pub next_due: Option<u64>,
    /// Due retries in offset order, each with the lease time at which its invisible duration ended.
    pub due: Vec<(Redelivery, u64)>,
    /// Deliveries that an earlier attempt of the same ordered receive already obtained.
    pub duplicates: Vec<Redelivery>,
    /// Waiting offsets whose turn has come, ascending.
    pub ready: Vec<u64>,
    /// Deliveries that lock the queue only because their message group is unknown, ascending.
    pub unidentified: Vec<u64>,
}

impl QueueProgress {
    pub(super) fn new(
        deliveries: &Deliveries,
        key: &ProgressKey,
        reserved: &QueueReservations,
        request: &SelectRequest<'_>,
    ) -> Self {
        let (now, ordered) = (request.lease_time, request.resolved.group.ordered);
        let none = Progress::default();
        let found = deliveries.progress(key);
        let progress = found.unwrap_or(&none);
        let locked = ordered && progress.is_locked();
        // A pending proposal may make message groups busy that the state does not show yet.
        let blocked = locked || ordered && reserved.has_chain();
        let limit = if request.filter.is_all() { request.batch } else { MAX_EXAMINED };
        let mut copy = Self {
            start: reserved.start(progress.cursor).filter(|_| !blocked),
            untouched: found.is_none() && reserved.is_idle(),
            first_owed: if found.is_none() { deliveries.recorded_start(key).unwrap_or(0) } else { 0 },
            locked,
            unsettled: progress.unsettled() > 0,
            capacity: deliveries.capacity(key).saturating_sub(reserved.taken),
            waiting: progress.message_groups.waiting().len() as u64,
            waiting_capacity: deliveries.waiting_capacity(key),
            next_due: progress.due.range((now.saturating_add(1), 0)..).next().map(|(end, _)| *end),
            ..Self::default()
        };
        let free = |offset: &u64| !reserved.holds(*offset);
        let with_entry = |offset: u64| Some((offset, progress.in_flight.get(&offset)?));
        // An expired last attempt is dead-lettered, not retried.
        if !locked {
            let due = progress.due.range(..=(now, u64::MAX)).map(|(_, offset)| *offset);
            let due = due.filter(free).filter_map(with_entry).filter(|(_, entry)| !entry.last_attempt);
            copy.due = due.take(limit).map(|(offset, entry)| retry(offset, entry)).collect();
            copy.due.sort_unstable_by_key(|(retry, _)| retry.position);
            copy.ready = progress.message_groups.ready().iter().copied().filter(free).take(limit).collect();
        } else if reserved.is_idle() && progress.unidentified > 0 && deliveries.tracks_message_groups() {
            let unknown = progress.in_flight.iter().filter(|(_, entry)| entry.message_group.is_none());
            copy.unidentified = unknown.take(MAX_EXAMINED).map(|(offset, _)| *offset).collect();
        } else if reserved.is_idle() && progress.all_due(now) {
            let due = progress.in_flight.iter().take_while(|(_, entry)| !entry.last_attempt);
            copy.due = due.take(limit).map(|(offset, entry)| retry(*offset, entry)).collect();
        }
        if let Some(offsets) = progress.by_attempt_id.get(request.attempt_id).filter(|_| ordered) {
            for (position, entry) in offsets.iter().copied().filter(free).filter_map(with_entry) {
                if entry.matches_retry(request.client_id, request.attempt_id, now) {
                    let (attempt, previous_deliver_index) = (entry.attempt, entry.deliver_index);
                    copy.duplicates.push(Redelivery {
                        position,
                        attempt,
                        previous_deliver_index,
                        repeat: true,
                    });
                }
            }
        }
        copy
    }
}

fn retry(position: u64, entry: &InFlight) -> (Redelivery, u64) {
    let (attempt, previous_deliver_index) = (entry.attempt.saturating_add(1), entry.deliver_index);
    (Redelivery { position, attempt, previous_deliver_index, repeat: false }, entry.invisible_end)
}
