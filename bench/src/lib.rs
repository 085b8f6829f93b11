//! The parts of `mqbench` that need no broker: load patterns, delivery accounting and the bare replicated log.

pub mod bare;
pub mod deliveries;
pub mod load;
pub mod meter;
