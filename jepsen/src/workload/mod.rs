//! Workloads: client operations against a cluster, recorded as a history.

pub(crate) mod client;
pub mod log;
pub mod pending;
pub mod queue;
