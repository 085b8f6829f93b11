//! The test state machine, with retention and the invariants of apply.

use std::sync::Arc;

use mq_raft::testkit::{AppliedLog, KeptState};
use mq_raft::{Apply, ApplyDeps, ApplyError, CommittedFrame, FrameResults, MakeApply};
use mq_store::StateStore;

use crate::history;
use crate::node::Node;

struct CheckedState {
    node: Arc<Node>,
    state: KeptState,
    view: AppliedLog,
    deps: ApplyDeps,
}

pub fn factory(node: Arc<Node>) -> MakeApply {
    Arc::new(move |deps| {
        node.record.lock().synced.update(Some(deps.log.watermark()));
        let view = AppliedLog::default();
        let state = KeptState::open(deps.clone(), &view, node.settings.checkpoint_frames)?;
        let (applied, items) = (view.applied(), view.items());
        assert!(history::lock().items_at(applied) == items, "the state at {applied:?} differs from the log");
        node.process.lock().applied = applied.map(|id| id.index);
        node.process.lock().files = Some(deps.files.clone());
        Ok(Box::new(CheckedState { node: node.clone(), state, view, deps }))
    })
}

impl Apply for CheckedState {
    fn apply(
        &mut self,
        frames: &[CommittedFrame],
        results: &mut Vec<FrameResults>,
    ) -> Result<(), ApplyError> {
        for frame in frames {
            let (id, next) = (frame.id, self.view.applied().map_or(0, |id| id.index.0 + 1));
            assert!(id.index.0 == next, "entry {id} is applied instead of index {next}");
            assert!(
                self.deps.log.watermark().flushed() >= Some(id),
                "entry {id} is applied before it is synced"
            );
            history::lock().apply(frame);
            self.state.apply(std::slice::from_ref(frame), results)?;
            self.node.process.lock().applied = Some(id.index);
        }
        Ok(())
    }

    fn checkpoints(&self) -> Option<Arc<StateStore>> {
        self.state.checkpoints()
    }

    fn idle(&mut self) -> Result<(), ApplyError> {
        let applied = self.view.applied().map_or(0, |id| id.index.0);
        if let Some(index) = applied.checked_sub(self.node.settings.retained_frames) {
            let (floor, _) = history::lock().frames[index as usize].clone();
            self.deps.retention.raise(floor.id.index, floor.offset);
        }
        let (purged, oldest) =
            (self.deps.log.purged(), self.checkpoints().and_then(|store| store.oldest_kept()));
        assert!(purged <= oldest, "the log is purged up to {purged:?}, past the checkpoint at {oldest:?}");
        self.state.idle()
    }

    fn stop(&mut self) -> Result<(), ApplyError> {
        self.state.stop()
    }
}
