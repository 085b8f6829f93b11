//! Checks that messages and queue offsets map one to one, and that every stored message was sent.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{Place, PullResponse, Sent, shown};
use crate::checker::Anomaly;
use crate::history::record::Seen;
use crate::history::{Operation, Outcome};

/// What the first witness of a place said.
struct Held<'a> {
    mid: &'a str,
    store_time: Option<u64>,
    record: u64,
}

/// Places by message, and what contradicts them.
pub(super) fn check<'a>(
    operations: &'a [Operation],
    responses: &[PullResponse<'a>],
    sends: &[Sent<'a>],
) -> (BTreeMap<&'a str, Place>, Vec<Anomaly>) {
    let mut findings = unexpected_messages(operations, responses);
    let mut table = Table::default();
    // A sender is a witness of its place like any reader.
    for sent in sends {
        if let Some((Some(queue), offset)) = sent.reported {
            table.add((queue, offset), sent.mid, None, sent.call.invoked);
        }
    }
    for answer in responses {
        for (place, seen) in answer.seen().filter(|(_, seen)| seen.intact) {
            table.add(place, &seen.mid, Some(seen.store_time), answer.call.invoked);
        }
    }
    findings.extend(table.store_times());
    for sent in sends {
        if let (Some((None, offset)), Some(place)) = (sent.reported, table.by_mid.get(sent.mid))
            && place.0.1 != offset
        {
            let text = format!(
                "{} was acknowledged at offset {offset} and is stored at {}",
                sent.mid,
                shown(place.0)
            );
            findings.push(Anomaly::new("duplicate-offset", text, [sent.call.invoked, place.1]));
        }
    }
    findings.extend(table.findings);
    (table.by_mid.into_iter().map(|(mid, (place, _))| (mid, place)).collect(), findings)
}

#[derive(Default)]
struct Table<'a> {
    by_mid: BTreeMap<&'a str, (Place, u64)>,
    by_position: BTreeMap<Place, Held<'a>>,
    /// (name, message) that were reported already: a wrong place is seen by every scan.
    reported: BTreeSet<(&'static str, &'a str)>,
    findings: Vec<Anomaly>,
}

impl<'a> Table<'a> {
    fn add(&mut self, place: Place, mid: &'a str, store_time: Option<u64>, record: u64) {
        let (before, first) = *self.by_mid.entry(mid).or_insert((place, record));
        if before != place {
            let text = format!("{mid} is stored at {} and at {}", shown(before), shown(place));
            self.find("duplicate-offset", mid, text, [first, record]);
        }
        let held = match self.by_position.entry(place) {
            Entry::Vacant(free) => {
                free.insert(Held { mid, store_time, record });
                return;
            }
            Entry::Occupied(held) => held.into_mut(),
        };
        let (other, first, time) = (held.mid, held.record, held.store_time);
        held.store_time = time.or(store_time);
        if other != mid {
            let text = format!("{} holds {other} for one and {mid} for another", shown(place));
            self.find("divergence", mid, text, [first, record]);
        } else if let (Some(one), Some(two)) = (time, store_time)
            && one != two
        {
            let text =
                format!("{mid} at {} was stored at {one} for one and at {two} for another", shown(place));
            self.find("divergence", mid, text, [first, record]);
        }
    }

    fn find(&mut self, name: &'static str, mid: &'a str, text: String, records: [u64; 2]) {
        if self.reported.insert((name, mid)) {
            self.findings.push(Anomaly::new(name, text, records));
        }
    }

    /// The walk goes by offset, so neighbours in the map are neighbours in the queue.
    fn store_times(&self) -> Vec<Anomaly> {
        let mut findings = Vec::new();
        let mut newest: Option<(Place, u64, u64)> = None;
        for (place, held) in &self.by_position {
            let Some(time) = held.store_time else { continue };
            if let Some((before, most, record)) = newest.filter(|(before, ..)| before.0 == place.0)
                && time < most
            {
                let text =
                    format!("{} was stored at {time}, {} before it at {most}", shown(*place), shown(before));
                findings.push(Anomaly::new("store-time", text, [record, held.record]));
                continue;
            }
            newest = Some((*place, time, held.record));
        }
        findings
    }
}

fn unexpected_messages<'a>(operations: &'a [Operation], responses: &[PullResponse<'a>]) -> Vec<Anomaly> {
    let sends: BTreeMap<&str, &Operation> =
        operations.iter().filter_map(|call| Some((call.values.sent()?, call))).collect();
    let mut reported = BTreeSet::new();
    let mut findings = Vec::new();
    for answer in responses {
        for (place, seen) in answer.seen() {
            if let Some((name, text, send)) = unexpected_message(&sends, answer, place, seen)
                && reported.insert((name, place))
            {
                let records: Vec<u64> = send.into_iter().chain([answer.call.invoked]).collect();
                findings.push(Anomaly::new(name, text, records));
            }
        }
    }
    findings
}

fn unexpected_message(
    sends: &BTreeMap<&str, &Operation>,
    answer: &PullResponse<'_>,
    place: Place,
    seen: &Seen,
) -> Option<(&'static str, String, Option<u64>)> {
    let mid = seen.mid.as_str();
    if !seen.intact {
        return Some((
            "corrupt",
            format!("the body of {mid} at {} is not what was sent", shown(place)),
            None,
        ));
    }
    let Some(send) = sends.get(mid) else {
        return Some(("phantom", format!("{mid} is stored at {}, but was never sent", shown(place)), None));
    };
    if answer.call.ended_before(send) {
        let text = format!("{mid} was read from {} before its send began", shown(place));
        return Some(("phantom", text, Some(send.invoked)));
    }
    if send.outcome == Outcome::Fail {
        let text = format!("{mid} is stored at {}, but its send definitely failed", shown(place));
        return Some(("aborted-read", text, Some(send.invoked)));
    }
    None
}
