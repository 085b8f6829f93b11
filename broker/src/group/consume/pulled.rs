//! The offsets that this leader has served to pulls. A commit skips the messages that it passes and that nobody has pulled.
//!
//! The table is not replicated. A new leader therefore assumes for a while that the messages it inherited were pulled.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::skipping_commit_command::Commit;
use mq_protocol::cluster::{OffsetRange, PullCommitCommand, SkippingCommitCommand};
use mq_protocol::command;
use mq_protocol::feature_level::PASS_EXCLUDED;
use mq_store::item::EncodedItem;
use mq_store::{QueueId, Term};
use parking_lot::MutexGuard;
use rustc_hash::FxHashMap;

use super::ConsumeService;
use super::ack::encode_item;
use super::cursor::{self, Cursor};
use super::pull::QueueRead;
use crate::model::{BrokerError, PullResponse};
use crate::state::delivery::Moved;
use crate::state::keys::{ProgressKey, SubscriptionKey};

/// How long consumers have to return to a new leader.
const INHERITED_FOR: Duration = Duration::from_secs(300);
/// A consumer counts as running for this long after a pull, which is longer than any long poll.
const RUNNING_FOR: Duration = Duration::from_secs(40);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum unread ranges per queue. Beyond that the lowest two merge, which can only count too much.
const UNREAD_MAX: usize = 64;

/// The pulls of one group in one queue since its last reset.
#[derive(Debug)]
struct Pulls {
    reset_index: u64,
    /// From the cursor or the lowest pull to the end of the highest.
    span: RangeInclusive<u64>,
    /// Ascending. The last range has no end.
    unread: Vec<Range<u64>>,
    /// Where a pull consumer was before a recovery or the topic's recreation. It prefetches past that offset, and commits it until
    /// the application polls.
    stale_position: Option<u64>,
    /// A pull has shown that position. A commit alone may be that of a push consumer before its heartbeat.
    is_stale_confirmed: bool,
    /// The cursor's end when a consumer last went back. Until that moves, it gets the popped messages too.
    replayed_end: Option<u64>,
    /// A message that a lite pull consumer is known to get, so that no search need start there.
    wanted: Option<u64>,
    /// Counts the pulls, so that a search notices one that overtakes it.
    count: u64,
    /// The last consumer, if it keeps its own position and is not a member of the group.
    independent: Option<(String, Instant)>,
}

impl Pulls {
    fn new(Cursor { reset_index, offset, .. }: Cursor, first_unread: u64) -> Self {
        let unread = Vec::from_iter(Some(first_unread..u64::MAX));
        Self {
            reset_index,
            span: offset..=offset,
            unread,
            stale_position: None,
            is_stale_confirmed: false,
            replayed_end: None,
            wanted: None,
            count: 0,
            independent: None,
        }
    }

    fn record(&mut self, pulled: Range<u64>) {
        // The consumer has gone back, and may have another filter.
        self.wanted = self.wanted.filter(|wanted| *wanted < pulled.start);
        self.span = pulled.start.min(*self.span.start())..=pulled.end.max(*self.span.end());
        if pulled.is_empty() {
            return;
        }
        let around = |range: &Range<u64>| {
            [range.start..range.end.min(pulled.start), range.start.max(pulled.end)..range.end]
        };
        self.unread = self.unread.iter().flat_map(around).filter(|range| !range.is_empty()).collect();
        if self.unread.len() > UNREAD_MAX {
            let lowest = self.unread.remove(0);
            self.unread[0].start = lowest.start;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PulledOffsets {
    /// The term that the table describes, and when this node began to lead in it.
    term: Option<(Term, Instant)>,
    /// The end of each queue at that time.
    inherited: FxHashMap<QueueId, u64>,
    queues: FxHashMap<ProgressKey, Pulls>,
    swept: Option<Instant>,
    /// The number of deleted topics and groups at that time.
    deletions: u64,
}

impl PulledOffsets {
    fn entry(&mut self, key: ProgressKey, cursor: Cursor) -> &mut Pulls {
        let first_unread = self.first_unread(key, cursor);
        let pulls = self.queues.entry(key).or_insert_with(|| Pulls::new(cursor, first_unread));
        if pulls.reset_index != cursor.reset_index {
            *pulls = Pulls::new(cursor, first_unread);
        }
        pulls
    }

    /// Returns the first unread offset of a queue without pulls.
    fn first_unread(&self, key: ProgressKey, cursor: Cursor) -> u64 {
        let inherited = self.inherited.get(&key.queue).filter(|_| !cursor.is_fenced_by_recovery());
        inherited.copied().unwrap_or(0)
    }
}

/// Returns the offset of the first message of a pull between the consumer's last commit and `end`.
fn first_excluded(cursor: Cursor, end: u64, response: &PullResponse) -> Option<u64> {
    let mut offsets = response.messages.iter().map(|message| message.queue_offset);
    offsets.find(|offset| !cursor.popped && !cursor.fenced && (cursor.position()..end).contains(offset))
}

impl ConsumeService {
    /// Locks the table of the current term.
    fn pulled(&self) -> MutexGuard<'_, PulledOffsets> {
        let mut table = self.pulled.lock();
        let term = self.leader_term().ok();
        if let Some(term) = term.filter(|term| table.term.is_none_or(|(known, _)| known != *term)) {
            let queues = self.view.shared().queues.queues().into_iter();
            let inherited = queues.map(|queue| (queue, self.view.queue_range(queue).1)).collect();
            *table =
                PulledOffsets { term: Some((term, Instant::now())), inherited, ..PulledOffsets::default() };
        }
        table
    }

    /// Records that a consumer has read a range of offsets, or waits at an empty one. `independent` names a consumer that
    /// keeps its own position and is not a member of the group.
    pub(crate) fn record_pull(&self, key: ProgressKey, offsets: Range<u64>, independent: Option<&str>) {
        let ((min, end), cursor) = (self.view.queue_range(key.queue), self.cursor(key).unwrap_or_default());
        if !(min..=end).contains(&offsets.end) {
            return;
        }
        let mut table = self.pulled();
        let pulls = table.entry(key, cursor);
        if offsets.start < cursor.position() {
            pulls.replayed_end = Some(cursor.end);
        }
        pulls.record(offsets);
        pulls.count += 1;
        pulls.independent = independent.map(|name| (name.to_owned(), Instant::now()));
    }

    /// Returns whether a consumer has gone back, and has not committed that yet.
    pub(super) fn is_replaying(&self, key: ProgressKey, cursor: Cursor) -> bool {
        self.pulled().entry(key, cursor).replayed_end == Some(cursor.end)
    }

    /// Returns the end of the highest pull that this leader has served since the last reset.
    pub(crate) fn pulled_end(&self, key: ProgressKey) -> Option<u64> {
        let (cursor, table) = (self.cursor(key).unwrap_or_default(), self.pulled());
        let pulls = table.queues.get(&key).filter(|pulls| pulls.reset_index == cursor.reset_index)?;
        Some(*pulls.span.end())
    }

    /// Records the position of a pull consumer that a fence has redirected.
    pub(crate) fn record_redirection(&self, key: ProgressKey, offset: u64) {
        if let Some(cursor) = self.cursor(key).filter(Cursor::is_fenced_by_recovery) {
            let mut table = self.pulled();
            let pulls = table.entry(key, cursor);
            pulls.stale_position.get_or_insert(offset);
            pulls.is_stale_confirmed = true;
        }
    }

    /// Records a one-way commit, which shows that a consumer is running even if it does not pull. Returns false if the commit dates
    /// from before the last reset or recovery.
    pub(crate) fn admit_commit(&self, key: ProgressKey, offset: u64, is_push: bool) -> bool {
        let (cursor, mut table) = (self.cursor(key).unwrap_or_default(), self.pulled());
        let pulls = table.entry(key, cursor);
        if cursor.moved.is_none() || cursor.offset == offset {
            return true;
        }
        let is_pulled = pulls.span.contains(&offset);
        // Otherwise an earlier leader may have served the messages, and the consumer's next pull will show it.
        let follows_unread = pulls.unread.iter().any(|range| range.contains(&offset.saturating_sub(1)));
        if !is_pulled && follows_unread && !is_push && cursor.moved == Some(Moved::ByRecovery) {
            pulls.stale_position = Some(offset);
        }
        let is_stale = pulls.stale_position == Some(offset) && (pulls.is_stale_confirmed || !is_push);
        is_pulled && !is_stale
    }

    /// Moves the cursor towards the offset of a lite pull consumer's request, up to the first message that it gets.
    ///
    /// The client commits only what the application has polled. Messages that its filter excludes, or that were redriven for another
    /// group, would otherwise stay its lag, and keep a disk full. The messages that a request scans itself are left to the next one,
    /// because the client may have changed its filter during a long poll.
    pub(crate) async fn pass_excluded(
        &self,
        key: ProgressKey,
        read: QueueRead<'_>,
    ) -> Result<(), BrokerError> {
        let Some(cursor) = self.cursor(key).filter(|cursor| cursor.offset < read.offset && !cursor.fenced)
        else {
            return Ok(());
        };
        let (wanted, count) = {
            let mut table = self.pulled();
            let pulls = table.entry(key, cursor);
            (pulls.wanted, pulls.count)
        };
        if wanted == Some(cursor.offset)
            || self.raft.status().feature_level < PASS_EXCLUDED
            || read.offset > self.view.queue_range(key.queue).1
        {
            return Ok(());
        }
        let (end, is_wanted) = self.skip_to_match(read, key.queue, cursor.offset..read.offset).await?;
        let is_unchanged = self
            .cursor(key)
            .is_some_and(|now| (now.reset_index, now.offset) == (cursor.reset_index, cursor.offset));
        let mut table = self.pulled();
        // A later pull may have gone back with another filter. The lock is held until such a pull can see the collected commit.
        if let Some(pulls) = table.queues.get_mut(&key).filter(|pulls| is_unchanged && pulls.count == count) {
            pulls.record(cursor.offset..end);
            pulls.wanted = is_wanted.then_some(end);
            self.collect(key, end, Some(cursor.offset));
        }
        Ok(())
    }

    /// Returns whether a pull has a message that [`Self::pass_excluded`] has passed, because its filter has changed.
    pub(crate) fn has_excluded(&self, key: ProgressKey, response: &PullResponse) -> bool {
        if response.messages.is_empty() {
            return false;
        }
        let (Some(cursor), pending) = self.cursor_and_pending(key) else { return false };
        first_excluded(cursor, pending.unwrap_or(0).max(cursor.offset), response).is_some()
    }

    /// Moves the cursor back to the first such message. The consumer's commit could not, if it equals the last one.
    pub(crate) async fn reopen_excluded(
        &self,
        key: ProgressKey,
        response: &PullResponse,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let term = self.leader_term()?;
        self.flush_commit(key, term, deadline).await?;
        let cursor = self.cursor(key).unwrap_or_default();
        if let Some(first) = first_excluded(cursor, cursor.offset, response) {
            let set = cursor::command(key, (cursor.reset_index, first), Action::Set);
            let command = PullCommitCommand { excluded_from: Some(first), ..set };
            // Apply rejects it if a commit has passed the message meanwhile.
            self.propose(term, vec![encode_item(command::PULL_COMMIT, &command)], deadline).await?;
        }
        Ok(())
    }

    /// Encodes a commit, together with the unread messages that it would pass.
    pub(crate) fn encode_commit(&self, key: ProgressKey, commit: Commit) -> EncodedItem {
        let offset = match commit {
            Commit::Set(command) => command.offset,
            Commit::Pulled(command) => command.offset,
        };
        let cursor = self.cursor(key).unwrap_or_default();
        let unread = self.pulled().entry(key, cursor).unread.clone();
        let passed = unread
            .into_iter()
            .map(|range| OffsetRange { start: range.start.max(cursor.offset), end: range.end.min(offset) });
        let unread: Vec<_> = passed.filter(|range| range.start < range.end).collect();
        match commit {
            _ if !unread.is_empty() && self.view.records_subscriptions() => {
                encode_item(command::SKIPPING_COMMIT, &SkippingCommitCommand { commit: Some(commit), unread })
            }
            Commit::Set(commit) => encode_item(command::COMMIT_OFFSET, &commit),
            Commit::Pulled(commit) => encode_item(command::PULL_COMMIT, &commit),
        }
    }

    /// Returns the running consumers of a subscription that keep their own position and are not members of the group.
    pub(crate) fn independent_consumers(&self, subscription: SubscriptionKey) -> BTreeSet<String> {
        let table = self.pulled();
        let queues = table.queues.iter().filter(|(key, _)| key.subscription() == subscription);
        let running = queues
            .filter_map(|(_, pulls)| pulls.independent.as_ref())
            .filter(|(_, at)| at.elapsed() < RUNNING_FOR);
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Begins the table of a new term, and drops the entries of deleted groups and topics, and the idle modes.
    pub(super) fn prune_pulled(&self) {
        let mut table = self.pulled();
        if table.swept.is_some_and(|at| at.elapsed() < SWEEP_INTERVAL) {
            return;
        }
        table.swept = Some(Instant::now());
        if table.term.is_some_and(|(_, since)| since.elapsed() >= INHERITED_FOR) {
            table.inherited = FxHashMap::default();
        }
        let deletions = self.view.shared().catalog.read().deletions();
        if std::mem::replace(&mut table.deletions, deletions) != deletions {
            table.queues.retain(|key, _| self.view.resolve(key.subscription()).is_some());
        }
        drop(table);
        self.modes.remove_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seek_leaves_a_range_unread_until_it_is_pulled() {
        let mut pulls = Pulls::new(Cursor::default(), 0);
        [0..4, 10..12, 6..8, 20..20].into_iter().for_each(|pulled| pulls.record(pulled));
        assert_eq!((&pulls.unread[..], &pulls.span), (&[4..6, 8..10, 12..u64::MAX][..], &(0..=20)));
        (10..200).for_each(|step| pulls.record(2 * step..2 * step + 1));
        assert_eq!(
            (pulls.unread.len(), pulls.unread[0].start),
            (UNREAD_MAX, 4),
            "no unread offset is forgotten"
        );
    }
}
