//! The RaftMQ broker: one or more broker groups in one process. Each is a Raft group whose log is the CommitLog.
//!
//! The modules form layers, and each imports only from those below it:
//!
//! | Layer | Responsibility |
//! |---|---|
//! | `frontend` | decodes requests of a network protocol and encodes responses |
//! | [`service`] | validates, routes and traces requests; tracks clients |
//! | [`cluster`] | outgoing RPC: forwarding, the route cache, registration |
//! | [`group`] | one broker group: produce, consume, delays, transactions, retention |
//! | [`state`] | the deterministic state machine and dispatch to ConsumeQueues |
//! | [`model`] | requests, responses, the request context and errors |

// The futures of a handler, its forwarding and the generated client nest deeply.
#![recursion_limit = "256"]

pub mod cluster;
mod compat;
pub mod config;
pub mod dump;
mod frontend;
pub mod group;
pub mod model;
mod open_files;
pub mod recovery;
pub mod restore;
mod server;
pub mod service;
pub mod state;

#[doc(hidden)]
pub use compat::*;
pub use config::{BrokerConfig, Config, ConfigError};
pub use frontend::console::Console;
pub use mq_node::{Deps, tls};
pub use server::{Broker, StartError};
