//! Operations on the name servers: their key-value store and their routes.

use std::collections::BTreeMap;
use std::ops::Not;

use serde::{Deserialize, Serialize};

/// Function and values of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "v", rename_all = "kebab-case")]
pub enum MetaOp {
    /// Writes or deletes a key.
    KvChange(KvChange),
    /// Reads a key.
    KvRead(KvRead),
    /// Lists all keys, in several pages.
    KvList(KvList),
    /// Reads the route of the workload's topic.
    Route(Route),
    /// Reads one name server's registrations of the broker groups.
    Registrations(Registrations),
    /// Raises the number of queues of the workload's topic in one broker group.
    AddQueues(AddQueues),
    /// Repeats the heartbeat of a deposed broker leader, as a slow network would.
    LateReport(LateReport),
}

impl MetaOp {
    /// Returns the function name, as in `f`.
    pub fn function(&self) -> &'static str {
        match self {
            Self::KvChange(_) => "kv-change",
            Self::KvRead(_) => "kv-read",
            Self::KvList(_) => "kv-list",
            Self::Route(_) => "route",
            Self::Registrations(_) => "registrations",
            Self::AddQueues(_) => "add-queues",
            Self::LateReport(_) => "late-report",
        }
    }
}

/// The state of a key. A key that does not exist has no value and revision 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its value. No two writes have the same one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Revision of its last change.
    #[serde(default)]
    pub revision: u64,
}

/// Arguments and result of a write or a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvChange {
    /// Key.
    pub key: String,
    /// The new value, or absent for a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For a compare-and-set, the entry as read earlier. Only its revision is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<Entry>,
    /// Revision of this change, or the store's revision if nothing changed.
    #[serde(default)]
    pub revision: u64,
    /// The current entry if nothing changed: the comparison failed, or the key to delete did not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<Entry>,
}

/// Arguments and result of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvRead {
    /// Key.
    pub key: String,
    /// Whether the node responds from its own state, which may be stale.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub local: bool,
    /// The store's revision.
    #[serde(default)]
    pub revision: u64,
    /// The entry.
    #[serde(default)]
    pub entry: Entry,
}

/// Arguments and result of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KvList {
    /// Whether the node responds from its own state.
    #[serde(skip_serializing_if = "Not::not")]
    pub local: bool,
    /// The revision that all pages show.
    pub revision: u64,
    /// The entries of the keys that exist.
    pub entries: BTreeMap<String, Entry>,
}

/// Arguments and result of a route query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// Whether the node responds from its own state.
    #[serde(skip_serializing_if = "Not::not")]
    pub local: bool,
    /// Index of the last entry that the name server had applied.
    pub index: u64,
    /// The topic's copies, by broker group.
    pub copies: BTreeMap<String, RoutedCopy>,
}

/// One broker group in a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedCopy {
    /// The leader's client address; may be empty while the group is lost.
    pub leader: String,
    /// Number of queues.
    pub queues: u32,
}

/// Result of a query for the registered broker groups, which is always local.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Registrations {
    /// Index of the last entry that the name server had applied.
    pub index: u64,
    /// The leaders, by broker group.
    pub leaders: BTreeMap<String, RegisteredLeader>,
}

/// The registered leader of a broker group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredLeader {
    /// Its term.
    pub term: u64,
    /// Its node.
    pub node: String,
    /// Its client address.
    pub address: String,
}

/// Arguments of a change of the number of queues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddQueues {
    /// Broker group.
    pub broker_group: String,
    /// The new number.
    pub queues: u32,
}

/// Arguments and result of a heartbeat from a term that a newer registration has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateReport {
    /// Broker group.
    pub broker_group: String,
    /// The old term.
    pub term: u64,
    /// Whether the name servers took it for current.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub accepted: bool,
}
