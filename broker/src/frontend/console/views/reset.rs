//! Resets a consumer group's offsets in a topic, after a preview.
//!
//! The preview's form carries a store time for each broker group and a digest of the offsets that it showed. Nothing is
//! reset unless those times still lead to those offsets, and no queue is further behind them than it was.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use futures::future::join_all;
use maud::{Markup, html};
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{ResetOffsetRequest, ResetOffsetResponse};

use super::Outcome;
use super::consumer_forms::own_page;
use super::consumers::progress_request;
use crate::frontend::console::forms::{self, Done, time_field};
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, group_url, invalid};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{NONE, badge, card, count, field, label, table, tiles};
use crate::model::{Error, Resource, Result, is_derived};
use crate::service::cluster_progress::Queue;
use crate::service::reset_preview::{CopyReset, QueueMove};
use crate::service::{AdminService, GroupRequest as _, validate};

const PATH: &str = "/consumer/reset";
const TARGETS: [(&str, &str); 3] =
    [("time", "A time"), ("oldest", "The oldest message"), ("end", "The end: skip the backlog")];

fn request(group: &Resource, topic: &str) -> ResetOffsetRequest {
    let Resource { namespace, name: subscription_group } = group.clone();
    ResetOffsetRequest { namespace, subscription_group, topic: topic.to_owned(), ..Default::default() }
}

/// Returns the consumed topics that the user may reset, with the retry topic last.
fn topics<'a>(session: &Session, group: &Resource, queues: &'a [Queue]) -> Vec<&'a str> {
    let names = BTreeSet::from_iter(
        queues.iter().map(|queue| (is_derived(&queue.topic.name), queue.topic.name.as_str())),
    );
    names.into_iter().map(|(_, name)| name).filter(|name| session.permits(&request(group, name))).collect()
}

pub(super) fn button(session: &Session, group: &Resource, queues: &[Queue]) -> Markup {
    let is_offered = session.permits(&request(group, "*")) || !topics(session, group, queues).is_empty();
    html! { @if is_offered { a.button href=(group_url(PATH, group, &[])) { "Reset offsets" } } }
}

pub(super) async fn preview(session: &Session) -> Result<Page> {
    let (params, group) = (&session.params, session.params.resource("group"));
    validate::group(&group)?;
    let queues =
        session.progress(&progress_request(&group)).await?.groups.into_values().next().unwrap_or_default();
    let topics = topics(session, &group, &queues);
    let topic = params.get("topic").or(topics.first().copied());
    let form = html! {
        form.inline action=(PATH) {
            (forms::hidden(params, &["namespace", "group"]))
            (field("Topic", "", html! { input name="topic" value=[topic] list="topics" required autocomplete="off"; }))
            datalist #topics { @for name in &topics { option value=(name) {} } }
            (forms::select("to", "Reset to", &TARGETS, params.text("to")))
            div.to-time { (time_field(params, "time", "First message from")) }
            button { "Preview" }
        }
    };
    let page = |more: Markup| {
        Page::fixed(format!("Reset offsets of {}", label(&group)), html! { (card("", form)) (more) })
    };
    if !params.is_set("to") {
        return Ok(page(html! {}));
    }
    Ok(match plan(session, &group).await {
        Ok(copies) => page(confirmation(session, &group, &copies)),
        Err(error) => page(html! {}).with_error(&error),
    })
}

async fn plan(session: &Session, group: &Resource) -> Result<Vec<CopyReset>> {
    let (params, request) = (&session.params, request(group, session.params.text("topic")));
    session.require(&request)?;
    let time = match params.text("to") {
        "time" => params.time("time")?.ok_or_else(|| bad_request("a time is required"))?,
        "oldest" => 0,
        "end" => u64::MAX,
        other => return Err(invalid("to", "time, oldest or end", other)),
    };
    session.admin.preview_reset(&session.long_context(), &request, &|_| Ok(time)).await
}

fn digest(copies: &[CopyReset]) -> String {
    let mut hasher = DefaultHasher::new();
    for copy in copies {
        (&copy.broker_group, copy.identity, Vec::from_iter(copy.queues.iter().map(|queue| queue.target)))
            .hash(&mut hasher);
    }
    format!("{:016x}", hasher.finish())
}

fn advances(copies: &[CopyReset]) -> impl Iterator<Item = u64> {
    copies.iter().flat_map(|copy| &copy.queues).flat_map(QueueMove::advances)
}

/// Returns whether no queue advances further than in the preview, whose `advance` field is `shown`.
fn is_within(shown: &str, mut advances: impl Iterator<Item = u64>) -> bool {
    let mut limits = shown.split('.').map_while(|limit| limit.parse::<u64>().ok());
    advances.all(|advance| limits.next().is_some_and(|limit| advance <= limit))
}

fn confirmation(session: &Session, group: &Resource, copies: &[CopyReset]) -> Markup {
    let queues = || copies.iter().flat_map(|copy| &copy.queues);
    let sum = |part: fn(&QueueMove) -> u64| count(queues().map(part).sum());
    let bound = |is_estimate: bool| if is_estimate { "up to " } else { "" };
    let overall = bound(queues().any(QueueMove::is_estimate));
    let figures = [
        ("Delivered again", format!("{overall}{}", sum(QueueMove::repeated))),
        ("Skipped", format!("{overall}{}", sum(QueueMove::skipped))),
        ("Lag afterwards", sum(|queue| queue.end - queue.target)),
    ];
    let rows = html! {
        @for copy in copies {
            @for queue in &copy.queues {
                @let (skipped, repeated, prefix) = (queue.skipped(), queue.repeated(), bound(queue.is_estimate()));
                tr {
                    td { (copy.broker_group) }
                    td.number { (queue.queue) }
                    @for offset in [queue.end, queue.current] { td.number { (count(offset)) } }
                    td.number.strong { (count(queue.target)) }
                    td {
                        @if skipped > 0 { (badge("bad", &format!("skips {prefix}{}", count(skipped)))) " " }
                        @if repeated > 0 { (badge("warn", &format!("repeats {prefix}{}", count(repeated)))) }
                        @if skipped + repeated == 0 { (NONE) }
                    }
                }
            }
        }
    };
    let fields = html! {
        @for copy in copies { input type="hidden" name={ "time_" (copy.broker_group) } value=(copy.time); }
        input type="hidden" name="preview" value=(digest(copies));
        input type="hidden" name="advance" value={ @for advance in advances(copies) { (advance) "." } };
        p {
            "This moves " b { (label(group)) } " in " b { (session.params.text("topic")) } " to the new offsets below. "
            "Messages that arrive after this preview are not skipped. Whatever running consumers receive beyond those "
            "offsets meanwhile is delivered again."
        }
        (forms::buttons("danger", "Reset offsets", &group_url("/consumer", group, &[])))
    };
    let headings = ["Broker group", "#Queue", "#Broker offset", "#Consumer offset", "#New offset", "Effect"];
    html! {
        (tiles(&figures))
        (forms::post(&session.params, PATH, &["namespace", "group", "topic", "to", "time"], fields))
        (card("Preview", table(&headings, rows)))
    }
}

pub(super) async fn apply(session: &Session) -> Result<Outcome> {
    let params = &session.params;
    let request = request(&params.resource("group"), params.text("topic"));
    session.require(&request)?;
    let outdated = || bad_request("nothing was reset, because the preview is out of date; check the new one");
    let time_in = |broker_group: &str| params.number(&format!("time_{broker_group}"))?.ok_or_else(outdated);
    let copies = session.admin.preview_reset(&session.long_context(), &request, &time_in).await?;
    if !is_within(params.text("advance"), advances(&copies)) || digest(&copies) != params.text("preview") {
        return Err(outdated());
    }
    let resets = Vec::from_iter(copies.iter().map(|copy| reset(session, &request, copy)));
    let (results, mut notes, mut failures) = (join_all(resets).await, BTreeSet::new(), Vec::new());
    for (copy, result) in copies.iter().zip(results) {
        match result {
            Ok(response) => notes.extend(caveats(copy, &response)),
            Err(error) => failures.push((copy.broker_group.as_str(), error)),
        }
    }
    let Some((_, error)) = failures.first() else {
        return Ok(Outcome::done(Done::Reset, own_page(session), &Vec::from_iter(notes)));
    };
    let (names, reason) =
        (Vec::from_iter(failures.iter().map(|(name, _)| *name)), AdminService::reason_for_no_result(error));
    let others = if names.len() < copies.len() { "; the other broker groups were reset" } else { "" };
    Err(Error::new(
        error.code,
        format!("the reset was not confirmed by {}: {reason}{others}", names.join(", ")),
    ))
}

async fn reset(
    session: &Session,
    request: &ResetOffsetRequest,
    copy: &CopyReset,
) -> Result<ResetOffsetResponse> {
    let (group, cx) = (&copy.broker_group, session.long_context());
    let request =
        ResetOffsetRequest { group: group.clone(), to: Some(To::StoreTime(copy.time)), ..request.clone() };
    session.authorized(&request, request.clone().execute(&session.admin, &cx, group)).await
}

fn caveats(copy: &CopyReset, response: &ResetOffsetResponse) -> Vec<String> {
    let unfenced = |consumer| {
        format!(
            "Pull consumer {consumer} keeps its own position and can undo the reset; stop it and reset again."
        )
    };
    let mut notes = Vec::from_iter(response.unfenced_consumers.iter().map(unfenced));
    if response.subscribed {
        notes.push("The reset has subscribed the consumer group to the topic. It reaches no stopped broadcasting consumer.".to_owned());
    }
    if response.queues.iter().map(|queue| queue.after).ne(copy.queues.iter().map(|queue| queue.target)) {
        notes.push(format!(
            "The queues in {} changed during the reset; check their offsets.",
            copy.broker_group
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumption_in_one_queue_does_not_hide_a_rewind_of_another() {
        assert!(is_within("100.5.", [100, 5].into_iter()) && is_within("100.5.", [0, 4].into_iter()));
        for shown in ["100.5.", "100.", "100.x.", ""] {
            assert!(!is_within(shown, [0, 6].into_iter()), "{shown}");
        }
    }
}
