//! How a group stands in a queue, copied out of apply's state for one pick.

use super::pick::Wanted;
use super::reservation::QueueReservation;
use crate::state::delivery::Progress;

/// Due retries that one pick with a tag filter looks at in one queue.
const SCAN_RETRIES: usize = 1_024;

/// What apply's state says of one queue, copied out.
#[derive(Debug, Default)]
pub(super) struct Standing {
    /// The group has been in the queue.
    pub(super) known: bool,
    pub(super) cursor: u64,
    pub(super) in_flight: u64,
    /// Everything in flight is due.
    pub(super) all_due: bool,
    /// Due retries, by position.
    pub(super) due: Vec<DueRetry>,
    /// (position, deliver index, attempt) of what the same receive of an ordered group has got already.
    pub(super) repeats: Vec<(u64, u64, u32)>,
}

/// A delivery that ended without success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueRetry {
    pub(super) position: u64,
    pub(super) deliver_index: u64,
    pub(super) next_attempt: u32,
    /// Lease time at which it ended.
    pub(super) ended: u64,
}

/// Copies out what a receive needs to know of a queue; `next_due` becomes the earliest time at which more is due.
pub(super) fn standing(
    progress: &Progress,
    reservation: &QueueReservation,
    wanted: &Wanted<'_>,
    next_due: &mut Option<u64>,
) -> Standing {
    let now = wanted.lease_time;
    let enough = if wanted.filter.is_all() { wanted.batch } else { SCAN_RETRIES };
    let enough = if wanted.group.ordered { usize::MAX } else { enough + reservation.retries() };
    let due = progress.due.range(..=(now, u64::MAX));
    let due = due.filter_map(|(_, position)| Some((*position, progress.in_flight.get(position)?)));
    // What was handed out for the last time becomes a dead letter.
    let due = due.filter(|(_, entry)| !entry.last_attempt).take(enough);
    let mut due: Vec<DueRetry> = due
        .filter(|(position, _)| !reservation.holds(*position))
        .map(|(position, entry)| DueRetry {
            position,
            deliver_index: entry.deliver_index,
            next_attempt: entry.attempt.saturating_add(1),
            ended: entry.invisible_end,
        })
        .collect();
    due.sort_unstable();
    let repeats = match wanted.group.ordered && !wanted.attempt_id.is_empty() {
        true => {
            let held = progress.in_flight.iter().filter(|(position, _)| !reservation.holds(**position));
            let repeats =
                held.filter(|(_, entry)| entry.matches_retry(wanted.client_id, wanted.attempt_id, now));
            repeats.map(|(position, entry)| (*position, entry.deliver_index, entry.attempt)).collect()
        }
        false => Vec::new(),
    };
    let later = progress.due.range((now.saturating_add(1), 0)..).next().map(|(end, _)| *end);
    *next_due = [*next_due, later].into_iter().flatten().min();
    Standing {
        known: true,
        cursor: progress.cursor,
        in_flight: progress.in_flight.len() as u64,
        all_due: reservation.is_idle() && due.len() == progress.in_flight.len(),
        due,
        repeats,
    }
}
