//! `migrate move` and `migrate back`.

use std::collections::BTreeMap;

use clap::{ArgGroup, Args, ValueEnum};
use mq_remoting::migration::{Direction, Move, Source, Stage};

use super::context::{Context, View, name};
use super::report::Report;
use super::round::{self, Verdict};
use super::{Change, backlog, catalog, check, consumers, finish, routes, stages};
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct Forward {
    /// Keep the order of each producer's keys. Sends fail briefly, and new messages wait until the old ones are consumed
    /// [default for FIFO topics]
    #[arg(long, conflicts_with = "unordered")]
    ordered: bool,
    /// Move without a pause; new messages may overtake old ones. With --all, FIFO topics stay ordered [default for topics
    /// of other types, except MIXED]
    #[arg(long)]
    unordered: bool,
    /// Do not wait for the retries, delayed messages and timers on RocketMQ, which `finish --carry` copies
    #[arg(long, conflicts_with = "until")]
    carry: bool,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("topics").required(true)))]
pub(crate) struct Selection {
    /// Topics, separated by commas
    #[arg(short = 't', long, value_name = "NAME", value_delimiter = ',', group = "topics")]
    topic: Vec<String>,
    /// All topics
    #[arg(long, group = "topics")]
    all: bool,
    /// Reject sends to ordered topics for two route refreshes, which also keeps the order of keys that producers share
    #[arg(long)]
    pause: bool,
    /// Stage at which to stop
    #[arg(long, value_name = "STAGE", default_value = "drained")]
    until: Goal,
    /// Consumer groups that no longer read these topics, separated by commas. The move does not wait for their backlog
    /// and retries, which are lost to them
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    abandon: Vec<String>,
    /// Consumer or producer groups that need not reach the other cluster before the sends move, separated by commas
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    skip_check: Vec<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Goal {
    Reading,
    Switched,
    Drained,
}

struct Request<'a> {
    selection: &'a Selection,
    direction: Direction,
    ordered: Option<bool>,
    carries: bool,
}

pub(super) async fn forward(
    options: &GlobalOptions,
    Forward { ordered, unordered, carry, selection }: &Forward,
) -> CliResult {
    Request {
        selection,
        direction: Direction::Forward,
        ordered: (*ordered || *unordered).then_some(*ordered),
        carries: *carry,
    }
    .run(options)
    .await
}

pub(super) async fn back(options: &GlobalOptions, selection: &Selection) -> CliResult {
    Request { selection, direction: Direction::Back, ordered: None, carries: false }.run(options).await
}

impl Request<'_> {
    async fn run(&self, options: &GlobalOptions) -> CliResult {
        let Selection { change, until, .. } = self.selection;
        let cx =
            &Context { carries: self.carries, ..Context::new(options, &change.security, change.dry_run)? };
        let goal = match until {
            Goal::Reading => Stage::Reading,
            Goal::Switched => Stage::Switched,
            Goal::Drained => Stage::Drained,
        };
        let deadline = change.deadline();
        let mut begun: Option<BTreeMap<String, Move>> = None;
        let round = async |view: &mut View| {
            let mut topics = round::all_topics(view);
            topics.retain(|topic, _| {
                begun.as_ref().map_or_else(|| self.selects(topic), |begun| begun.contains_key(topic))
            });
            if view.store.source.finished && view.old.has_stopped() {
                return Err(CliError::rejected(
                    "the migration is finished, and RocketMQ's brokers have stopped",
                ));
            }
            if self.direction == Direction::Back && view.store.source.carry.is_some() {
                return Err(CliError::rejected(
                    "`finish --carry` has frozen RocketMQ, which would deliver the copied messages again; no topic can move back",
                ));
            }
            if !view.unknown().is_empty() {
                return Ok((Verdict::Waiting, Report::unknown(&view.store, &topics, view.unknown())));
            }
            // Until a topic leaves this stage, its permissions on RocketMQ are the operator's.
            for (topic, state) in topics.iter_mut().filter(|(_, state)| state.stage == Stage::Announced) {
                state.permissions = view.old.permissions(topic);
            }
            if begun.is_none() {
                let planned = self.plan(cx, view, topics.clone()).await?;
                catalog::adopt(cx, view).await?;
                if cx.dry_run {
                    planned.iter().for_each(|(topic, state)| preview(cx, view, topic, state, goal));
                    return Ok((Verdict::Done, round::assess(cx, view, &topics).await?));
                }
                self.begin(cx, view, &planned).await?;
                return Ok((Verdict::Changing, Report::unmeasured(&view.store, begun.insert(planned))));
            }
            if let Some((topic, _)) = topics.iter().find(|(_, state)| state.direction != self.direction) {
                return Err(CliError::rejected(format!(
                    "another command has reversed the move of topic {topic}"
                )));
            }
            if catalog::is_behind(view) {
                catalog::adopt(cx, view).await?;
            }
            round::advance(cx, view, topics, goal, Some(deadline)).await
        };
        round::repeat(cx, ("moving", deadline), round).await
    }

    fn selects(&self, topic: &str) -> bool {
        self.selection.all || self.selection.topic.iter().any(|named| named == topic)
    }

    /// Returns the state with which each topic starts or continues. Changes nothing.
    async fn plan(
        &self,
        cx: &Context<'_>,
        view: &View,
        mut topics: BTreeMap<String, Move>,
    ) -> CliResult<BTreeMap<String, Move>> {
        let Selection { abandon, pause, skip_check, .. } = self.selection;
        self.check_names(view, &topics).await?;
        if self.direction == Direction::Back {
            let unmoved = topics.extract_if(.., |_, state| state.stage == Stage::Announced);
            unmoved.for_each(|(topic, _)| cx.step(&topic, "has not left RocketMQ"));
        }
        let new = Vec::from_iter(
            topics
                .iter()
                .filter(|(_, state)| state.stage == Stage::Announced)
                .map(|(topic, _)| topic.as_str()),
        );
        let mut orderly = BTreeMap::new();
        if !new.is_empty() {
            check::require_movable(view, &new).await?;
            if self.ordered != Some(true) {
                orderly = consumers::orderly(&view.old, &new).await?;
            }
        }
        for (topic, state) in &mut topics {
            let ordered = self.is_ordered(view, topic, state, orderly.get(topic));
            state.ordered = ordered.map_err(|reason| CliError::usage(format!("topic {topic} {reason}")))?;
            if let Some(group) = orderly.get(topic).filter(|_| !state.ordered) {
                output::warning(format!(
                    "topic {topic} moves unordered, although {group} consumes it in order"
                ));
            }
            let (had_moved, reverses_while_closing) =
                (state.has_moved(), state.stage == Stage::Closing && state.direction != self.direction);
            *state = stages::reverse(state, self.direction)
                .map_err(|reason| CliError::rejected(format!("topic {topic}: {reason}")))?;
            state.pause |= *pause && state.ordered;
            state.abandoned.extend(abandon.iter().cloned());
            state.unchecked.extend(skip_check.iter().cloned());
            if state.ordered && (state.stage <= Stage::Reading || reverses_while_closing) {
                limit_masters(view, topic, state, had_moved)?;
            }
        }
        if *pause && topics.values().all(|state| !state.ordered) {
            return Err(CliError::usage("--pause applies to ordered topics, and none is selected"));
        }
        if !abandon.is_empty() {
            warn_of_abandoned(cx, view, &topics, abandon).await?;
        }
        Ok(topics)
    }

    async fn check_names(&self, view: &View, topics: &BTreeMap<String, Move>) -> CliResult {
        let Selection { topic: named, abandon, .. } = self.selection;
        if let Some(topic) = named.iter().find(|topic| !topics.contains_key(*topic)) {
            return Err(CliError::not_found(format!("RocketMQ has no application topic {topic:?}")));
        }
        let is_unknown = |group: &&String| {
            !view.old.has_group(group) && view.new.inventory.consumer_group(&name(group)).is_empty()
        };
        if let Some(group) = abandon.iter().find(is_unknown) {
            return Err(CliError::not_found(format!("--abandon: there is no consumer group {group:?}")));
        }
        if self.selection.all && !abandon.is_empty() {
            let connected = view.old.connected().await?;
            if let Some(group) = abandon.iter().find(|group| connected.contains_key(group.as_str())) {
                return Err(CliError::usage(format!(
                    "consumer group {group} is running; name the topics that it no longer reads with --topic"
                )));
            }
        }
        Ok(())
    }

    fn is_ordered(
        &self,
        view: &View,
        topic: &str,
        state: &Move,
        orderly_group: Option<&String>,
    ) -> Result<bool, String> {
        let (kind, is_named) = (view.old.message_type(topic), !self.selection.all);
        match (self.ordered, orderly_group) {
            (Some(wanted), _) if state.stage > Stage::Announced && wanted != state.ordered && is_named => {
                Err(format!(
                    "is already moving as an {} topic",
                    if state.ordered { "ordered" } else { "unordered" }
                ))
            }
            _ if state.stage > Stage::Announced => Ok(state.ordered),
            (Some(false), _) if kind == Some("FIFO") && is_named => {
                Err("is a FIFO topic; remove --unordered".to_owned())
            }
            (Some(wanted), _) if wanted || is_named => Ok(wanted),
            _ if kind == Some("FIFO") || state.ordered => Ok(true),
            (_, Some(group)) => {
                Err(format!("has the orderly consumer group {group}; name it with --ordered or --unordered"))
            }
            (None, _) if matches!(kind, None | Some("MIXED")) => {
                Err("has no type that tells whether order matters; pass --ordered or --unordered".to_owned())
            }
            _ => Ok(false),
        }
    }

    async fn begin(&self, cx: &Context<'_>, view: &mut View, topics: &BTreeMap<String, Move>) -> CliResult {
        if self.direction == Direction::Back && !topics.is_empty() {
            finish::undo(cx, view).await?;
            view.store
                .put_source(&cx.admin, Source { was_finished: false, ..view.store.source.clone() })
                .await?;
        }
        for (topic, state) in topics {
            if state.ordered && state.stage == Stage::Announced {
                catalog::gather(cx, view, topic).await?;
                view.new = cx.cluster().await?;
            }
            view.store.put_topic(&cx.admin, topic, state.clone()).await?;
            if self.direction == Direction::Forward && state.stage > Stage::Announced {
                catalog::unsubscribe(cx, view, topic, &self.selection.abandon).await?;
            }
            cx.step(topic, state);
        }
        Ok(())
    }
}

/// Names what `groups` lose. The stored stages do not abandon them yet, so their messages still count.
async fn warn_of_abandoned(
    cx: &Context<'_>,
    view: &View,
    topics: &BTreeMap<String, Move>,
    groups: &[String],
) -> CliResult {
    let connected = view.old.connected().await?;
    let topics = Vec::from_iter(topics.iter().map(|(topic, state)| (topic.as_str(), state)));
    for (topic, backlog) in backlog::measure(cx, view, &topics).await? {
        for group in groups {
            let own =
                backlog.remaining.iter().filter(|remainder| remainder.consumer_group.as_ref() == Some(group));
            if let count @ 1.. = own.filter_map(|remainder| remainder.messages).sum::<u64>() {
                output::warning(format!(
                    "topic {topic}: --abandon gives up {count} unconsumed messages of {group}"
                ));
            }
            if connected
                .get(group.as_str())
                .is_some_and(|members| members.subscription_table.contains_key(&topic))
            {
                output::warning(format!(
                    "topic {topic}: {group} still reads it, and can miss messages if it is abandoned"
                ));
            }
        }
    }
    Ok(())
}

/// Handles name servers that change the masters of an ordered topic only one after another. Producers that find no queue
/// ask for the route at every send, so some would see the first master alone.
fn limit_masters(view: &View, topic: &str, state: &mut Move, is_returning: bool) -> CliResult {
    let writable = routes::writable(&view.old, topic, state);
    if writable.len() < 2 || state.only_master.is_some() || view.old.has_atomic_routes {
        return Ok(());
    }
    if state.stage > Stage::Reading {
        return Err(CliError::rejected(format!(
            "topic {topic}: name servers before RocketMQ 5.1.4 cannot reopen its masters at once; complete the current move first"
        )));
    }
    let consequence = match writable.into_iter().max().filter(|_| is_returning) {
        Some((_, master)) => format!("only {} will take its sends", state.only_master.insert(master.clone())),
        None => "a producer that refreshes its route between them moves its keys, as when a master stops"
            .to_owned(),
    };
    output::warning(format!(
        "topic {topic}: name servers before RocketMQ 5.1.4 change one master at a time, so {consequence}"
    ));
    Ok(())
}

fn preview(cx: &Context<'_>, view: &View, topic: &str, state: &Move, goal: Stage) {
    let end = Move {
        stage: goal.max(state.stage),
        held: state.ordered && goal == Stage::Switched,
        ..state.clone()
    };
    let masters = view.old.copies(topic).map(|(master, copy)| {
        format!(
            "{} on {}, ",
            output::permission_name(end.rocketmq_permission(&master.name, copy.perm)),
            master.name
        )
    });
    let own = output::permission_name(end.raftmq_permission());
    cx.step(topic, format!("would become {end}: {}{own} on RaftMQ", String::from_iter(masters)));
}
