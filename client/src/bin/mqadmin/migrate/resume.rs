//! Reconciles the state in a restored backup with what the migration has done to RocketMQ since.

use std::collections::BTreeMap;

use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::plan::{READ, WRITE};
use mq_remoting::migration::{Direction, Move, Source, Stage};

use super::context::{Context, View};
use super::{backlog, finish, round, routes};
use crate::error::{CliError, CliResult};
use crate::output;

/// Runs before `source` is stored, and so before the broker groups register.
pub(super) async fn reconcile(cx: &Context<'_>, view: &mut View, source: &mut Source) -> CliResult {
    for (topic, state) in round::all_topics(view) {
        if state.stage == Stage::Announced {
            reopen(cx, view, &topic, &state).await?;
        } else if let Some(reopened) = Reopened::read(cx, view, &topic, &state).await? {
            let state = returned(&state, &reopened)
                .map_err(|text| CliError::rejected(format!("topic {topic}: {text}")))?;
            cx.step(&topic, "has moved back to RocketMQ since the backup");
            if state.held {
                output::warning(format!(
                    "topic {topic} is unreadable on RocketMQ until `mqadmin migrate back` finds RaftMQ's earlier \
                     messages consumed"
                ));
            }
            if !cx.dry_run {
                view.store.put_topic(&cx.admin, &topic, state).await?;
            }
        }
    }
    if view.store.topics.values().any(|state| state.direction == Direction::Back) {
        (source.finished, source.was_finished, source.retry_topics) = (false, false, None);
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

/// An ordered topic that takes sends on RocketMQ, although in the backup RaftMQ takes them.
struct Reopened {
    /// The permissions of the masters that take sends.
    open: BTreeMap<String, u32>,
    /// The masters that `back` opens.
    all: Vec<String>,
    /// The only one that it opens if the name servers cannot change several at once.
    only: Option<String>,
    /// Whether RaftMQ has messages that a consumer group has yet to consume.
    has_backlog: bool,
}

impl Reopened {
    async fn read(cx: &Context<'_>, view: &View, topic: &str, state: &Move) -> CliResult<Option<Self>> {
        let mut open = view.old.permissions(topic);
        open.retain(|_, permission| *permission & WRITE != 0);
        if !state.ordered || state.raftmq_permission() & WRITE == 0 || open.is_empty() {
            return Ok(None);
        }
        let mut has_backlog = false;
        for (group, _) in view.copies(topic) {
            let copy = backlog::on_raftmq(cx, group).await?.remove(topic).unwrap_or_default();
            has_backlog |= copy.consumers.iter().any(|consumer| consumer.messages > 0);
        }
        let writable = routes::writable(&view.old, topic, state);
        let only =
            writable.iter().max().filter(|_| !view.old.has_atomic_routes).map(|(_, only)| (*only).clone());
        let all = writable.into_iter().map(|(_, master)| master.clone()).collect();
        Ok(Some(Self { open, all, only, has_backlog }))
    }
}

/// Returns the state that leaves a topic's sends on RocketMQ, or why no state keeps their order. Opening RaftMQ's copy
/// would reorder them. An operator may have opened the masters instead of `back`, so RaftMQ's backlog comes first.
fn returned(state: &Move, Reopened { open, all, only, has_backlog }: &Reopened) -> Result<Move, String> {
    let only_master = open.keys().next().filter(|_| open.len() == 1).cloned();
    let closed = Vec::from_iter(all.iter().filter(|master| !open.contains_key(*master)).map(String::as_str));
    if !closed.is_empty() && (only.is_none() || *only != only_master) {
        return Err(format!(
            "it takes sends on {} but not on {}, which is neither the state of the backup nor that after `back`; pause \
             its producers, let its consumers finish, give it one permission on all masters and repeat the command",
            Vec::from_iter(open.keys().map(String::as_str)).join(", "),
            closed.join(", ")
        ));
    }
    if *has_backlog && state.holds_raftmq() {
        return Err(
            "it takes sends on RocketMQ again, and the backup has held messages that belong between RocketMQ's; if it \
             has moved back, skip them with `mqadmin skipAccumulatedMessage`, otherwise make it read-only on RocketMQ"
                .to_owned(),
        );
    }
    // A master that was added since must get its read permission back after the hold.
    let mut permissions: BTreeMap<_, _> =
        open.iter().map(|(master, current)| (master.clone(), current | READ)).collect();
    permissions.extend(state.permissions.clone());
    Ok(Move {
        stage: Stage::Switched,
        direction: Direction::Back,
        ordered: true,
        held: *has_backlog || open.values().any(|permission| permission & READ == 0),
        only_master,
        permissions,
        ..Move::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reopened(open: &str, only: Option<&str>, has_backlog: bool) -> Reopened {
        let open = open.chars().map(|master| (master.to_string(), READ | WRITE)).collect();
        Reopened { open, all: vec!["a".into(), "b".into()], only: only.map(String::from), has_backlog }
    }

    fn moved() -> Move {
        Move { stage: Stage::Drained, ordered: true, ..Move::default() }
    }

    #[test]
    fn only_the_masters_that_back_opens_count_as_a_return() {
        let after = |open, only| returned(&moved(), &reopened(open, only, false));
        assert!(after("ab", None).is_ok_and(|state| state.direction == Direction::Back && !state.held));
        assert_eq!(after("b", Some("b")).map(|state| state.only_master), Ok(Some("b".into())));
        for only in [None, Some("b")] {
            assert!(after("a", only).is_err_and(|text| text.contains("on a but not on b")));
        }
    }

    #[test]
    fn rocketmq_does_not_overtake_the_restored_backlog() {
        let state = returned(&moved(), &reopened("ab", None, true)).expect("a return");
        assert_eq!(state.rocketmq_permission("a", READ | WRITE), WRITE);
        assert_eq!(Move { held: false, ..state }.rocketmq_permission("a", WRITE), READ | WRITE);
        let held = Move { stage: Stage::Switched, held: true, ..moved() };
        assert!(
            returned(&held, &reopened("ab", None, true)).is_err_and(|text| text.contains("held messages"))
        );
        assert!(returned(&held, &reopened("ab", None, false)).is_ok());
    }
}
