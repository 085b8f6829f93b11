//! The Raft log: storage on the CommitLog, and repair of corrupt ranges.

pub(crate) mod corruption;
mod hot_window;
pub(crate) mod repair;
pub(crate) mod storage;
pub(crate) mod vote;

use std::sync::Arc;

use mq_store::{CommitLog, CommitLogConfig, GroupFiles, StateStore};

use crate::config::GroupConfig;
use crate::error::StartError;

/// Opens the log without the state, first completing a snapshot install that a crash interrupted.
pub(crate) fn open_log(files: &Arc<GroupFiles>, group: &GroupConfig) -> Result<CommitLog, StartError> {
    mq_store::snapshot::finish_install(files)?;
    let meta = files.meta().unwrap_or_default();
    let limits = &group.limits;
    let config = CommitLogConfig {
        ring_bytes: limits.ring_bytes,
        open_segments: limits.open_segments,
        write_batch_bytes: limits.write_batch_bytes.max(meta.frame_limit as usize),
        ..CommitLogConfig::for_group(&meta)
    };
    // The log must contain every checkpointed entry. A shorter log is corrupt, not torn.
    let covered = StateStore::covered_log(files.fs().as_ref(), &group.dir.join("state"))?;
    let (log, report) = CommitLog::open_covered(files.clone(), config, covered)?;
    tracing::info!(group = %group.group, segments = report.segments, scanned = report.segments - report.skipped, frames = report.frames, end = %report.end, torn_bytes = report.torn_bytes, "log recovered");
    Ok(log)
}
