//! The cursor as the offset of remoting consumers, and the fence that protects a reset from them.
//!
//! Invariant: a commit takes effect only if the cursor is not fenced and was not reset since the leader accepted it.

use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::{PullCommitCommand, item_result::Code};
use mq_store::WriteBatch;

use super::Deliveries;
use crate::state::keys::ProgressKey;

impl Deliveries {
    /// Sets the cursor like [`Self::set_cursor`] and fences it. `index` is the log index of the command.
    pub(crate) fn reset(&mut self, key: ProgressKey, offset: u64, index: u64, batch: &mut WriteBatch) {
        self.settle_below(key, u64::MAX, batch);
        self.update_cursor(key, batch, |progress| {
            (progress.cursor, progress.reset_index, progress.fenced) = (offset, index, true);
        });
    }

    /// Applies a remoting consumer's commit. `(min, next)` is the queue's range.
    pub(crate) fn pull_commit(
        &mut self,
        key: ProgressKey,
        command: &PullCommitCommand,
        (min, next): (u64, u64),
        batch: &mut WriteBatch,
    ) -> Result<(), Code> {
        let action = Action::try_from(command.action).map_err(|_| Code::Invalid)?;
        let progress = self.queues.get(&key);
        let (reset_index, fenced) =
            progress.map_or((0, false), |progress| (progress.reset_index, progress.fenced));
        let offset = command.offset.max(min);
        let lowers = progress.is_some_and(|progress| offset < progress.first_unsettled());
        match action {
            _ if command.reset_index != reset_index => return Err(Code::Rejected),
            Action::Unfence if fenced => self.update_cursor(key, batch, |progress| progress.fenced = false),
            Action::Unfence => {}
            _ if fenced => return Err(Code::Rejected),
            _ if offset > next => return Err(Code::OffsetAboveEnd),
            Action::Set if lowers => self.set_cursor(key, offset, batch),
            Action::Raise if lowers => {}
            // Deliveries above the offset stay, so that a return to POP repeats no acknowledged message.
            Action::Set | Action::Raise => {
                self.settle_below(key, offset, batch);
                self.update_cursor(key, batch, |progress| progress.cursor = progress.cursor.max(offset));
            }
        }
        Ok(())
    }
}
