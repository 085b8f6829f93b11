//! `migrate start` and `migrate leave`: join RocketMQ's name servers, and withdraw from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_remoting::migration::{
    CLUSTER_ALIASES, Carry, Direction, Kind, MEASUREMENTS, Move, Remainder, Source, Stage,
};
use mq_runtime::host_port::split_list;

use super::context::{Context, View};
use super::remote::concurrently;
use super::report::Report;
use super::rocketmq::RocketMq;
use super::round::{self, Verdict};
use super::store::{Store, repeatable};
use super::{Change, backlog, catalog, check, copies, finish, resume, routes};
use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, address_list, time_limit};
use crate::output;

const DEFAULT_ROUTE_REFRESH_MS: u64 = 30_000;
/// How long `leave` waits for the brokers to close their connections.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Start {
    /// All of RocketMQ's name servers as host:port, separated by `,` or `;`. RaftMQ's brokers connect to them too
    #[arg(long, value_name = "ADDRESSES", value_parser = address_list)]
    from: String,
    /// The longest interval at which an application refreshes its routes or rebalances [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    route_refresh: Option<Duration>,
    /// Stop waiting for a RocketMQ broker that is gone for good. Its messages are lost
    #[arg(long, value_name = "NAME")]
    forget_broker: Vec<String>,
    #[command(flatten)]
    change: Change,
}

pub(super) async fn start(options: &GlobalOptions, arguments: &Start) -> CliResult {
    let Start { from, route_refresh, forget_broker, change } = arguments;
    let cx = &Context::new(options, &change.security, change.dry_run)?;
    let store = Store::read(&cx.admin).await?;
    let mut source = Source { name_servers: split_list(from), ..store.source.clone() };
    for broker in forget_broker.iter().filter(|broker| !source.masters.remove(*broker)) {
        output::warning(format!("the migration does not wait for a broker {broker:?}"));
    }
    let known = if store.is_started { source.route_refresh_ms } else { DEFAULT_ROUTE_REFRESH_MS };
    source.route_refresh_ms = route_refresh.map_or(known, |time| time.as_millis() as u64);
    let mut view = View { store, ..cx.view_of(&source).await? };
    resume::finish_without_brokers(&view, &mut source);
    // After `finish`, RocketMQ's brokers may have stopped.
    if !source.finished {
        check::require_ready(cx, &view).await?;
    }
    if view.store.is_suspended() {
        resume::reconcile(cx, &mut view, &mut source).await?;
    }
    let is_finished = source.finished;
    source.raftmq_cluster = cx.cluster_name().await?;
    source.masters.extend(view.old.masters.iter().map(|master| master.name.clone()));
    let groups = Vec::from_iter(view.new.inventory.groups.keys().cloned()).join(", ");
    let name_servers = source.name_servers.join(", ");
    if cx.dry_run {
        catalog::adopt(cx, &mut view).await?;
        cx.step(&groups, format!("would register at {name_servers}"));
        return Ok(());
    }
    // A restore may have lost earlier copies.
    source.carry = source.carry.map(|carry| Carry { frozen_at: carry.frozen_at, ..Carry::default() });
    view.store.put_source(&cx.admin, source).await?;
    copies::rewind(cx).await?;
    let round = async |view: &mut View| {
        let mut other = view.unknown();
        other.retain(|unknown| !is_finished || unknown.broker.is_none());
        other.extend(routes::unregistered(view));
        if view.unknown().is_empty() {
            catalog::adopt(cx, view).await?;
            // After a restore, RocketMQ may have the permissions of a later stage.
            let mut topics = round::all_topics(view);
            round::enforce(cx, view, &mut topics).await?;
        }
        if !other.is_empty() {
            return Ok((Verdict::Waiting, Report { other, ..Report::new(&view.store) }));
        }
        cx.step(&groups, format!("registered at {name_servers}"));
        Ok((Verdict::Done, round::assess(cx, view, &round::all_topics(view)).await?))
    };
    round::repeat(cx, ("registering", change.deadline()), round).await
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Verify nothing, as when RocketMQ's name servers are gone. Applications that still use them lose the moved topics
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: Change,
}

pub(super) async fn leave(options: &GlobalOptions, Leave { force, change }: &Leave) -> CliResult {
    let cx = &Context::new(options, &change.security, change.dry_run)?;
    let mut store = Store::read(&cx.admin).await?;
    if !store.is_started {
        cx.step("migration", "there is none");
        return Ok(());
    }
    let round = async |view: &mut View| {
        let report =
            if view.store.source.finished { running_brokers(view) } else { unreturned(cx, view).await? };
        if report.of_topics().next().is_some() || !report.other.is_empty() {
            return Ok((Verdict::Waiting, report));
        }
        if !cx.dry_run {
            call_off(cx, view).await?;
            delete_state(cx, &view.store).await?;
        }
        Ok((Verdict::Done, Report::new(&view.store)))
    };
    if !force {
        round::repeat(cx, ("leaving", change.deadline()), round).await?;
    } else {
        abandon(cx, &mut store).await?;
    }
    if !cx.dry_run {
        await_withdrawal(cx, &store.source).await?;
    }
    let verb = if cx.dry_run { "would leave" } else { "left" };
    cx.step("migration", format!("{verb} {}", store.source.name_servers.join(", ")));
    Ok(())
}

/// Deletes the state without RocketMQ's help, and names the permissions that only the operator can then restore.
async fn abandon(cx: &Context<'_>, store: &mut Store) -> CliResult {
    let topics = if store.source.finished { BTreeMap::new() } else { store.topics.clone() };
    for (topic, state) in &topics {
        let changed = state
            .permissions
            .iter()
            .filter(|(master, original)| state.rocketmq_permission(master, **original) != **original);
        for (master, original) in changed {
            output::warning(format!(
                "topic {topic} stays closed on {master}, where its permission was {original}"
            ));
        }
        // A release that is stored may not have taken effect.
        if state.ordered && state.direction == Direction::Forward && !cx.dry_run {
            let released = Move { held: false, ..state.clone() };
            store.put_topic(&cx.admin, topic, released.clone()).await?;
            routes::enforce_on_raftmq(&cx.cluster().await?, topic, &released).await?;
        }
        if state.holds_raftmq() {
            let verb = if cx.dry_run { "would release" } else { "released" };
            cx.step(topic, format!("{verb} the held messages, which may overtake those on RocketMQ"));
        }
    }
    if !store.source.finished && store.source.retry_topics.is_some() {
        output::warning("the retry topics may stay closed on RocketMQ, where their permission was 6");
    }
    if cx.dry_run { Ok(()) } else { delete_state(cx, store).await }
}

async fn await_withdrawal(cx: &Context<'_>, source: &Source) -> CliResult {
    let start = Instant::now();
    loop {
        let listings = RocketMq::read(&cx.rocketmq, source).await?.name_servers;
        let mut brokers = listings.iter().flat_map(|(_, info)| &info.brokers);
        let Some((group, _)) = brokers.find(|(_, data)| data.cluster == source.raftmq_cluster) else {
            return Ok(());
        };
        if start.elapsed() > WITHDRAWAL_TIME {
            return Err(CliError::unavailable(format!(
                "{group} is still registered; its brokers withdraw once they reach RaftMQ's name servers"
            )));
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// While one of these runs, applications cannot have changed their address safely.
fn running_brokers(view: &View) -> Report {
    let text = format!("still running; {}", finish::NEXT_STEPS);
    let listed = view.old.name_servers.iter().flat_map(|(_, info)| &info.brokers);
    let running = BTreeSet::from_iter(
        listed.filter(|(_, data)| data.cluster != view.store.source.raftmq_cluster).map(|(name, _)| name),
    );
    let mut other =
        Vec::from_iter(running.into_iter().map(|name| Remainder::new(Kind::Route, &text).on(name)));
    if view.old.name_servers.is_empty() {
        other.push(Remainder::new(
            Kind::Unknown,
            "no name server of RocketMQ responds; if all have stopped, pass --force",
        ));
    }
    Report { other, ..Report::new(&view.store) }
}

/// Returns what would be stranded on RaftMQ if the migration were called off.
async fn unreturned(cx: &Context<'_>, view: &View) -> CliResult<Report> {
    let mut topics = round::all_topics(view);
    topics.retain(|_, state| state.stage > Stage::Announced);
    if let Some((topic, state)) =
        topics.iter().find(|(_, state)| (state.direction, state.stage) != (Direction::Back, Stage::Drained))
    {
        return Err(CliError::rejected(format!(
            "topic {topic} is {state}; first complete `mqadmin migrate finish`, or `mqadmin migrate back --all`"
        )));
    }
    let mut report = round::assess(cx, view, &topics).await?;
    report.other.retain(|remainder| remainder.kind == Kind::Unknown && !topics.is_empty());
    for broker_group in view.new.inventory.groups.keys() {
        for (topic, copy) in backlog::on_raftmq(cx, broker_group).await? {
            let counts = |group: &&str| {
                let reads = |topic: &str| view.old.subscribers(topic).contains(group);
                topics.iter().any(|(topic, state)| reads(topic) && !state.abandoned.contains(*group))
            };
            if let (Some(group), count @ 1..) =
                (topic.strip_prefix(RETRY_PREFIX).filter(counts), backlog::retries(&copy))
            {
                report.other.push(
                    Remainder::new(Kind::Retries, "not consumed").on(broker_group).of(group).count(count),
                );
            }
        }
    }
    Ok(report)
}

/// Restores the retry topics and gives up RocketMQ's cluster names, unless the migration is finished.
async fn call_off(cx: &Context<'_>, view: &mut View) -> CliResult {
    if !view.store.source.finished {
        finish::undo(cx, view).await?;
        for alias in cx
            .admin
            .list_kv(CLUSTER_ALIASES)
            .await?
            .entries
            .iter()
            .filter(|it| view.store.source.clusters.contains(&it.key))
        {
            cx.admin.delete_kv(CLUSTER_ALIASES, &alias.key, None).await.map_err(repeatable)?;
        }
        let topics = view.new.inventory.topic_names().into_iter();
        for (_, topic) in topics.filter(|(_, topic)| topic.starts_with(DEAD_LETTER_PREFIX)) {
            output::warning(format!("the dead letters in {topic} stay on RaftMQ"));
        }
    }
    Ok(())
}

async fn delete_state(cx: &Context<'_>, store: &Store) -> CliResult {
    for namespace in [MEASUREMENTS, copies::PROGRESS] {
        let keys = cx.admin.list_kv(namespace).await?.entries.into_iter().map(|entry| entry.key);
        concurrently(
            keys.map(async |key| cx.admin.delete_kv(namespace, &key, None).await.map_err(repeatable)),
        )
        .await?;
    }
    store.delete(&cx.admin).await
}
