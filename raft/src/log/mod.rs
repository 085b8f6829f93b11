//! The Raft log: storage on the CommitLog, and repair of corrupt ranges.

pub(crate) mod corruption;
mod hot_window;
pub(crate) mod repair;
pub(crate) mod storage;
pub(crate) mod vote;
