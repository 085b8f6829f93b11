//! The parts of `mqbench` that need no broker: load patterns, delivery accounting and the bare replicated log.

#![expect(clippy::disallowed_methods, reason = "a load generator spawns tasks as an application does")]

pub mod bare;
pub mod deliveries;
pub mod load;
pub mod meter;
