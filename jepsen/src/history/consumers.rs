//! Operations on the state of consumer groups.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::{Ack, Delivery, Payload, Receive};

/// Duration of a queue lock from its last renewal.
pub const LOCK_LEASE: Duration = Duration::from_secs(60);
/// Time after the recovery within which a lock request with an unknown outcome can still take effect.
pub const LATE_REQUEST: Duration = Duration::from_secs(5);
/// A run whose main phase is this long must see an abandoned lock expire.
pub const EXPIRY_TESTED_FROM: Duration = Duration::from_secs(45);

/// Function and values of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "v", rename_all = "kebab-case")]
pub enum ConsumerOp {
    /// Stores a consumer's offset.
    Commit(Update),
    /// Moves an offset as an operator does.
    Reset(Update),
    /// Reads an offset.
    Query(Query),
    /// Takes or renews queue locks.
    Lock(Locks),
    /// Releases queue locks.
    Unlock(Locks),
    /// Makes a delivery visible again at once.
    Nack(Nack),
    /// Repeats a receive with the same attempt id.
    Repeat(Repeat),
    /// Moves a delivery to the dead-letter queue.
    Forward(Ack),
    /// Sets the maximum attempts of a consumer group.
    PutGroup(PutGroup),
    /// Reads part of a dead-letter queue.
    DeadLetters(DeadLetters),
}

impl ConsumerOp {
    /// Returns the function name, as in `f`.
    pub fn function(&self) -> &'static str {
        match self {
            Self::Commit(_) => "commit",
            Self::Reset(_) => "reset",
            Self::Query(_) => "query",
            Self::Lock(_) => "lock",
            Self::Unlock(_) => "unlock",
            Self::Nack(_) => "nack",
            Self::Repeat(_) => "repeat",
            Self::Forward(_) => "forward",
            Self::PutGroup(_) => "put-group",
            Self::DeadLetters(_) => "dead-letters",
        }
    }
}

impl From<ConsumerOp> for Payload {
    fn from(op: ConsumerOp) -> Self {
        Self::Consumer(op)
    }
}

/// Arguments of a commit or reset. No two updates of a group and queue have the same offset, and none has 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Consumer group.
    pub group: String,
    /// Queue number.
    pub queue: u32,
    /// New offset.
    pub offset: u64,
    /// Whether the request gets no response, so that `ok` only means that it was sent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_way: bool,
    /// Whether its connection has registered a remoting push consumer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub push: bool,
}

/// Arguments and result of an offset query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// Consumer group.
    pub group: String,
    /// Queue number.
    pub queue: u32,
    /// The stored offset, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
}

/// Arguments and result of a lock or unlock request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks {
    /// Consumer group.
    pub group: String,
    /// Client id. A client sends one request at a time.
    pub client: String,
    /// Queue numbers.
    pub queues: Vec<u32>,
    /// The queues that a lock request got.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub granted: Vec<u32>,
}

/// Arguments of a nack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    /// Consumer group.
    pub group: String,
    /// The delivery whose handle is used.
    #[serde(flatten)]
    pub delivery: Delivery,
}

/// Arguments and result of a repeated receive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeat {
    /// The deliveries of the first receive, none of them settled since.
    pub first: Vec<Delivery>,
    /// This receive.
    #[serde(flatten)]
    pub receive: Receive,
}

/// Settings of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutGroup {
    /// Consumer group.
    pub group: String,
    /// Deliveries per message, including the first.
    pub max_attempts: u32,
}

/// Arguments and result of a read of a dead-letter queue. The reads of a history do not overlap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetters {
    /// The consumer group whose queue is read.
    pub group: String,
    /// Queue number.
    pub queue: u32,
    /// The dead letters. The attempt of each is the last one that the group was given, and it is intact only if
    /// it names its origin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<Delivery>,
}
