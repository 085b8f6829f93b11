//! Checks that each key is a linearizable register. It ignores revisions, in case they are wrong.

use std::collections::BTreeMap;

use super::{Observation, is_local};
use crate::checker::Findings;
use crate::checker::linearizable::{self, Call};
use crate::history::meta::KvChange;
use crate::history::{Operation, Outcome};

/// The value of a key. Since values are unique, comparing them is like comparing revisions.
type Value<'a> = Option<&'a str>;

#[derive(Debug)]
enum Input<'a> {
    Read(Value<'a>),
    Change(&'a KvChange),
}

fn step<'a>(state: &Value<'a>, input: &Input<'a>) -> Option<Value<'a>> {
    match input {
        Input::Read(value) => (value == state).then_some(*state),
        Input::Change(change) => {
            let matches = change.expected.as_ref().is_none_or(|expected| expected.value.as_deref() == *state);
            let Some(current) = &change.unchanged else { return matches.then_some(change.value.as_deref()) };
            let has_no_effect = !matches || (state.is_none() && change.value.is_none());
            (has_no_effect && current.value.as_deref() == *state).then_some(*state)
        }
    }
}

pub(super) fn check<'a>(
    key: &str,
    changes: &[(&'a Operation, &'a KvChange)],
    seen: &[Observation<'a>],
    findings: &mut Findings,
) {
    let mut calls = Vec::new();
    let mut first_seen: BTreeMap<Value<'a>, Option<u64>> = BTreeMap::new();
    for Observation { op, entry, .. } in seen.iter().filter(|seen| seen.key == key) {
        let first = first_seen.entry(entry.value.as_deref()).or_insert(op.end);
        *first = op.end.min(*first);
        if !is_local(op) && op.values.function() != "kv-change" {
            calls.push(Call::new(op, Input::Read(entry.value.as_deref())));
        }
    }
    for (op, change) in changes.iter().filter(|(op, change)| change.key == key && op.outcome != Outcome::Fail)
    {
        let mut call = Call::new(op, Input::Change(change));
        if op.outcome == Outcome::Unknown && change.value.is_some() {
            // The write took effect before its value was first seen. If nobody saw it, every order remains valid
            // without it, because `step` never requires a value that it does not name.
            let Some(end) = first_seen.get(&change.value.as_deref()) else { continue };
            call.end = (*end).max(Some(op.start));
        }
        calls.push(call);
    }
    linearizable::check(&format!("key {key}"), calls, (None, step), findings);
}
