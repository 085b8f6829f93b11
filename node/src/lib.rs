//! Networking and startup code shared by the broker and the name server.
//!
//! This crate knows nothing about messages, routes or Raft.

mod channel_pool;
mod compat;
pub mod exposure;
#[doc(hidden)]
pub mod health;
pub mod listener;
pub mod monitoring;
mod process_metrics;
pub mod properties;
mod rejections;
pub mod settings;
pub mod startup;
mod throttle;
pub mod tls;

pub use channel_pool::{ChannelPool, failure_text, request_not_sent};
pub use startup::Deps;
pub use throttle::Throttle;
