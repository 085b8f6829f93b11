//! Reconciles the state in a restored backup with what the migration has done to RocketMQ since.

use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::plan::{READ, WRITE};
use mq_remoting::migration::{Direction, Move, Source, Stage};

use super::context::{Context, View};
use super::{finish, round, routes};
use crate::error::CliResult;
use crate::output;

/// Runs before `source` is stored, and so before the broker groups register.
pub(super) async fn reconcile(cx: &Context<'_>, view: &mut View, source: &mut Source) -> CliResult {
    for (topic, state) in round::all_topics(view) {
        if state.stage == Stage::Announced {
            reopen(cx, view, &topic, &state).await?;
        } else if let Some(state) = returned(view, &topic, &state) {
            cx.step(&topic, "has moved back to RocketMQ since the backup");
            if !cx.dry_run {
                view.store.put_topic(&cx.admin, &topic, state).await?;
            }
        }
    }
    if view.store.topics.values().any(|state| state.direction == Direction::Back) {
        (source.finished, source.retry_topics) = (false, None);
    }
    for group in view.old.groups().into_iter().filter(|_| source.retry_topics.is_none()) {
        reopen(cx, view, &format!("{RETRY_PREFIX}{group}"), &finish::opening(view)).await?;
    }
    Ok(())
}

/// Finishes a restored migration whose topics have all moved, if the operator has declared all of RocketMQ's brokers gone.
pub(super) fn finish_without_brokers(view: &View, source: &mut Source) {
    if view.store.is_suspended()
        && source.masters.is_empty()
        && view.old.has_stopped()
        && view.store.topics.values().all(Move::has_moved)
    {
        source.finished = true;
        source.retry_topics = Some(Move { stage: Stage::Drained, ..Move::default() });
    }
}

/// Restores the permissions of a topic that no master takes sends for. Only an operator closes some masters and not others.
async fn reopen(cx: &Context<'_>, view: &View, topic: &str, state: &Move) -> CliResult {
    let current = view.old.permissions(topic);
    if current.is_empty() || current.values().any(|permission| permission & WRITE != 0) {
        return Ok(());
    }
    if state.permissions.is_empty() {
        output::warning(format!(
            "topic {topic} is read-only and not in the backup; if it had moved, run `updateTopic -p 6` on both clusters"
        ));
    } else if !routes::writable(&view.old, topic, state).is_empty() {
        if !cx.dry_run {
            routes::enforce_on_rocketmq(&view.old, topic, state, true).await?;
        }
        let verb = if cx.dry_run { "would become " } else { "" };
        cx.step(topic, format!("{verb}writable on RocketMQ again"));
    }
    Ok(())
}

/// Returns the state of an ordered topic whose sends RocketMQ has taken back. Opening RaftMQ's copy would reorder them.
fn returned(view: &View, topic: &str, state: &Move) -> Option<Move> {
    let mut open = view.old.permissions(topic);
    open.retain(|_, permission| *permission & WRITE != 0);
    if !state.ordered || state.raftmq_permission() & WRITE == 0 || open.is_empty() {
        return None;
    }
    Some(Move {
        stage: Stage::Switched,
        direction: Direction::Back,
        ordered: true,
        held: open.values().any(|permission| permission & READ == 0),
        only_master: open.keys().next().filter(|_| open.len() == 1).cloned(),
        permissions: state.permissions.clone(),
        ..Move::default()
    })
}
