//! Workloads: client operations against a cluster, recorded as a history.

pub(crate) mod caller;
pub mod held;
pub mod log;
pub mod queue;
