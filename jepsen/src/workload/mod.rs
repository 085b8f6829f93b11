//! Workloads: client operations against a cluster, recorded as a history.

mod actor;
mod api_client;
pub(crate) mod client;
mod consumers;
mod contract;
mod dedup;
pub mod driver;
pub mod log;
mod meta;
pub mod pending;
pub mod queue;
mod received;
mod retain;
mod scanned;
pub(crate) mod stored;
mod streak;
mod stream;
mod topic;
mod workers;

use std::sync::LazyLock;

use clap::builder::PossibleValue;
use mq_protocol::v2::MessageType;

use driver::{Context, Driver};

/// A stopping broker would otherwise wait 35 s for its remoting clients to refresh their routes.
const NO_STOP_GRACE: &str = "remoting.stop_grace_ms=0";

static ALL: LazyLock<Vec<Workload>> = LazyLock::new(|| {
    let others = [
        meta::WORKLOAD,
        dedup::WORKLOAD,
        topic::WORKLOAD,
        retain::WORKLOAD,
        contract::WORKLOAD,
        stream::WORKLOAD,
    ];
    [received::WORKLOADS, scanned::WORKLOADS, consumers::WORKLOADS, &others].concat()
});

/// Describes a workload. The checker with the same name checks its histories.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Name on the command line and in the history.
    pub name: &'static str,
    /// Description for `--help`.
    help: &'static str,
    /// Message type of its topic.
    message_type: MessageType,
    /// Its consumer groups.
    pub groups: &'static [&'static str],
    /// Broker setting overrides, `key=value`. They take precedence over those of the sandbox.
    pub settings: &'static [&'static str],
    /// Further overrides for runs whose faults step clocks.
    pub clock_settings: &'static [&'static str],
    /// Whether it receives messages, so that `--invisible` applies.
    pub receives: bool,
    /// Whether it ends with a scan through every broker.
    pub scans: bool,
    /// Whether faults aim at the name servers' leader first.
    pub targets_name_servers: bool,
    /// Whether its sends use the run's protocol, and have varied attributes.
    pub(crate) varies_requests: bool,
    /// Creates the driver of a run.
    pub driver: fn(&Context) -> Box<dyn Driver>,
}

impl Workload {
    /// Describes a workload with a normal topic, no consumer groups and default settings.
    const fn new(name: &'static str, help: &'static str, driver: fn(&Context) -> Box<dyn Driver>) -> Self {
        Self {
            name,
            help,
            message_type: MessageType::Normal,
            groups: &[],
            settings: &[],
            clock_settings: &[],
            receives: false,
            scans: false,
            targets_name_servers: false,
            varies_requests: true,
            driver,
        }
    }

    /// Returns all workloads.
    pub fn all() -> &'static [Self] {
        &ALL
    }

    /// Returns the topic that every broker group has throughout a run. Recovery waits for its route.
    pub fn topic(&self) -> String {
        format!("jepsen-{}", self.name)
    }
}

impl clap::ValueEnum for Workload {
    fn value_variants<'a>() -> &'a [Self] {
        Self::all()
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.help))
    }
}

#[doc(hidden)]
pub use self::pending as held;
