//! Checks that messages and queue offsets map one to one, and that every stored message was sent.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{PullResponse, QueuePosition, Sent, describe};
use crate::checker::Anomaly;
use crate::history::record::PulledRecord;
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
) -> (BTreeMap<&'a str, QueuePosition>, Vec<Anomaly>) {
    let mut anomalies = unexpected_messages(operations, responses);
    let mut table = Table::default();
    // A send result is an observation too.
    for sent in sends {
        if let Some((Some(queue), offset)) = sent.reported {
            table.add((queue, offset), sent.mid, None, sent.op.invoked);
        }
    }
    for response in responses {
        for (position, seen) in response.seen().filter(|(_, seen)| seen.intact) {
            table.add(position, &seen.mid, Some(seen.store_time), response.op.invoked);
        }
    }
    anomalies.extend(table.store_times());
    for sent in sends {
        if let (Some((None, offset)), Some(position)) = (sent.reported, table.by_mid.get(sent.mid))
            && position.0.1 != offset
        {
            let text = format!(
                "{} was acknowledged at offset {offset} and is stored at {}",
                sent.mid,
                describe(position.0)
            );
            anomalies.push(Anomaly::new("duplicate-offset", text, [sent.op.invoked, position.1]));
        }
    }
    anomalies.extend(table.anomalies);
    (table.by_mid.into_iter().map(|(mid, (position, _))| (mid, position)).collect(), anomalies)
}

#[derive(Default)]
struct Table<'a> {
    by_mid: BTreeMap<&'a str, (QueuePosition, u64)>,
    by_position: BTreeMap<QueuePosition, Observation<'a>>,
    /// (anomaly, message id) pairs already reported, since every scan sees the same conflict.
    reported: BTreeSet<(&'static str, &'a str)>,
    anomalies: Vec<Anomaly>,
}

impl<'a> Table<'a> {
    fn add(&mut self, position: QueuePosition, mid: &'a str, store_time: Option<u64>, record: u64) {
        let (before, first) = *self.by_mid.entry(mid).or_insert((position, record));
        if before != position {
            let text = format!("{mid} is stored at {} and at {}", describe(before), describe(position));
            self.report("duplicate-offset", mid, text, [first, record]);
        }
        let observed = match self.by_position.entry(position) {
            Entry::Vacant(free) => {
                free.insert(Observation { mid, store_time, record });
                return;
            }
            Entry::Occupied(observed) => observed.into_mut(),
        };
        let (other, first, time) = (observed.mid, observed.record, observed.store_time);
        observed.store_time = time.or(store_time);
        if other != mid {
            let text = format!("{} was observed with both {other} and {mid}", describe(position));
            self.report("divergence", mid, text, [first, record]);
        } else if let (Some(one), Some(two)) = (time, store_time)
            && one != two
        {
            let text =
                format!("{mid} at {} was observed with store times {one} and {two}", describe(position));
            self.report("divergence", mid, text, [first, record]);
        }
    }

    fn report(&mut self, name: &'static str, mid: &'a str, text: String, records: [u64; 2]) {
        if self.reported.insert((name, mid)) {
            self.anomalies.push(Anomaly::new(name, text, records));
        }
    }

    /// Checks that store times never decrease. The map is ordered by queue and offset.
    fn store_times(&self) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        let mut newest: Option<(QueuePosition, u64, u64)> = None;
        for (position, observed) in &self.by_position {
            let Some(time) = observed.store_time else { continue };
            if let Some((before, most, record)) = newest.filter(|(before, ..)| before.0 == position.0)
                && time < most
            {
                let text = format!(
                    "{} was stored at {time}, {} before it at {most}",
                    describe(*position),
                    describe(before)
                );
                anomalies.push(Anomaly::new("store-time", text, [record, observed.record]));
                continue;
            }
            newest = Some((*position, time, observed.record));
        }
        anomalies
    }
}

fn unexpected_messages<'a>(operations: &'a [Operation], responses: &[PullResponse<'a>]) -> Vec<Anomaly> {
    let sends: BTreeMap<&str, &Operation> =
        operations.iter().filter_map(|op| Some((op.values.sent()?, op))).collect();
    let mut reported = BTreeSet::new();
    let mut anomalies = Vec::new();
    for response in responses {
        for (position, seen) in response.seen() {
            if let Some((name, text, send)) = unexpected_message(&sends, response, position, seen)
                && reported.insert((name, position))
            {
                let records: Vec<u64> = send.into_iter().chain([response.op.invoked]).collect();
                anomalies.push(Anomaly::new(name, text, records));
            }
        }
    }
    anomalies
}

fn unexpected_message(
    sends: &BTreeMap<&str, &Operation>,
    response: &PullResponse<'_>,
    position: QueuePosition,
    seen: &PulledRecord,
) -> Option<(&'static str, String, Option<u64>)> {
    let mid = seen.mid.as_str();
    if !seen.intact {
        return Some((
            "corrupt",
            format!("the body of {mid} at {} differs from the one sent", describe(position)),
            None,
        ));
    }
    let Some(send) = sends.get(mid) else {
        return Some((
            "phantom",
            format!("{mid} is stored at {}, but was never sent", describe(position)),
            None,
        ));
    };
    if response.op.ended_before(send) {
        let text = format!("{mid} was read from {} before its send began", describe(position));
        return Some(("phantom", text, Some(send.invoked)));
    }
    if send.outcome == Outcome::Fail {
        let text = format!("{mid} is stored at {}, but its send definitely failed", describe(position));
        return Some(("aborted-read", text, Some(send.invoked)));
    }
    None
}
