//! Jepsen-style fault tests: runs a workload against a real cluster while a nemesis injects faults, records
//! the history of client operations, and checks it for anomalies.
//!
//! The suite reaches the servers only through their protocols, the deploy script and signals; it links no
//! server crate. Checkers are pure functions, so they can check a history recorded anywhere.

pub mod body;
pub mod checker;
pub mod cluster;
mod compat;
pub mod demo;
pub mod doctor;
pub mod gaps;
pub mod generator;
pub mod history;
pub mod ledger;
pub mod mutants;
pub mod nemesis;
pub mod report;
pub mod rpc;
pub mod run;
pub mod script;
pub mod setup;
pub mod snapshots;
pub mod soak;
mod speed;
pub mod sys;
pub mod verdict;
pub mod workload;

#[doc(hidden)]
pub use compat::{wire, wire_held, wire_queue};
