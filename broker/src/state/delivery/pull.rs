//! The cursor as the offset of remoting consumers, and the fence that protects a reset or a recovery from them.
//!
//! Invariant: a commit takes effect only if the cursor is not fenced and was not reset since the leader accepted it.

use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::{OffsetRange, PullCommitCommand, item_result::Code};
use mq_protocol::feature_level::PASS_EXCLUDED;
use mq_store::WriteBatch;

use super::{Deliveries, Moved, Progress, SkipReason};
use crate::state::keys::ProgressKey;

impl Deliveries {
    /// Sets the cursor like [`Self::set_cursor`], fences it, and counts the messages from the queue's minimum `min` on that
    /// it skips. `index` is the log index of the command.
    pub(crate) fn reset(
        &mut self,
        key: ProgressKey,
        (min, offset): (u64, u64),
        moved: Moved,
        index: u64,
        batch: &mut WriteBatch,
    ) {
        let skipped = self.owed(key, Some(min..offset));
        self.skips.add(key, &skipped, SkipReason::Reset, batch);
        self.set_cursor(key, offset, batch);
        let moved = self.records_subscriptions().then_some(moved);
        self.update_cursor(key, batch, |progress| {
            (progress.reset_index, progress.fenced, progress.moved) = (index, true, moved);
        });
    }

    /// Fences every cursor where it is. `index` is the first log index after a restore or forced recovery.
    pub(crate) fn recover(&mut self, index: u64, batch: &mut WriteBatch) {
        if !self.records_subscriptions() {
            return;
        }
        let fence = |progress: &mut Progress| {
            (progress.reset_index, progress.fenced, progress.moved) = (index, true, Some(Moved::ByRecovery));
        };
        for key in self.keys() {
            self.update_cursor(key, batch, fence);
        }
        self.kept.update_cursors(fence, batch);
    }

    /// Counts the unread messages that a commit is about to pass. `passed` is the queue's minimum and the new offset.
    pub(crate) fn skip_unread(
        &mut self,
        key: ProgressKey,
        unread: &[OffsetRange],
        passed: (u64, u64),
        batch: &mut WriteBatch,
    ) {
        let skipped =
            self.owed(key, unread.iter().map(|range| range.start.max(passed.0)..range.end.min(passed.1)));
        let reason = match self.queues.get(&key).and_then(|progress| progress.moved) {
            Some(Moved::ByRecovery) => SkipReason::Restore,
            _ => SkipReason::Reset,
        };
        self.skips.add(key, &skipped, reason, batch);
    }

    /// Applies a remoting consumer's commit. `(min, next)` is the queue's range.
    pub(crate) fn pull_commit(
        &mut self,
        key: ProgressKey,
        command: &PullCommitCommand,
        unread: &[OffsetRange],
        (min, next): (u64, u64),
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let action = Action::try_from(command.action).map_err(|_| Code::Invalid)?;
        let progress = self.queues.get(&key);
        let (reset_index, fenced) =
            progress.map_or((0, false), |progress| (progress.reset_index, progress.fenced));
        let offset = command.offset.max(min);
        let lowers = progress.is_some_and(|progress| offset < progress.first_unsettled());
        let excluded_from = command.excluded_from.filter(|_| self.feature_level >= PASS_EXCLUDED);
        let is_overtaken = progress.zip(excluded_from).is_some_and(|(progress, from)| match action {
            Action::Set => progress.popped || !lowers || progress.pull_commit.is_none_or(|at| at > from),
            _ => progress.first_unsettled() < from,
        });
        match action {
            _ if command.reset_index != reset_index => return Err(Code::Rejected),
            Action::Unfence if fenced => self.update_cursor(key, batch, |progress| progress.fenced = false),
            Action::Unfence => {}
            _ if fenced || is_overtaken => return Err(Code::Rejected),
            _ if offset > next => return Err(Code::OffsetAboveEnd),
            Action::Set if lowers => self.set_cursor(key, offset, batch),
            Action::Raise if lowers => {}
            // Deliveries above the offset stay, so that a return to POP repeats no acknowledged message.
            Action::Set | Action::Raise => {
                let committed =
                    progress.map(|progress| progress.pull_commit.unwrap_or(progress.first_unsettled()));
                self.skip_unread(key, unread, (min, offset), batch);
                self.settle_below(key, offset, batch);
                let records_pops = self.records_pops();
                self.update_cursor(key, batch, |progress| {
                    if excluded_from.is_some() {
                        // Unless popped messages follow the commit, a pull between it and the cursor omits nothing.
                        progress.popped &= committed != Some(progress.cursor);
                        // The consumer keeps repeating its commit, which must not move the cursor back.
                        progress.cursor = offset.max(progress.cursor);
                        progress.pull_commit =
                            committed.filter(|at| progress.moved.is_none() && *at < progress.cursor);
                        return;
                    }
                    if offset > progress.cursor {
                        progress.set_by_consumer(offset);
                    }
                    progress.pull_commit = (records_pops && offset < progress.cursor).then_some(offset);
                    progress.popped |= progress.pull_commit.is_some();
                });
            }
        }
        Ok(())
    }
}
