//! RPC between members: three connections per peer (control, append, bulk) and one listener per process for
//! all groups. Every message names its group, sender and receiver; every wait has a deadline.

pub(crate) mod client;
pub(crate) mod connections;
pub(crate) mod convert;
mod divergence;
pub(crate) mod endpoint;
pub(crate) mod faults;
pub(crate) mod heartbeat;
mod in_flight;
pub(crate) mod local;
pub(crate) mod peers;
pub(crate) mod presence;
pub(crate) mod probe;
mod revocable;
mod server;
pub(crate) mod transport;

/// Largest message between nodes: an 8 MiB frame plus overhead.
pub(crate) const MAX_MESSAGE: usize = 16 << 20;
pub(crate) const STREAM_WINDOW: u32 = 8 << 20;
pub(crate) const CONNECTION_WINDOW: u32 = 32 << 20;
pub(crate) const FRAME_SIZE: u32 = 256 << 10;

fn stopped(error: impl std::fmt::Display) -> tonic::Status {
    tonic::Status::unavailable(format!("raft stopped: {error}"))
}
