//! Finds messages by key, id or offset, or shows the newest ones of a topic.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use maud::{Markup, html};
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{
    FindMessagesRequest, FoundMessage, ListTopicsRequest, QueueRecord, ReadQueueRequest, ReadTopicRequest,
};
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::message::properties::name;

use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, empty, field, or_none, table, text_field, time, warnings,
};
use crate::model::{Resource, Result};
use crate::service::Gathered;

const RESULTS_MAX: u32 = 32;
const SUGGESTIONS_MAX: usize = 500;
const PREVIEW_BYTES: usize = 120;

/// A message and its place.
pub(super) struct Located {
    pub broker_group: String,
    pub queue: u32,
    pub record: QueueRecord,
}

impl Located {
    pub(super) fn property(&self, name: &str) -> &str {
        self.record.properties.get(name).map_or("", String::as_str)
    }
}

#[derive(Default)]
pub(super) struct Results {
    pub messages: Vec<Located>,
    pub gaps: Vec<String>,
    more: bool,
}

impl Results {
    /// Joins the messages of `topic` that the broker groups found, newest first.
    fn newest<T>(topic: &Resource, gathered: Gathered<T>, split: fn(T) -> (Vec<FoundMessage>, bool)) -> Self {
        let mut results = Self { gaps: gathered.gaps, ..Self::default() };
        for (broker_group, response) in gathered.found {
            let (mut messages, more) = split(response);
            messages.retain(|found| found.namespace == topic.namespace && found.topic == topic.name);
            results.more |= more;
            results.messages.extend(messages.into_iter().map(|found| Located {
                broker_group: broker_group.clone(),
                queue: found.queue,
                record: found.record.unwrap_or_default(),
            }));
        }
        results.messages.sort_by_key(|message| Reverse(message.record.store_time));
        results.more |= results.messages.len() > RESULTS_MAX as usize;
        results.messages.truncate(RESULTS_MAX as usize);
        results
    }
}

async fn find(session: &Session, topic: &Resource, by: By) -> Result<Results> {
    let (namespace, name) = (topic.namespace.clone(), topic.name.clone());
    let request =
        FindMessagesRequest { namespace, topic: name, by: Some(by), max: RESULTS_MAX, ..Default::default() };
    Ok(Results::newest(topic, session.gather("", &request).await?, |found| (found.messages, found.more)))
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
    let mut results = Results { gaps, ..Results::default() };
    for (group, response) in found {
        results.more |= response.records.last().is_some_and(|last| last.offset + 1 < response.max_offset);
        let located = |record| Located { broker_group: group.clone(), queue, record };
        results.messages.extend(response.records.into_iter().map(located));
    }
    Ok(results)
}

async fn search(session: &Session, topic: &Resource) -> Result<Results> {
    match (session.params.text("by"), session.params.text("q")) {
        (_, "") => {
            let (namespace, name) = (topic.namespace.clone(), topic.name.clone());
            let request = ReadTopicRequest {
                namespace,
                topic: name,
                backward: true,
                max: RESULTS_MAX,
                ..Default::default()
            };
            Ok(Results::newest(topic, session.gather("", &request).await?, |read| (read.messages, false)))
        }
        ("" | "key", key) => find(session, topic, By::Key(key.to_owned())).await,
        ("id", id) => by_id(session, topic, id).await,
        ("offset", offset) => {
            let invalid =
                |_| bad_request(format!("an offset must be a whole number of at least 0, got {offset:?}"));
            by_offset(session, topic, offset.parse().map_err(invalid)?, RESULTS_MAX).await
        }
        (by, _) => Err(bad_request(format!("by must be key, id or offset, got {by:?}"))),
    }
}

pub(super) async fn show(session: &Session) -> Page {
    const TITLE: &str = "Messages";
    let topic = session.params.resource("topic");
    if topic.name.is_empty() {
        let hint = empty("Choose a topic", "Leave the value empty to watch its newest messages.");
        return Page::fixed(TITLE, html! { (form(session).await) (card("", hint)) });
    }
    let (form, results) = tokio::join!(form(session), search(session, &topic));
    match results {
        Ok(results) => {
            let body = html! { (form) (warnings(&results.gaps)) (result_table(session, &topic, &results)) };
            Page { is_live: session.params.text("q").is_empty(), ..Page::live(TITLE, body) }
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
            button.primary { "Search" }
            datalist #topics { @for name in topics.iter().take(SUGGESTIONS_MAX) { option value=(name) {} } }
        }
    };
    card("", form)
}

fn result_table(session: &Session, topic: &Resource, results: &Results) -> Markup {
    let (by, value) = (session.params.text("by"), session.params.text("q"));
    if results.messages.is_empty() {
        let hint = "A delayed or transactional message is found once it is in its queue. Retention deletes old ones.";
        return html! {
            section.card {
                (empty(if value.is_empty() { "The topic is empty" } else { "No message found" }, hint))
                @if by == "id" && !value.is_empty() {
                    p.pager { a.button href=(topic_url("/message", topic, &[("id", value)])) { "Explain this id" } }
                }
            }
        };
    }
    let rows = html! { @for message in &results.messages { (row(topic, message)) } };
    let content = html! {
        (table(&["Message", "Stored (UTC)", "Keys", "Tag", "Broker group", "#Queue", "#Offset"], rows))
        @if results.more && !value.is_empty() {
            p.pager {
                @if by == "offset" { "More messages follow; search from a higher offset." }
                @else { "These are the newest matches; older ones exist." }
            }
        }
    };
    card(if value.is_empty() { "Newest messages" } else { "Results" }, content)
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
