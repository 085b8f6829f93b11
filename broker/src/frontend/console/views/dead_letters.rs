//! Lists dead letters and redrives them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use maud::{Markup, html};
use mq_protocol::cluster::redrive_result::Outcome as Redrive;
use mq_protocol::cluster::{
    DeadLetterInfo, ListDeadLettersRequest, ListDeadLettersResponse, ListTopicsRequest,
    RedriveDeadLettersRequest,
};
use mq_protocol::names::{DEAD_LETTER_PREFIX, resource_key};

use super::Outcome;
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::paginate;
use crate::frontend::console::params::{bad_request, group_url, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, empty, filter_form, label, open_by_name, or_none, passes_filter, table, time, warnings,
};
use crate::model::{Error, ErrorCode, Resource, Result, resource};

const TITLE: &str = "Dead letters";
const LIST: &str = "/dead-letters/group";
/// Maximum number of letters shown per broker group.
const LETTERS_MAX: u32 = 50;
/// One request starts no further batch after this time.
const REDRIVE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn list_request(group: &Resource, from: u64, max: u32) -> ListDeadLettersRequest {
    let (namespace, consumer_group) = (group.namespace.clone(), group.name.clone());
    ListDeadLettersRequest { namespace, consumer_group, from, max, ..Default::default() }
}

fn redrive_request(group: &Resource) -> RedriveDeadLettersRequest {
    let (namespace, consumer_group) = (group.namespace.clone(), group.name.clone());
    RedriveDeadLettersRequest { namespace, consumer_group, ..Default::default() }
}

/// Lists the consumer groups that have a dead-letter topic.
pub(super) async fn overview(session: &Session) -> Result<Page> {
    let params = &session.params;
    let gathered = match session.gather("", &ListTopicsRequest::default()).await {
        Err(error) if error.code == ErrorCode::Forbidden => {
            let form = open_by_name(params, LIST, ("group", "Consumer group"));
            return Ok(Page::fixed(TITLE, form).with_error(&error));
        }
        result => result?,
    };
    let mut groups = BTreeMap::new();
    for topic in gathered.found.iter().flat_map(|(_, response)| &response.topics) {
        let Some(name) = topic.name.strip_prefix(DEAD_LETTER_PREFIX) else { continue };
        let request = list_request(&resource(&topic.namespace, name), 0, 1);
        if passes_filter(params, &resource_key(&topic.namespace, name)) && session.permits(&request) {
            groups.insert((&topic.namespace, name), request);
        }
    }
    let groups = Vec::from_iter(groups.into_values());
    let (shown, pager) = paginate(params, &groups)?;
    let rows = join_all(Vec::from_iter(shown.iter().map(|request| overview_row(session, request)))).await;
    let rows = html! { @for row in rows { (row) } };
    let content = match groups.is_empty() {
        true => {
            empty("No dead letters", "A message becomes one when a consumer group has used up its attempts.")
        }
        false => html! { (table(&["Consumer group", "#Pending", "#Oldest"], rows)) (pager) },
    };
    let body = html! { (warnings(&gathered.gaps)) (card("", content)) };
    Ok(Page::live(TITLE, body).with_actions(filter_form(params, "groups")))
}

async fn overview_row(session: &Session, request: &ListDeadLettersRequest) -> Markup {
    let (group, gathered) =
        (resource(&request.namespace, &request.consumer_group), session.gather("", request).await);
    html! {
        tr {
            th scope="row" { a href=(group_url(LIST, &group, &[])) { (label(&group)) } }
            @match gathered {
                Ok(gathered) if !gathered.gaps.is_empty() => {
                    td.wrap colspan="2" { "At least " (count(pending(&gathered.found))) ". " (gathered.gaps.join(" ")) }
                }
                Ok(gathered) => {
                    @let letters = gathered.found.iter().flat_map(|(_, response)| &response.letters);
                    td.number.strong { (count(pending(&gathered.found))) }
                    td.number { (time(letters.map(|letter| letter.store_time).min().unwrap_or(0))) }
                }
                Err(error) => { td.number colspan="2" { (error.message) } }
            }
        }
    }
}

fn pending(found: &[(String, ListDeadLettersResponse)]) -> u64 {
    found.iter().map(|(_, response)| response.pending).sum()
}

/// Lists the pending dead letters of one consumer group.
pub(super) async fn list(session: &Session) -> Result<Page> {
    let (params, group) = (&session.params, session.params.resource("group"));
    let (broker_group, from) = (params.text("broker_group"), params.number("from")?.unwrap_or(0));
    let gathered = session.gather(broker_group, &list_request(&group, from, LETTERS_MAX)).await?;
    let (may_redrive, pending) = (session.permits(&redrive_request(&group)), pending(&gathered.found));
    let letters =
        gathered.found.iter().flat_map(|(name, found)| found.letters.iter().map(move |one| (name, one)));
    let mut letters = Vec::from_iter(letters);
    letters.sort_by_key(|(_, letter)| letter.store_time);
    let rows = html! { @for (name, letter) in &letters { (row(&group, name, letter, may_redrive)) } };
    let headings = ["Message", "Topic", "Keys", "#Attempts", "Failed", "Broker group", "#Action"];
    let content = html! {
        @if letters.is_empty() {
            (empty("No pending dead letters", "Those that were redriven are not listed."))
        } @else {
            (table(&headings[..headings.len() - usize::from(!may_redrive)], rows))
        }
        nav.pager aria-label="Pages" {
            @if !broker_group.is_empty() { a.button href=(group_url(LIST, &group, &[])) { "All broker groups" } }
            @for (name, response) in &gathered.found {
                @if let Some(next) = response.next.map(|next| next.to_string()) {
                    a.button href=(group_url(LIST, &group, &[("broker_group", name), ("from", &next)])) {
                        "More in " (name)
                    }
                }
            }
        }
    };
    let body = html! {
        @if let Some(redriven) = params.number::<u64>("redriven")? {
            p.notice.good role="status" { "Redrove " (count(redriven)) @if redriven == 1 { " message." } @else { " messages." } }
        }
        (warnings(&gathered.gaps))
        (card(&format!("{} pending", count(pending)), content))
    };
    let actions = html! { @if may_redrive && pending > 0 { (redrive_all_form(&group, broker_group)) } };
    Ok(Page::live(format!("Dead letters of {}", label(&group)), body).with_actions(actions))
}

fn redrive_form(group: &Resource, broker_group: &str, content: Markup) -> Markup {
    html! {
        form method="post" action="/dead-letters/redrive" {
            input type="hidden" name="namespace" value=(group.namespace);
            input type="hidden" name="group" value=(group.name);
            input type="hidden" name="broker_group" value=(broker_group);
            (content)
        }
    }
}

fn redrive_all_form(group: &Resource, broker_group: &str) -> Markup {
    let question = html! {
        p {
            "Deliver all pending dead letters " @if !broker_group.is_empty() { "in " (broker_group) " " }
            "to " b { (label(group)) } " again? Other consumer groups do not get them."
        }
        button.primary name="all" value="1" { "Yes, redrive all" }
    };
    html! { details.confirm { summary.button { "Redrive all\u{2026}" } (redrive_form(group, broker_group, question)) } }
}

fn row(group: &Resource, broker_group: &str, letter: &DeadLetterInfo, may_redrive: bool) -> Markup {
    let (topic, offset) = (format!("{DEAD_LETTER_PREFIX}{}", group.name), letter.offset.to_string());
    let place = [("broker_group", broker_group), ("queue", "0"), ("offset", &offset)];
    let link = topic_url("/message", &resource(&group.namespace, &topic), &place);
    let button = html! { button name="id" value=(letter.message_id) { "Redrive" } };
    html! {
        tr data-key=(link) {
            th scope="row" { a.id href=(link) { (or_none(&letter.message_id)) } }
            td.wrap { (or_none(&letter.topic)) }
            td.wrap { (or_none(&letter.keys.join(" "))) }
            td.number { (letter.attempts) }
            td { (time(letter.store_time)) }
            td { (broker_group) }
            @if may_redrive {
                td.number { @if !letter.message_id.is_empty() { (redrive_form(group, broker_group, button)) } }
            }
        }
    }
}

pub(super) async fn redrive(session: &Session) -> Outcome {
    let (params, group) = (&session.params, session.params.resource("group"));
    let (id, all) = (params.raw("id"), !params.text("all").is_empty());
    let message_ids = Vec::from_iter((!id.is_empty()).then(|| id.to_owned()));
    let request = RedriveDeadLettersRequest { message_ids, all, ..redrive_request(&group) };
    let names = match session.broker_groups(params.text("broker_group")) {
        Ok(names) => names,
        Err(error) => return Outcome::Show(super::error_page(&error)),
    };
    let runs = Vec::from_iter(names.iter().map(|name| redrive_in(session, name, request.clone())));
    let (counts, errors): (Vec<u64>, Vec<_>) = join_all(runs).await.into_iter().unzip();
    let redriven: u64 = counts.iter().sum();
    // A broker group that the consumer group never used has nothing to redrive.
    let is_absent =
        |error: &Error| matches!(error.code, ErrorCode::ConsumerGroupNotFound | ErrorCode::TopicNotFound);
    let is_known = errors.iter().any(|error| !error.as_ref().is_some_and(is_absent));
    let Some(error) = errors.into_iter().flatten().find(|error| !(is_known && is_absent(error))) else {
        return Outcome::Done(group_url(LIST, &group, &[("redriven", &redriven.to_string())]));
    };
    let body = html! {
        p { "Messages redriven: " (count(redriven)) ". Repeating the request redrives none of them twice." }
        p { a.button href=(group_url(LIST, &group, &[])) { "Back to the dead letters" } }
    };
    Outcome::Show(Page::fixed("Redrive failed", body).with_error(&error))
}

/// Redrives batch by batch in one broker group. Returns the number of redriven letters, and the last failure.
async fn redrive_in(
    session: &Session,
    name: &str,
    mut request: RedriveDeadLettersRequest,
) -> (u64, Option<Error>) {
    let (give_up, mut redriven, mut failure) = (Instant::now() + REDRIVE_TIMEOUT, 0, None);
    name.clone_into(&mut request.group);
    loop {
        let response = match session.call(name, &request).await {
            Ok(response) => response,
            Err(error) => return (redriven, Some(error)),
        };
        for result in &response.results {
            redriven += u64::from(result.outcome() == Redrive::Redriven);
            if let (Redrive::Failed, Some(letter)) = (result.outcome(), &result.letter) {
                failure = Some(bad_request(format!("message {}: {}", letter.message_id, result.reason)));
            }
        }
        let Some(next) = response.next else { return (redriven, failure) };
        if Instant::now() > give_up {
            let (seconds, remaining) = (REDRIVE_TIMEOUT.as_secs(), response.remaining);
            let text = format!("stopped after {seconds} s with {remaining} dead letters left in {name}");
            return (redriven, Some(Error::new(ErrorCode::TooManyRequests, text)));
        }
        (request.from, request.end) = (next, Some(response.end));
    }
}
