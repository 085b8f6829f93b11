
use std::sync::Arc;

use mq_protocol::cluster::{DeliverCommand, Redelivery, item_result::Code};

use super::{InFlight, Progress, Rules};
use crate::state::types::LogTime;

/// Builds the entry for the first attempt of a delivery.
pub(super) fn first_delivery(command: &DeliverCommand, rules: Rules, at: LogTime) -> InFlight {
    let client = &command.client_id[..command.client_id.floor_char_boundary(usize::from(u16::MAX))];
    InFlight {
        deliver_index: at.index,
        invisible_end: at.lease_time.saturating_add(command.invisible_ms),
        attempt: 1,
        auto_renew: command.auto_renew,
        last_attempt: rules.max_attempts <= 1,
        received: false,
        changed_by: None,
        delivered_at: at.lease_time,
        client: Arc::from(client),
        attempt_id: Arc::from(if rules.ordered { command.attempt_id.as_str() } else { "" }),
    }
}

/// Returns whether an offset may be redelivered: it is visible again and has attempts left, or the same
/// receive is being retried.
pub(super) fn is_free(
    progress: Option<&Progress>,
    again: &Redelivery,
    command: &DeliverCommand,
    lease_time: u64,
) -> bool {
    let entry = progress.and_then(|progress| progress.in_flight.get(&again.position));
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

/// Keeps only the redeliveries of an ordered group that have nothing in flight before them, and none while a
/// message of the queue is invisible. A retried receive does not affect order.
pub(super) fn keep_order(progress: Option<&Progress>, again: &mut Vec<Redelivery>, lease_time: u64) {
    if again.iter().all(|again| again.repeat) {
        return;
    }
    let Some(progress) = progress else { return };
    let invisible = progress.due.iter().next_back().is_some_and(|(end, _)| *end > lease_time);
    let (mut expected, mut in_order) = (progress.in_flight.keys(), !invisible);
    again.retain(|again| {
        in_order = in_order && !again.repeat && expected.next() == Some(&again.position);
        in_order
    });
}

/// Checks that the new offsets ascend within the cursor's move, and that the move stays in the queue.
pub(super) fn check_new_positions(command: &DeliverCommand, queue_next: u64) -> Result<(), Code> {
    let rising = command.taken.windows(2).all(|pair| pair[0] < pair[1]);
    let inside = command.taken.first().is_none_or(|first| *first >= command.expected_cursor)
        && command.taken.last().is_none_or(|last| *last < command.next_cursor);
    let forward = command.expected_cursor <= command.next_cursor && command.next_cursor <= queue_next;
    if rising && inside && forward { Ok(()) } else { Err(Code::Invalid) }
}
