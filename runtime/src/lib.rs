//! Process-level utilities: time, randomness, tasks and shutdown. The default feature `server` adds settings,
//! logging, metrics, probes and socket management.
//!
//! This crate knows nothing about messages, storage or Raft. Clocks and random generators are passed as values, so
//! that a simulation can substitute its own.

pub mod addresses;
pub mod clock;
#[doc(hidden)]
pub mod dns_watch;
pub mod exit;
pub mod host_port;
pub mod random;
pub mod shutdown;
pub mod tasks;
#[doc(hidden)]
pub mod ticks;

#[cfg(feature = "completions")]
pub mod completions;
#[doc(hidden)]
#[cfg(feature = "completions")]
pub mod version;

#[cfg(feature = "server")]
pub mod admin_http;
#[cfg(feature = "server")]
pub mod config_file;
#[cfg(feature = "server")]
pub mod metrics;
#[cfg(feature = "server")]
pub mod open_files;
#[cfg(feature = "server")]
pub mod process;
#[cfg(feature = "server")]
pub mod sockets;
#[cfg(feature = "server")]
pub mod telemetry;
