//! The leader's handling of remoting consumers' offsets: commits, and the fence of a reset or recovery.
//!
//! Every pull carries a commit, so these are collected and proposed together. A leader change loses the collected ones, but
//! clients also commit explicitly every few seconds and when they give up a queue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::cluster::item_result::Code;
use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::{PullCommitCommand, skipping_commit_command};
use mq_store::Term;
use mq_store::item::EncodedItem;
use parking_lot::Mutex;

use super::ConsumeService;
use super::ack::queue_ref;
use crate::model::BrokerError;
use crate::state::delivery::Moved;
use crate::state::keys::ProgressKey;

/// Maximum commits that are proposed, and then forgotten, together.
const FLUSH_BATCH: usize = 1_024;
/// How long a fence redirects pulls, from the first one. A consumer that manages its own offsets may never follow.
const REDIRECT_FOR: Duration = Duration::from_secs(60);

/// A group's position in a queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    /// The first message that is not consumed.
    pub offset: u64,
    /// Log index of the last reset, or 0.
    pub reset_index: u64,
    /// No consumer has followed the last reset yet.
    pub fenced: bool,
    /// What has set the cursor, until a consumer moves it.
    pub moved: Option<Moved>,
    /// The first message that no pop has delivered. Without unsettled deliveries, it equals `offset`.
    pub end: u64,
    /// A pop has moved `end` last.
    pub popped: bool,
    /// The last commit of a consumer that pulls, while it is below `end`.
    pub pull_commit: Option<u64>,
}

impl Cursor {
    /// Returns the offset below which a pull goes back. `offset` is past the popped or excluded messages that follow a commit.
    pub(crate) fn position(&self) -> u64 {
        self.pull_commit.unwrap_or(self.offset)
    }

    pub(crate) fn is_fenced_by_recovery(&self) -> bool {
        self.fenced && self.moved == Some(Moved::ByRecovery)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Commit {
    reset_index: u64,
    offset: u64,
    excluded_from: Option<u64>,
}

/// Leader state, with at most one entry per group and queue.
#[derive(Debug, Default)]
pub(super) struct PullCursors {
    /// Commits stay here until they are applied.
    pending: Mutex<BTreeMap<ProgressKey, Commit>>,
    pub(super) flushing: tokio::sync::Mutex<()>,
    /// The reset that pulls are being redirected to, and since when.
    redirecting: Mutex<BTreeMap<ProgressKey, (u64, Instant)>>,
}

impl PullCursors {
    /// Records a redirection, and returns whether they have gone on for too long.
    fn redirect_expired(&self, key: ProgressKey, reset_index: u64, now: Instant) -> bool {
        let mut redirecting = self.redirecting.lock();
        let entry = redirecting.entry(key).or_insert((reset_index, now));
        if entry.0 != reset_index {
            *entry = (reset_index, now);
        }
        now >= entry.1 + REDIRECT_FOR
    }
}

impl ConsumeService {
    /// Returns the locally applied position, or `None` if the group has none in this queue.
    pub(crate) fn cursor(&self, key: ProgressKey) -> Option<Cursor> {
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        deliveries.progress(&key).map(|progress| Cursor {
            offset: progress.first_unsettled(),
            reset_index: progress.reset_index,
            fenced: progress.fenced,
            moved: progress.moved,
            end: progress.cursor,
            popped: progress.popped,
            pull_commit: progress.pull_commit,
        })
    }

    /// Returns the offset that the group will have after the next flush.
    pub(crate) fn latest_commit(&self, key: ProgressKey) -> Option<u64> {
        let (cursor, pending) = self.cursor_and_pending(key);
        pending.max(cursor.map(|cursor| cursor.offset))
    }

    /// Returns the cursor, and the offset that waits for the next flush unless it dates from before the last reset.
    pub(super) fn cursor_and_pending(&self, key: ProgressKey) -> (Option<Cursor>, Option<u64>) {
        // In this order, because a flush forgets a commit after it is applied.
        let pending = self.pulls.pending.lock().get(&key).copied();
        let cursor = self.cursor(key);
        let pending = pending.filter(|commit| commit.reset_index == cursor.unwrap_or_default().reset_index);
        (cursor, pending.map(|commit| commit.offset))
    }

    /// Collects a commit for the next flush. It can only raise the offset. Returns false if it would have no effect.
    pub(crate) fn collect_commit(&self, key: ProgressKey, offset: u64) -> bool {
        self.collect(key, offset, None)
    }

    /// Like [`Self::collect_commit`], also for the leader's own move past excluded messages.
    pub(super) fn collect(&self, key: ProgressKey, offset: u64, excluded_from: Option<u64>) -> bool {
        let cursor = self.cursor(key);
        if cursor.is_some_and(|cursor| cursor.fenced || offset <= cursor.offset)
            || offset > self.view.queue_range(key.queue).1
        {
            return false;
        }
        let commit = Commit { reset_index: cursor.unwrap_or_default().reset_index, offset, excluded_from };
        let mut pending = self.pulls.pending.lock();
        let entry = pending.entry(key).or_insert(commit);
        *entry = commit.max(*entry);
        true
    }

    /// Collects a commit and waits until it is applied. If that fails, as on a busy leader, the next flush has it too.
    pub(crate) async fn raise_offset(
        &self,
        key: ProgressKey,
        offset: u64,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        if self.collect_commit(key, offset) {
            self.flush_commit(key, term, deadline).await?;
            // A deposed leader discards its collected commits, and the request must then go to the next one.
            if self.leader_term()? != term {
                return Err(BrokerError::NotLeader { leader: None });
            }
        }
        Ok(())
    }

    /// Waits until the collected commits are applied.
    pub(crate) async fn flush_commits(&self, term: Term, deadline: Instant) -> Result<(), BrokerError> {
        let _flushing = self.begin_flush(deadline).await?;
        let keys = Vec::from_iter(self.pulls.pending.lock().keys().copied());
        for batch in keys.chunks(FLUSH_BATCH) {
            self.flush_batch(batch, term, deadline).await?;
        }
        Ok(())
    }

    /// Waits until the collected commit of one queue, if there is one, is applied. Others share its proposal.
    pub(crate) async fn flush_commit(
        &self,
        key: ProgressKey,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let is_pending = || self.pulls.pending.lock().contains_key(&key);
        let flush = || async {
            let _flushing = self.begin_flush(deadline).await?;
            if !is_pending() {
                return Ok(());
            }
            let batch = {
                let pending = self.pulls.pending.lock();
                let keys = pending.range(key..).chain(pending.range(..key)).map(|(key, _)| *key);
                Vec::from_iter(keys.take(FLUSH_BATCH))
            };
            self.flush_batch(&batch, term, deadline).await
        };
        if is_pending() { Box::pin(flush()).await } else { Ok(()) }
    }

    /// Flushes run one at a time, so that no copy of a commit is still on its way after one.
    async fn begin_flush(&self, deadline: Instant) -> Result<tokio::sync::MutexGuard<'_, ()>, BrokerError> {
        let now = Instant::now();
        // Otherwise each request in a backlog would get its turn just before its deadline, and no flush would ever end.
        let give_up = now + deadline.saturating_duration_since(now) / 2;
        let flushing = tokio::time::timeout_at(give_up.into(), self.pulls.flushing.lock()).await;
        // The timeout prefers a free lock, however late.
        flushing.ok().filter(|_| Instant::now() <= give_up).ok_or(BrokerError::NoQuorum)
    }

    async fn flush_batch(
        &self,
        keys: &[ProgressKey],
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let commits = {
            let pending = self.pulls.pending.lock();
            Vec::from_iter(keys.iter().filter_map(|key| Some((*key, *pending.get(key)?))))
        };
        let items = commits.iter().map(|&(key, Commit { reset_index, offset, excluded_from })| {
            let command =
                PullCommitCommand { excluded_from, ..command(key, (reset_index, offset), Action::Raise) };
            self.encode_commit(key, skipping_commit_command::Commit::Pulled(command))
        });
        // A rejected commit is obsolete: its cursor was reset, or its topic or group deleted.
        self.propose_each(term, items.collect(), deadline).await?;
        let mut pending = self.pulls.pending.lock();
        for (key, commit) in &commits {
            if pending.get(key) == Some(commit) {
                pending.remove(key);
            }
        }
        Ok(())
    }

    /// Durably stores an offset. A lower one than the stored is ignored unless `may_lower` is set. Returns false if a
    /// reset voided the commit.
    pub(crate) async fn commit_pulled(
        &self,
        key: ProgressKey,
        offset: u64,
        may_lower: bool,
        term: Term,
        deadline: Instant,
    ) -> Result<bool, BrokerError> {
        // An earlier commit must not overtake this one.
        if may_lower {
            self.flush_commit(key, term, deadline).await?;
        }
        let unchanged = || {
            let (min, _) = self.view.queue_range(key.queue);
            self.cursor(key)
                .is_some_and(|cursor| [cursor.offset, cursor.position().max(min)].contains(&offset.max(min)))
        };
        // Idle consumers repeat their offsets every few seconds, which must not grow the log.
        if unchanged() {
            self.read_barrier(deadline).await?;
            if unchanged() {
                return Ok(true);
            }
        }
        let cursor = self.cursor(key).unwrap_or_default();
        if cursor.fenced {
            return Ok(false);
        }
        #[cfg(feature = "seeded-bugs")]
        if mq_store::seeded::has(mq_store::seeded::Bug::OffsetOnlyOnLeader) {
            self.commit_locally(key, offset);
            return Ok(true);
        }
        let action = if may_lower { Action::Set } else { Action::Raise };
        let item = self.pull_commit_item(key, (cursor.reset_index, offset), action);
        let result = self.propose(term, vec![item], deadline).await?.pop().unwrap_or_default();
        match result.code() {
            Code::Rejected => Ok(false),
            Code::OffsetAboveEnd => Err(self.out_of_range(key.queue, offset)),
            _ => BrokerError::from_result(&result, "").map_or(Ok(true), Err),
        }
    }

    /// Returns the offset to which a fence redirects a pull at `offset`, if any. A pull at that offset lifts the fence.
    pub(crate) async fn pass_fence(
        &self,
        key: ProgressKey,
        offset: u64,
        term: Term,
        deadline: Instant,
    ) -> Result<Option<u64>, BrokerError> {
        let fenced = || self.cursor(key).filter(|cursor| cursor.fenced);
        if fenced().is_none() {
            return Ok(None);
        }
        self.read_barrier(deadline).await?;
        let Some(cursor @ Cursor { offset: target, reset_index, .. }) = fenced() else { return Ok(None) };
        // A recovery moves no consumer forward.
        if offset > target || offset < target && !cursor.is_fenced_by_recovery() {
            if !self.pulls.redirect_expired(key, reset_index, Instant::now()) {
                return Ok(Some(target));
            }
            let (group_id, topic_id, queue) = (key.group.id, key.queue.topic_id, key.queue.queue);
            tracing::warn!(
                group = self.name,
                group_id,
                topic_id,
                queue,
                offset,
                target,
                "consumer ignores an offset reset"
            );
        }
        self.record_pull(key, target..target, None);
        let item = self.pull_commit_item(key, (reset_index, target), Action::Unfence);
        self.propose(term, vec![item], deadline).await?;
        self.pulls.redirecting.lock().remove(&key);
        // Another reset may have come first.
        Ok(fenced().map(|cursor| cursor.offset).filter(|target| *target != offset))
    }

    /// Returns whether the last reset has reached no pull yet.
    pub(crate) fn is_reset_unnoticed(&self, key: ProgressKey) -> bool {
        let redirected = self.pulls.redirecting.lock().get(&key).map(|(reset_index, _)| *reset_index);
        self.cursor(key).is_some_and(|cursor| cursor.fenced && redirected != Some(cursor.reset_index))
    }

    /// Drops what an earlier term has left, or else the redirections of cursors that are no longer fenced.
    pub(super) fn prune_pull_state(&self, leads: bool) {
        self.prune_pulled();
        if !leads {
            self.pulls.pending.lock().clear();
        }
        let is_fenced = |key| self.cursor(key).is_some_and(|cursor| cursor.fenced);
        self.pulls.redirecting.lock().retain(|key, _| leads && is_fenced(*key));
    }

    /// Encodes the commit of a consumer that has seen the reset at `reset_index`.
    pub(crate) fn pull_commit_item(
        &self,
        key: ProgressKey,
        position: (u64, u64),
        action: Action,
    ) -> EncodedItem {
        self.encode_commit(key, skipping_commit_command::Commit::Pulled(command(key, position, action)))
    }
}

pub(super) fn command(
    key: ProgressKey,
    (reset_index, offset): (u64, u64),
    action: Action,
) -> PullCommitCommand {
    PullCommitCommand {
        group_id: key.group.id,
        group_incarnation: key.group.incarnation,
        queue: Some(queue_ref(key.queue)),
        offset,
        reset_index,
        action: action as i32,
        excluded_from: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirection_expires_and_restarts_with_each_reset() {
        let (pulls, start) = (PullCursors::default(), Instant::now());
        let expired =
            |reset_index, after| pulls.redirect_expired(ProgressKey::LEAST, reset_index, start + after);
        assert!(!expired(7, Duration::ZERO) && !expired(7, REDIRECT_FOR / 2));
        assert!(expired(7, REDIRECT_FOR));
        assert!(!expired(8, REDIRECT_FOR));
    }
}
