//! In-process groups on loopback with fault injection, for the tests of this and other crates.

mod cluster;
mod compare;
mod durable_state;
mod map_state;
mod options;
mod ports;
mod suite;

pub use cluster::{Cluster, Member};
pub use compare::{Difference, common_log};
pub use durable_state::KeptState;
pub use map_state::{AppliedLog, MapState};
pub use options::Options;
pub use ports::free_ports;
pub use suite::storage_suite;
