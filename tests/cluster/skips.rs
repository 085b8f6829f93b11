//! Consumers that keep a stale position skip nothing silently after a real restore or recovery.

mod grpc;
mod java;
mod node;
mod reports;
mod stale_positions;

/// A broker group and a queue number.
type QueueId = (&'static str, u32);
