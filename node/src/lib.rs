//! Networking and startup code shared by the broker and the name server.
//!
//! This crate knows nothing about messages, routes or Raft.

mod channel_pool;
mod compat;
pub mod exposure;
pub mod listener;
pub mod monitoring;
pub mod properties;
pub mod settings;
pub mod startup;
mod throttle;
pub mod tls;

pub use channel_pool::{ChannelPool, request_not_sent};
pub use startup::Deps;
pub use throttle::Throttle;
