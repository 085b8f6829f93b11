//! `migrate finish`: verifies that RocketMQ's brokers can stop.
//!
//! An orderly consumer sends a dead letter through the route of its `%RETRY%` topic, wherever the message came from. So
//! those topics move too, once no retry needs them, before the last dead letters are copied.

use std::collections::BTreeMap;

use clap::Args;
use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::plan::{READ, WRITE};
use mq_remoting::migration::{CLUSTER_ALIASES, Kind, Move, Remainder, Source, Stage};
use mq_runtime::clock::SystemClock;

use super::backlog::Backlog;
use super::context::{Context, View, name};
use super::remote::concurrently;
use super::report::Report;
use super::round::{self, Verdict};
use super::stages::{self, MayClose, Observation};
use super::store::repeatable;
use super::{Change, carry, catalog, check, dead_letters, producers, routes};
use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::output;

const RETRY_TOPICS: &str = "retry topics";
pub(super) const NEXT_STEPS: &str = "give gRPC clients their new address, stop RocketMQ's brokers, \
     give the other applications theirs, then run `mqadmin migrate leave`";

#[derive(Debug, Args)]
pub(crate) struct Finish {
    /// Copy the retries, delayed messages and timers that RocketMQ still has, instead of waiting for them. If there are
    /// any, RocketMQ's topics become unreadable, and `back` is no longer possible
    #[arg(long)]
    carry: bool,
    #[command(flatten)]
    change: Change,
}

pub(super) async fn run(options: &GlobalOptions, Finish { carry, change }: &Finish) -> CliResult {
    let cx = &Context { carries: *carry, ..Context::new(options, &change.security, change.dry_run)? };
    let mut is_adopted = false;
    let round = async |view: &mut View| {
        let topics = round::all_topics(view);
        if !view.unknown().is_empty() {
            return Ok(match view.store.source.finished && view.old.has_stopped() {
                true => (Verdict::Done, Report::new(&view.store)),
                false => (Verdict::Waiting, Report::unknown(&view.store, &topics, view.unknown())),
            });
        }
        if !is_adopted || catalog::is_behind(view) {
            catalog::adopt(cx, view).await?;
        }
        if !is_adopted {
            check::unmeasured(&view.old).await?.iter().for_each(output::warning);
            for group in producers::unheard(cx, view).await? {
                output::warning(format!(
                    "producer group {group} has not reached RaftMQ; unless it is idle, find out why"
                ));
            }
            if cx.will_carry(view) {
                carry::prepare(cx, view).await?;
            }
            is_adopted = true;
        }
        if cx.dry_run { preview(cx, view, topics).await } else { verify(cx, view, topics).await }
    };
    round::repeat(cx, ("finishing", change.deadline()), round).await?;
    if !cx.dry_run {
        output::note(format!("finished; next: {NEXT_STEPS}"));
    }
    Ok(())
}

/// Splits off the topics that have not moved, as they appear in a report.
fn take_unmoved(topics: &mut BTreeMap<String, Move>) -> BTreeMap<String, (Move, Vec<Remainder>)> {
    let remaining = || vec![Remainder::new(Kind::Route, "not moved; run `mqadmin migrate move`")];
    topics
        .extract_if(.., |_, state| !state.has_moved())
        .map(|(topic, state)| (topic, (state, remaining())))
        .collect()
}

async fn preview(
    cx: &Context<'_>,
    view: &View,
    mut topics: BTreeMap<String, Move>,
) -> CliResult<(Verdict, Report)> {
    let unmoved = take_unmoved(&mut topics);
    let mut report = round::assess(cx, view, &topics).await?;
    if !topics_to_freeze(cx, view, &report).is_empty() {
        cx.step(
            "all topics",
            "would become unreadable on RocketMQ, and their pending messages would be copied",
        );
    }
    cx.step(RETRY_TOPICS, "would become read-only on RocketMQ, and the dead letters would be copied");
    let is_ready =
        report.other.is_empty() && report.of_topics().all(|(_, it)| cx.carries && it.kind.can_be_carried());
    let verdict = match (unmoved.is_empty(), is_ready) {
        (false, _) => Verdict::Stuck,
        (true, true) => Verdict::Done,
        (true, false) => Verdict::Waiting,
    };
    report.topics.extend(unmoved);
    report.other.extend(carry::remaining(cx, view).await?);
    report.other.extend(dead_letters::remaining(cx, view).await?);
    Ok((verdict, report))
}

async fn verify(
    cx: &Context<'_>,
    view: &mut View,
    mut topics: BTreeMap<String, Move>,
) -> CliResult<(Verdict, Report)> {
    let unmoved = take_unmoved(&mut topics);
    let is_stuck = !unmoved.is_empty();
    // The wait must have ended before the measurement that counts.
    let was_sealed =
        view.store.source.retry_topics.as_ref().is_some_and(|state| state.stage == Stage::Drained);
    let (mut verdict, mut report) = round::advance(cx, view, topics, Stage::Drained, None).await?;
    let to_freeze = topics_to_freeze(cx, view, &report);
    if verdict == Verdict::Done && !is_stuck && !to_freeze.is_empty() {
        carry::freeze(cx, view, to_freeze).await?;
        return Ok((Verdict::Carrying, report));
    }
    report.topics.extend(unmoved);
    if verdict == Verdict::Done && (report.of_topics().next().is_some() || !report.other.is_empty()) {
        verdict = Verdict::Waiting;
    }
    if verdict == Verdict::Done || verdict == Verdict::Waiting && view.store.source.carry.is_some() {
        report.other.extend(seal(cx, view).await?);
        report.other.extend(carry::advance(cx, view).await?);
        dead_letters::copy(cx, view).await?;
    } else if is_stuck || report.of_topics().any(|(_, remainder)| remainder.kind == Kind::LateSends) {
        // A send-back needs the retry topic of its own broker.
        undo(cx, view).await?;
    }
    report.other.extend(dead_letters::remaining(cx, view).await?);
    let finished = verdict == Verdict::Done && was_sealed && report.other.is_empty();
    for name in view.store.source.clusters.iter().filter(|_| finished) {
        cx.admin.put_kv(CLUSTER_ALIASES, name, "RocketMQ's cluster name", None).await.map_err(repeatable)?;
    }
    let was_finished = finished || view.store.source.finished || view.store.source.was_finished;
    view.store.put_source(&cx.admin, Source { finished, was_finished, ..view.store.source.clone() }).await?;
    report.source = view.store.source.clone();
    let verdict = match verdict {
        _ if view.store.source.is_carrying() => Verdict::Carrying,
        _ if is_stuck => Verdict::Stuck,
        Verdict::Done if !finished && report.other.is_empty() => Verdict::Changing,
        Verdict::Done if !finished => Verdict::Waiting,
        verdict => verdict,
    };
    Ok((verdict, report))
}

/// Returns the topics of a report that are not frozen yet, if messages must be carried over.
fn topics_to_freeze(cx: &Context<'_>, view: &View, report: &Report) -> BTreeMap<String, Move> {
    let has_pending = report.of_topics().any(|(_, remainder)| remainder.kind.can_be_carried());
    let is_needed = cx.carries && has_pending || view.store.source.carry.is_some();
    let open = report.topics.iter().filter(|(_, (state, _))| is_needed && state.frozen.is_none());
    open.map(|(topic, (state, _))| (topic.clone(), state.clone())).collect()
}

pub(super) fn retry_topics(view: &View) -> impl Iterator<Item = String> {
    let groups = view
        .old
        .groups()
        .into_iter()
        .filter(|group| !view.new.inventory.consumer_group(&name(group)).is_empty());
    groups
        .map(|group| format!("{RETRY_PREFIX}{group}"))
        .filter(|topic| view.old.copies(topic).next().is_some())
}

/// A broker creates every retry topic with both permissions.
pub(super) fn opening(view: &View) -> Move {
    let permissions = view.old.masters.iter().map(|master| (master.name.clone(), READ | WRITE)).collect();
    Move { stage: Stage::Opening, permissions, ..Move::default() }
}

/// Takes the move of the retry topics one step further, and returns what it waits for.
async fn seal(cx: &Context<'_>, view: &mut View) -> CliResult<Vec<Remainder>> {
    let state = view.store.source.retry_topics.clone().unwrap_or_else(|| opening(view));
    // Their messages are measured with the topics that they came from.
    let mut seen = Observation { backlog: Some(Backlog::default()), ..Observation::default() };
    let enforce = async |topic: &String| {
        let copies = view.new.inventory.consumer_group(&name(&topic[RETRY_PREFIX.len()..]));
        let groups = Vec::from_iter(copies.into_iter().map(|(group, _)| group));
        let found = routes::compare(view, topic, &state, &groups).await?;
        routes::enforce_on_rocketmq(&view.old, topic, &state, found.is_outdated).await.map(|()| found)
    };
    for chunk in Vec::from_iter(retry_topics(view)).chunks(routes::CONCURRENT_CHANGES) {
        for (topic, found) in chunk.iter().zip(concurrently(chunk.iter().map(enforce)).await?) {
            seen.routes.misdirects_sends |= found.misdirects_sends;
            let named = |wait: Remainder| Remainder { detail: format!("{topic}: {}", wait.detail), ..wait };
            seen.routes.remaining.extend(found.remaining.into_iter().map(named));
        }
    }
    let times = round::times(view, SystemClock::wall_now_ms());
    let goal = if view.store.source.is_carrying() { Stage::Opening } else { Stage::Drained };
    let (next, mut waits) = stages::advance(&state, &seen, times, goal, MayClose::Now);
    waits.retain(|wait| wait.kind != Kind::LateSends);
    if next.stage != state.stage {
        cx.step(RETRY_TOPICS, &next);
    }
    view.store
        .put_source(&cx.admin, Source { retry_topics: Some(next), ..view.store.source.clone() })
        .await?;
    Ok(waits)
}

/// Lets RocketMQ take retries again, unless it is frozen.
pub(super) async fn undo(cx: &Context<'_>, view: &mut View) -> CliResult {
    if view.store.source.retry_topics.is_none() || view.store.source.carry.is_some() {
        return Ok(());
    }
    let (state, source) = (opening(view), Source { finished: false, ..view.store.source.clone() });
    view.store.put_source(&cx.admin, Source { retry_topics: Some(state.clone()), ..source.clone() }).await?;
    for topic in retry_topics(view) {
        routes::enforce_on_rocketmq(&view.old, &topic, &state, false).await?;
    }
    cx.step(RETRY_TOPICS, "writable on RocketMQ again");
    view.store.put_source(&cx.admin, Source { retry_topics: None, ..source }).await
}
