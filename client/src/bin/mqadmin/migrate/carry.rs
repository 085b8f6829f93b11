//! `finish --carry`: copies the retries, delayed messages and timers that RocketMQ has yet to deliver.
//!
//! RocketMQ cannot delete a pending message, so its topics are *frozen* first: they reject reads for good. A message then
//! either still waits in an internal topic, or has become due and lies unread in a frozen one. Both kinds are copied.
//!
//! | Phase | Internal topics | Frozen topics |
//! |---|---|---|
//! | At first | The messages that still wait | All unread messages |
//! | `is_pending_copied` | All new messages | All unread messages, which include those that the first phase left out |
//! | `is_complete` | All new messages | Only those that did not come from an internal topic |

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::feature_level::MIGRATION_CARRY;
use mq_protocol::internal::FLAG_TRANSACTION_COMMITTED;
use mq_protocol::message::Record;
use mq_protocol::message::properties::{find, name as property};
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_protocol::plan::READ;
use mq_remoting::migration::{Carry, Kind, Move, Remainder, Source, Unread};
use mq_runtime::clock::SystemClock;

use super::backlog::{COMMIT_TIME, is_direct};
use super::context::{Context, View};
use super::copies::{self, Progress, Queue, Role, Target};
use super::pending::{self, Checkpoint, ROLLS, SCHEDULE_TOPIC, TIMER_TOPIC};
use super::remote::concurrently;
use super::rocketmq::Master;
use super::wheels::Wheel;
use super::{dead_letters, finish, routes};
use crate::error::{CliError, CliResult};
use crate::{output, printable};

/// A slave of RocketMQ 5 adopts its master's permissions once a minute.
const SLAVE_SYNC_TIME: Duration = Duration::from_secs(65);
/// For how many lease periods a round copies. The due messages are the urgent ones, and their number is limited by the length of a round.
const DUE_LEASES: usize = 60;
const PENDING_LEASES: usize = 3;
/// The newest messages of a frozen queue in which `status` looks for a late send.
const LATEST_MAX: u64 = 32;

/// Does the slow part of the first copy while RocketMQ still delivers.
pub(super) async fn prepare(cx: &Context<'_>, view: &View) -> CliResult {
    if !view.new.groups.have_level(MIGRATION_CARRY).await {
        return Err(CliError::rejected(format!(
            "--carry needs feature level {MIGRATION_CARRY}; upgrade all nodes and run `mqadmin feature-level raise`"
        )));
    }
    let masters = view
        .old
        .masters
        .iter()
        .filter(|master| master.has_timers() && !cx.dry_run && !view.store.source.finished);
    concurrently(masters.map(|master| cx.wheels.read(master, 0))).await.map(drop)
}

/// Makes `topics` unreadable on RocketMQ, and orders the same for the retry topics. Those stay writable for now, because some
/// clients commit a message although its send-back was rejected.
pub(super) async fn freeze(cx: &Context<'_>, view: &mut View, topics: BTreeMap<String, Move>) -> CliResult {
    let source = view.store.source.clone();
    let retries = finish::opening(view);
    let (retry_topics, has_begun) =
        (Some(Move { frozen: Some(Unread::new()), ..retries }), source.carry.is_some());
    let source = Source { carry: Some(Carry::default()), retry_topics, finished: false, ..source };
    view.store.put_source(&cx.admin, source).await?;
    if has_begun {
        // An earlier copy has passed the pending messages of these topics.
        copies::rewind(cx).await?;
    }
    output::warning("RocketMQ delivers no more messages from now on; if interrupted, repeat the command");
    for chunk in Vec::from_iter(topics).chunks(routes::CONCURRENT_CHANGES) {
        let frozen = chunk.iter().map(async |(topic, state)| {
            Ok((topic.clone(), Move { frozen: Some(unread(cx, view, topic, state).await?), ..state.clone() }))
        });
        let frozen = concurrently(frozen).await?;
        view.store.put_topics(&cx.admin, frozen.clone()).await?;
        concurrently(
            frozen.iter().map(|(topic, state)| routes::enforce_on_rocketmq(&view.old, topic, state, false)),
        )
        .await?;
        frozen.iter().for_each(|(topic, state)| cx.step(topic, state));
    }
    Ok(())
}

/// Begins the phases anew if a topic that should be frozen is readable, as a new retry topic or a new master's copy is. Its
/// consumers may have received messages that the later phases would copy.
pub(super) async fn restart_if_readable(cx: &Context<'_>, view: &mut View) -> CliResult {
    if view.store.source.carry.is_none() {
        return Ok(());
    }
    let frozen =
        view.store.topics.iter().filter(|(_, state)| state.frozen.is_some()).map(|(topic, _)| topic.clone());
    let is_readable = |topic: String| view.old.copies(&topic).any(|(_, copy)| copy.perm & READ != 0);
    if frozen.chain(finish::retry_topics(view)).any(is_readable) {
        view.store
            .put_source(&cx.admin, Source { carry: Some(Carry::default()), ..view.store.source.clone() })
            .await?;
    }
    Ok(())
}

fn readers<'a>(view: &'a View, topic: &str, state: &Move) -> Vec<&'a str> {
    view.old.subscribers(topic).into_iter().filter(|group| !state.abandoned.contains(*group)).collect()
}

async fn unread(cx: &Context<'_>, view: &View, topic: &str, state: &Move) -> CliResult<Unread> {
    let (groups, mut found) = (&readers(view, topic, state), Unread::new());
    for (master, copy) in view.old.copies(topic) {
        let queues = copy.queues().map(async |queue| {
            let stored = master.stored(topic, queue, master.slowest(groups, topic, queue)).await?;
            Ok([
                cx.filters.first_needed(&view.old, master, (topic, queue), groups, &stored).await?,
                stored.end,
            ])
        });
        found.insert(master.name.clone(), concurrently(queues).await?);
    }
    Ok(found)
}

/// Returns the unread part of a frozen topic's queue, and how many of those messages some consumer group has consumed.
async fn frozen_queue<'a>(
    cx: &Context<'_>,
    (view, progress): (&View, &Progress),
    (master, (topic, number)): (&'a Master, (&'a str, u32)),
    state: &Move,
) -> CliResult<(Queue<'a>, u64)> {
    let recorded = state.frozen.as_ref().and_then(|unread| unread.get(&master.name)?.get(number as usize));
    let [first, end] = recorded.copied().unwrap_or_default();
    let (mut queue, groups) =
        (progress.queue(master, (topic, number), first).await?, readers(view, topic, state));
    let consumed =
        groups.iter().filter_map(|group| master.committed(group, topic, number)).max().unwrap_or(0);
    // Consumers without an offset in the broker have read about as far as any other.
    let needed = cx.filters.first_needed(&view.old, master, (topic, number), &groups, &queue.offsets).await?;
    let start = end.max(consumed).clamp(queue.offsets.start, queue.offsets.end).min(needed);
    queue.offsets.start = start;
    Ok((queue, consumed.saturating_sub(start)))
}

/// Returns the queues with due messages that no consumer can read any more.
async fn due_queues<'a>(
    cx: &Context<'_>,
    view: &'a View,
    progress: &Progress,
) -> CliResult<Vec<(Queue<'a>, u64)>> {
    let frozen = |topic: &str| view.store.topics.get(topic).filter(|state| state.frozen.is_some());
    let all = view.old.masters.iter().flat_map(|master| master.queues().map(move |queue| (master, queue)));
    let queues = all.map(async |(master, (topic, number))| {
        if let Some(state) = frozen(topic) {
            return frozen_queue(cx, (view, progress), (master, (topic, number)), state).await.map(Some);
        }
        let owner = view
            .old
            .retry_owner(topic)
            .filter(|(_, origin)| origin.is_none_or(|origin| frozen(origin).is_some()));
        let Some((group, _)) = owner else { return Ok(None) };
        let first = master.committed(group, topic, number).unwrap_or(0);
        Ok(Some((progress.queue(master, (topic, number), first).await?, 0)))
    });
    Ok(concurrently(queues)
        .await?
        .into_iter()
        .flatten()
        .filter(|(queue, _)| !queue.offsets.is_empty())
        .collect())
}

/// Returns the queues of the delay levels and of the timers.
async fn pending_queues<'a>(view: &'a View, progress: &Progress, carry: Carry) -> CliResult<Vec<Queue<'a>>> {
    let mut found = Vec::new();
    for master in &view.old.masters {
        for (number, delivered) in (0..).zip(pending::delay_offsets(master).await?) {
            found.push(
                progress
                    .queue(
                        master,
                        (SCHEDULE_TOPIC, number),
                        if carry.is_pending_copied { 0 } else { delivered },
                    )
                    .await?,
            );
        }
        if master.has_timers() {
            found.push(progress.queue(master, (TIMER_TOPIC, 0), 0).await?);
        }
    }
    found.retain(|queue| !queue.is_done());
    Ok(found)
}

fn remainder(queue: &Queue<'_>) -> Remainder {
    let kind = match queue.topic {
        TIMER_TOPIC => Kind::Timers,
        topic if topic.starts_with(RETRY_PREFIX) => Kind::Retries,
        _ => Kind::Delayed,
    };
    let text = format!("in {} not examined or copied yet", queue.topic);
    Remainder::new(kind, text)
        .on(&queue.master.name)
        .count(queue.offsets.end.saturating_sub(queue.offsets.start))
}

/// Returns what is known to be left, and changes nothing.
pub(super) async fn remaining(cx: &Context<'_>, view: &View) -> CliResult<Vec<Remainder>> {
    let Some(carry) = view.store.source.carry else { return Ok(Vec::new()) };
    let progress = Progress::read(cx).await?;
    let mut queues = pending_queues(view, &progress, carry).await?;
    let (due, mut found) =
        (due_queues(cx, view, &progress).await?.into_iter().map(|(queue, _)| queue), Vec::new());
    if carry.is_complete {
        found.extend(concurrently(due.map(late_sends)).await?.into_iter().flatten());
    } else {
        queues.extend(due);
        found.push(Remainder::new(Kind::Route, "`finish --carry` has not completed its copy"));
    }
    found.extend(queues.iter().filter(|queue| !queue.offsets.is_empty()).map(remainder));
    Ok(found)
}

/// Returns whether a record has come from a delay level or a timer.
fn was_pending(record: &Record<'_>) -> bool {
    !is_direct(record) && record.system_flag & FLAG_TRANSACTION_COMMITTED == 0
}

/// Returns a remainder if the newest unread messages of a frozen queue include one that no copy can have covered.
async fn late_sends(Queue { master, topic, number, offsets, .. }: Queue<'_>) -> CliResult<Option<Remainder>> {
    let (found, _) = master
        .pull((topic, number), offsets.start.max(offsets.end.saturating_sub(LATEST_MAX)), was_pending)
        .await?;
    let text = format!("{topic} has received messages since the last copy");
    Ok(found.contains(&false).then(|| Remainder::new(Kind::LateSends, text).on(&master.name)))
}

/// Copies for one round, and returns what is left. The frozen topics and the retry topics must be unreadable.
pub(super) async fn advance(cx: &Context<'_>, view: &mut View) -> CliResult<Vec<Remainder>> {
    let Some(mut carry) = view.store.source.carry else { return Ok(Vec::new()) };
    let now = SystemClock::wall_now_ms();
    let slaves_serve = view.old.masters.iter().any(|master| master.is_enabled("slaveReadEnable"));
    let wait = if slaves_serve { SLAVE_SYNC_TIME + COMMIT_TIME } else { COMMIT_TIME };
    let settled = *carry.frozen_at.get_or_insert(now) + wait.as_millis() as u64;
    let mut remaining = match settled.saturating_sub(now).div_ceil(1_000) {
        0 => copy(cx, view, &mut carry).await?,
        left => {
            vec![Remainder::new(Kind::Route, format!("consumers have {left} s more to commit their offsets"))]
        }
    };
    if remaining.is_empty() && !carry.is_complete {
        remaining.push(Remainder::new(
            Kind::Delayed,
            "the messages that became due during the copy are not copied yet",
        ));
    }
    // RocketMQ accepts sends whatever the permission, so only a quiet period shows that the producers have moved.
    if carry.late_send_at.is_some_and(|at| now < at + view.store.source.route_refresh_ms) {
        remaining.push(Remainder::new(Kind::LateSends, "copied, but a producer still sends to RocketMQ"));
    }
    view.store.put_source(&cx.admin, Source { carry: Some(carry), ..view.store.source.clone() }).await?;
    Ok(remaining)
}

async fn copy(cx: &Context<'_>, view: &View, carry: &mut Carry) -> CliResult<Vec<Remainder>> {
    let mut progress = Progress::read(cx).await?;
    let mut pending = pending_queues(view, &progress, *carry).await?;
    if carry.is_pending_copied && pending.iter().any(Queue::has_shrunk) {
        // Its new messages cannot be told from those that were delivered before the freeze.
        *carry = Carry { frozen_at: carry.frozen_at, ..Carry::default() };
        return Ok(Vec::new());
    }
    let retry_readers = view.old.connected().await?.iter().filter_map(|(group, members)| {
        members.subscription_table.contains_key(&format!("{RETRY_PREFIX}{group}")).then_some(group.as_str())
    });
    let mut selection = Selection {
        view,
        carry: *carry,
        wheels: BTreeMap::new(),
        retry_readers: retry_readers.collect(),
        has_late_send: Cell::new(false),
    };
    let mut remaining = Vec::new();
    for master in view.old.masters.iter().filter(|master| master.has_timers()) {
        let new = pending.iter().find(|queue| queue.master.name == master.name && queue.topic == TIMER_TOPIC);
        let is_repeat = view.store.source.finished && carry.is_complete;
        let from = if is_repeat { new.map_or(u64::MAX, |queue| queue.offsets.start) } else { 0 };
        let (wheel, checkpoint) =
            (cx.wheels.read(master, from).await?, Checkpoint::read(&master.server).await?);
        // A delivery that has left the wheel since the round began may have escaped its scan of the revive queues.
        let has_left = master.timer_checkpoint.is_some_and(|earlier| earlier.has_passed(wheel.popped_until));
        if wheel.popped_until > 0 && !has_left {
            let text = format!("popped and invisible, until {}", printable::time(wheel.popped_until));
            remaining.push(Remainder {
                until: Some(wheel.popped_until),
                ..Remainder::new(Kind::Retries, text).on(&master.name)
            });
        }
        selection.wheels.insert(master.name.as_str(), (wheel, checkpoint));
    }
    // A message that the first phase left out as delivered shows in its queue only once it has been dispatched.
    let is_dispatched = !concurrently(view.old.masters.iter().map(is_dispatching)).await?.contains(&true);
    let mut due = Vec::new();
    for (queue, consumed) in due_queues(cx, view, &progress).await? {
        if consumed > 0 {
            let Queue { topic, master, .. } = queue;
            output::warning(format!(
                "topic {topic}: only some groups had consumed {consumed} messages on {} at the freeze, and get them again",
                master.name
            ));
        }
        due.push(queue);
    }
    for queues in [(&mut due[..], DUE_LEASES), (&mut pending[..], PENDING_LEASES)] {
        progress.copy(cx, view, queues, |queue, record| selection.target(queue, record)).await?;
    }
    carry.is_complete |= carry.is_pending_copied && is_dispatched && due.iter().all(Queue::is_done);
    carry.is_pending_copied |= pending.iter().all(Queue::is_done);
    carry.late_send_at = selection.has_late_send.get().then(SystemClock::wall_now_ms).or(carry.late_send_at);
    remaining.extend(due.iter().chain(&pending).filter(|queue| !queue.offsets.is_empty()).map(remainder));
    Ok(remaining)
}

/// Returns whether a master's log has messages that are not in their queues yet.
async fn is_dispatching(master: &Master) -> CliResult<bool> {
    Ok(master.runtime_info().await?("dispatchBehindBytes").is_some_and(|bytes| bytes > 0))
}

/// Decides which records are copied.
struct Selection<'a> {
    view: &'a View,
    carry: Carry,
    wheels: BTreeMap<&'a str, (Arc<Wheel>, Checkpoint)>,
    /// The groups whose running members pull their retry topic, as remoting push consumers do even in POP mode.
    retry_readers: BTreeSet<&'a str>,
    has_late_send: Cell<bool>,
}

impl<'a> Selection<'a> {
    fn target(&self, queue: &Queue<'a>, record: &Record<'_>) -> Option<Target<'a>> {
        let get = |key| find(record.properties, key);
        let (topic, due) = match queue.topic {
            SCHEDULE_TOPIC => (
                get("REAL_TOPIC")?,
                Some(record.store_timestamp.saturating_add(queue.master.delay_ms(queue.number + 1))),
            ),
            TIMER_TOPIC => (get("REAL_TOPIC")?, Some(self.timer_due(queue.master, record)?)),
            topic => (topic, None),
        };
        // On RocketMQ 4, the dead letter of an orderly consumer waits in a delay level.
        if topic.starts_with(DEAD_LETTER_PREFIX) {
            let group = queue.master.topics.get_key_value(topic)?.0.strip_prefix(DEAD_LETTER_PREFIX)?;
            return Some(dead_letters::target(group, record));
        }
        let old = &self.view.old;
        let (role, topic) = match old.retry_owner(topic) {
            Some((group, Some(origin))) => (
                Role::PopRetry { group: old.group(group)?, is_pulled: self.retry_readers.contains(group) },
                origin,
            ),
            Some((group, None)) => {
                (Role::Retry { group: old.group(group)? }, get(property::RETRY_TOPIC).unwrap_or(""))
            }
            None => (Role::Message, topic),
        };
        let state = self.view.store.topics.get(topic);
        let is_wanted = match role {
            Role::Retry { group } | Role::PopRetry { group, .. } => {
                state.is_none_or(|state| !state.abandoned.contains(group))
            }
            _ => state.is_some_and(|state| state.frozen.is_some()) && old.copies(topic).next().is_some(),
        };
        let is_copied = self.carry.is_complete
            && due.is_none()
            && was_pending(record)
            && !matches!(role, Role::PopRetry { .. });
        if is_wanted && role == Role::Message && due.is_none() && is_direct(record) {
            self.has_late_send.set(true);
        }
        (is_wanted && !is_copied).then(|| Target { role, topic: topic.to_owned(), due })
    }

    /// Returns the time of a timer that must be copied.
    fn timer_due(&self, master: &Master, record: &Record<'_>) -> Option<u64> {
        let (entry, (wheel, checkpoint)) = (pending::entry(record)?, self.wheels.get(master.name.as_str())?);
        // RocketMQ appends a far timer again every two days.
        let is_new = find(record.properties, ROLLS).is_none();
        if entry.is_recall && is_new && self.carry.is_pending_copied {
            output::warning(format!(
                "the recall of timer {} on RocketMQ does not affect a copy on RaftMQ",
                entry.id
            ));
        }
        let is_needed = !entry.is_recall
            && if self.carry.is_pending_copied { is_new } else { checkpoint.is_waiting(&entry) };
        let slot =
            entry.due.filter(|_| is_needed && !entry.is_popped && !wheel.recalled.contains(&entry.key()))?;
        // The wheel rounds the time down, and delivers at the end of that slot.
        let slot = slot..=slot.saturating_add(master.number("timerPrecisionMs").unwrap_or(1_000));
        let requested =
            find(record.properties, property::TIMER_DELIVER_MS).and_then(|time| time.parse().ok());
        Some(requested.filter(|time| slot.contains(time)).unwrap_or(*slot.end()))
    }
}
