//! Prints what remains, and stores it for the console.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use mq_client::admin::cluster::CONCURRENT_REQUESTS;
use mq_remoting::migration::{
    Kind, MEASUREMENTS, Measurement, Move, Remainder, SOURCE_KEY, Source, Stage, topic_key,
};
use mq_runtime::clock::SystemClock;
use serde_json::json;

use super::context::Context;
use super::stages::{needs_backlog, waits_for_carry};
use super::store::Store;
use crate::error::{CliError, CliResult};
use crate::{output, printable};

/// Keeps a measurement well below the limit of a value in the key-value store.
const STORED_REMAINDERS_MAX: usize = 20;

pub(super) struct Report {
    pub source: Source,
    pub topics: BTreeMap<String, (Move, Vec<Remainder>)>,
    /// The remainders of no single topic.
    pub other: Vec<Remainder>,
}

impl Report {
    pub(super) fn new(store: &Store) -> Self {
        Self { source: store.source.clone(), topics: BTreeMap::new(), other: Vec::new() }
    }

    pub(super) fn unmeasured(store: &Store, topics: &BTreeMap<String, Move>) -> Self {
        let changing = || vec![Remainder::new(Kind::Route, "permissions are changing")];
        let topics = topics.iter().map(|(topic, state)| (topic.clone(), (state.clone(), changing())));
        Self { topics: topics.collect(), ..Self::new(store) }
    }

    pub(super) fn unknown(store: &Store, topics: &BTreeMap<String, Move>, reasons: Vec<Remainder>) -> Self {
        let mut report = Self::unmeasured(store, topics);
        report.set_unknown(reasons);
        report
    }

    pub(super) fn set_unknown(&mut self, reasons: Vec<Remainder>) {
        self.topics.values_mut().for_each(|(_, remaining)| remaining.clone_from(&reasons));
        self.other = reasons;
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.other.iter().any(|remainder| remainder.kind == Kind::Unknown)
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &Move> {
        self.topics.values().map(|(state, _)| state)
    }

    pub(super) fn of_topics(&self) -> impl Iterator<Item = (&String, &Remainder)> {
        self.topics
            .iter()
            .flat_map(|(topic, (_, remaining))| remaining.iter().map(move |remainder| (topic, remainder)))
    }

    /// Describes the first remainder.
    pub(super) fn summary(&self) -> String {
        let own = self.of_topics().filter(|(_, remainder)| !self.other.contains(remainder));
        let mut all = own
            .map(|(topic, remainder)| format!("{topic}: {remainder}"))
            .chain(self.other.iter().map(Remainder::to_string));
        let first = printable::text(all.next().unwrap_or_else(|| "permissions are changing".to_owned()));
        match all.count() {
            0 => first,
            more => format!("{first}, and {more} more"),
        }
    }

    /// Describes what the applications lack while no command runs.
    pub(super) fn disruption(&self) -> Option<&'static str> {
        if self.states().any(|state| state.stage == Stage::Closing) {
            Some("sends to the closing topics can fail")
        } else if self.source.is_carrying() && !self.source.finished {
            Some("RocketMQ's retries and delayed messages are not delivered")
        } else {
            self.states().any(|state| state.held).then_some("the held topics deliver no new messages")
        }
    }

    pub(super) fn failure(&self, is_stuck: bool, carries: bool) -> CliError {
        let advice = if is_stuck { "complete the moves first" } else { "repeat the command to continue" };
        let disruption = self.disruption().map(|text| format!(". Until then, {text}")).unwrap_or_default();
        let ends =
            self.of_topics().map(|(_, remainder)| remainder).chain(&self.other).filter_map(|it| it.until);
        let end = ends
            .max()
            .map(|end| format!("; pending messages last until {}", printable::time(end)))
            .unwrap_or_default();
        let carry =
            if !carries && self.waits_for_carry() { ", or add --carry to copy them to RaftMQ" } else { "" };
        CliError::unavailable(format!("not complete ({}){end}; {advice}{carry}{disruption}", self.summary()))
    }

    fn waits_for_carry(&self) -> bool {
        self.source.carry.is_none()
            && self.topics.values().any(|(state, remaining)| waits_for_carry(state, remaining))
    }

    pub(super) async fn publish(&self, cx: &Context<'_>) -> CliResult {
        if !cx.dry_run
            && !self.topics.is_empty()
            && let Err(error) = self.store(cx).await
        {
            output::warning(format!("the console keeps its earlier measurement: {error}"));
        }
        if cx.options.json { self.print_json() } else { self.print_table() }
    }

    async fn store(&self, cx: &Context<'_>) -> CliResult {
        let of_topics = self.topics.iter().map(|(topic, (_, remaining))| (topic_key(topic), remaining));
        let put = |(key, all): (String, &Vec<Remainder>)| {
            let remaining = Vec::from_iter(all.iter().take(STORED_REMAINDERS_MAX).cloned());
            let measurement = Measurement {
                at: SystemClock::wall_now_ms(),
                omitted: all.len() - remaining.len(),
                remaining,
            };
            async move {
                cx.admin.put_kv(MEASUREMENTS, &key, json!(measurement).to_string(), None).await.map(drop)
            }
        };
        let writes = futures::stream::iter(of_topics.chain([(SOURCE_KEY.to_owned(), &self.other)])).map(put);
        Ok(writes.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?)
    }

    fn print_json(&self) -> CliResult {
        let topics = self.topics.iter().map(|(topic, (state, remaining))| {
            json!({
                "topic": topic, "stage": state.stage, "direction": state.direction, "ordered": state.ordered,
                "held": state.held, "abandoned": state.abandoned, "frozen": state.frozen.is_some(), "remaining": remaining,
            })
        });
        let Source { name_servers, finished, .. } = &self.source;
        output::json(
            &json!({ "source": name_servers, "finished": finished, "topics": Vec::from_iter(topics), "remaining": self.other }),
        )
    }

    fn print_table(&self) -> CliResult {
        let mut rows = Vec::new();
        for (topic, (state, remaining)) in &self.topics {
            let mut texts = remaining.iter().map(|remainder| printable::text(remainder.to_string()));
            rows.push(vec![
                printable::text(topic),
                state.abandoned.iter().fold(state.to_string(), |text, group| {
                    format!("{text}, abandoned {}", printable::text(group))
                }),
                texts.next().unwrap_or_else(|| "-".to_owned()),
            ]);
            rows.extend(texts.map(|text| vec![String::new(), String::new(), text]));
        }
        rows.extend(
            self.other
                .iter()
                .map(|other| vec!["-".to_owned(), "-".to_owned(), printable::text(other.to_string())]),
        );
        if !rows.is_empty() {
            output::table(&["TOPIC", "STAGE", "REMAINING"], rows)?;
        }
        let mut moving = self.topics.values().filter(|(state, _)| needs_backlog(state));
        if moving.any(|(_, remaining)| remaining.iter().any(|remainder| remainder.kind == Kind::Backlog)) {
            output::note(
                "if a group with a backlog is stopped, start it, or give up its messages with --abandon GROUP",
            );
        }
        if self.waits_for_carry() {
            output::note(
                "`move --carry` leaves retries, delayed messages and timers to `finish --carry`, which copies them",
            );
        }
        Ok(())
    }
}
