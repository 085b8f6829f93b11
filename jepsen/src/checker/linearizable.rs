//! Searches for an order of concurrent operations that a sequential model accepts: the algorithm of Wing and
//! Gong, with Lowe's memoization.

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

use sha2::{Digest, Sha256};

use super::{Anomaly, Findings};
use crate::history::{Operation, Outcome};

/// Configurations that one search may visit.
const VISITS_MAX: usize = 2_000_000;

/// An operation on one object.
#[derive(Debug, Clone)]
pub(super) struct Call<T> {
    start: u64,
    /// The time by which it took effect. Without one, it takes effect at any time or never.
    pub(super) end: Option<u64>,
    record: u64,
    input: T,
}

impl<T> Call<T> {
    pub(super) fn new(op: &Operation, input: T) -> Self {
        Self { start: op.start, end: op.end.filter(|_| op.outcome == Outcome::Ok), record: op.invoked, input }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Linearizable,
    /// The length of the longest accepted order, and the record of the call that could not follow it.
    Stuck {
        placed: usize,
        record: u64,
    },
    TooLarge,
}

/// Reports `not-linearizable`, or missing coverage if the search is too large. `step` returns the state after a
/// call, or `None` if the call is impossible in this state.
pub(super) fn check<S: Clone + Eq + Hash, T>(
    object: &str,
    calls: Vec<Call<T>>,
    (initial, step): (S, impl Fn(&S, &T) -> Option<S>),
    findings: &mut Findings,
) {
    let count = calls.len();
    match search(calls, initial, step, VISITS_MAX) {
        Answer::Linearizable => {}
        Answer::Stuck { placed, record } => {
            let text = format!(
                "{object}: no order explains this operation; at most {placed} of {count} can be ordered"
            );
            findings.anomalies.push(Anomaly::new("not-linearizable", text, [record]));
        }
        Answer::TooLarge => {
            findings
                .missing
                .push(format!("{object}: the search for an order ended after {VISITS_MAX} steps"));
        }
    }
}

/// The calls that are not placed yet, as indices in invocation order.
struct Remaining<'a, T> {
    calls: &'a [Call<T>],
    completed: BTreeSet<usize>,
    open: BTreeSet<usize>,
    /// A 128-bit hash of each call. Their XOR stands for a set, whose size would grow with the history.
    hashes: Vec<u128>,
    placed: u128,
}

impl<'a, T> Remaining<'a, T> {
    fn new(calls: &'a [Call<T>]) -> Self {
        let (completed, open) = (0..calls.len()).partition(|at| calls[*at].end.is_some());
        let hash = |at: usize| {
            Sha256::digest(at.to_le_bytes()).iter().fold(0, |hash, byte| hash << 8 | u128::from(*byte))
        };
        Self { calls, completed, open, hashes: (0..calls.len()).map(hash).collect(), placed: 0 }
    }

    /// Places a call, or takes it back.
    fn toggle(&mut self, at: usize) {
        let set = if self.calls[at].end.is_some() { &mut self.completed } else { &mut self.open };
        if !set.remove(&at) {
            set.insert(at);
        }
        self.placed ^= self.hashes[at];
    }

    /// Returns the calls that can be next, the most urgent last.
    fn candidates(&self) -> Vec<usize> {
        let (mut deadline, mut found) = (u64::MAX, Vec::new());
        for at in &self.completed {
            if self.calls[*at].start > deadline {
                break;
            }
            deadline = deadline.min(self.calls[*at].end.unwrap_or(u64::MAX));
            found.push(*at);
        }
        found.extend(self.open.iter().take_while(|at| self.calls[**at].start <= deadline));
        found.sort_by_key(|at| std::cmp::Reverse((self.calls[*at].end.unwrap_or(u64::MAX), *at)));
        found
    }
}

fn search<S: Clone + Eq + Hash, T>(
    mut calls: Vec<Call<T>>,
    initial: S,
    step: impl Fn(&S, &T) -> Option<S>,
    visits_max: usize,
) -> Answer {
    calls.sort_by_key(|call| call.start);
    let mut remaining = Remaining::new(&calls);
    let mut visited = HashSet::new();
    // Each level has the call that led to it, the state after that, and the candidates not tried yet.
    let mut stack = vec![(None, initial, remaining.candidates())];
    let (total, mut stuck) = (remaining.completed.len(), None);
    while !remaining.completed.is_empty() {
        let Some((placed, state, candidates)) = stack.last_mut() else {
            let (placed, record) = stuck.unwrap_or_default();
            return Answer::Stuck { placed, record };
        };
        let Some(at) = candidates.pop() else {
            placed.inspect(|at| remaining.toggle(*at));
            stack.pop();
            continue;
        };
        let count = total - remaining.completed.len();
        if stuck.is_none_or(|(most, _)| count > most) {
            stuck = Some((count, calls[at].record));
        }
        let Some(next) = step(state, &calls[at].input) else { continue };
        // Leaving out an open call is as good as placing it where it changes nothing.
        let is_useless = calls[at].end.is_none() && next == *state;
        if is_useless || !visited.insert((remaining.placed ^ remaining.hashes[at], next.clone())) {
            continue;
        }
        if visited.len() > visits_max {
            return Answer::TooLarge;
        }
        remaining.toggle(at);
        stack.push((Some(at), next, remaining.candidates()));
    }
    Answer::Linearizable
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;
    use crate::generator::stream;

    /// Whether it writes, and the value written or read.
    type Register = (bool, u8);

    fn step(state: &u8, (writes, value): &Register) -> Option<u8> {
        (*writes || state == value).then_some(*value)
    }

    /// Tries every order of every subset that includes the completed calls.
    fn exhaustive(calls: &[Call<Register>], state: u8) -> bool {
        calls.iter().all(|call| call.end.is_none())
            || (0..calls.len()).any(|at| {
                let mut rest = calls.to_vec();
                let call = rest.remove(at);
                rest.iter().all(|other| other.end.is_none_or(|end| end >= call.start))
                    && step(&state, &call.input).is_some_and(|next| exhaustive(&rest, next))
            })
    }

    #[test]
    fn agrees_with_an_exhaustive_search() {
        let mut random = stream(1, "linearizable");
        let mut linearizable = 0;
        for _ in 0..1_000 {
            let call = |record| {
                let start = random.random_range(0..12);
                let end = random.random_bool(0.8).then(|| start + random.random_range(0..6));
                Call { start, end, record, input: (random.random_bool(0.5), random.random_range(0..3)) }
            };
            let calls: Vec<_> = (0..7).map(call).collect();
            let expected = exhaustive(&calls, 0);
            assert_eq!(
                search(calls.clone(), 0, step, VISITS_MAX) == Answer::Linearizable,
                expected,
                "{calls:?}"
            );
            linearizable += u32::from(expected);
        }
        assert!((200..800).contains(&linearizable), "{linearizable}");
    }

    #[test]
    fn names_the_impossible_call_or_gives_up_at_the_bound() {
        let write = |value: u8| Call { start: 0, end: Some(1), record: value.into(), input: (true, value) };
        let read = Call { start: 2, end: Some(3), record: 99, input: (false, 99) };
        let calls: Vec<_> = (1..=6).map(write).chain([read]).collect();
        assert_eq!(search(calls.clone(), 0, step, VISITS_MAX), Answer::Stuck { placed: 6, record: 99 });
        assert_eq!(search(calls, 0, step, 50), Answer::TooLarge);
    }
}
