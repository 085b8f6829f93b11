//! The forms that create, edit and delete a topic.

use maud::{Markup, html};
use mq_protocol::cluster::{DeleteTopicRequest, ListTopicsRequest, PutTopicRequest, TopicInfo};
use mq_protocol::internal::{RETENTION_S_MAX, topic_retention};
use mq_protocol::placement::DEFAULT_QUEUES;
use mq_protocol::topic_type;

use super::Outcome;
use super::topics::{access, consumers_of, offsets_request};
use crate::frontend::console::forms::{self, Done, Edit, checkbox, common};
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{invalid, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{card, count, field, label, retention, text_field, warnings};
use crate::model::{Resource, Result, is_derived};
use crate::service::cluster_progress::Totals;
use crate::service::data::MAX_QUEUES;

const TYPES: [&str; 6] = ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "MIXED"];
const NAME: [&str; 2] = ["namespace", "topic"];
const RETENTION_HINT: &str = "such as 12h or 30d, or default";

/// Parses a retention into seconds. 0 selects the broker's settings.
fn parse_retention(text: &str) -> Result<u64> {
    if text.eq_ignore_ascii_case("default") {
        return Ok(0);
    }
    humantime::parse_duration(text).ok().and_then(topic_retention::from_duration).ok_or_else(|| {
        let expected =
            format!("default or a duration in whole seconds from 1s to {}", retention(RETENTION_S_MAX));
        invalid("retention", &expected, text)
    })
}

fn put_request(topic: &Resource) -> PutTopicRequest {
    PutTopicRequest { namespace: topic.namespace.clone(), name: topic.name.clone(), ..Default::default() }
}

fn delete_request(topic: &Resource) -> DeleteTopicRequest {
    DeleteTopicRequest { namespace: topic.namespace.clone(), name: topic.name.clone(), ..Default::default() }
}

pub(super) async fn create_button(session: &Session) -> Markup {
    let is_offered = session.permits_some(|name| PutTopicRequest { name, ..Default::default() }).await;
    html! { @if is_offered { a.button.primary href="/topics/new" { "Create topic" } } }
}

pub(super) fn buttons(session: &Session, topic: &Resource) -> Markup {
    html! {
        @if session.permits(&delete_request(topic)) {
            a.button.danger href=(topic_url("/topic/delete", topic, &[])) { "Delete" }
        }
        @if session.permits(&put_request(topic)) {
            a.button href=(topic_url("/topic/edit", topic, &[])) { "Edit" }
        }
    }
}

pub(super) fn new(session: &Session) -> Page {
    let params = &session.params;
    let name =
        html! { input name="topic" value=(params.raw("topic")) required autofocus spellcheck="false"; };
    let kind = html! {
        select name="type" { @for kind in TYPES { option selected[kind == params.text("type")] { (kind) } } }
    };
    let queues = html! {
        input type="number" name="queues" min="1" max=(MAX_QUEUES) value=(params.text("queues"))
            placeholder=(DEFAULT_QUEUES);
    };
    let form = html! {
        form.stacked method="post" action="/topics/new" {
            div.row { (field("Name", "", name)) (text_field(params, "namespace", "Namespace", "optional")) }
            div.row { (field("Type", "", kind)) (field("Queues", "per broker group", queues)) }
            div.row { (text_field(params, "retention", "Retention", RETENTION_HINT)) }
            p.hint {
                "The topic is created in every broker group. A FIFO or MIXED topic goes to the one with the fewest "
                "FIFO topics, which keeps its messages in order."
            }
            div.actions { button.primary { "Create topic" } a.button href="/topics" { "Cancel" } }
        }
    };
    Page::fixed("Create topic", card("", form))
}

pub(super) async fn create(session: &Session) -> Result<Outcome> {
    let kind = Some(session.params.text("type")).filter(|kind| !kind.is_empty()).unwrap_or(TYPES[0]);
    let unknown = || invalid("type", &format!("one of {}", TYPES.join(", ")), kind);
    if is_derived(session.params.text("topic")) {
        let expected = "a name that is not reserved for retry and dead-letter topics";
        return Err(invalid("topic", expected, session.params.text("topic")));
    }
    let retention = Some(session.params.text("retention")).filter(|text| !text.is_empty());
    let request = PutTopicRequest {
        retention_s: retention.map(parse_retention).transpose()?,
        queues: Some(session.params.number("queues")?.unwrap_or(DEFAULT_QUEUES)),
        message_type: Some(topic_type::parse(kind).ok_or_else(unknown)?),
        create_only: true,
        ..put_request(&session.params.resource("topic"))
    };
    // The topic's page shows where it went, which is all that the warnings of a creation say.
    session.authorized(&request, session.admin.change_topic(&session.long_context(), &request)).await?;
    Ok(Outcome::done(Done::Created, own_page(session), &[]))
}

fn own_page(session: &Session) -> Option<String> {
    let topic = session.params.resource("topic");
    session.permits(&offsets_request(&topic)).then(|| topic_url("/topic", &topic, &[]))
}

/// Returns the copies of an existing topic, and the reasons why some may be missing.
async fn copies(session: &Session, topic: &Resource) -> Result<(Vec<TopicInfo>, Vec<String>)> {
    let gathered = session.gather("", &offsets_request(topic)).await?;
    Ok((gathered.found.into_iter().filter_map(|(_, response)| response.topic).collect(), gathered.gaps))
}

pub(super) async fn edit(session: &Session) -> Result<Page> {
    let (params, topic) = (&session.params, session.params.resource("topic"));
    session.require(&put_request(&topic))?;
    let ((copies, gaps), edit) = (copies(session, &topic).await?, Edit(params));
    let permissions = [("6", access(6)), ("4", access(4)), ("2", access(2)), ("0", access(0))];
    let fields = html! {
        @if !is_derived(&topic.name) {
            div.row {
                (edit.input("queues", "Write queues", "per broker group", &common(&copies, TopicInfo::write_queue_count)))
                (edit.select("permission", "Access", &permissions, &common(&copies, |copy| copy.permission)))
            }
            p.hint { "Queues are never removed. With fewer write queues, the others are only read." }
        }
        div.row {
            (edit.input("retention", "Retention", RETENTION_HINT, &common(&copies, |copy| retention(copy.retention_s))))
        }
        p.hint { "Older messages are deleted even if they are not consumed. By default, the broker's settings apply." }
        @if copies.iter().any(TopicInfo::takes_fifo) {
            (checkbox("allow_reorder", "Allow reordering (allow_reorder): another number of queues moves message groups", false))
        }
        (forms::buttons("primary", "Save", &topic_url("/topic", &topic, &[])))
    };
    let body = html! { (warnings(&gaps)) (forms::post(params, "/topic/edit", &NAME, fields)) };
    Ok(Page::fixed(format!("Edit {}", label(&topic)), body))
}

pub(super) async fn update(session: &Session) -> Result<Outcome> {
    let (edit, topic) = (Edit(&session.params), session.params.resource("topic"));
    let is_cleared =
        session.params.text("retention").is_empty() && !session.params.text("was_retention").is_empty();
    let request = PutTopicRequest {
        queues: edit.number("queues")?,
        permission: edit.number("permission")?,
        retention_s: edit.changed("retention").map(parse_retention).transpose()?.or(is_cleared.then_some(0)),
        allow_reorder: session.params.is_set("allow_reorder"),
        ..put_request(&topic)
    };
    let update = async {
        // A form that was left open must not create a deleted topic again.
        copies(session, &topic).await?;
        // A retry or dead-letter topic accepts no request without a retention.
        if is_derived(&topic.name) && request == put_request(&topic) {
            return Ok(Vec::new());
        }
        session.admin.change_topic(&session.long_context(), &request).await
    };
    let notes = session.authorized(&request, update).await?;
    Ok(Outcome::done(Done::Saved, own_page(session), &notes))
}

pub(super) async fn confirm_deletion(session: &Session) -> Result<Page> {
    let (params, topic) = (&session.params, session.params.resource("topic"));
    session.require(&delete_request(&topic))?;
    let (copies, mut notes) = copies(session, &topic).await?;
    if let Some(Ok(progress)) = consumers_of(session, &topic).await {
        let lags = progress.groups.iter().map(|((_, name), queues)| (name, Totals::of(queues).lag));
        let behind = Vec::from_iter(
            lags.filter(|(_, lag)| *lag > 0).map(|(name, lag)| format!("{name} ({})", count(lag))),
        );
        notes.extend(
            (!behind.is_empty()).then(|| format!("Messages are not yet consumed by {}.", behind.join(", "))),
        );
    }
    let fields = html! {
        p {
            "This deletes the topic from every broker group, with its stored messages ("
            b { (count(copies.iter().map(TopicInfo::stored).sum())) }
            "), its delayed messages and its open transactions. It cannot be undone."
        }
        (forms::type_to_confirm(&topic.name))
        (forms::buttons("danger", "Delete topic", &topic_url("/topic", &topic, &[])))
    };
    let body = html! { (warnings(&notes)) (forms::post(params, "/topic/delete", &NAME, fields)) };
    Ok(Page::fixed(format!("Delete {}", label(&topic)), body))
}

pub(super) async fn delete(session: &Session) -> Result<Outcome> {
    let (request, cx) = (delete_request(&session.params.resource("topic")), session.long_context());
    session.require(&request)?;
    forms::require_typed(&session.params, &request.name)?;
    session.authorized(&request, session.admin.delete_topic_everywhere(&cx, &request)).await?;
    let list = session.permits(&ListTopicsRequest::default()).then(|| "/topics".to_owned());
    Ok(Outcome::done(Done::Deleted, list, &[]))
}
