//! Checks that messages and queue offsets map one to one, and that every stored message was sent.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{Place, PullResponse, Sent, describe};
use crate::checker::Anomaly;
use crate::history::record::Seen;
use crate::history::{Operation, Outcome};

/// The first observation of a position.
struct Observation<'a> {
    mid: &'a str,
    store_time: Option<u64>,
    record: u64,
}

/// Returns the position of each message, and any conflicts.
pub(super) fn check<'a>(
    operations: &'a [Operation],
    responses: &[PullResponse<'a>],
    sends: &[Sent<'a>],
) -> (BTreeMap<&'a str, Place>, Vec<Anomaly>) {
    let mut findings = unexpected_messages(operations, responses);
    let mut table = Table::default();
    // A send result is an observation too.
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
                describe(place.0)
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
    by_position: BTreeMap<Place, Observation<'a>>,
    /// (anomaly, message id) pairs already reported, since every scan sees the same conflict.
    reported: BTreeSet<(&'static str, &'a str)>,
    findings: Vec<Anomaly>,
}

impl<'a> Table<'a> {
    fn add(&mut self, place: Place, mid: &'a str, store_time: Option<u64>, record: u64) {
        let (before, first) = *self.by_mid.entry(mid).or_insert((place, record));
        if before != place {
            let text = format!("{mid} is stored at {} and at {}", describe(before), describe(place));
            self.report("duplicate-offset", mid, text, [first, record]);
        }
        let observed = match self.by_position.entry(place) {
            Entry::Vacant(free) => {
                free.insert(Observation { mid, store_time, record });
                return;
            }
            Entry::Occupied(observed) => observed.into_mut(),
        };
        let (other, first, time) = (observed.mid, observed.record, observed.store_time);
        observed.store_time = time.or(store_time);
        if other != mid {
            let text = format!("{} was observed with both {other} and {mid}", describe(place));
            self.report("divergence", mid, text, [first, record]);
        } else if let (Some(one), Some(two)) = (time, store_time)
            && one != two
        {
            let text =
                format!("{mid} at {} was observed with store times {one} and {two}", describe(place));
            self.report("divergence", mid, text, [first, record]);
        }
    }

    fn report(&mut self, name: &'static str, mid: &'a str, text: String, records: [u64; 2]) {
        if self.reported.insert((name, mid)) {
            self.findings.push(Anomaly::new(name, text, records));
        }
    }

    /// Checks that store times never decrease. The map is ordered by queue and offset.
    fn store_times(&self) -> Vec<Anomaly> {
        let mut findings = Vec::new();
        let mut newest: Option<(Place, u64, u64)> = None;
        for (place, observed) in &self.by_position {
            let Some(time) = observed.store_time else { continue };
            if let Some((before, most, record)) = newest.filter(|(before, ..)| before.0 == place.0)
                && time < most
            {
                let text =
                    format!("{} was stored at {time}, {} before it at {most}", describe(*place), describe(before));
                findings.push(Anomaly::new("store-time", text, [record, observed.record]));
                continue;
            }
            newest = Some((*place, time, observed.record));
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
            format!("the body of {mid} at {} is not what was sent", describe(place)),
            None,
        ));
    }
    let Some(send) = sends.get(mid) else {
        return Some(("phantom", format!("{mid} is stored at {}, but was never sent", describe(place)), None));
    };
    if answer.call.ended_before(send) {
        let text = format!("{mid} was read from {} before its send began", describe(place));
        return Some(("phantom", text, Some(send.invoked)));
    }
    if send.outcome == Outcome::Fail {
        let text = format!("{mid} is stored at {}, but its send definitely failed", describe(place));
        return Some(("aborted-read", text, Some(send.invoked)));
    }
    None
}
