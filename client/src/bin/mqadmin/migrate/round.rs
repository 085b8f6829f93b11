//! One round of a command, and the loop that repeats it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_remoting::migration::{Direction, Kind, Move, Remainder, Stage};
use mq_runtime::clock::SystemClock;

use super::context::{Context, View};
use super::remote::concurrently;
use super::report::Report;
use super::stages::{self, MayClose, Observation, Times};
use super::store::Store;
use super::{backlog, carry, catalog, consumers, dead_letters, finish, producers, routes};
use crate::error::{CliError, CliResult};
use crate::output;
use crate::progress::Progress;

const INTERVAL: Duration = Duration::from_secs(1);
/// The brokers of a large cluster rest for as long as a round took, up to this.
const INTERVAL_MAX: Duration = Duration::from_secs(5);
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
/// How often a waiting command prints and stores what remains.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a command may exceed its time, beyond a pause, to complete a change of permissions.
const OVERTIME: Duration = Duration::from_secs(10);
/// The most ordered topics that close in one round. None opens before the last has closed.
const CLOSING_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Done,
    Waiting,
    /// Permissions are changing, so the next round should follow at once.
    Changing,
    /// Only this command delivers the messages of a frozen RocketMQ, so it goes on past its time.
    Carrying,
    /// Only another command can help.
    Stuck,
}

/// Repeats `round` until it is done or `deadline` has passed, and prints its last report. A dry run has one round.
pub(super) async fn repeat(
    cx: &Context<'_>,
    (label, mut deadline): (&str, Instant),
    mut round: impl AsyncFnMut(&mut View) -> CliResult<(Verdict, Report)>,
) -> CliResult {
    let progress = Progress::start(label);
    let (mut printed, mut report) = (Instant::now(), Report::new(&Store::started(&cx.admin).await?));
    let mut overtime = Duration::ZERO;
    loop {
        let (mut verdict, began) = (Verdict::Waiting, Instant::now());
        match async { round(&mut cx.view().await?).await }.await {
            Ok(outcome) => (verdict, report) = outcome,
            Err(error) if error.may_pass() => {
                report.set_unknown(vec![Remainder::new(Kind::Unknown, error.to_string())])
            }
            Err(error) => return Err(error),
        }
        if report.is_unknown() {
            cx.scans.clear();
            cx.filters.clear();
            cx.wheels.clear();
        }
        let is_closed = report.states().any(|state| state.stage == Stage::Closing);
        // A round that fails leaves a change of permissions as incomplete as it was.
        if !report.is_unknown() {
            overtime = match is_closed || verdict == Verdict::Changing {
                true => OVERTIME + Duration::from_millis(2 * report.source.route_refresh_ms),
                false => Duration::ZERO,
            };
        }
        if verdict == Verdict::Carrying {
            deadline = deadline.max(Instant::now() + OVERTIME);
        }
        if matches!(verdict, Verdict::Done | Verdict::Stuck)
            || cx.dry_run
            || Instant::now() >= deadline + overtime
        {
            report.publish(cx).await?;
            if verdict == Verdict::Done && report.states().any(|state| state.held) {
                output::warning(
                    "the held topics deliver no new messages until their move runs without --until",
                );
            }
            return if verdict == Verdict::Done {
                Ok(())
            } else {
                Err(report.failure(verdict == Verdict::Stuck, cx.carries))
            };
        }
        progress.set_detail(report.summary());
        if verdict == Verdict::Waiting && printed.elapsed() >= REPORT_INTERVAL {
            // A closed pipe must not interrupt the move.
            let _ = report.publish(cx).await;
            printed = Instant::now();
        }
        let interval = match verdict {
            Verdict::Changing => URGENT_INTERVAL,
            _ if is_closed || verdict == Verdict::Carrying => INTERVAL,
            _ => began.elapsed().clamp(INTERVAL, INTERVAL_MAX),
        };
        tokio::time::sleep(interval).await;
    }
}

/// Returns the times of an observation that began at `start` and has just ended.
pub(super) fn times(view: &View, start: u64) -> Times {
    Times {
        now: start,
        observed: SystemClock::wall_now_ms(),
        route_refresh: view.store.source.route_refresh_ms,
    }
}

/// Returns all topics of the migration, and those that RocketMQ has gained since. One that it has deleted before its move
/// is left out.
pub(super) fn all_topics(view: &View) -> BTreeMap<String, Move> {
    let (old, is_complete) = (view.old.topics(), view.unknown().is_empty());
    let mut topics: BTreeMap<_, _> = old.iter().map(|topic| ((*topic).to_owned(), Move::default())).collect();
    let stored = view.store.topics.clone().into_iter();
    topics.extend(stored.filter(|(topic, state)| {
        !is_complete
            || old.contains(topic.as_str())
            || state.stage > Stage::Announced && !view.copies(topic).is_empty()
    }));
    topics
}

async fn compare_routes(view: &View, topic: &str, state: &Move) -> CliResult<routes::Differences> {
    routes::compare(
        view,
        topic,
        state,
        &Vec::from_iter(view.copies(topic).into_iter().map(|(group, _)| group)),
    )
    .await
}

/// With `in_full`, also measures the backlogs on which no stage depends.
async fn observe(
    cx: &Context<'_>,
    view: &View,
    topics: &BTreeMap<String, Move>,
    in_full: bool,
) -> CliResult<Vec<Observation>> {
    let those = |keep: &dyn Fn(&Move) -> bool| {
        Vec::from_iter(
            topics.iter().filter(|(_, state)| keep(state)).map(|(topic, state)| (topic.as_str(), state)),
        )
    };
    let mut consumers = consumers::missing(cx, view, &those(&|state| state.stage <= Stage::Reading)).await?;
    let arriving = those(&|state| (state.direction, state.stage) == (Direction::Forward, Stage::Reading));
    let (mut idle, mut stranded) =
        (consumers::idle(cx, view, &arriving).await?, producers::stranded(cx, view, &arriving).await?);
    let mut backlogs =
        backlog::measure(cx, view, &those(&|state| in_full || stages::needs_backlog(state))).await?;
    let routes = concurrently(topics.iter().map(|(topic, state)| compare_routes(view, topic, state))).await?;
    let observation = |(topic, routes): (&String, _)| Observation {
        routes,
        consumers: consumers.remove(topic).unwrap_or_default(),
        clients: [idle.remove(topic), stranded.remove(topic)].into_iter().flatten().flatten().collect(),
        backlog: backlogs.remove(topic),
    };
    Ok(topics.keys().zip(routes).map(observation).collect())
}

/// Reports what remains of some topics, and changes nothing.
pub(super) async fn assess(
    cx: &Context<'_>,
    view: &View,
    topics: &BTreeMap<String, Move>,
) -> CliResult<Report> {
    let (mut report, times) = (Report::new(&view.store), times(view, SystemClock::wall_now_ms()));
    for ((topic, state), seen) in topics.iter().zip(observe(cx, view, topics, true).await?) {
        let (_, mut remaining) = stages::advance(state, &seen, times, state.stage, MayClose::Now);
        if state.stage < Stage::Switched {
            remaining.retain(|wait| wait.kind != Kind::Backlog);
            remaining.extend(seen.backlog.unwrap_or_default().remaining);
        }
        remaining.extend(view.unknown());
        report.topics.insert(topic.clone(), (state.clone(), remaining));
    }
    report.other = [view.unknown(), routes::unregistered(view)].concat();
    Ok(report)
}

/// Returns the topics that may open, because every name server has closed them.
async fn closed_everywhere(
    view: &View,
    topics: &BTreeMap<String, Move>,
) -> CliResult<BTreeMap<String, Move>> {
    let mut closed = BTreeMap::new();
    for (topic, state) in topics.iter().filter(|(_, state)| state.stage == Stage::Closing && !state.pause) {
        if compare_routes(view, topic, state).await?.remaining.is_empty() {
            closed.insert(topic.clone(), state.clone());
        }
    }
    Ok(closed)
}

/// Takes each of `topics` at most one stage towards `goal`. Every server must have responded. No ordered topic closes
/// after `deadline`, because the overtime might end before it opens.
pub(super) async fn advance(
    cx: &Context<'_>,
    view: &mut View,
    mut topics: BTreeMap<String, Move>,
    goal: Stage,
    deadline: Option<Instant>,
) -> CliResult<(Verdict, Report)> {
    let mut report = Report::unmeasured(&view.store, &topics);
    if enforce(cx, view, &mut topics).await? {
        return Ok((Verdict::Changing, report));
    }
    report.other = routes::unregistered(view);
    // Sends fail until these open, so they do not wait for the measurement of the others.
    let closed = closed_everywhere(view, &topics).await?;
    let (mut is_changing, mut is_done) = (!closed.is_empty(), report.other.is_empty());
    let topics = if is_changing { closed } else { topics };
    let (start, observations) = (SystemClock::wall_now_ms(), observe(cx, view, &topics, false).await?);
    let (times, mut decided, mut closing) = (times(view, start), Vec::new(), 0);
    // Changing thousands of permissions takes minutes, which no ordered topic should spend closed or held.
    let (mut unordered_first, mut is_busy) = (Vec::from_iter(topics.iter().zip(observations)), false);
    unordered_first.sort_by_key(|((_, state), _)| state.ordered);
    for ((topic, state), seen) in unordered_first {
        if seen.routes.is_outdated {
            view.store.confirm(&cx.admin, topic).await?;
            routes::enforce_on_rocketmq(&view.old, topic, state, true).await?;
        }
        let may_close = match deadline {
            Some(deadline) if Instant::now() >= deadline => MayClose::TooLate,
            _ if is_busy || closing == CLOSING_MAX => MayClose::Later,
            _ => MayClose::Now,
        };
        let (next, waits) = stages::advance(state, &seen, times, goal, may_close);
        closing += usize::from((state.stage, next.stage) == (Stage::Reading, Stage::Closing));
        is_busy |= state.stage == Stage::Opening || next.stage == Stage::Opening;
        let has_arrived = next.stage >= goal || cx.will_carry(view) && stages::waits_for_carry(&next, &waits);
        is_done &= has_arrived && seen.routes.remaining.is_empty();
        decided.push((topic, state, next, waits));
    }
    let opening = decided.iter().filter(|(_, state, next, _)| {
        state.direction == Direction::Forward && state.stage <= Stage::Reading && next.stage > state.stage
    });
    let opening = Vec::from_iter(opening.map(|(topic, ..)| topic.as_str()));
    if !opening.is_empty() {
        catalog::subscribe(cx, view, &opening).await?;
    }
    view.store
        .put_topics(&cx.admin, decided.iter().map(|(topic, _, next, _)| ((*topic).clone(), next.clone())))
        .await?;
    for (topic, state, next, waits) in decided {
        if (next.stage, next.held) != (state.stage, state.held) {
            cx.step(topic, &next);
            is_changing = true;
        }
        if next.held && !state.held {
            output::warning(format!(
                "topic {topic} delivers no new messages until its move completes; if interrupted, repeat it"
            ));
        }
        report.topics.insert(topic.clone(), (next, waits));
    }
    let verdict = if is_done { Verdict::Done } else { Verdict::Waiting };
    Ok((if is_changing { Verdict::Changing } else { verdict }, report))
}

/// Makes the permissions match the stages. Returns whether any had to change.
pub(super) async fn enforce(
    cx: &Context<'_>,
    view: &mut View,
    topics: &mut BTreeMap<String, Move>,
) -> CliResult<bool> {
    carry::restart_if_readable(cx, view).await?;
    for (topic, state) in topics.iter_mut().filter(|(_, state)| state.stage != Stage::Announced) {
        for (master, copy) in view.old.copies(topic) {
            let original = *state.permissions.entry(master.name.clone()).or_insert(copy.perm);
            // Producers may have seen a master that somebody has opened or added.
            if copy.perm & !state.rocketmq_permission(&master.name, original) != 0 {
                state.confirmed_at = None;
            }
        }
    }
    let begun = || topics.iter().filter(|(_, state)| state.stage != Stage::Announced);
    view.store.put_topics(&cx.admin, begun().map(|(topic, state)| (topic.clone(), state.clone()))).await?;
    let view = &*view;
    let outdated = Vec::from_iter(begun().filter(|(topic, state)| !routes::is_enforced(view, topic, state)));
    for chunk in outdated.chunks(routes::CONCURRENT_CHANGES) {
        let changes = chunk.iter().map(async |(topic, state)| {
            view.store.confirm(&cx.admin, topic).await?;
            routes::enforce_on_raftmq(&view.new, topic, state).await?;
            routes::enforce_on_rocketmq(&view.old, topic, state, false).await
        });
        join_all(changes).await.into_iter().collect::<CliResult>()?;
    }
    Ok(!outdated.is_empty())
}

pub(super) async fn status(cx: &Context<'_>) -> CliResult {
    let (store, progress) = (Store::started(&cx.admin).await?, Progress::start("measuring"));
    let measure = async {
        let mut view = cx.view().await?;
        if store.source.finished {
            // RocketMQ is meant to stop now.
            (view.old.without_master, view.old.failures) = Default::default();
        }
        let mut report = assess(cx, &view, &all_topics(&view)).await?;
        if store.source.finished && view.old.masters.len() < store.source.masters.len() {
            report
                .topics
                .values_mut()
                .for_each(|(_, remaining)| remaining.retain(|wait| wait.kind != Kind::LateSends));
        }
        if !view.old.masters.is_empty() {
            report.other.extend(carry::remaining(cx, &view).await?);
        }
        report.other.extend(dead_letters::remaining(cx, &view).await?);
        CliResult::Ok(report)
    };
    let report = match measure.await {
        Err(error) if error.may_pass() => {
            Report::unknown(&store, &store.topics, vec![Remainder::new(Kind::Unknown, error.to_string())])
        }
        result => result?,
    };
    drop(progress);
    report.publish(cx).await?;
    if let Some(disruption) = report.disruption() {
        output::warning(format!("{disruption}; if the last command is no longer running, repeat it"));
    }
    if store.source.finished {
        output::note(match report.of_topics().next().is_none() && report.other.is_empty() {
            true => format!("finished; next: {}", finish::NEXT_STEPS),
            false => "repeat `mqadmin migrate finish` before you stop RocketMQ's brokers".to_owned(),
        });
    }
    if report.is_unknown() { Err(CliError::unavailable("the status is incomplete")) } else { Ok(()) }
}
