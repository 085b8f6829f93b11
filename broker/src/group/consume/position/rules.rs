//! The decisions about positions, as functions of the replicated state, the leader's observations and the request.
//!
//! A rule that needs I/O first returns the [`Step`], and is called again after it. Every rule must therefore be repeatable.

use std::ops::Range;
use std::time::{Duration, Instant};

use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::feature_level::{PASS_EXCLUDED, PULL_HISTORY, SUBSCRIPTIONS};

use super::change::{self, Change};
use super::input::{Cursor, Query, QueueState, Reader, Request};
use super::observed::{Collected, Observed, Pulls};
use crate::state::delivery::Moved;

/// How long a fence redirects pulls, from the first one. A consumer that manages its own offsets may never follow.
const REDIRECT_FOR: Duration = Duration::from_secs(60);
/// A consumer that has missed a response and then paused has not ignored the fence.
const REDIRECTIONS_MIN: u8 = 3;
/// How long an application has to poll the messages that it had prefetched before a recovery.
const PREFETCHED_FOR: Duration = Duration::from_secs(300);

pub(super) type Decision<T> = Result<T, Step>;

#[derive(Clone, Debug)]
pub(super) enum Step {
    Barrier,
    /// Waits until the queue's collected commit is applied.
    Flush,
    FindStart,
    FindFirstReused,
    FindAge,
    Propose(Change),
    /// Like `Propose`, to lift a fence that a consumer ignores.
    Abandon(Change),
}

fn require(is_done: bool, step: Step) -> Decision<()> {
    if is_done { Ok(()) } else { Err(step) }
}

fn start(queue: &QueueState) -> Decision<u64> {
    queue.done.start.ok_or(Step::FindStart)
}

fn first_reused(queue: &QueueState) -> Decision<Option<u64>> {
    queue.done.first_reused.ok_or(Step::FindFirstReused)
}

/// Answers a remoting offset query. `None` leaves the choice to the consumer, which may want older messages than it is owed.
pub(super) fn query(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    Query { stored, only_stored, wants_latest }: Query,
) -> Decision<Option<u64>> {
    let offset = if stored.is_some() {
        stored
    } else if only_stored {
        // The consumer does not start from this response.
        return Ok(None);
    } else if queue.from_latest || queue.is_subscribed {
        Some(start(queue)?).filter(|start| queue.from_latest || wants_latest || *start == queue.min)
    } else {
        queue.done.is_young.ok_or(Step::FindAge)?.then_some(0)
    };
    observed.record_query(request, offset.is_some());
    Ok(offset)
}

/// Returns whether a pull shows that the group keeps its offsets in the broker. Before its first heartbeat, a broadcasting lite
/// consumer differs in that it neither commits nor queries its offset. A classic pull consumer need not differ at all.
pub(super) fn is_clustering(observed: &Observed, request: &Request<'_>) -> bool {
    request.reader.is_remoting()
        && (request.reader.is_member()
            || request.commit.is_some()
            || matches!(request.reader, Reader::Classic { .. })
            || !observed.queries(request).is_empty())
}

/// Admits a pull and collects its commit, or returns the offset to which it is redirected.
pub(super) fn pull(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    now: Instant,
) -> Decision<Option<u64>> {
    let (&Request { reader, offset, commit, .. }, is_clustering) =
        (request, is_clustering(observed, request));
    // A restore may have lost the consumer's membership and its cursor.
    let is_corrected = is_clustering || reader.is_remoting() && queue.is_subscribed;
    let may_be_stale = is_corrected && correct_start(queue, observed, request)?;
    if is_clustering && queue.cursor.is_none() {
        if reader.can_seek() {
            learn_position(queue, observed, request, None);
        }
        // A restarted consumer continues at this offset even if it never finishes its first message.
        let last = if reader == Reader::Push { queue.end } else { start(queue)? };
        if (queue.min..=last).contains(&offset) {
            return Err(Step::Propose(match may_be_stale && reader.can_seek() {
                // Its commits can be ahead of its pulls, after an earlier redirection.
                true => Change::fence(queue, offset, Moved::ByRecovery),
                false => Change::commit(queue, observed, Action::Raise, commit.unwrap_or(offset).min(offset)),
            }));
        }
    }
    if let Some(target) = pass_fence(queue, observed, request, now)? {
        return redirect(queue, observed.pulls(queue), request, now).map(|()| Some(target));
    }
    if reader.can_seek() && offset <= queue.end {
        learn_position(queue, observed, request, Some(offset));
    }
    record_pull(queue, observed, request, offset, now);
    if (reader.can_seek() && queue.is_subscribed || queue.history.is_some()) && offset <= queue.end {
        replicate(queue, observed.pulls(queue), offset, now)?;
    }
    // A commit beyond the pull's own offset dates from before a reset.
    if let Some(commit) = commit.filter(|commit| *commit <= offset && !request.is_late) {
        collect(queue, observed, commit, None);
    }
    Ok(None)
}

/// Fences the group if a remoting consumer at the request's offset could miss messages. Otherwise returns whether
/// its other requests still could, because the group has no cursor and the consumer may hold a stale position.
fn correct_start(queue: &QueueState, observed: &Observed, request: &Request<'_>) -> Decision<bool> {
    let offset = request.offset;
    let fence = |at, moved| Err(Step::Propose(Change::fence(queue, at, moved)));
    // Below feature level 8, apply fences nothing at a recovery.
    let unfenced = queue.recovery_index.filter(|_| queue.feature_level < SUBSCRIPTIONS);
    if let Some(cursor) = queue.cursor {
        let is_doubtful = offset >= cursor.offset && unfenced.is_some_and(|index| cursor.reset_index < index);
        return if is_doubtful { fence(cursor.offset, Moved::ByRecovery) } else { Ok(false) };
    }
    let start = start(queue)?;
    let may_be_stale =
        !observed.has_queried(request) && (first_reused(queue)?.is_some() || queue.predates_purge);
    if may_be_stale {
        if let Some(reused) = first_reused(queue)?.filter(|reused| offset > start.min(*reused)) {
            // The subscription may be younger than the messages, unless the operator has chosen its start.
            return fence(start.min(if queue.from_latest { offset } else { reused }), Moved::ByRecovery);
        }
        if offset > start && queue.predates_purge {
            return fence(start, Moved::ByRecovery);
        }
    }
    if !queue.is_subscribed {
        // Marks the cursor as newer than the recovery.
        return unfenced.map_or(Ok(may_be_stale), |_| fence(offset.min(queue.end), Moved::ByReset));
    }
    // The client library has chosen the end of the queue. Any other offset is the application's choice.
    let is_default = request.reader == Reader::Push || observed.got_no_offset(request);
    if offset > start && is_default { fence(start, Moved::ByReset) } else { Ok(may_be_stale) }
}

/// Returns the offset to which a fence redirects a pull, if any. A pull at that offset lifts the fence.
fn pass_fence(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    now: Instant,
) -> Decision<Option<u64>> {
    // Over gRPC, a broadcasting consumer cannot be told from the others, so only a recovery redirects.
    let applies =
        |cursor: &Cursor| cursor.is_fenced_by_recovery() || cursor.fenced && request.reader.is_remoting();
    let Some(cursor @ Cursor { offset: target, .. }) = queue.cursor.filter(applies) else { return Ok(None) };
    require(queue.done.barrier, Step::Barrier)?;
    // A recovery moves no consumer forward.
    let follows = request.offset == target || request.offset < target && cursor.is_fenced_by_recovery();
    let is_expired = |(since, count)| now >= since + REDIRECT_FOR && count >= REDIRECTIONS_MIN;
    if !follows && !observed.pulls(queue).redirected.is_some_and(is_expired) {
        return Ok(Some(target));
    }
    let unfence = Change::commit(queue, observed, Action::Unfence, target);
    Err(if follows { Step::Propose(unfence) } else { Step::Abandon(unfence) })
}

/// Records a redirection, and where a remoting pull consumer was before a recovery.
fn redirect(queue: &QueueState, pulls: &mut Pulls, request: &Request<'_>, now: Instant) -> Decision<()> {
    let is_pull_consumer = request.reader.can_seek() && request.reader.is_remoting();
    if is_pull_consumer && queue.cursor.is_some_and(|cursor| cursor.is_fenced_by_recovery()) {
        pulls.stale_position = pulls.stale_position.max(Some(request.offset));
        replicate(queue, pulls, 0, now)?;
    }
    let (_, count) = pulls.redirected.get_or_insert((now, 0));
    *count = REDIRECTIONS_MIN.min(*count + 1);
    Ok(())
}

/// Learns how far an earlier leader can have served a consumer: up to its first pull, and not at all if it has queried its offset.
fn learn_position(queue: &QueueState, observed: &mut Observed, request: &Request<'_>, pull: Option<u64>) {
    if !observed.pulls(queue).is_assumed {
        return;
    }
    // A remoting pull at the start would have stored an offset, and any other a history.
    let is_unread = queue.cursor.is_none()
        && queue.history.is_none()
        && request.reader.is_remoting()
        && queue.feature_level >= PULL_HISTORY;
    if let Some(offset) = (is_unread || observed.has_queried(request)).then_some(0).or(pull) {
        observed.pulls(queue).end_assumption(offset);
    }
}

/// Stores for later leaders the stale position, and what a pull at `offset` has passed unread. A steady pull changes neither.
fn replicate(queue: &QueueState, pulls: &Pulls, offset: u64, now: Instant) -> Decision<()> {
    let (position, stored) =
        queue.history.as_ref().map_or((None, &[][..]), |history| (history.stale_position, &history.unread));
    let is_stored =
        |gap: Range<u64>| stored.iter().any(|range| range.start <= gap.start && gap.end <= range.end);
    let has_sought =
        !pulls.gaps(queue, offset).all(is_stored) || stored.iter().any(|range| range.end > offset);
    let is_stale =
        queue.cursor.is_some_and(|cursor| cursor.moved.is_some()) && pulls.stale_position > position;
    let is_due = (has_sought || is_stale) && queue.feature_level >= PULL_HISTORY && !queue.done.history;
    match is_due.then(|| change::history(queue, pulls, offset)) {
        Some(history) if !pulls.is_backing_off(&history, now) => Err(Step::Propose(Change::History(history))),
        _ => Ok(()),
    }
}

/// Records that a consumer has read from the request's offset up to `end`, or waits there.
fn record_pull(queue: &QueueState, observed: &mut Observed, request: &Request<'_>, end: u64, now: Instant) {
    if !(queue.min..=queue.end).contains(&end) {
        return;
    }
    let (cursor, pulls) = (queue.cursor.unwrap_or_default(), observed.pulls(queue));
    if request.offset < cursor.position() {
        pulls.replayed_end = Some(cursor.end);
    }
    // The commit of a seek can precede its pull.
    pulls.stale_commit.take_if(|commit| *commit == request.offset && !pulls.span.contains(commit));
    pulls.record(request.offset..end);
    pulls.count += 1;
    let independent = match request.reader {
        Reader::Grpc => Some(request.client_id.to_owned()),
        reader if reader == Reader::Rust || reader.is_member() => None,
        _ => request.address.map(|address| address.to_string()),
    };
    pulls.independent = independent.map(|name| (name, now));
}

/// Records a response with the messages at `offsets` that continues at `next`.
pub(super) fn respond(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    (offsets, next): (impl Iterator<Item = u64> + Clone, u64),
    now: Instant,
) -> Decision<()> {
    let may_reopen = request.reader != Reader::Push && is_clustering(observed, request);
    if let Some(cursor) = queue.cursor.filter(|cursor| may_reopen && !cursor.popped && !cursor.fenced) {
        let first_below =
            |end| offsets.clone().find(|offset| (cursor.position().max(queue.min)..end).contains(offset));
        // The filter has changed and selects a message that was passed as excluded. The consumer's commit could not move the
        // cursor back, if it equals the last one.
        if observed.latest_commit(queue).and_then(first_below).is_some() {
            require(queue.done.flush, Step::Flush)?;
            if let Some(first) = first_below(cursor.offset) {
                return Err(Step::Propose(Change::reopen(queue, first)));
            }
        }
    }
    if next > request.offset {
        record_pull(queue, observed, request, next, now);
    }
    Ok(())
}

/// Returns where a pull outside a queue's range continues. A client past the end has seen none of the messages that reuse its offsets.
pub(crate) fn nearest_offset(offset: u64, (min, end): (u64, u64), first_reused: Option<u64>) -> u64 {
    first_reused.filter(|_| offset > end).unwrap_or(offset).clamp(min, end)
}

/// Returns where a member of the group continues instead of at the [`nearest_offset`].
pub(super) fn out_of_range(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    nearest: u64,
    now: Instant,
) -> Decision<u64> {
    if request.offset <= nearest {
        return Ok(nearest);
    }
    if !request.reader.is_member() {
        // It may be broadcasting, so it gets no fence yet.
        if request.reader.is_remoting() && queue.cursor.is_none() && first_reused(queue)?.is_some() {
            let pulls = observed.pulls(queue);
            pulls.stale_position = pulls.stale_position.max(Some(request.offset));
        }
        return Ok(nearest);
    }
    // The offset is beyond the end, so it says nothing about what the consumer has seen. It may date from before the topic
    // was recreated or the broker group recovered, but a push consumer is corrected whatever the cause. The consumer
    // commits that offset for a while, so this needs a fence.
    let moved = match first_reused(queue)? {
        Some(_) => Moved::ByRecovery,
        None if request.reader == Reader::Push => Moved::ByReset,
        None => return Ok(nearest),
    };
    match queue.cursor {
        Some(cursor) if cursor.fenced => {
            redirect(queue, observed.pulls(queue), request, now).map(|()| cursor.offset)
        }
        cursor => Err(Step::Propose(Change::fence(queue, cursor.map_or(queue.min, |at| at.offset), moved))),
    }
}

/// Returns where a pull with a negative offset continues.
pub(super) fn restart(queue: &QueueState, reader: Reader) -> u64 {
    queue.cursor.filter(|_| reader == Reader::Push).map_or(0, |cursor| cursor.offset).max(queue.min)
}

/// A scan for the first message before a lite pull that its consumer gets.
#[derive(Clone, Debug)]
pub(super) struct ExcludedScan {
    pub range: Range<u64>,
    reset_index: u64,
    pull_count: u64,
}

/// Returns the scan that can move the cursor towards a lite pull.
///
/// The client commits only what the application has polled. Messages that its filter excludes, or that were redriven for another
/// group, would otherwise stay its lag, and keep a disk full. The messages that a request scans itself are left to the next one,
/// because the client may have changed its filter during a long poll.
pub(super) fn excluded_scan(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
) -> Option<ExcludedScan> {
    let cursor = queue.cursor.filter(|cursor| cursor.offset < request.offset && !cursor.fenced)?;
    let applies =
        queue.feature_level >= PASS_EXCLUDED && !request.is_late && is_clustering(observed, request);
    let pulls = observed.pulls(queue);
    (applies && pulls.wanted != Some(cursor.offset) && request.offset <= queue.end).then_some(ExcludedScan {
        range: cursor.offset..request.offset,
        reset_index: cursor.reset_index,
        pull_count: pulls.count,
    })
}

/// Moves the cursor to the `end` of a scan. `is_wanted` says that the consumer gets the message there.
pub(super) fn pass_excluded(
    queue: &QueueState,
    observed: &mut Observed,
    scan: &ExcludedScan,
    (end, is_wanted): (u64, bool),
) {
    let (from, pulls) = (scan.range.start, observed.pulls(queue));
    let is_unchanged = queue.cursor.is_some_and(|at| (at.reset_index, at.offset) == (scan.reset_index, from));
    // A later pull may have gone back with another filter.
    if is_unchanged && pulls.count == scan.pull_count {
        pulls.record(from..end);
        pulls.wanted = is_wanted.then_some(end);
        collect(queue, observed, end, Some(from));
    }
}

/// Collects a commit for the next flush. It can only raise the offset. Returns false if it would have no effect.
pub(super) fn collect(
    queue: &QueueState,
    observed: &mut Observed,
    offset: u64,
    excluded_from: Option<u64>,
) -> bool {
    if offset > queue.end || queue.cursor.is_some_and(|cursor| cursor.fenced || offset <= cursor.offset) {
        return false;
    }
    let commit = Collected { reset_index: queue.reset_index(), offset, excluded_from };
    let entry = observed.collected.entry(queue.key).or_insert(commit);
    *entry = commit.max(*entry);
    true
}

#[derive(Clone, Debug)]
pub(super) enum Commit {
    /// It changes nothing, or is ignored.
    Done,
    /// It is stored by the next flush.
    Collected,
    /// The result of this proposal is the response.
    Store(Change),
    Rejected(Rejection),
}

/// Why a commit was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The group's push consumers are at this higher offset.
    Behind(u64),
    /// No consumer has followed the last reset yet.
    Reset,
    /// No consumer has pulled from this offset since a recovery.
    Recovery(u64),
}

/// Decides on a commit. Unless the client awaits the response, a higher offset shares a proposal with others.
pub(super) fn commit(
    queue: &QueueState,
    observed: &mut Observed,
    request: &Request<'_>,
    is_awaited: bool,
    now: Instant,
) -> Decision<Commit> {
    let (&Request { reader, offset, .. }, cursor) = (request, queue.cursor.unwrap_or_default());
    if reader != Reader::Push {
        learn_position(queue, observed, request, None);
    }
    if !reader.is_remoting() {
        return Ok(match cursor.is_fenced_by_recovery() && offset > cursor.offset {
            true => Commit::Rejected(Rejection::Recovery(cursor.offset)),
            false => Commit::Store(Change::set(queue, observed, offset)),
        });
    }
    // A cursor would keep the consumer's next pull from being corrected.
    if !is_awaited && (correct_start(queue, observed, request)? || is_outdated(queue, observed, request, now))
    {
        return Ok(Commit::Done);
    }
    match observed.latest_commit(queue).filter(|latest| offset < *latest) {
        // Among push consumers, a lower offset is a late commit of the queue's previous owner.
        Some(latest) if reader == Reader::Push => return Ok(Commit::Rejected(Rejection::Behind(latest))),
        None if !is_awaited => {
            return Ok(if collect(queue, observed, offset, None) { Commit::Collected } else { Commit::Done });
        }
        _ => {}
    }
    // An earlier commit must not overtake one that may lower the offset.
    require(reader == Reader::Push || queue.done.flush, Step::Flush)?;
    let stored = [cursor.offset, cursor.position().max(queue.min)];
    // Idle consumers repeat their offsets every few seconds, which must not grow the log.
    if queue.cursor.is_some() && stored.contains(&offset.max(queue.min)) {
        return require(queue.done.barrier, Step::Barrier).map(|()| Commit::Done);
    }
    if cursor.fenced {
        return Ok(Commit::Rejected(Rejection::Reset));
    }
    let action = if reader == Reader::Push { Action::Raise } else { Action::Set };
    Ok(Commit::Store(Change::commit(queue, observed, action, offset)))
}

/// Returns whether a one-way commit dates from before the last reset or recovery. A lite pull consumer repeats its old offset until
/// the application has polled another message.
fn is_outdated(queue: &QueueState, observed: &mut Observed, request: &Request<'_>, now: Instant) -> bool {
    let (offset, is_push) = (request.offset, request.reader == Reader::Push);
    // The entry shows that a consumer is running, even if it does not pull.
    let (has_queried, pulls) = (observed.has_queried(request), observed.pulls(queue));
    let Some(cursor) = queue.cursor else { return false };
    let is_doubtful = !has_queried && is_doubtful(pulls, cursor, offset, now);
    if cursor.offset == offset || cursor.moved.is_none() {
        return is_doubtful;
    }
    let is_pulled = pulls.span.contains(&offset);
    // Otherwise an earlier leader may have served the messages, and the consumer's next pull will show it.
    let follows_unread = pulls.unread_in(offset.saturating_sub(1)..offset).next().is_some();
    if !is_pulled && follows_unread && !is_push && cursor.moved == Some(Moved::ByRecovery) {
        pulls.stale_commit = Some(offset);
    }
    // A commit alone may be that of a push consumer before its heartbeat.
    let is_repeated = pulls.stale_commit == Some(offset) && !is_push && !has_queried;
    !is_pulled || pulls.stale_position == Some(offset) || is_repeated || is_doubtful
}

/// Returns whether a commit can result from messages that were prefetched before a recovery. Those lie between the consumer's first
/// commit and the stale position.
///
/// That can outlast the first new commit: Java takes a new message for polled if an old one had its offset, and then jumps over it.
fn is_doubtful(pulls: &mut Pulls, cursor: Cursor, offset: u64, now: Instant) -> bool {
    let awaits_commit = cursor.moved == Some(Moved::ByRecovery);
    if awaits_commit || pulls.stale_position == Some(offset) {
        pulls.first_commit.get_or_insert((offset, now));
    }
    let Some((position, (first, since))) = pulls.stale_position.zip(pulls.first_commit) else { return false };
    (first.max(cursor.offset + 1)..=position).contains(&offset)
        && (now < since + PREFETCHED_FOR || awaits_commit && offset == first)
}

/// Returns the change that must precede a commit of `SyncQueues`. One that names the last reset shows that its consumer has
/// followed it.
pub(super) fn follow(queue: &QueueState, observed: &mut Observed, commit: Collected) -> Option<Change> {
    let is_fenced = queue.cursor.is_some_and(|cursor| cursor.fenced);
    is_fenced.then(|| Change::collected(queue, observed, Action::Unfence, commit))
}
