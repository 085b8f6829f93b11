//! The interface between a run and its workload.

use std::sync::Arc;
use std::time::Duration;

use super::log::Member;
use super::streak::{is_slow, is_stall};
use crate::cluster::{Cluster, Observer};
use crate::history::Recorder;
use crate::history::record::{Payload, Phase, Process, Record, Role};
use crate::rpc::Target;
use crate::rpc::wire::Wire;
use crate::run::Settings;
use crate::setup;

/// Queues of a workload's topic in each broker group.
pub const QUEUES: u32 = 4;
/// Time for the final phase to consume what is left.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of operations that must all succeed after the recovery.
pub const FINAL_OPERATIONS: u64 = 25;
/// First process number of the drain, beyond those that the main phase reaches.
pub const DRAIN_PROCESS: u64 = 1_000_000;
/// First process number of the final operations.
pub const PROBE_PROCESS: u64 = 2_000_000;
/// First process number of the final scans.
pub const SCAN_PROCESS: u64 = 3_000_000;

/// What a workload needs of its run.
#[derive(Debug, Clone)]
pub struct Context {
    /// Settings of the run.
    pub settings: Settings,
    /// Run id, embedded in every message.
    pub run: String,
    /// The cluster.
    pub cluster: Arc<Cluster>,
    /// Finds leaders.
    pub observer: Arc<Observer>,
    /// History recorder.
    pub recorder: Recorder,
}

impl Context {
    /// Returns the workload's topic in every broker group.
    pub fn target(&self) -> Target {
        let mut target = Target::new(&self.settings.workload.topic(), &self.cluster);
        target.connectors.user.wire =
            self.cluster.wire.clone().filter(|_| self.settings.workload.varies_requests);
        target
    }

    /// Returns what the run's clients share.
    pub(crate) fn wire(&self) -> Arc<Wire> {
        self.cluster.wire.clone().expect("a run sets it before it creates a driver")
    }

    /// Returns a numeric setting of the brokers, unless it has its default.
    pub(crate) fn setting(&self, key: &str) -> Option<u64> {
        self.setting_text(key)?.parse().ok()
    }

    fn setting_text(&self, key: &str) -> Option<&str> {
        self.settings
            .cluster
            .settings
            .iter()
            .rev()
            .find_map(|setting| setting.strip_prefix(key)?.strip_prefix('='))
    }

    pub(crate) fn creates_topics(&self) -> bool {
        self.setting_text("auto_create_topics") == Some("true")
    }

    /// Returns the retention period if expired messages are deleted at any hour.
    pub(crate) fn retention(&self) -> Option<Duration> {
        self.setting_text("retention.delete_when").filter(|hours| *hours == "[]")?;
        self.setting("retention.file_reserved_s").map(Duration::from_secs)
    }

    /// Returns the brokers that serve clients.
    pub fn members(&self) -> Vec<Member> {
        Member::from_addresses(&self.cluster.clients, &self.cluster.brokers)
    }

    /// Records the start of a phase.
    pub fn phase(&self, name: &str) {
        self.recorder.record_event(Role::Harness, Payload::Phase(Phase { name: name.into() }));
    }

    /// Records a failed recovery unless all final operations, named by `what`, were acknowledged. If some were and the
    /// others timed out or were rejected as busy, the run has no verdict instead.
    pub fn expect_acknowledged(&self, acknowledged: u64, what: &str) {
        if acknowledged < FINAL_OPERATIONS {
            let is_excused = acknowledged > 0 && probes_were_only_slow(&self.recorder.snapshot().records);
            let verdict = if is_excused { "unmet" } else { "failed" };
            self.phase(&format!(
                "{verdict}: {acknowledged} of {FINAL_OPERATIONS} {what} acknowledged after the recovery"
            ));
        }
    }

    /// Creates the workload's topic and consumer groups in every broker group.
    pub async fn create_topic_and_groups(&self) -> anyhow::Result<()> {
        let workload = &self.settings.workload;
        let queues = (QUEUES, workload.message_type);
        setup::typed_topic_and_groups(&self.cluster, &workload.topic(), queues, workload.groups).await
    }
}

fn probes_were_only_slow(records: &[Record]) -> bool {
    let probes =
        records.iter().filter(|record| matches!(record.p, Process::Worker(PROBE_PROCESS..SCAN_PROCESS)));
    let causes = Vec::from_iter(probes.filter_map(|record| record.err.as_ref()));
    // An earlier election only restarted the count.
    causes.last().is_some_and(|cause| is_slow(cause)) && causes.into_iter().all(is_stall)
}

/// Runs one workload. A run calls each method once, in this order. An error is a harness failure.
#[tonic::async_trait(?Send)]
pub trait Driver {
    /// Prepares a healthy cluster. Must create [`Workload::topic`](super::Workload::topic).
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        context.create_topic_and_groups().await
    }

    /// Starts the load of the main phase.
    fn start(&mut self, context: &Context);

    /// Stops the load. Faults may not have been healed yet.
    async fn stop(&mut self) -> anyhow::Result<()>;

    /// After the recovery, reads everything back with new clients and runs operations that must all succeed.
    async fn finish(&mut self, context: &Context) -> anyhow::Result<()>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{Cause, Kind, Send};

    #[test]
    fn only_timeouts_excuse_a_failed_probe() {
        let failure = |(process, code): (u64, &str)| {
            let (op, err) =
                (Payload::Send(Send::new("m", None)), Some(Cause { code: code.into(), msg: String::new() }));
            Record { i: 0, t: 0, w: 0, p: Process::Worker(process), ty: Kind::Info, op, n: Vec::new(), err }
        };
        assert!(probes_were_only_slow(&[(1, "50001"), (PROBE_PROCESS, "deadline")].map(failure)));
        assert!(probes_were_only_slow(&[(PROBE_PROCESS, "50002"), (PROBE_PROCESS, "deadline")].map(failure)));
        assert!(!probes_were_only_slow(&[(PROBE_PROCESS, "50002")].map(failure)));
        assert!(!probes_were_only_slow(
            &[(PROBE_PROCESS, "deadline"), (PROBE_PROCESS + 1, "50001")].map(failure)
        ));
    }
}
