//! The interface between a run and its workload.

use std::sync::Arc;
use std::time::Duration;

use super::log::Member;
use crate::cluster::{Cluster, Observer};
use crate::history::Recorder;
use crate::history::record::{Payload, Phase, Role};
use crate::rpc::Target;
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
        Target::new(&self.settings.workload.topic(), &self.cluster)
    }

    /// Returns the brokers that serve clients.
    pub fn members(&self) -> Vec<Member> {
        Member::from_addresses(&self.cluster.clients, &self.cluster.brokers)
    }

    /// Records the start of a phase.
    pub fn phase(&self, name: &str) {
        self.recorder.record_event(Role::Harness, Payload::Phase(Phase { name: name.into() }));
    }

    /// Records a failed recovery unless all final operations, named by `what`, were acknowledged.
    pub fn expect_acknowledged(&self, acknowledged: u64, what: &str) {
        if acknowledged < FINAL_OPERATIONS {
            self.phase(&format!(
                "failed: {acknowledged} of {FINAL_OPERATIONS} {what} acknowledged after the recovery"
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
