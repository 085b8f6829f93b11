//! The optional parts of a run, and the rules for combining them.

use std::path::PathBuf;

use super::{Action, Protocol, Settings, Workload};
use crate::nemesis::schedule::Class;

/// The workloads that hold while retention deletes messages.
pub(crate) const WITH_RETENTION: [&str; 4] = ["retain", "contract", "meta", "remoting-lock"];
/// The workloads that know what a destructive action may do.
pub(crate) const WITH_DESTRUCTION: [&str; 2] = ["contract", "stream"];

/// What a run does in addition to its [`Settings`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Extras {
    /// Further workloads on the same cluster. Each writes its history to a directory of its name.
    pub workloads: Vec<Workload>,
    /// Operator actions, which take turns with the faults.
    pub actions: Vec<Action>,
    /// The protocol of producers.
    pub protocol: Protocol,
    /// Messages per second of the stream workload, if they differ from the rate of the others.
    pub stream_rate: Option<u32>,
    /// Directory of the binaries for [`Action::Upgrade`].
    pub upgrade_to: Option<PathBuf>,
    /// Whether to write the requests of the contract and stream workloads to `requests.jsonl`.
    pub trace_requests: bool,
}

impl Extras {
    /// Rejects combinations that have no effect, or in which a correct cluster would fail.
    pub fn validate(&self, settings: &Settings) -> Result<(), String> {
        let workloads = Vec::from_iter([&settings.workload].into_iter().chain(&self.workloads));
        let names = Vec::from_iter(workloads.iter().map(|workload| workload.name));
        let (runs, acts) = (|name| names.contains(&name), |action| self.actions.contains(&action));
        let only = |allowed: &[&str]| names.iter().all(|name| allowed.contains(name));
        let (cluster, rewinds) = (&settings.cluster, acts(Action::Restore) || acts(Action::Recover));
        let corrupts = settings.faults.iter().any(|class| matches!(class, Class::File | Class::Combined));
        let rules = [
            ((1..names.len()).any(|at| names[..at].contains(&names[at])), "a workload is named twice"),
            (
                runs("retain") && !only(&WITH_RETENTION),
                "retain runs only with contract, meta and remoting-lock",
            ),
            (
                self.actions.iter().any(|action| action.is_destructive()) && !only(&WITH_DESTRUCTION),
                "retire, restore and recover run only with the workloads contract and stream",
            ),
            (
                rewinds && (!cluster.sandbox || cluster.pair || corrupts),
                "restore and recover need --sandbox, and exclude --pair and the faults file and combined",
            ),
            (
                acts(Action::Retire) && (cluster.groups < 2 || settings.snapshots),
                "retire needs --groups 2 or more, and excludes the fault member",
            ),
            (
                (acts(Action::Firewall) || acts(Action::Disconnect)) && !cluster.sandbox,
                "firewall and disconnect need --sandbox",
            ),
            (acts(Action::Resize) && !runs("queue"), "resize needs the workload queue"),
            (
                acts(Action::Upgrade) != self.upgrade_to.is_some(),
                "--actions upgrade and --upgrade-to need each other",
            ),
            (
                acts(Action::Upgrade) && runs("contract"),
                "upgrade excludes contract, which needs the latest feature level",
            ),
            (self.stream_rate.is_some() && !runs("stream"), "--stream-rate needs the workload stream"),
            (
                self.trace_requests && !runs("contract") && !runs("stream"),
                "--trace-requests needs the workload contract or stream",
            ),
            (
                self.protocol != Protocol::Grpc && !workloads.iter().any(|workload| workload.varies_requests),
                "--protocol does not apply to dedup, topic, meta and remoting-lock",
            ),
        ];
        rules.into_iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, rule)| Err(rule.to_owned()))
    }
}
