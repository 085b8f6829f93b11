//! Schedules faults in rounds. Each round has every enabled pair of class and target, in a seeded order.

use std::str::FromStr;

use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGSTOP, later SIGCONT.
    Pause,
    /// SIGKILL of all processes at once, followed by a restart.
    KillAll,
    /// Partitions one machine from all others.
    Partition,
    /// Power cut.
    Power,
    /// Power cut with torn writes: some unsynced sectors survive.
    Torn,
    /// A broker's disk fills up.
    Full,
    /// A broker's disk hangs.
    Stall,
    /// A sync of a broker fails.
    SyncError,
    /// A bit flips in a file of a broker.
    File,
    /// A member is removed, wiped and added again, demoted and promoted, or made leader.
    Member,
    /// Wall clocks step.
    Clock,
    /// Links between machines delay packets.
    Delay,
    /// Corruption or a power cut on one member while another is absent.
    Combined,
}

/// All classes with their names.
const NAMES: [(Class, &str); 14] = [
    (Class::Kill, "kill"),
    (Class::Pause, "pause"),
    (Class::KillAll, "kill-all"),
    (Class::Partition, "cut"),
    (Class::Power, "power"),
    (Class::Torn, "torn"),
    (Class::Full, "full"),
    (Class::Stall, "stall"),
    (Class::SyncError, "sync-error"),
    (Class::File, "file"),
    (Class::Member, "member"),
    (Class::Clock, "clock"),
    (Class::Delay, "delay"),
    (Class::Combined, "combined"),
];

impl Class {
    /// Returns all classes.
    pub fn all() -> impl Iterator<Item = Self> {
        NAMES.into_iter().map(|(class, _)| class)
    }

    /// Returns the name used on the command line and in the history.
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(class, _)| *class == self).map_or("", |(_, name)| name)
    }

    /// Returns whether this can keep a node from responding without closing its clients' connections.
    pub(crate) fn is_silent(self) -> bool {
        matches!(self, Self::Pause | Self::Partition | Self::Stall | Self::Delay | Self::Combined)
    }

    /// Returns whether this is a network, clock or disk fault, which requires a sandbox.
    pub fn needs_sandbox(self) -> bool {
        !matches!(self, Self::Kill | Self::Pause | Self::KillAll | Self::Member)
    }

    pub(super) fn targets(self) -> &'static [Target] {
        match self {
            Self::Kill | Self::Pause | Self::Member => {
                &[Target::Leader, Target::Random, Target::NameLeader, Target::NameRandom]
            }
            Self::KillAll => &[Target::All],
            Self::Power | Self::Torn => &[Target::Leader, Target::Random, Target::NameLeader, Target::All],
            Self::Partition | Self::Combined => &[Target::Leader, Target::Random, Target::NameLeader],
            Self::Clock => &[Target::AtLeader, Target::Subset],
            Self::Delay => &[Target::AtLeader, Target::Random, Target::All],
            Self::Full | Self::Stall | Self::SyncError => &[Target::Leader, Target::Random],
            Self::File => &[Target::Random],
        }
    }
}

impl FromStr for Class {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found.map(|(class, _)| *class).ok_or_else(|| {
            let names: Vec<_> = NAMES.iter().map(|(_, name)| *name).collect();
            format!("unknown fault `{text}`; expected one of: {}", names.join(", "))
        })
    }
}

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// Leader of a broker group.
    Leader,
    /// A leader, with a fault that need not depose it.
    AtLeader,
    /// Any member of the broker groups.
    Random,
    /// Leader of the name servers.
    NameLeader,
    /// Any name server.
    NameRandom,
    /// Any subset of the nodes.
    Subset,
    /// All nodes.
    All,
}

impl Target {
    /// Returns the name used in the history.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Random => "random",
            Self::NameLeader => "ns-leader",
            Self::NameRandom => "ns-random",
            Self::AtLeader => "at-leader",
            Self::Subset => "subset",
            Self::All => "all",
        }
    }
}

/// A scheduled fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduledFault {
    /// Kind of fault.
    pub class: Class,
    /// Node to target.
    pub target: Target,
}

/// Returns one shuffled round. Faults on broker leaders run first, at least one per broker group, so that
/// short runs get leader changes too. With `name_servers`, those on the name servers' leader precede them.
pub fn round(
    classes: &[Class],
    broker_groups: usize,
    name_servers: bool,
    random: &mut ChaCha8Rng,
) -> Vec<ScheduledFault> {
    let all = classes.iter().flat_map(|class| {
        class.targets().iter().map(|target| ScheduledFault { class: *class, target: *target })
    });
    let (mut leaders, mut others): (Vec<_>, Vec<_>) =
        all.partition(|planned| planned.target == Target::Leader);
    others.shuffle(random);
    leaders.shuffle(random);
    // The caller pops from the end.
    others.extend(leaders.iter().cycle().take(leaders.len().max(broker_groups)));
    others.sort_by_key(|planned| name_servers && planned.target == Target::NameLeader);
    others
}

#[doc(hidden)]
pub use self::ScheduledFault as Planned;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::stream;

    #[test]
    fn a_round_has_every_pair_once_and_repeats_for_a_seed() {
        let classes = [Class::Kill, Class::Pause];
        let first = round(&classes, 1, false, &mut stream(3, "nemesis"));
        assert_eq!(first, round(&classes, 1, false, &mut stream(3, "nemesis")));
        let mut sorted = first.clone();
        sorted.sort();
        sorted.dedup();
        assert_eq!(sorted.len(), 8);
        assert!(first[6..].iter().all(|planned| planned.target == Target::Leader));
    }

    #[test]
    fn a_round_has_a_fault_for_the_leader_of_each_broker_group() {
        let round = round(&[Class::Kill, Class::Pause], 3, false, &mut stream(3, "nemesis"));
        assert_eq!(round.len(), 9);
        assert!(round[6..].iter().all(|planned| planned.target == Target::Leader));
    }

    #[test]
    fn the_name_servers_leader_can_come_first() {
        let round = round(&[Class::Partition, Class::Power], 1, true, &mut stream(3, "nemesis"));
        let targets: Vec<_> = round.iter().rev().take(4).map(|planned| planned.target).collect();
        assert_eq!(targets, [Target::NameLeader, Target::NameLeader, Target::Leader, Target::Leader]);
    }

    #[test]
    fn only_kill_all_targets_all_nodes() {
        let round = round(&[Class::Kill, Class::KillAll], 1, false, &mut stream(3, "nemesis"));
        let all: Vec<_> = round.iter().filter(|planned| planned.target == Target::All).collect();
        assert_eq!(all, [&ScheduledFault { class: Class::KillAll, target: Target::All }]);
        assert_eq!(round.len(), 5);
    }

    #[test]
    fn every_class_has_a_name_and_a_target() {
        for (class, name) in NAMES {
            assert_eq!((name.parse(), class.name()), (Ok(class), name));
            assert!(!round(&[class], 1, false, &mut stream(3, "nemesis")).is_empty(), "{name}");
        }
        assert!(Class::Power.needs_sandbox() && !Class::KillAll.needs_sandbox());
    }

    #[test]
    fn unknown_classes_are_named() {
        assert_eq!("kill".parse(), Ok(Class::Kill));
        let error = "kil".parse::<Class>().expect_err("unknown");
        assert!(error.contains("`kil`") && error.contains("pause"));
    }
}
