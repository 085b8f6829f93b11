//! Describes one run of the soak test.

use std::fmt;
use std::path::PathBuf;

use super::{Settings, Swarm};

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

    pub(super) fn options(self) -> &'static [&'static str] {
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
}

impl Run {
    /// Returns the output directory.
    pub(super) fn dir(&self, settings: &Settings) -> PathBuf {
        settings.out.join(format!("{}-{}-{}", self.cell.workload, self.cell.layout.name(), self.seed))
    }

    /// Returns the arguments of `mqjepsen` that repeat this run.
    pub(super) fn arguments(&self, settings: &Settings) -> Vec<String> {
        let short = |time| humantime::format_duration(time).to_string().replace(' ', "");
        let options = [
            ("--time-limit", short(settings.time_limit)),
            ("--interval", short(settings.interval)),
            ("--timers", settings.timers.clone()),
            ("--bin", settings.bin.display().to_string()),
        ];
        let (workload, rate) =
            (Some(self.cell.workload.clone()), Some(settings.rate).filter(|rate| *rate > 0));
        let drawn = Swarm { workload, layout: Some(self.cell.layout), rate }.arguments(self.seed);
        drawn
            .into_iter()
            .chain(options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]))
            .collect()
    }
}
