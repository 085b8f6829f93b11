//! Decides when a move enters its next stage. No I/O.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use mq_remoting::migration::{Direction, Kind, Mark, Move, Remainder, Stage};

use super::backlog::Backlog;
use super::routes::Differences;

/// What one round has seen of a topic, with every server responding.
#[derive(Default)]
pub(super) struct Observation {
    pub routes: Differences,
    /// The consumers that have not reached the destination.
    pub consumers: Vec<Remainder>,
    /// The consumers that do not read the destination's queues, and the producers that could not send to them.
    pub clients: Vec<Remainder>,
    /// Required if [`needs_backlog`].
    pub backlog: Option<Backlog>,
}

/// In milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Times {
    /// When the observation began. A wait must have ended by then.
    pub now: u64,
    /// When it ended, and a new wait starts.
    pub observed: u64,
    pub route_refresh: u64,
}

impl Times {
    /// Returns the seconds until `refreshes` route refreshes have passed since a time, unless they have.
    fn left(self, since: u64, refreshes: u64) -> Option<u64> {
        Some((since + refreshes * self.route_refresh).saturating_sub(self.now).div_ceil(1_000))
            .filter(|left| *left > 0)
    }
}

/// Whether an ordered topic that is ready may close in this round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MayClose {
    Now,
    /// In a later round of this command.
    Later,
    /// The command might end before the topic opens.
    TooLate,
}

pub(super) fn needs_backlog(state: &Move) -> bool {
    state.stage >= Stage::Switched || state.stage == Stage::Reading && state.ordered
}

/// Returns whether a move waits only for messages that `finish --carry` copies.
pub(super) fn waits_for_carry(state: &Move, waits: &[Remainder]) -> bool {
    state.has_moved() && !waits.is_empty() && waits.iter().all(|wait| wait.kind.can_be_carried())
}

/// Returns the next state, which is not past `goal`, and what keeps the move in its stage.
pub(super) fn advance(
    state: &Move,
    seen: &Observation,
    times: Times,
    goal: Stage,
    may_close: MayClose,
) -> (Move, Vec<Remainder>) {
    let (mut next, mut waits) =
        (state.clone(), [&seen.routes.remaining[..], &seen.consumers, &seen.clients].concat());
    if seen.routes.remaining.is_empty() {
        next.confirmed_at.get_or_insert(times.observed);
    } else if state.stage < Stage::Switched || seen.routes.misdirects_sends {
        next.confirmed_at = None;
    }
    if !seen.consumers.is_empty() {
        // A consumer that connects late must still rebalance before the first send.
        next.confirmed_at =
            next.confirmed_at.map(|since| since.max(times.now.saturating_sub(times.route_refresh)));
    }
    let is_transient = matches!(state.stage, Stage::Announced | Stage::Opening)
        || state.stage == Stage::Closing && !state.pause;
    // The second interval covers the rebalance that follows a refresh, or a refresh that failed.
    if let Some(left) = next.confirmed_at.filter(|_| !is_transient).and_then(|since| times.left(since, 2)) {
        waits
            .push(Remainder::new(Kind::Route, format!("clients have {left} s more to refresh their routes")));
    }
    match &seen.backlog {
        _ if !needs_backlog(state) => {}
        None => waits.push(Remainder::new(Kind::Unknown, "not measured")),
        Some(backlog) if state.stage == Stage::Reading => waits.extend(laggards(&mut next, backlog, times)),
        Some(backlog) => {
            waits.extend(growth(&mut next, backlog, times).into_iter().chain(backlog.remaining.clone()))
        }
    }
    if state.stage >= Stage::Switched {
        // Delays, transactions and retries have no place in the order of a key.
        next.held &= waits.iter().any(|wait| !wait.kind.can_be_carried() && wait.kind != Kind::Transactions);
        next.stage = if waits.is_empty() { Stage::Drained } else { Stage::Switched };
    } else if waits.is_empty() && state.stage < goal {
        let stage = match state.stage {
            Stage::Announced => Stage::Reading,
            Stage::Reading if state.ordered => Stage::Closing,
            Stage::Reading => Stage::Opening,
            _ => Stage::Switched,
        };
        match (stage, may_close) {
            (Stage::Closing, MayClose::Later) => {}
            (Stage::Closing, MayClose::TooLate) => {
                waits.push(Remainder::new(Kind::Route, "ready to close, but --within has passed"));
            }
            _ => {
                let held = state.held || stage == Stage::Closing;
                next = Move { stage, held, confirmed_at: None, mark: None, ..next };
            }
        }
    }
    (next, waits)
}

/// Finds the groups whose lag exceeds half of the recent sends. All consumers would wait for them after the switch.
fn laggards(state: &mut Move, backlog: &Backlog, times: Times) -> Vec<Remainder> {
    let recent = state.mark.filter(|mark| times.left(mark.at, 4).is_some());
    let mark = *state.mark.insert(recent.unwrap_or(Mark { end: backlog.end, at: times.observed }));
    let mut lags = BTreeMap::<_, u64>::new();
    for remainder in backlog.remaining.iter().filter(|remainder| remainder.kind == Kind::Backlog) {
        *lags.entry(remainder.consumer_group.as_deref().unwrap_or("")).or_default() +=
            remainder.messages.unwrap_or(0);
    }
    let behind = lags.into_iter().filter(|(_, lag)| *lag > backlog.end.saturating_sub(mark.end) / 2);
    let text = "not consumed; an ordered topic switches only when every group keeps up";
    behind.map(|(group, lag)| Remainder::new(Kind::Backlog, text).of(group).count(lag)).collect()
}

/// RocketMQ accepts sends whatever the permission, so only a quiet period shows that the producers have moved.
fn growth(state: &mut Move, backlog: &Backlog, times: Times) -> Option<Remainder> {
    let unchanged = state.mark.filter(|mark| mark.end == backlog.end);
    let mark = *state.mark.insert(unchanged.unwrap_or(Mark { end: backlog.end, at: times.observed }));
    let left = times.left(mark.at, 1)?;
    Some(Remainder::new(
        Kind::LateSends,
        format!("a running move must see the old queues unchanged for {left} s more"),
    ))
}

/// Returns the state that moves a topic in `direction` from the routes that it has now.
pub(super) fn reverse(state: &Move, direction: Direction) -> Result<Move, String> {
    let stage = match state.stage {
        _ if state.direction == direction => return Ok(state.clone()),
        Stage::Announced => return Ok(state.clone()),
        // The destination has taken no sends.
        Stage::Reading | Stage::Closing => Stage::Switched,
        Stage::Opening => Stage::Opening,
        Stage::Switched | Stage::Drained if !state.held => Stage::Reading,
        Stage::Switched | Stage::Drained => {
            return Err("both sides may have unconsumed messages, so reversing now would reorder them; complete the current move first".to_owned());
        }
    };
    Ok(Move {
        stage,
        direction,
        held: false,
        pause: false,
        abandoned: BTreeSet::new(),
        unchecked: BTreeSet::new(),
        confirmed_at: None,
        mark: None,
        ..state.clone()
    })
}
