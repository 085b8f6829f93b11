//! Snapshots: what this member has for one that is behind, how that gets it, and what the log may therefore give up.
//!
//! A snapshot is a checkpoint of the state (D7), the ConsumeQueues up to it and the log's segments from their physical
//! start to it. Nothing is copied to build one: the newest checkpoint is pinned.
//!
//! ```text
//! leader                                      follower
//! ship: offer, InstallSnapshot ────────────►  receive
//! serve: manifest              ◄── OpenSnapshot ── fetch: what is here already? (staging, own log and queues)
//!        chunks                ◄── FetchSnapshot ─        …
//!                                             receive: stop, intent, replace, start
//!        entries from S + 1    ◄── OK ───────
//! ```

mod fetch;
mod manifest;
pub(crate) mod offers;
pub(crate) mod pin;
pub(crate) mod progress;
pub(crate) mod purge;
pub(crate) mod receive;
pub(crate) mod recover;
pub(crate) mod send;
pub(crate) mod serve;
