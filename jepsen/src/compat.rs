//! The module paths and method names of release 0.1.0. Aliases within a module are at the end of its file.
//! The compatibility check skips hidden items, so this test names them:
//!
//! ```no_run
//! { use mq_jepsen::body::make; }
//! { use mq_jepsen::checker::{Finding, held}; }
//! { use mq_jepsen::cluster::{Recorded, observe}; }
//! { use mq_jepsen::cluster::observe::ANSWER_LIMIT; }
//! { use mq_jepsen::cluster::process::Recorded; }
//! { use mq_jepsen::demo::judge; }
//! { use mq_jepsen::demo::judge::{Came, Judgement, judge}; }
//! { use mq_jepsen::demo::receive::everything; }
//! { use mq_jepsen::generator::Pace; }
//! { use mq_jepsen::history::{Call, call}; }
//! { use mq_jepsen::history::call::{Call, calls}; }
//! { use mq_jepsen::history::record::{Call, Place, Pulled, Seen}; }
//! { use mq_jepsen::ledger::Ran; }
//! { use mq_jepsen::nemesis::schedule::Planned; }
//! { use mq_jepsen::script::play; }
//! { use mq_jepsen::script::client::End; }
//! { use mq_jepsen::script::play::{Play, Stop}; }
//! { use mq_jepsen::sys::disk::{Write, View, lost_below}; }
//! { use mq_jepsen::sys::sandbox::furnish; }
//! { use mq_jepsen::sys::trace::Syncs; }
//! { use mq_jepsen::verdict::WRONG_USE; }
//! { use mq_jepsen::workload::held; }
//! { use mq_jepsen::workload::log::LEAD_LIMIT; }
//! { use mq_jepsen::workload::held::What; }
//! { use mq_jepsen::wire::{Answer, CALL_LIMIT, Handed, Miss, POLL, Session, Target}; }
//! { use mq_jepsen::wire_held::{Question, Questions, Until}; }
//! { use mq_jepsen::wire_queue::{Page, QueueReader, await_forwarding, lead, transfer}; }
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand_chacha::ChaCha8Rng;

use crate::cluster::{Cluster, Machines, Observer};
use crate::demo::checker::Comparison;
use crate::demo::faults::Killed;
use crate::generator::Pacer;
use crate::history::record::{Payload, Role};
use crate::history::{History, HistoryError, Operation, Recorder};
use crate::rpc::pending::CheckStream;
use crate::rpc::{RequestError, Session};
use crate::script::client::{Client, Outcome, Shared};
use crate::script::runner::{Runner, StepError};
use crate::sys::disk::Disk;
use crate::sys::switch::Switch;
use crate::sys::trace::Trace;
use crate::workload::Workload;
use crate::workload::log::{Load, Member};

#[doc(hidden)]
pub mod wire {
    pub use crate::rpc::{
        POLL, REQUEST_TIMEOUT as CALL_LIMIT, ReceiveResponse as Answer, ReceivedMessage as Handed,
        RequestError as Miss, Session, Target,
    };
}

#[doc(hidden)]
pub mod wire_held {
    pub use crate::rpc::pending::{
        CheckStream as Questions, TransactionCheck as Question, VisibleAt as Until,
    };
}

#[doc(hidden)]
pub mod wire_queue {
    pub use crate::rpc::admin::{Page, QueueReader, await_forwarding, lead, transfer};
}

#[doc(hidden)]
impl Cluster {
    #[deprecated(note = "use `wait_for_exit`")]
    pub async fn await_gone(&self, node: &str) -> anyhow::Result<()> {
        self.wait_for_exit(node).await
    }
}

#[doc(hidden)]
impl Machines {
    #[deprecated(note = "use `create`")]
    pub fn make() -> anyhow::Result<Self> {
        Self::create(false)
    }
}

#[doc(hidden)]
impl Observer {
    #[deprecated(note = "use `with_members`")]
    pub fn of(cluster: &Cluster, joined: &[(String, String)], gone: &BTreeSet<String>) -> Self {
        Self::with_members(cluster, joined, gone)
    }

    #[deprecated(note = "use `is_responsive`")]
    pub async fn answers(&self, node: &str) -> bool {
        self.is_responsive(node).await
    }

    #[deprecated(note = "use `wait_until_healthy`")]
    pub async fn await_whole(&self, limit: Duration) -> anyhow::Result<()> {
        self.wait_until_healthy(limit).await
    }
}

#[doc(hidden)]
impl Comparison {
    #[deprecated(note = "use `is_valid`")]
    pub fn good(&self) -> bool {
        self.is_valid()
    }
}

#[doc(hidden)]
impl Killed {
    #[deprecated(note = "use `invalid_reason`")]
    pub fn objection(&self) -> Option<String> {
        self.invalid_reason()
    }
}

#[doc(hidden)]
impl Pacer {
    #[deprecated(note = "use `wait`")]
    pub async fn turn(&mut self, random: &mut ChaCha8Rng) {
        self.wait(random).await;
    }
}

#[doc(hidden)]
impl History {
    #[deprecated(note = "use `operations`")]
    pub fn calls(&self) -> Result<Vec<Operation>, HistoryError> {
        self.operations()
    }
}

#[doc(hidden)]
impl Recorder {
    #[deprecated(note = "use `record_event`")]
    pub fn remark(&self, role: Role, op: Payload) {
        self.record_event(role, op);
    }
}

#[doc(hidden)]
impl Session {
    #[deprecated(note = "use `open_check_stream`")]
    pub async fn questions(&mut self) -> Result<CheckStream, RequestError> {
        self.open_check_stream().await
    }
}

#[doc(hidden)]
impl Client {
    #[deprecated(note = "use `with_padding`")]
    pub fn filled(shared: &Arc<Shared>, padding: usize) -> Self {
        Self::with_padding(shared, padding)
    }
}

#[doc(hidden)]
impl Outcome {
    #[deprecated(note = "use `from_error`")]
    pub fn of(error: &RequestError) -> Self {
        Self::from_error(error)
    }
}

#[doc(hidden)]
impl Runner {
    #[deprecated(note = "use `record_fault`")]
    pub fn note(&self, class: &str, node: &str, step: &str, took_effect: Option<bool>, detail: String) {
        self.record_fault(class, node, step, took_effect, detail);
    }

    #[deprecated(note = "use `final_phase`")]
    pub async fn last(&mut self) -> Result<(), StepError> {
        self.final_phase().await
    }
}

#[doc(hidden)]
impl Disk {
    #[deprecated(note = "use `create`")]
    pub fn make(image: &Path, mount: &Path, mib: u64) -> anyhow::Result<Self> {
        Self::create(image, mount, mib)
    }

    #[deprecated(note = "use `dir`")]
    pub fn folder(&self) -> &Path {
        self.dir()
    }

    #[deprecated(note = "use `remount`")]
    pub fn revive(&self) -> anyhow::Result<()> {
        self.remount()
    }

    #[deprecated(note = "use `remove_ballast`")]
    pub fn empty(&self) -> anyhow::Result<()> {
        self.remove_ballast()
    }
}

#[doc(hidden)]
impl Switch {
    #[deprecated(note = "use `create`")]
    pub fn make(sites: u8) -> anyhow::Result<Self> {
        Self::create(sites)
    }

    #[deprecated(note = "use `partition_one_way`")]
    pub fn cut_one_way(&self, from: u8, to: u8) -> anyhow::Result<()> {
        self.partition_one_way(from, to)
    }

    #[deprecated(note = "use `partition`")]
    pub fn cut(&self, a: u8, b: u8) -> anyhow::Result<()> {
        self.partition(a, b)
    }
}

#[doc(hidden)]
impl Trace {
    #[deprecated(note = "use `has_injected`")]
    pub fn bit(&self) -> bool {
        self.has_injected()
    }
}

#[doc(hidden)]
impl Workload {
    #[deprecated(note = "use the field")]
    pub fn name(&self) -> &'static str {
        self.name
    }

    #[deprecated(note = "use the field")]
    pub fn settings(&self) -> &'static [&'static str] {
        self.settings
    }
}

#[doc(hidden)]
impl Member {
    #[deprecated(note = "use `from_addresses`")]
    pub fn of(clients: &[(String, String)], apis: &[(String, String)]) -> Vec<Self> {
        Self::from_addresses(clients, apis)
    }
}

#[doc(hidden)]
impl Load {
    #[deprecated(note = "use `acknowledged`")]
    pub fn confirmed(&self) -> u64 {
        self.acknowledged()
    }

    #[deprecated(note = "use `await_acknowledged`")]
    pub async fn await_confirmed(&self, count: u64, end: Instant) -> bool {
        self.await_acknowledged(count, end).await
    }
}
