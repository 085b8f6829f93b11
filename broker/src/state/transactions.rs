//! Half messages, their transaction checks and their outcomes.
//!
//! ```text
//! value of `checks`            target 32 bytes, checks u32, lease time of its frame u64
//! value of `given_up_times`    the same
//! big-endian; target: see `pointers`; times are lease times
//! ```
//!
//! Invariants:
//! - A half message stays in `halves` until the first commit, rollback or expiry in the log.
//! - Every check command reschedules the check, but only one that was sent to a producer is counted.

use super::keys::{CHECKS, EXPIRED, EXPIRED_COUNT, EXPIRED_TIMES, HALVES, HALVES_COUNT, KeyReader};
use super::pointers::{PointerTarget, TARGET_LEN};
use super::schedule::Families;

/// Half messages, by the lease time of the next check.
pub(crate) const HALF_FAMILIES: Families = Families { by_id: HALVES, by_time: CHECKS, count: HALVES_COUNT };
/// Expired transactions, by lease time.
pub(crate) const EXPIRED_FAMILIES: Families =
    Families { by_id: EXPIRED, by_time: EXPIRED_TIMES, count: EXPIRED_COUNT };

/// A half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HalfMessage {
    pub target: PointerTarget,
    /// Number of checks sent.
    pub checks: u32,
    /// Lease time at which it was stored.
    pub stored_at: u64,
}

impl HalfMessage {
    pub(super) fn encode(&self) -> Vec<u8> {
        [&self.target.encode()[..], &self.checks.to_be_bytes(), &self.stored_at.to_be_bytes()].concat()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let target = PointerTarget::decode(value)?;
        let mut rest = KeyReader(value.get(TARGET_LEN..)?);
        let (checks, stored_at) = (rest.u32()?, rest.u64()?);
        rest.rest().is_empty().then_some(Self { target, checks, stored_at })
    }
}
