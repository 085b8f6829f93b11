//! Building blocks of RPC between members: the connections to each peer, the wire format and
//! identity checks. Every message names its group, sender and receiver; every wait has a deadline.

pub(crate) mod convert;
pub(crate) mod faults;
pub(crate) mod link;
pub(crate) mod local;
pub(crate) mod peers;
pub(crate) mod presence;

/// Largest message between nodes: an 8 MiB frame plus overhead.
pub(crate) const MAX_MESSAGE: usize = 16 << 20;
pub(crate) const STREAM_WINDOW: u32 = 8 << 20;
pub(crate) const CONNECTION_WINDOW: u32 = 32 << 20;
pub(crate) const FRAME_SIZE: u32 = 256 << 10;
