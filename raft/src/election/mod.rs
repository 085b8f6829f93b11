//! Leader election, leadership tracking and leadership transfer.

pub(crate) mod accepted_loss;
pub(crate) mod fast_failover;
pub(crate) mod leadership;
pub(crate) mod lost_tail;
pub(crate) mod transfer;
pub(crate) mod vote_guard;
