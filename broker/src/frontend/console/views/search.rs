//! Finds messages by time, content, key, id or offset, or shows the newest ones of a topic.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use maud::{Markup, html};
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{FindMessagesRequest, ListTopicsRequest, ReadQueueRequest};
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::message::properties::name;

use crate::frontend::console::forms::time_field;
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, invalid, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, empty, field, or_none, table, text_field, time, warnings,
};
use crate::model::{Resource, Result};
use crate::service::Gathered;
use crate::service::browse::{Located, PAGE_SIZE, Query, Results};

/// The fields of the form.
const FIELDS: [&str; 9] =
    ["namespace", "topic", "by", "broker_group", "queue", "q", "from", "before", "contains"];
const SUGGESTIONS_MAX: usize = 500;
const PREVIEW_BYTES: usize = 120;

async fn find(session: &Session, topic: &Resource, by: By) -> Result<Results> {
    let (namespace, name) = (topic.namespace.clone(), topic.name.clone());
    let request =
        FindMessagesRequest { namespace, topic: name, by: Some(by), max: PAGE_SIZE, ..Default::default() };
    let Gathered { found, gaps } = session.gather("", &request).await?;
    let mut results = Results { gaps, ..Results::default() };
    for (group, mut response) in found {
        response.messages.retain(|found| found.namespace == topic.namespace && found.topic == topic.name);
        results.messages.extend(response.messages.into_iter().map(|found| Located::new(&group, found)));
        results
            .gaps
            .extend(response.more.then(|| format!("{group} has older messages with this id as well.")));
    }
    results.messages.sort_by_key(|message| Reverse(message.record.store_time));
    Ok(results)
}

/// Finds messages by the id that their producer chose, or else by an offset id.
pub(super) async fn by_id(session: &Session, topic: &Resource, id: &str) -> Result<Results> {
    let results = find(session, topic, By::MessageId(id.to_owned())).await?;
    match offset_of_message_id(id) {
        Some(offset) if results.messages.is_empty() => find(session, topic, By::LogOffset(offset)).await,
        _ => Ok(results),
    }
}

/// Reads the queue that the request names, in its broker group or else in all.
pub(super) async fn by_offset(session: &Session, topic: &Resource, from: u64, max: u32) -> Result<Results> {
    let queue = session.params.number("queue")?.unwrap_or(0);
    let (namespace, topic) = (topic.namespace.clone(), topic.name.clone());
    let request = ReadQueueRequest { namespace, topic, queue, from, max, ..Default::default() };
    let Gathered { found, gaps } = session.gather(session.params.text("broker_group"), &request).await?;
    let ends = found
        .iter()
        .filter_map(|(_, read)| Some(read.records.last()?.offset + 1).filter(|end| *end < read.max_offset));
    let next = ends.min();
    let mut results = Results { gaps, next: next.map(|next| next.to_string()), ..Results::default() };
    for (group, mut response) in found {
        response.records.retain(|record| next.is_none_or(|next| record.offset < next));
        let located = |record| Located { broker_group: group.clone(), queue, record };
        results.messages.extend(response.records.into_iter().map(located));
    }
    Ok(results)
}

async fn search(session: &Session, topic: &Resource) -> Result<Results> {
    let params = &session.params;
    let times = params.time("from")?.unwrap_or(0)..params.time("before")?.unwrap_or(u64::MAX).max(2);
    if times.is_empty() {
        let [from, before] = ["from", "before"].map(|name| params.text(name));
        return Err(bad_request(format!("the time range from {from} to before {before} is empty")));
    }
    let query = Query {
        topic: topic.clone(),
        key: String::new(),
        contains: params.raw("contains").to_owned(),
        times,
    };
    let mut results = match (params.text("by"), params.text("q")) {
        ("" | "key", key) | ("id", key @ "") => {
            let (query, cx) = (Query { key: key.to_owned(), ..query }, session.context());
            return session
                .authorized(&query.read_request(), session.admin.browse(&cx, &query, params.text("page")))
                .await;
        }
        ("id", id) => by_id(session, topic, id).await?,
        ("offset", text) => {
            let first =
                params.number("q").map_err(|_| invalid("an offset", "a whole number of at least 0", text))?;
            by_offset(session, topic, params.number("page")?.or(first).unwrap_or(0), PAGE_SIZE).await?
        }
        (by, _) => return Err(invalid("by", "key, id or offset", by)),
    };
    results.messages.retain(|message| query.matches(message));
    Ok(results)
}

/// Returns whether the request asks only for the newest messages.
fn is_watching(session: &Session) -> bool {
    let params = &session.params;
    params.text("by") != "offset"
        && ["q", "from", "before", "contains", "page"].iter().all(|name| params.raw(name).is_empty())
}

pub(super) async fn show(session: &Session) -> Page {
    const TITLE: &str = "Messages";
    let topic = session.params.resource("topic");
    if topic.name.is_empty() {
        let hint = empty("Choose a topic", "Leave the other fields empty to watch its newest messages.");
        return Page::fixed(TITLE, html! { (form(session).await) (card("", hint)) });
    }
    let (form, results) = tokio::join!(form(session), search(session, &topic));
    match results {
        Ok(results) => {
            let body = html! { (form) (warnings(&results.gaps)) (result_table(session, &topic, &results)) };
            Page { is_live: is_watching(session), ..Page::live(TITLE, body) }
        }
        Err(error) => Page::live(TITLE, form).with_error(&error),
    }
}

/// Returns the names of the topics, if the user may list them.
async fn suggestions(session: &Session) -> Option<BTreeSet<String>> {
    let request = Some(ListTopicsRequest::default()).filter(|request| session.permits(request))?;
    let found = session.gather("", &request).await.ok()?.found;
    Some(found.into_iter().flat_map(|(_, response)| response.topics).map(|topic| topic.name).collect())
}

async fn form(session: &Session) -> Markup {
    let (params, topics) = (&session.params, suggestions(session).await.unwrap_or_default());
    let topic = html! {
        input name="topic" value=(params.text("topic")) list="topics" required autocomplete="off" spellcheck="false"
            aria-keyshortcuts="/";
    };
    let by = html! {
        select name="by" {
            @for (value, text) in [("key", "Key"), ("id", "Message id"), ("offset", "Queue offset")] {
                option value=(value) selected[value == params.text("by")] { (text) }
            }
        }
    };
    let group = html! {
        select name="broker_group" {
            option value="" { "All" }
            @for name in session.admin.known_broker_groups() { option selected[name == params.text("broker_group")] { (name) } }
        }
    };
    let queue =
        html! { input type="number" name="queue" min="0" value=(params.text("queue")) placeholder="0"; };
    let form = html! {
        form.inline role="search" action="/messages" {
            (field("Topic", "", topic))
            div.narrow { (text_field(params, "namespace", "Namespace", "")) }
            div.narrow { (field("Find by", "", by)) }
            div.narrow.by-offset { (field("Broker group", "", group)) }
            div.narrow.by-offset { (field("Queue", "", queue)) }
            (text_field(params, "q", "Value", ""))
            div class="break" {}
            (time_field(params, "from", "From"))
            (time_field(params, "before", "Before"))
            (text_field(params, "contains", "Contains", "in the body or a property"))
            button.primary { "Search" }
            datalist #topics { @for name in topics.iter().take(SUGGESTIONS_MAX) { option value=(name) {} } }
        }
    };
    card("", form)
}

fn result_table(session: &Session, topic: &Resource, results: &Results) -> Markup {
    let (params, is_watching) = (&session.params, is_watching(session));
    let hint =
        "A delayed or transactional message is found once it is in its queue. Retention deletes old ones.";
    let rows = html! { @for message in &results.messages { (row(topic, message)) } };
    let content = html! {
        @if !results.messages.is_empty() {
            (table(&["Message", "Stored", "Keys", "Tag", "Broker group", "#Queue", "#Offset"], rows))
        } @else if results.next.is_some() {
            (empty("No match so far", "The search continues on the next page."))
        } @else {
            (empty(if is_watching { "The topic is empty" } else { "No message found" }, hint))
        }
        nav.pager aria-label="Pages" {
            @if results.messages.is_empty() && params.text("by") == "id" && params.is_set("q") {
                a.button href=(topic_url("/message", topic, &[("id", params.text("q"))])) { "Explain this id" }
            }
            @if let Some(reached @ 1..) = results.stopped_at { span { "Searched back to " (time(reached)) } }
            @if params.is_set("page") { a.button href=(params.link("/messages", &FIELDS, &[])) { "First" } }
            @if let Some(next) = &results.next {
                a.button rel="next" href=(params.link("/messages", &FIELDS, &[("page", next)])) { "Next" }
            }
        }
    };
    card(if is_watching { "Newest messages" } else { "Results" }, content)
}

fn row(topic: &Resource, message: &Located) -> Markup {
    let Located { broker_group, queue, record } = message;
    let (number, offset) = (queue.to_string(), record.offset.to_string());
    let link = topic_url(
        "/message",
        topic,
        &[("broker_group", broker_group), ("queue", &number), ("offset", &offset)],
    );
    let preview = String::from_utf8_lossy(&record.body[..record.body.len().min(PREVIEW_BYTES)]);
    html! {
        tr data-key=(link) {
            th scope="row" {
                a.id href=(link) { @if record.message_id.is_empty() { "Without id" } @else { (record.message_id) } }
                small.preview { (preview) }
            }
            td { (time(record.store_time)) }
            td.wrap { (or_none(message.property(name::KEYS))) }
            td.wrap { (or_none(message.property(name::TAGS))) }
            td { (broker_group) }
            td.number { (queue) }
            td.number { (count(record.offset)) }
        }
    }
}
