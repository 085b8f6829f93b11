//! Leader election, leadership tracking and leadership transfer.

pub(crate) mod fast_failover;
pub(crate) mod leadership;
pub(crate) mod transfer;
pub(crate) mod vote_guard;
