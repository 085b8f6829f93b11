//! One line of a history.
//!
//! ```text
//! {"i":17,"t":1203994,"w":1793239200000000000,"p":3,"ty":"invoke","f":"send","v":{"mid":"1a2b-3-9"},"n":["b2"]}
//! {"i":18,"t":1204877,"w":1793239200001000000,"p":3,"ty":"ok","f":"send","v":{"mid":"1a2b-3-9","place":{"queue":1,"offset":40}},"n":["b2"]}
//! ```
//!
//! Invariants: `i` is dense from 0, `t` (nanoseconds since the start) never decreases, a process has at most
//! one pending operation, and a process number is never reused after `info`. Queue numbers include the broker
//! group: see [`queues`](super::queues).

use serde::{Deserialize, Serialize};

use super::consumers::ConsumerOp;
use super::meta::MetaOp;
use super::topics::TopicOp;

/// Version of the line format, in the header.
pub const SCHEMA: u32 = 1;

/// One event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Dense index from 0.
    pub i: u64,
    /// Nanoseconds since the start, monotonic clock of the one process that records.
    pub t: u64,
    /// Wall time in nanoseconds.
    pub w: u64,
    /// Process.
    pub p: Process,
    /// Event type.
    pub ty: Kind,
    /// Function, arguments and, on completion, results.
    #[serde(flatten)]
    pub op: Payload,
    /// Nodes contacted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub n: Vec<String>,
    /// The error of a `fail` or `info` completion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub err: Option<Cause>,
}

/// The source of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Process {
    /// A logical client: worker k continues as k + concurrency × m after an unknown outcome.
    Worker(u64),
    /// A part of the harness, exempt from the rule of one pending operation.
    Role(Role),
}

/// A part of the harness that records events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Injects faults.
    Nemesis,
    /// Polls the status of the nodes.
    Monitor,
    /// Phases of the run.
    Harness,
}

/// Event type, as in Jepsen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Invocation.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation definitely had no effect.
    Fail,
    /// Indeterminate completion, or any event of a [`Role`].
    Info,
}

/// The error of a `fail` or `info` completion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// RocketMQ code, or a transport error (`connect`, `deadline`, `grpc-14`).
    pub code: String,
    /// Human-readable message.
    pub msg: String,
}

impl Cause {
    /// Returns whether the request ran out of time, as it may on a slow machine.
    pub(crate) fn is_timeout(&self) -> bool {
        // tonic reports a request timeout as CANCELLED (1), and a connect timeout like any other connect error.
        matches!(self.code.as_str(), "deadline" | "grpc-1" | "grpc-4" | "connect" | "40800" | "50400")
    }

    /// Returns whether an overloaded node rejected the request, over gRPC or remoting.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.code.as_str(), "42900" | "remoting-2")
    }

    /// Returns whether the request failed authentication or authorization, over gRPC or remoting.
    pub fn is_denial(&self) -> bool {
        matches!(self.code.as_str(), "40100" | "40300" | "grpc-16" | "grpc-7" | "16")
    }
}

/// Function and values of a record (`f` and `v`).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", content = "v", rename_all = "lowercase")]
pub enum Payload {
    /// Sends a message.
    Send(Send),
    /// Sends a delayed or half message.
    Hold(Hold),
    /// Recalls a delayed message.
    Recall(Recall),
    /// Ends a transaction.
    End(End),
    /// A producer receives a transaction check.
    Check(Check),
    /// Receives messages for a consumer group.
    Receive(Receive),
    /// Acknowledges a delivery.
    Ack(Ack),
    /// Reads a queue by offset.
    Pull(Pull),
    /// Queries the min and max offsets of a queue.
    Bounds(Bounds),
    /// A fault begins, is probed, or ends.
    Fault(Fault),
    /// A node's reported Raft status.
    Status(Status),
    /// A phase of the run begins.
    Phase(Phase),
    /// Digests of all members were compared.
    Digest(Digest),
    /// An operation on the state of a consumer group.
    #[serde(untagged)]
    Consumer(ConsumerOp),
    /// An operation on the name servers.
    #[serde(untagged)]
    Meta(MetaOp),
    /// An operation on a topic's life cycle, deduplication or retention.
    #[serde(untagged)]
    Topic(TopicOp),
}

impl Payload {
    /// Returns the message id if this is a send of any kind.
    pub fn sent(&self) -> Option<&str> {
        match self {
            Payload::Send(send) => Some(&send.mid),
            Payload::Hold(hold) => Some(&hold.mid),
            _ => None,
        }
    }

    /// Returns the function name, as in `f`.
    pub fn function(&self) -> &'static str {
        match self {
            Payload::Send(_) => "send",
            Payload::Hold(_) => "hold",
            Payload::Recall(_) => "recall",
            Payload::End(_) => "end",
            Payload::Check(_) => "check",
            Payload::Receive(_) => "receive",
            Payload::Ack(_) => "ack",
            Payload::Pull(_) => "pull",
            Payload::Bounds(_) => "bounds",
            Payload::Fault(_) => "fault",
            Payload::Status(_) => "status",
            Payload::Phase(_) => "phase",
            Payload::Digest(_) => "digest",
            Payload::Consumer(op) => op.function(),
            Payload::Meta(op) => op.function(),
            Payload::Topic(op) => op.function(),
        }
    }
}

/// Queue and offset of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueuePosition {
    /// Queue number, which RocketMQ send responses do not include.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<u32>,
    /// Queue offset.
    pub offset: u64,
}

/// Arguments and result of a send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Send {
    /// Message id: run, process and counter.
    pub mid: String,
    /// The stored position, if acknowledged.
    #[serde(rename = "place", default, skip_serializing_if = "Option::is_none")]
    pub position: Option<QueuePosition>,
    /// Message group of a FIFO message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_group: Option<String>,
    /// Whether the producer named a queue and a sequence number.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub native: bool,
    /// Retries after an unknown outcome that were not rejected.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retries: u32,
}

impl Send {
    /// Describes a single attempt without a message group.
    pub fn new(mid: impl Into<String>, position: Option<QueuePosition>) -> Self {
        Self { mid: mid.into(), position, message_group: None, native: false, retries: 0 }
    }
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// Arguments of a delayed or transactional send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Message id.
    pub mid: String,
    /// Due time in Unix ms, or absent for a half message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_ms: Option<u64>,
}

/// Arguments of a recall.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// Message.
    pub mid: String,
}

/// Arguments of the end of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Message.
    pub mid: String,
    /// Whether to commit or roll back.
    pub commit: bool,
}

/// A transaction check received by a producer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Message.
    pub mid: String,
}

/// Arguments and result of a receive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receive {
    /// Consumer group.
    pub group: String,
    /// Requested invisible duration.
    pub invisible_ms: u64,
    /// Delivered messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<Delivery>,
    /// Whether the response was truncated (no trailing delivery timestamp, or empty before the poll timeout),
    /// so that more messages may have been leased than were returned.
    #[serde(rename = "cut", default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
}

/// One message of a receive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Message id from the body, or the body's text if the harness did not send it.
    pub mid: String,
    /// Queue number.
    pub queue: u32,
    /// Queue offset.
    pub offset: u64,
    /// Delivery attempt, 1 for the first.
    pub attempt: u32,
    /// False when the checksum of the body is wrong.
    pub intact: bool,
}

/// Arguments of an ack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    /// Consumer group.
    pub group: String,
    /// Message.
    pub mid: String,
    /// Attempt whose handle is used.
    pub attempt: u32,
    /// Queue number of that delivery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<u32>,
}

/// Arguments and result of a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// Queue number.
    pub queue: u32,
    /// First offset requested.
    pub from: u64,
    /// The replica read locally, or absent for a leader read behind a read barrier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<String>,
    /// Whether this starts a new sequence instead of continuing the process's last pull of this queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub seek: bool,
    /// The leader being scanned, if this is part of a final scan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan: Option<String>,
    /// The response, if OK.
    #[serde(rename = "answer", default, skip_serializing_if = "Option::is_none")]
    pub response: Option<PullResult>,
}

/// A pull response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullResult {
    /// Min offset of the queue.
    pub min: u64,
    /// Max offset of the queue, exclusive.
    pub max: u64,
    /// Records in response order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub records: Vec<PulledRecord>,
}

/// One record of a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PulledRecord {
    /// Queue offset.
    pub offset: u64,
    /// Message id from the body.
    pub mid: String,
    /// Store time in milliseconds.
    pub store_time: u64,
    /// False when the checksum of the body is wrong.
    pub intact: bool,
}

/// Arguments and result of an offset query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// Queue number.
    pub queue: u32,
    /// The replica read locally, or absent for a leader read behind a read barrier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<String>,
    /// The response, if OK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<Range>,
}

/// Offsets of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// Min offset.
    pub min: u64,
    /// Max offset, exclusive.
    pub max: u64,
}

/// A step of a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Fault class, such as `kill` or `pause`.
    pub class: String,
    /// Target: `leader`, `ns-leader`, `random`, `ns-random` or `all`.
    pub target: String,
    /// The affected node.
    pub node: String,
    /// `start`, `probe`, `stop`, `skip` or `heal`.
    pub step: String,
    /// Whether the fault took effect (step `probe`).
    #[serde(rename = "bit", default, skip_serializing_if = "Option::is_none")]
    pub took_effect: Option<bool>,
    /// Reason of a skip, pid, and so on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// A node's reported status in one Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Node.
    pub node: String,
    /// Raft group: a broker group's name, or `name`.
    pub group: String,
    /// Its term.
    pub term: u64,
    /// Whether it claims leadership of this term.
    pub leads: bool,
    /// Committed log index.
    pub committed: u64,
    /// Applied log index.
    pub applied: u64,
}

/// A phase begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phase {
    /// `main`, `heal`, `recovery`, `final`, `drained`, `probe`, `scan`, `end`, or `failed` (recovery limit exceeded).
    pub name: String,
}

/// Result of comparing all members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Raft group.
    pub group: String,
    /// Log index of the mark.
    pub index: u64,
    /// Number of members that responded.
    pub members: u32,
    /// First difference, empty when all are equal.
    pub difference: String,
}

/// First line of a file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Header {
    /// [`SCHEMA`].
    pub schema: u32,
    /// Random run id, embedded in every message.
    pub run: String,
    /// Seed of content and schedule.
    pub seed: u64,
    /// Workload.
    pub workload: String,
    /// Enabled fault classes.
    pub faults: Vec<String>,
    /// Nodes, for example `ns3-b3`.
    pub topology: String,
    /// Broker groups that the run must cover, in the order of their queue numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broker_groups: Vec<String>,
    /// Consumer groups that must receive every message.
    pub groups: Vec<String>,
    /// Nodes that must each be scanned as leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scanners: Vec<String>,
    /// Sends planned for the main phase.
    pub planned_sends: u64,
    /// Version of suite and product.
    pub build: String,
    /// Command line that reproduces the run.
    pub command: String,
}

/// Last line of a file. A file without it is still readable; its pending operations are indeterminate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Footer {
    /// Number of records.
    pub records: u64,
    /// Nanoseconds from first to last.
    pub duration_ns: u64,
    /// Why the run ended: `complete` or a text.
    pub end: String,
    /// SHA-256 of all record lines with their line ends, hexadecimal.
    pub sha256: String,
}

#[doc(hidden)]
pub use self::{Payload as Call, PullResult as Pulled, PulledRecord as Seen, QueuePosition as Place};
