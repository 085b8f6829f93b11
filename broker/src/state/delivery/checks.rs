//! What apply demands of a `deliver` before it hands anything out.

use std::sync::Arc;

use mq_protocol::cluster::{DeliverCommand, Redelivery, item_result::Code};

use super::{InFlight, Progress, Rules};
use crate::state::types::LogTime;

/// A delivery that apply accepted, as a first one.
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

/// Whether a position may be handed out again: its invisible time is over and an attempt is left, or the same receive asks
/// again.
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

/// Leaves of the retries of an ordered group what has nothing in flight before it; nothing while something of the queue
/// is invisible. Repeats of a receive change no order.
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

/// The new positions rise, lie in the range that the cursor passes, and the range lies in the queue.
pub(super) fn check_new_positions(command: &DeliverCommand, queue_next: u64) -> Result<(), Code> {
    let rising = command.taken.windows(2).all(|pair| pair[0] < pair[1]);
    let inside = command.taken.first().is_none_or(|first| *first >= command.expected_cursor)
        && command.taken.last().is_none_or(|last| *last < command.next_cursor);
    let forward = command.expected_cursor <= command.next_cursor && command.next_cursor <= queue_next;
    if rising && inside && forward { Ok(()) } else { Err(Code::Invalid) }
}
