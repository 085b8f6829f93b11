//! Describes one run of the soak test.

use std::fmt;
use std::path::PathBuf;

use rand::seq::SliceRandom;

use super::Settings;
use crate::generator::stream;
use crate::nemesis::schedule::Class;

/// Fault classes per run. Each must take effect twice, so more would make short runs overrun.
const CLASSES_PER_RUN: usize = 3;
/// Every mix has one of these, because a run whose leaders never change is not valid.
const LEADER_CHANGING: [Class; 4] = [Class::Kill, Class::Pause, Class::Partition, Class::Power];

/// The shape of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Layout {
    /// One broker group of three replicas
    OneGroup,
    /// Three broker groups, with host names
    ThreeGroups,
    /// Master and slave with a witness
    Pair,
    /// One broker group that requires TLS and credentials
    Secure,
}

impl Layout {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::OneGroup => "one-group",
            Self::ThreeGroups => "three-groups",
            Self::Pair => "pair",
            Self::Secure => "secure",
        }
    }

    fn options(self) -> &'static [&'static str] {
        match self {
            Self::OneGroup => &[],
            Self::ThreeGroups => &["--groups", "3", "--host-names"],
            Self::Pair => &["--pair"],
            Self::Secure => &["--secure"],
        }
    }
}

/// A workload in a layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) workload: String,
    pub(super) layout: Layout,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.workload, self.layout.name())
    }
}

#[derive(Debug, Clone)]
pub(super) struct Run {
    pub(super) cell: Cell,
    pub(super) seed: u64,
    classes: Vec<Class>,
}

impl Run {
    /// Chooses the faults from the seed.
    pub(super) fn new(cell: Cell, seed: u64) -> Self {
        let mut classes: Vec<Class> = Class::all().collect();
        classes.shuffle(&mut stream(seed, "mix"));
        let changing = classes.iter().position(|class| LEADER_CHANGING.contains(class));
        classes.swap(0, changing.unwrap_or(0));
        classes.truncate(CLASSES_PER_RUN);
        Self { cell, seed, classes }
    }

    /// Returns the value of `--nemesis`.
    pub(super) fn nemesis(&self) -> String {
        self.classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(",")
    }

    /// Returns the output directory.
    pub(super) fn dir(&self, settings: &Settings) -> PathBuf {
        settings.out.join(format!("{}-{}-{}", self.cell.workload, self.cell.layout.name(), self.seed))
    }

    /// Returns the arguments of `mqjepsen` that repeat this run.
    pub(super) fn arguments(&self, settings: &Settings) -> Vec<String> {
        let short = |time| humantime::format_duration(time).to_string().replace(' ', "");
        let options = [
            ("--workload", self.cell.workload.clone()),
            ("--nemesis", self.nemesis()),
            ("--time-limit", short(settings.time_limit)),
            ("--rate", settings.rate.to_string()),
            ("--interval", short(settings.interval)),
            ("--seed", self.seed.to_string()),
            ("--timers", settings.timers.clone()),
            ("--bin", settings.bin.display().to_string()),
        ];
        let flags = ["test", "--sandbox"].iter().chain(self.cell.layout.options()).map(ToString::to_string);
        flags.chain(options.into_iter().flat_map(|(name, value)| [name.to_owned(), value])).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_mix_changes_leaders_and_every_class_occurs() {
        let mut seen = BTreeSet::new();
        for seed in 0..100 {
            let run = Run::new(Cell { workload: "log".into(), layout: Layout::Pair }, seed);
            assert!(LEADER_CHANGING.contains(&run.classes[0]), "{run:?}");
            assert_eq!(run.classes.iter().collect::<BTreeSet<_>>().len(), CLASSES_PER_RUN);
            seen.extend(run.classes);
        }
        assert_eq!(seen, Class::all().collect());
    }
}
