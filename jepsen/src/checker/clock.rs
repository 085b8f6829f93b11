//! Derives from the `clock` faults of a history how far due time can have been ahead of real time.
//!
//! Due time is the median of the voters' wall clocks and never decreases. It is therefore at most the highest
//! value that a majority of those clocks has reached so far.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::History;
use crate::history::record::Payload;

/// Topology of a pair, whose third voter is the witness in `n3`.
pub const PAIR: &str = "ns3-pair";
const NS_PER_MS: u64 = 1_000_000;

/// Formats the detail of a `start` or `step` record.
pub fn offset_detail(offset_ms: i64) -> String {
    format!("{offset_ms:+} ms")
}

/// The times at which a majority of the voters' clocks may have been ahead.
#[derive(Debug)]
pub struct Skews {
    /// Wall time at the start of the history, in ns.
    origin: u64,
    /// Start and end in history time, and the lead of the majority in ms.
    periods: Vec<(u64, u64, u64)>,
    /// The history time at which a second voter's clock was first wrong, in either direction.
    pub(crate) majority_wrong_at: Option<u64>,
}

impl Skews {
    /// Reads the faults. A node's greatest offset counts until its `stop`, because a leader may not have seen
    /// a later step.
    pub fn from_history(history: &History) -> Self {
        let voters = ["b1", "b2", if history.header.topology == PAIR { "n3" } else { "b3" }];
        let mut leads: BTreeMap<&str, u64> = voters.map(|node| (node, 0)).into();
        let mut periods: Vec<(u64, u64, u64)> = Vec::new();
        let (mut wrong, mut majority_wrong_at) = (BTreeSet::new(), None);
        for record in &history.records {
            let Payload::Fault(fault) = &record.op else { continue };
            let Some(lead) = leads.get_mut(fault.node.as_str()).filter(|_| fault.class == "clock") else {
                continue;
            };
            match fault.step.as_str() {
                "start" | "step" => {
                    let offset = fault.detail.strip_suffix(" ms").and_then(|ms| ms.parse::<i64>().ok());
                    *lead = (*lead).max(offset.unwrap_or(0).max(0).unsigned_abs());
                    wrong.insert(&fault.node);
                }
                "stop" => {
                    *lead = 0;
                    wrong.remove(&fault.node);
                }
                _ => continue,
            }
            majority_wrong_at = majority_wrong_at.or((wrong.len() > 1).then_some(record.t));
            if let Some((_, end, _)) = periods.last_mut() {
                *end = record.t;
            }
            let mut sorted: Vec<u64> = leads.values().copied().collect();
            sorted.sort_unstable();
            periods.push((record.t, u64::MAX, sorted[1]));
        }
        periods.retain(|(_, _, lead)| *lead > 0);
        let origin = history.records.first().map_or(0, |record| record.w.saturating_sub(record.t));
        Self { origin, periods, majority_wrong_at }
    }

    /// Returns the real wall time at history time `t`, in Unix ms.
    pub fn real_ms(&self, t: u64) -> u64 {
        self.origin.saturating_add(t) / NS_PER_MS
    }

    /// Returns the greatest due time that a broker group can have reached by history time `t`, in Unix ms.
    pub fn latest_due_ms(&self, t: u64) -> u64 {
        let begun = self.periods.iter().take_while(|(start, ..)| *start <= t);
        begun.map(|(_, end, lead)| self.real_ms(t.min(*end)) + lead).fold(self.real_ms(t), u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::test_util::HistoryBuilder;
    use crate::history::record::{Fault, Role};

    /// Takes one step per second from 1 s on.
    fn skews(topology: &str, steps: &[(&str, &str, i64)]) -> Skews {
        let mut builder = HistoryBuilder::new(&[]);
        for (node, step, offset) in steps {
            let (class, target, node, step) =
                ("clock".into(), "subset".into(), (*node).into(), (*step).into());
            let fault =
                Fault { class, target, node, step, took_effect: None, detail: offset_detail(*offset) };
            builder.pause_ms(1_000).record_event(Role::Nemesis, Payload::Fault(fault));
        }
        let mut history = builder.history();
        history.header.topology = topology.into();
        Skews::from_history(&history)
    }

    /// Returns how far due time may be ahead at 0.5 s, 1.5 s and so on.
    fn leads(topology: &str, steps: &[(&str, &str, i64)]) -> Vec<u64> {
        let skews = skews(topology, steps);
        let times = (0..=steps.len() as u64).map(|second| (second * 1_000 + 500) * NS_PER_MS);
        times.map(|t| (skews.latest_due_ms(t) - skews.real_ms(t)) / 100 * 100).collect()
    }

    #[test]
    fn a_minority_or_slow_clocks_allow_nothing() {
        let steps = [("b1", "start", 9_000), ("b2", "start", -9_000), ("n3", "start", 9_000)];
        assert_eq!(leads("ns3-b3", &steps), [0; 4]);
        let in_turn = [("b1", "start", 9_000), ("b1", "stop", 0), ("b2", "start", 9_000)];
        assert_eq!(leads("ns3-b3", &in_turn), [0; 4]);
        let seconds = |steps| skews("ns3-b3", steps).majority_wrong_at.map(|t| t / NS_PER_MS / 1_000);
        assert_eq!([&steps, &in_turn].map(|steps| seconds(steps)), [Some(2), None]);
    }

    #[test]
    fn the_lead_of_a_majority_lasts_until_real_time_catches_up() {
        let steps = [
            ("b1", "start", 9_000),
            ("b3", "start", 1_000),
            ("b3", "step", -5_000),
            ("b3", "stop", 0),
            ("b1", "stop", 0),
        ];
        assert_eq!(leads("ns3-b3", &steps), [0, 0, 1_000, 1_000, 500, 0]);
    }

    #[test]
    fn the_clock_of_the_witness_counts() {
        assert_eq!(leads(PAIR, &[("b1", "start", 9_000), ("n3", "start", 4_000)]), [0, 0, 4_000]);
    }
}
