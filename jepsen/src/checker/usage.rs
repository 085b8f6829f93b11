//! Checks that the memory, open files and disk usage of each node level off in a long run with retention (`growth`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Anomaly, Findings, script};
use crate::history::record::Record;

/// Interval of the `usage: NODE KIB FILES KIB` phases.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Caches and deduplication windows are still filling in a run of less than 30 minutes.
const SAMPLES_MIN: usize = 180;
/// Each resource, and how much it may grow beyond a tenth.
const RESOURCES: [(&str, u64); 3] = [("KiB of memory", 4_096), ("open files", 8), ("KiB of disk", 8_192)];

/// Compares the median of the last third of the run with that of the second.
pub(super) fn check(records: &[Record], findings: &mut Findings) {
    let mut series: BTreeMap<_, Vec<(u64, u64)>> = BTreeMap::new();
    for (sample, record) in script::phases_with(records, "usage: ") {
        let (node, values) = sample.split_once(' ').unwrap_or_default();
        for (resource, value) in RESOURCES.into_iter().zip(values.split(' ').flat_map(str::parse)) {
            series.entry((node, resource)).or_default().push((value, record));
        }
    }
    for ((node, (resource, slack)), mut samples) in
        series.into_iter().filter(|(_, samples)| samples.len() >= SAMPLES_MIN)
    {
        let third = samples.len() / 3;
        let [(first, _), (second, from), (last, to)] =
            [0, 1, 2].map(|part| *samples[part * third..][..third].select_nth_unstable(third / 2).1);
        let text = format!("{node} had {first}, {second} and {last} {resource} in the thirds of the run");
        if last > second + second / 10 + slack {
            findings.anomalies.push(Anomaly::new("growth", text, [from, to]));
        } else {
            findings.notes.push(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{Kind, Payload, Phase, Process, Role};

    #[test]
    fn steady_growth_is_an_anomaly_but_a_filling_cache_and_a_sawtooth_are_not() {
        let sample = |i: u64| {
            let name = format!("usage: b1 {} {} {}", 10_000 * i.min(50), 100 + i, 100_000 + 20_000 * (i % 6));
            let (p, op) = (Process::Role(Role::Monitor), Payload::Phase(Phase { name }));
            Record { i, t: i, w: i, p, ty: Kind::Info, op, n: Vec::new(), err: None }
        };
        let mut findings = Findings::default();
        check(&Vec::from_iter((0..SAMPLES_MIN as u64).map(sample)), &mut findings);
        let texts = Vec::from_iter(findings.anomalies.iter().map(|anomaly| &*anomaly.text));
        assert_eq!(texts, ["b1 had 130, 190 and 250 open files in the thirds of the run"]);
        assert_eq!(findings.notes.len(), 2);
    }
}
