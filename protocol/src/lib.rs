//! Wire and storage formats.
//!
//! Covers the RocketMQ 5 protocol, the cluster protocols, log entry payloads, RocketMQ's record layout and
//! opaque client tokens. Uses no files, sockets, clocks or randomness. Decoders treat input as untrusted and
//! never panic.

pub mod acl;
pub mod backup;
pub mod command;
mod consumer_group;
pub mod convert;
mod decode;
mod error;
pub mod explanation;
pub mod feature_level;
pub mod headers;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod kv_namespaces;
mod member;
pub mod message;
pub mod names;
pub mod placement;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod predefined;
#[doc(hidden)]
pub mod quota;
pub mod shape;
pub mod signature;
pub mod sql;
pub mod token;
pub mod topic_type;
#[doc(hidden)]
pub mod transport;

pub use error::FormatError;
// These enumerations are also stored in the log and used by the admin API, whichever protocol a client speaks.
pub use v2::{ClientType, Code as ErrorCode, MessageType};

/// Messages, clients and servers of the RocketMQ 5 protocol (`apache.rocketmq.v2`).
#[expect(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes,
    reason = "generated; documented in the .proto files"
)]
pub mod v2 {
    tonic::include_proto!("apache.rocketmq.v2");
}

/// Messages, clients and servers of the cluster's own protocols (`raftmq.cluster.v1`).
#[expect(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes,
    reason = "generated; documented in the .proto files"
)]
pub mod cluster {
    tonic::include_proto!("raftmq.cluster.v1");
}

/// The brokers' protocol-neutral requests and the RPC that forwards them (`raftmq.forward.v1`).
#[expect(
    missing_docs,
    clippy::pedantic,
    clippy::allow_attributes,
    reason = "generated; documented in the .proto files"
)]
pub mod forward {
    tonic::include_proto!("raftmq.forward.v1");
}
