//! Compares sent and received messages.

use std::collections::BTreeMap;

/// The send of one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sent {
    /// Line number, from 1.
    pub line: u64,
    /// Start time, in nanoseconds since sending began.
    pub begin: u64,
    /// Completion time.
    pub end: u64,
    /// Result of the send.
    pub outcome: Outcome,
    /// The broker group that acknowledged it.
    pub broker_group: Option<String>,
}

/// Outcome of a send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged by the broker.
    Acknowledged {
        /// Queue id, if the response included it.
        queue: Option<u32>,
        /// Queue offset.
        offset: u64,
    },
    /// Definitely not stored; holds the error message.
    NotStored(String),
    /// May or may not be stored; holds the error message.
    Unknown(String),
}

/// A received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// Line number, or `None` if the body matches no line of the file.
    pub line: Option<u64>,
    /// Queue.
    pub queue: u32,
    /// Queue offset.
    pub offset: u64,
    /// Delivery attempt.
    pub attempt: u32,
}

/// Result of the comparison. Field names are keys of the JSON output.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct Comparison {
    /// Lines whose send was acknowledged.
    #[serde(rename = "confirmed")]
    pub acknowledged: u64,
    /// Lines whose send was not acknowledged despite retries.
    #[serde(rename = "unconfirmed")]
    pub unacknowledged: u64,
    /// Acknowledged lines that were never delivered.
    pub lost: u64,
    /// Delivered messages that match no line, or whose send definitely failed.
    pub invented: u64,
    /// Pairs in the wrong order.
    pub reordered: u64,
    /// Deliveries of a line after its first.
    pub duplicates: u64,
    /// Length and start of the longest gap between consecutive acknowledgements, in nanoseconds.
    pub longest_gap: Option<(u64, u64)>,
    /// Descriptions of the first few anomalies.
    pub problems: Vec<String>,
}

impl Comparison {
    /// Returns whether every line was acknowledged and none is lost, unexpected or reordered.
    pub fn is_valid(&self) -> bool {
        [self.lost, self.invented, self.reordered, self.unacknowledged].iter().all(|count| *count == 0)
    }

    fn problem(&mut self, text: String) {
        if self.problems.len() < 10 {
            self.problems.push(text);
        }
    }
}

/// Compares sends with deliveries. `sent` must contain each line once.
pub fn compare(sent: &[Sent], delivered: &[Delivery]) -> Comparison {
    let mut result = Comparison::default();
    let mut first: BTreeMap<u64, &Delivery> = BTreeMap::new();
    let by_line: BTreeMap<u64, &Sent> = sent.iter().map(|sent| (sent.line, sent)).collect();
    for delivery in delivered {
        let known = delivery.line.and_then(|line| by_line.get(&line).map(|sent| (line, *sent)));
        let Some((line, sent)) = known else {
            result.invented += 1;
            result.problem(format!("queue {} offset {} matches no line", delivery.queue, delivery.offset));
            continue;
        };
        if let Outcome::NotStored(reason) = &sent.outcome {
            result.invented += 1;
            result.problem(format!("line {line} was delivered although its send failed: {reason}"));
        }
        let mut repeated = true;
        first.entry(line).or_insert_with(|| {
            repeated = false;
            delivery
        });
        result.duplicates += u64::from(repeated);
    }
    for sent in sent {
        match &sent.outcome {
            Outcome::Acknowledged { queue, offset } => {
                result.acknowledged += 1;
                match first.get(&sent.line) {
                    None => {
                        result.lost += 1;
                        result.problem(format!(
                            "line {} was acknowledged at offset {offset} but never delivered",
                            sent.line
                        ));
                    }
                    Some(delivered)
                        if delivered.offset != *offset
                            || queue.is_some_and(|queue| queue != delivered.queue) =>
                    {
                        result.reordered += 1;
                        let actual = delivered.offset;
                        result.problem(format!(
                            "line {} was acknowledged at offset {offset} but delivered from {actual}",
                            sent.line
                        ));
                    }
                    Some(_) => {}
                }
            }
            Outcome::NotStored(reason) | Outcome::Unknown(reason) => {
                result.unacknowledged += 1;
                result.problem(format!("line {} was not acknowledged: {reason}", sent.line));
            }
        }
    }
    order_of_sends(sent, &first, &mut result);
    order_of_deliveries(delivered, &mut result);
    result.longest_gap = longest_gap(sent);
    result
}

/// Checks real-time order per queue: if A was acknowledged before B started, A has the lower offset.
fn order_of_sends(sent: &[Sent], first: &BTreeMap<u64, &Delivery>, result: &mut Comparison) {
    let mut queues: BTreeMap<u32, Vec<(&Sent, u64)>> = BTreeMap::new();
    for sent in sent {
        if let Outcome::Acknowledged { queue, offset } = sent.outcome
            && let Some(queue) = queue.or_else(|| first.get(&sent.line).map(|delivered| delivered.queue))
        {
            queues.entry(queue).or_default().push((sent, offset));
        }
    }
    for (queue, mut sends) in queues {
        let mut ended = sends.clone();
        sends.sort_by_key(|(sent, _)| sent.begin);
        ended.sort_by_key(|(sent, _)| sent.end);
        let mut ended = ended.into_iter().peekable();
        let mut largest: Option<(&Sent, u64)> = None;
        for (sent, offset) in sends {
            while let Some(before) = ended.next_if(|(before, _)| before.end < sent.begin) {
                if largest.is_none_or(|(_, max_offset)| before.1 > max_offset) {
                    largest = Some(before);
                }
            }
            if let Some((before, max_offset)) = largest
                && offset <= max_offset
            {
                result.reordered += 1;
                let (line, other) = (sent.line, before.line);
                result.problem(format!(
                    "queue {queue}: line {line} has offset {offset}, but line {other}, acknowledged earlier, has {max_offset}"
                ));
            }
        }
    }
}

/// Checks that first deliveries have increasing offsets per queue, as they must for one sequential consumer.
fn order_of_deliveries(delivered: &[Delivery], result: &mut Comparison) {
    let mut last: BTreeMap<u32, u64> = BTreeMap::new();
    for delivery in delivered.iter().filter(|delivery| delivery.attempt == 1) {
        let before = last.insert(delivery.queue, delivery.offset);
        if let Some(before) = before.filter(|before| *before >= delivery.offset) {
            result.reordered += 1;
            let (queue, offset) = (delivery.queue, delivery.offset);
            result.problem(format!("queue {queue}: offset {offset} was first delivered after {before}"));
        }
    }
}

/// Returns the length and start of the longest gap between consecutive acknowledgements.
pub fn longest_gap(sent: &[Sent]) -> Option<(u64, u64)> {
    let acknowledged = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acknowledged { .. }));
    let mut ends: Vec<u64> = acknowledged.map(|sent| sent.end).collect();
    ends.sort_unstable();
    ends.windows(2).map(|pair| (pair[1] - pair[0], pair[0])).max()
}

#[doc(hidden)]
pub use self::{Comparison as Judgement, Delivery as Came, compare as judge};

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(line: u64, begin: u64, end: u64, offset: u64) -> Sent {
        Sent {
            line,
            begin,
            end,
            outcome: Outcome::Acknowledged { queue: Some(0), offset },
            broker_group: None,
        }
    }

    fn delivered(line: u64, offset: u64) -> Delivery {
        Delivery { line: Some(line), queue: 0, offset, attempt: 1 }
    }

    fn three() -> (Vec<Sent>, Vec<Delivery>) {
        let sent = vec![sent(1, 0, 10, 0), sent(2, 20, 30, 1), sent(3, 90, 100, 2)];
        (sent, vec![delivered(1, 0), delivered(2, 1), delivered(3, 2)])
    }

    #[test]
    fn exactly_once_in_order_is_valid() {
        let (sent, delivered) = three();
        let result = compare(&sent, &delivered);
        assert!(result.is_valid(), "{result:?}");
        assert_eq!((result.acknowledged, result.duplicates, result.longest_gap), (3, 0, Some((70, 30))));
    }

    #[test]
    fn a_missing_line_is_lost() {
        let (sent, mut delivered) = three();
        delivered.remove(1);
        let result = compare(&sent, &delivered);
        assert_eq!((result.lost, result.is_valid()), (1, false));
        assert!(result.problems[0].contains("line 2"));
    }

    #[test]
    fn unknown_messages_and_failed_sends_are_unexpected() {
        let (mut sent, mut delivered) = three();
        delivered.push(Delivery { line: None, queue: 0, offset: 3, attempt: 1 });
        sent[0].outcome = Outcome::NotStored("42900".into());
        let result = compare(&sent, &delivered);
        assert_eq!((result.invented, result.unacknowledged), (2, 1));
    }

    #[test]
    fn a_second_delivery_is_counted_and_allowed() {
        let (sent, mut delivered) = three();
        delivered.push(Delivery { attempt: 2, ..delivered[0].clone() });
        let result = compare(&sent, &delivered);
        assert!(result.is_valid());
        assert_eq!(result.duplicates, 1);
    }

    #[test]
    fn indeterminate_send_is_unacknowledged_but_not_lost() {
        let (mut sent, delivered) = three();
        sent[2].outcome = Outcome::Unknown("deadline".into());
        let result = compare(&sent, &delivered[..2]);
        assert_eq!(
            (result.lost, result.invented, result.unacknowledged, result.is_valid()),
            (0, 0, 1, false)
        );
    }

    #[test]
    fn offsets_against_the_order_of_sends_are_reordered() {
        let sends = [sent(1, 0, 10, 1), sent(2, 20, 30, 0)];
        assert_eq!(compare(&sends, &[delivered(2, 0), delivered(1, 1)]).reordered, 1);
        let concurrent = [sent(1, 0, 25, 1), sent(2, 20, 30, 0)];
        assert_eq!(compare(&concurrent, &[delivered(2, 0), delivered(1, 1)]).reordered, 0);
    }

    #[test]
    fn decreasing_or_mismatched_offsets_are_reordered() {
        let (sent, mut deliveries) = three();
        deliveries.swap(0, 1);
        assert_eq!(compare(&sent, &deliveries).reordered, 1);
        let (sent, mut deliveries) = three();
        deliveries[2].offset = 7;
        assert_eq!(compare(&sent, &deliveries).reordered, 1);
    }
}
