//! What the leader remembers of queries, pulls and commits. A new term begins with an empty table.
//!
//! It has at most one entry per existing group and queue. A query can precede its group, so queries are keyed by name and evicted.
//! A sweep removes the entries of deleted groups and topics.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::SocketAddr;
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use lru::LruCache;
use mq_protocol::cluster::PullHistoryCommand;
use mq_store::{QueueId, Term};
use prost::Message as _;
use rustc_hash::{FxHashMap, FxHashSet};

use super::input::{QueueState, Request};
use crate::state::keys::ProgressKey;

/// How long consumers have to return to a new leader.
pub(super) const INHERITED_FOR: Duration = Duration::from_secs(300);
/// How long pulls do not repeat a history that a full disk has rejected.
const HISTORY_BACKOFF: Duration = Duration::from_secs(1);
const QUERIES_MAX: usize = 1 << 19;
const CLIENTS_PER_QUERY_MAX: usize = 8;
/// Maximum unread ranges per queue. Beyond that the lowest two merge, which can only count too much.
const UNREAD_MAX: usize = 64;

/// The queries of a group's offset in a queue. Such a group is not broadcasting, and such a consumer has no earlier position.
#[derive(Clone, Debug, Default)]
struct Queries {
    /// The connections, newest first, and whether they got an offset.
    clients: Vec<(Option<SocketAddr>, bool)>,
    /// The group is known to have existed since the last query, so its absence means that it was deleted.
    had_group: bool,
}

/// A commit that waits for the next flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Collected {
    pub reset_index: u64,
    pub offset: u64,
    pub excluded_from: Option<u64>,
}

/// The pulls of one group in one queue since its last reset.
#[derive(Clone, Debug, Hash)]
pub(super) struct Pulls {
    pub reset_index: u64,
    /// From the cursor or the lowest pull to the end of the highest.
    pub span: RangeInclusive<u64>,
    /// Ascending. The last range has no end.
    pub unread: Vec<Range<u64>>,
    /// The time of the first redirection, and their number.
    pub redirected: Option<(Instant, u8)>,
    /// No consumer that can seek has shown its position yet, so an earlier leader may have served any inherited message.
    pub is_assumed: bool,
    /// The highest offset at which a pull consumer was before a recovery or the topic's recreation.
    pub stale_position: Option<u64>,
    /// The last commit that is known to date from before that.
    pub stale_commit: Option<u64>,
    /// The offset and time of the first commit that could.
    pub first_commit: Option<(u64, Instant)>,
    /// The cursor's end when a consumer last went back. Until that moves, it gets the popped messages too.
    pub replayed_end: Option<u64>,
    /// A message that a lite pull consumer is known to get, so that no search need start there.
    pub wanted: Option<u64>,
    /// Counts the pulls, so that a search notices one that overtakes it.
    pub count: u64,
    /// The last consumer, if it keeps its own position and is not a member of the group.
    pub independent: Option<(String, Instant)>,
    /// A hash of the last history that a full disk has rejected, and the time.
    pub rejected_history: Option<(u64, Instant)>,
}

impl Pulls {
    fn new(reset_index: u64, offset: u64, first_unread: u64) -> Self {
        Self {
            reset_index,
            span: offset..=offset,
            unread: Vec::from_iter(Some(first_unread..u64::MAX)),
            redirected: None,
            is_assumed: first_unread > 0,
            stale_position: None,
            stale_commit: None,
            first_commit: None,
            replayed_end: None,
            wanted: None,
            count: 0,
            independent: None,
            rejected_history: None,
        }
    }

    pub(super) fn record(&mut self, pulled: Range<u64>) {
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

    /// Assumes no longer that an earlier leader has served the messages from `offset` on.
    pub(super) fn end_assumption(&mut self, offset: u64) {
        if !std::mem::take(&mut self.is_assumed) {
            return;
        }
        let from = if self.count > 0 { offset.max(*self.span.end()) } else { offset };
        let from =
            self.unread.iter().find(|range| range.end >= from).map_or(from, |range| range.start.min(from));
        self.unread.retain(|range| range.end < from);
        self.unread.push(from..u64::MAX);
    }

    pub(super) fn back_off(&mut self, history: &PullHistoryCommand, now: Instant) {
        self.rejected_history = Some((hash(history.encode_to_vec()), now));
    }

    /// Returns whether a full disk has just rejected the same history. That of another seek is proposed at once.
    pub(super) fn is_backing_off(&self, history: &PullHistoryCommand, now: Instant) -> bool {
        self.rejected_history.is_some_and(|(rejected, at)| {
            now < at + HISTORY_BACKOFF && rejected == hash(history.encode_to_vec())
        })
    }

    /// Returns the ranges that the group is owed, and that a pull at `offset` has passed unread.
    pub(super) fn gaps(&self, queue: &QueueState, offset: u64) -> impl Iterator<Item = Range<u64>> {
        self.unread_in(queue.first_owed.max(queue.cursor.map_or(0, |cursor| cursor.end))..offset)
    }

    /// Returns the parts of a range that nobody has pulled.
    pub(super) fn unread_in(&self, Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let parts = self.unread.iter().map(move |range| range.start.max(start)..range.end.min(end));
        parts.filter(|range| !range.is_empty())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Observed {
    /// The term that the table describes, and when this node began to lead in it.
    pub term: Option<(Term, Instant)>,
    /// The end of each queue at that time. An earlier leader may have served the messages below it.
    pub inherited: FxHashMap<QueueId, u64>,
    pub queues: FxHashMap<ProgressKey, Pulls>,
    /// By a hash of the group's name.
    queries: LruCache<(u64, QueueId), Queries>,
    /// Commits stay here until they are applied.
    pub collected: BTreeMap<ProgressKey, Collected>,
    /// The time of the last sweep, and the number of deleted topics and groups then.
    pub swept: Option<(Instant, u64)>,
}

impl Default for Observed {
    fn default() -> Self {
        Self {
            term: None,
            inherited: FxHashMap::default(),
            queues: FxHashMap::default(),
            // Unlike a bounded cache, this one allocates only as it grows.
            queries: LruCache::unbounded(),
            collected: BTreeMap::new(),
            swept: None,
        }
    }
}

impl Observed {
    pub(super) fn new(term: Term, now: Instant, inherited: FxHashMap<QueueId, u64>) -> Self {
        Self { term: Some((term, now)), inherited, ..Self::default() }
    }

    /// Returns the pulls since the last reset, if there were any requests.
    pub(super) fn known_pulls(&self, queue: &QueueState) -> Option<&Pulls> {
        self.queues.get(&queue.key).filter(|pulls| pulls.reset_index == queue.reset_index())
    }

    /// Like [`Self::known_pulls`], and adds a missing entry.
    pub(super) fn pulls(&mut self, queue: &QueueState) -> &mut Pulls {
        let (cursor, inherited) = (queue.cursor.unwrap_or_default(), &self.inherited);
        let new = || {
            let inherited = inherited.get(&queue.key.queue).filter(|_| !cursor.is_fenced_by_recovery());
            let first_unread = inherited.copied().unwrap_or(0);
            let mut pulls = Pulls::new(cursor.reset_index, cursor.offset, first_unread);
            if let Some(history) = &queue.history {
                let gaps = history.unread.iter().map(|range| range.start..range.end.min(first_unread));
                pulls.unread.splice(..0, gaps.filter(|range| !range.is_empty()));
                pulls.stale_position = history.stale_position;
            }
            pulls
        };
        let pulls = self.queues.entry(queue.key).or_insert_with(new);
        if pulls.reset_index != cursor.reset_index {
            let stale_position = pulls.stale_position.filter(|_| cursor.is_fenced_by_recovery());
            *pulls = new();
            pulls.stale_position = pulls.stale_position.max(stale_position);
        }
        pulls
    }

    /// Returns the offset that the group will have after the next flush.
    pub(super) fn latest_commit(&self, queue: &QueueState) -> Option<u64> {
        let collected =
            self.collected.get(&queue.key).filter(|commit| commit.reset_index == queue.reset_index());
        collected.map(|commit| commit.offset).max(queue.cursor.map(|cursor| cursor.offset))
    }

    pub(super) fn queries(&self, request: &Request<'_>) -> &[(Option<SocketAddr>, bool)] {
        self.queries.peek(&query_key(request)).map(|queries| queries.clients.as_slice()).unwrap_or_default()
    }

    /// Returns whether the request's connection has queried the offset.
    pub(super) fn has_queried(&self, request: &Request<'_>) -> bool {
        self.queries(request).iter().any(|(address, _)| *address == request.address)
    }

    /// Returns whether a query got no offset: that of the request's connection, or else any other.
    pub(super) fn got_no_offset(&self, request: &Request<'_>) -> bool {
        let (has_queried, mut queries) = (self.has_queried(request), self.queries(request).iter());
        queries.any(|(address, has_offset)| !has_offset && (!has_queried || *address == request.address))
    }

    pub(super) fn record_query(&mut self, request: &Request<'_>, has_offset: bool) {
        let Queries { clients, had_group } =
            self.queries.get_or_insert_mut(query_key(request), Queries::default);
        *had_group = request.has_group();
        clients.retain(|(address, _)| *address != request.address);
        clients.truncate(CLIENTS_PER_QUERY_MAX - 1);
        clients.reserve_exact(1);
        clients.insert(0, (request.address, has_offset));
        if self.queries.len() > QUERIES_MAX {
            self.queries.pop_lru();
        }
    }

    /// Drops the queries of deleted groups and topics, given the names of all groups. Those that precede their group stay.
    pub(super) fn sweep_queries<'a>(
        &mut self,
        groups: impl Iterator<Item = &'a str>,
        has_queue: impl Fn(QueueId) -> bool,
    ) {
        let groups: FxHashSet<u64> = groups.map(hash).collect();
        self.queries.retain(|(group, queue), queries| {
            let has_group = groups.contains(group);
            queries.had_group |= has_group;
            (has_group || !queries.had_group) && has_queue(*queue)
        });
    }

    /// Ends the assumption that an earlier leader has served the queues without requests since.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.term.is_some_and(|(_, since)| now >= since + INHERITED_FOR) {
            self.inherited = FxHashMap::default();
        }
    }
}

fn query_key(request: &Request<'_>) -> (u64, QueueId) {
    (hash(request.group), request.key.queue)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::keys::GroupRef;

    #[test]
    fn a_sweep_drops_the_queries_of_deleted_groups_and_topics_but_not_those_that_precede_their_group() {
        let (queue, deleted_queue) = (QueueId::new(1, 2, 0), QueueId::new(1, 1, 0));
        let group = |id| Some(GroupRef { id, incarnation: 1 });
        let requests = [
            Request::query("kept", group(1), queue),
            Request::query("kept", group(1), deleted_queue),
            Request::query("deleted", group(2), queue),
            Request::query("later", None, queue),
            Request::query("later", None, deleted_queue),
        ];
        let mut observed = Observed::default();
        requests.iter().for_each(|request| observed.record_query(request, false));
        let mut sweep = |groups: &[&str]| {
            observed.sweep_queries(groups.iter().copied(), |id| id == queue);
            requests.map(|request| observed.has_queried(&request))
        };
        assert_eq!(sweep(&["kept"]), [true, false, false, true, false]);
        assert_eq!(sweep(&["kept", "later"]), [true, false, false, true, false]);
        assert_eq!(sweep(&["kept"]), [true, false, false, false, false]);
        assert_eq!(observed.queries.len(), 1);
    }

    #[test]
    fn a_seek_leaves_a_range_unread_until_it_is_pulled() {
        let mut pulls = Pulls::new(0, 0, 0);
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
