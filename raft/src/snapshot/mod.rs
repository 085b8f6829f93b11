//! Snapshot transfer to lagging members, and log purging.
//!
//! A snapshot consists of a state checkpoint at index S, the ConsumeQueues up to S, its kept files and the log segments from
//! their physical start to S. Building one copies nothing; it pins the newest checkpoint.
//!
//! ```text
//! leader                                      follower
//! send: offer, InstallSnapshot ────────────►  receive
//! serve: manifest              ◄── OpenSnapshot ── fetch: reuse staged files, the local log and queues
//!        chunks                ◄── FetchSnapshot ─        …
//!                                             receive: stop, intent, replace, start
//!        entries from S + 1    ◄── OK ───────
//! ```

mod fetch;
pub(crate) mod kept;
pub(crate) mod manifest;
pub(crate) mod offers;
pub(crate) mod pin;
pub(crate) mod progress;
pub(crate) mod purge;
pub(crate) mod receive;
pub(crate) mod recover;
pub(crate) mod send;
pub(crate) mod serve;
