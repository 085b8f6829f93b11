//! A witness's state machine: the applied entry and the membership.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_store::{
    Backend, CheckpointPolicy, CheckpointRecord, CommitLog, FRAME_HEADER_LEN, FileSystem, FrameKind,
    LogIndex, LogOffset, StateStore, StoreError, VoteRecord, WriteBatch,
};

use crate::apply::{Apply, ApplyDeps, ApplyError, CommittedFrame, FrameResults, encode_membership};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn open_store(fs: Arc<dyn FileSystem>, group_dir: &Path) -> Result<StateStore, StoreError> {
    StateStore::open(fs, &group_dir.join("state"), &[], Backend::Memory)
}

/// Writes a checkpoint at the applied entry, which must be in `log`.
pub(super) fn checkpoint(
    store: &StateStore,
    log: &CommitLog,
    vote: Option<VoteRecord>,
) -> Result<(), StoreError> {
    let Some(applied) = store.applied()?.filter(|applied| Some(*applied) != store.checkpointed()) else {
        return Ok(());
    };
    // A committed frame carries the data members' chain value, not that of this log.
    for placed in log.read(applied.index, LogIndex(applied.index.0 + 1), 1)? {
        let log_end = LogOffset(placed.offset.0 + placed.entry.frame_len());
        store.checkpoint(None, CheckpointRecord { vote, log_end, chain: placed.head_crc })?;
        log.checkpointed(applied.index);
    }
    Ok(())
}

pub(crate) struct WitnessState {
    store: Arc<StateStore>,
    deps: ApplyDeps,
    policy: CheckpointPolicy,
    /// The leader's [`super::replicated_index`].
    replicated: Arc<AtomicU64>,
}

impl WitnessState {
    pub(crate) fn open(deps: ApplyDeps, replicated: Arc<AtomicU64>) -> Result<Self, ApplyError> {
        let store = open_store(deps.fs.clone(), &deps.dir)?;
        store.check(&deps.log, deps.files.vote())?;
        let policy = CheckpointPolicy::new(CHECKPOINT_INTERVAL, deps.meta.segment_size);
        Ok(Self { store: Arc::new(store), deps, policy, replicated })
    }

    /// Releases the segments before the replicated entry, except one: a data member that loses the end of its log
    /// needs entries again that it has acknowledged.
    fn release(&self) -> Option<()> {
        let log = &self.deps.log;
        let replicated =
            LogIndex(self.replicated.load(Ordering::Acquire)).min(self.store.checkpointed()?.index);
        let offset = LogOffset(log.offset_near(replicated)?.0.checked_sub(self.deps.meta.segment_size)?);
        let upto = log.first_in_segment(offset)?.index.0.checked_sub(1)?;
        self.deps.retention.raise(LogIndex(upto), offset);
        Some(())
    }
}

impl Apply for WitnessState {
    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        let mut batch = WriteBatch::new();
        for frame in frames {
            if frame.kind == FrameKind::Membership {
                batch.set_membership(&encode_membership(frame));
            }
            batch.set_applied(frame.id);
            self.policy.applied((FRAME_HEADER_LEN + frame.body.len()) as u64);
            results.push(FrameResults::new());
        }
        self.store.state().write(&batch)?;
        if self.policy.due() { self.idle() } else { Ok(()) }
    }

    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        Some(Arc::clone(&self.store))
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        if self.policy.due_in(&self.deps.files) {
            self.policy.begun();
            self.stop()?;
        }
        self.release();
        Ok(())
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        match checkpoint(&self.store, &self.deps.log, self.deps.files.vote()) {
            // The read has recorded the range, and the witness is about to discard its log.
            Err(StoreError::Damaged { .. }) => Ok(()),
            result => Ok(result?),
        }
    }
}
