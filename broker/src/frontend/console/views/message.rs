//! One message, and where it stands for the consumer groups.

use std::collections::BTreeMap;

use futures::future::join_all;
use maud::{Markup, html};
use mq_protocol::cluster::explain_message_request::By;
use mq_protocol::cluster::explanation::State;
use mq_protocol::cluster::{ExplainMessageRequest, Explanation};
use mq_protocol::message::properties::name;
use mq_protocol::names::DEAD_LETTER_PREFIX;

use super::search;
use super::topics::consumers_of;
use crate::frontend::console::json;
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{Params, bad_request};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    badge, card, count, empty, group_link, or_none, table, text_field, time, topic_link, warnings,
};
use crate::model::{Error, ErrorCode, Resource, Result, resource};
use crate::service::browse::Located;

const TEXT_BYTES_MAX: usize = 64 << 10;
const BINARY_BYTES_MAX: usize = 4 << 10;
/// Maximum number of consumer groups that are explained without being named.
const GROUPS_MAX: usize = 10;
/// The fields that name the message.
const PLACE: [&str; 6] = ["namespace", "topic", "id", "broker_group", "queue", "offset"];

pub(super) async fn show(session: &Session) -> Result<Page> {
    let (params, topic) = (&session.params, session.params.resource("topic"));
    let (offset, id) = (params.number("offset")?, params.text("id"));
    let results = match offset {
        Some(offset) => search::by_offset(session, &topic, offset, 1).await?,
        None if id.is_empty() => return Err(bad_request("a message id or an offset is required")),
        None => search::by_id(session, &topic, id).await?,
    };
    let message =
        results.messages.iter().find(|found| offset.is_none_or(|offset| found.record.offset == offset));
    if let (None, Some(offset)) = (message, offset) {
        return Err(Error::new(ErrorCode::NotFound, format!("the queue has no message at offset {offset}")));
    }
    let id = message.map_or(id, |found| &found.record.message_id);
    let origin = message.and_then(|message| Origin::of(&topic, message));
    let delivery = match id {
        "" => empty("Cannot be explained", "The message has no id."),
        id => explanations(session, &topic, origin, id).await,
    };
    let body = html! {
        (warnings(&results.gaps))
        @if let Some(message) = message {
            (card("", details(&topic, message)))
        } @else {
            (card("", empty("Not in a queue of this topic", "It may be delayed, in a transaction, or deleted.")))
        }
        (card("Delivery", delivery))
        @if let Some(message) = message {
            (card("Body", body(params, &message.record.body)))
            (card("Properties", properties(message)))
        }
    };
    Ok(Page::live(if id.is_empty() { "Message".to_owned() } else { format!("Message {id}") }, body))
}

/// Where a dead letter failed.
#[derive(Clone, Copy)]
struct Origin<'a> {
    group: &'a str,
    topic: &'a str,
}

impl<'a> Origin<'a> {
    fn of(topic: &'a Resource, message: &'a Located) -> Option<Self> {
        let group = topic.name.strip_prefix(DEAD_LETTER_PREFIX)?;
        let topics = [name::DLQ_ORIGIN_TOPIC, name::RETRY_TOPIC].map(|key| message.property(key));
        Some(Self { group, topic: topics.into_iter().find(|topic| !topic.is_empty())? })
    }
}

fn details(topic: &Resource, message: &Located) -> Markup {
    let record = &message.record;
    html! {
        dl.facts {
            div { dt { "Topic" } dd { (topic_link(topic)) } }
            div { dt { "Stored" } dd { (time(record.store_time)) } }
            div { dt { "Broker group" } dd { (message.broker_group) } }
            div { dt { "Queue and offset" } dd { (message.queue) " / " (count(record.offset)) } }
            div { dt { "Keys" } dd { (or_none(message.property(name::KEYS))) } }
            div { dt { "Tag" } dd { (or_none(message.property(name::TAGS))) } }
            div { dt { "Message group" } dd { (or_none(message.property(name::SHARDING_KEY))) } }
            div { dt { "Body size" } dd { (count(record.body.len() as u64)) " bytes" } }
        }
    }
}

/// Shows JSON with indentation, unless the request asks for the body as it was sent.
fn body(params: &Params, bytes: &[u8]) -> Markup {
    let text = std::str::from_utf8(bytes).ok().filter(|text| text.len() <= TEXT_BYTES_MAX);
    let Some(indented) = text.and_then(json::indent) else { return raw_body(bytes) };
    html! {
        @if params.is_set("raw") {
            (raw_body(bytes))
            p.pager { a.button href=(params.link("/message", &PLACE, &[])) { "Format as JSON" } }
        } @else {
            pre #body tabindex="0" { (indented) }
            p.pager { "JSON" a.button href=(params.link("/message", &PLACE, &[("raw", "1")])) { "Show as sent" } }
        }
    }
}

/// Shows the start of a body: as text if it is UTF-8 without control characters, otherwise in hexadecimal.
fn raw_body(bytes: &[u8]) -> Markup {
    let is_printable = |text: &&str| !text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace());
    let (shown, text, format) = match std::str::from_utf8(bytes).ok().filter(is_printable) {
        Some(text) => {
            let shown = text.floor_char_boundary(TEXT_BYTES_MAX);
            (shown, text[..shown].to_owned(), "")
        }
        None => {
            let shown = bytes.len().min(BINARY_BYTES_MAX);
            let line = |line: &[u8]| Vec::from_iter(line.iter().map(|byte| format!("{byte:02x}"))).join(" ");
            (
                shown,
                Vec::from_iter(bytes[..shown].chunks(32).map(line)).join("\n"),
                "Binary, in hexadecimal. ",
            )
        }
    };
    html! {
        // A browser drops the first line break in `pre`.
        pre #body tabindex="0" { "\n" (text) }
        @if shown < bytes.len() || !format.is_empty() {
            p.pager { (format) @if shown < bytes.len() { "The first " (count(shown as u64)) " bytes are shown." } }
        }
    }
}

fn properties(message: &Located) -> Markup {
    let rows = html! {
        @for (name, value) in BTreeMap::from_iter(&message.record.properties) {
            tr { th.id.wrap scope="row" { (name) } td.id.wrap { (value) } }
        }
    };
    table(&["Name", "Value"], rows)
}

/// Explains the message for the consumer group that the request names, or else for those of its topic. For the group
/// in which a dead letter failed, it is a message of its original topic.
async fn explanations(session: &Session, topic: &Resource, origin: Option<Origin<'_>>, id: &str) -> Markup {
    let params = &session.params;
    let request = |group: &str| ExplainMessageRequest {
        namespace: topic.namespace.clone(),
        topic: origin
            .filter(|origin| origin.group == group)
            .map_or(&*topic.name, |origin| origin.topic)
            .to_owned(),
        consumer_group: group.to_owned(),
        by: Some(By::MessageId(id.to_owned())),
        ..ExplainMessageRequest::default()
    };
    let groups: Vec<_> = match params.text("group") {
        "" => {
            let progress = consumers_of(session, topic).await.and_then(Result::ok);
            let names = progress.into_iter().flat_map(|progress| progress.groups.into_keys());
            let owner = origin.map(|origin| origin.group);
            let others = names.map(|(_, name)| name).filter(|name| Some(name.as_str()) != owner);
            owner
                .map(str::to_owned)
                .into_iter()
                .chain(others)
                .filter(|name| session.permits(&request(name)))
                .collect()
        }
        named => vec![named.to_owned()],
    };
    let requests: Vec<_> = groups.iter().take(GROUPS_MAX).map(|group| request(group)).collect();
    let rows = join_all(Vec::from_iter(requests.iter().map(|request| explain(session, request)))).await;
    html! {
        @if rows.is_empty() {
            (empty("No consumer group to show", "Name one to see where the message stands for it."))
        } @else {
            (table(&["Consumer group", "State", "Explanation"], html! { @for row in &rows { (row) } }))
        }
        @if groups.len() > GROUPS_MAX { p.pager { "The first " (GROUPS_MAX) " of " (groups.len()) " consumer groups" } }
        form.inline action="/message" {
            @for name in PLACE {
                input type="hidden" name=(name) value=(params.text(name));
            }
            (text_field(params, "group", "Explain for consumer group", ""))
            button { "Explain" }
        }
    }
}

async fn explain(session: &Session, request: &ExplainMessageRequest) -> Markup {
    let group = group_link(&resource(&request.namespace, &request.consumer_group));
    let row = |state: Markup, text: &str| html! { tr { th scope="row" { (group) } td { (state) } td.wrap { (text) } } };
    let gathered = match session.gather("", request).await {
        Ok(gathered) => gathered,
        Err(error) => return row(badge("bad", "Error"), &error.message),
    };
    let responses = || gathered.found.iter().map(|(_, response)| response);
    let missing = match responses().any(|response| response.purged) {
        true => "No stored message has this id. Retention has deleted older messages of the topic.",
        false => "No stored message has this id.",
    };
    let verdicts = gathered
        .found
        .iter()
        .flat_map(|(name, response)| response.messages.iter().map(|verdict| (name.clone(), verdict.clone())));
    let verdicts = mq_protocol::explanation::merge(&request.topic, verdicts.collect());
    html! {
        @for (_, explanation) in &verdicts {
            (row(state(explanation), &explanation.reason))
        }
        @for gap in &gathered.gaps { (row(badge("warn", "Unknown"), gap)) }
        @if gathered.gaps.is_empty() && verdicts.is_empty() {
            (row(badge("plain", "Not found"), missing))
        }
    }
}

fn state(explanation: &Explanation) -> Markup {
    if !explanation.skip_reason.is_empty() {
        return badge("bad", &format!("skipped by {}", explanation.skip_reason));
    }
    let tone = match explanation.state() {
        State::AcknowledgedOrSkipped => "good",
        State::DeadLettered | State::TransactionExpired => "bad",
        State::NoConsumer | State::ConsumptionDisabled | State::Blocked | State::WaitingForRetry => "warn",
        _ => "plain",
    };
    badge(tone, &explanation.state().as_str_name().to_lowercase().replace('_', " "))
}
