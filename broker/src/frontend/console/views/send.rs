//! The form that sends a message.

use std::collections::HashMap;

use maud::{Markup, html};
use mq_auth::AuditedChange;
use mq_protocol::message::id::{CLIENT_ID_EPOCH_S, client_message_id};
use mq_protocol::{convert, topic_type, v2};
use tonic::metadata::MetadataMap;

use super::Outcome;
use super::topics::offsets_request;
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, topic_url};
use crate::frontend::console::session::{Session, audit};
use crate::frontend::console::widgets::{card, field, label, text_field};
use crate::frontend::grpc::decode;
use crate::model::{MessageType, Resource, Result, is_derived};

const MESSAGE_ID_LENGTH: usize = 34;

fn request(topic: &Resource, message: v2::Message) -> v2::SendMessageRequest {
    let topic = v2::Resource { resource_namespace: topic.namespace.clone(), name: topic.name.clone() };
    v2::SendMessageRequest { messages: vec![v2::Message { topic: Some(topic), ..message }] }
}

/// Returns whether the user can send to a topic of this type. A transaction needs a producer that resolves it.
pub(super) fn is_offered(session: &Session, topic: &Resource, kind: u32) -> bool {
    let needs_client = [MessageType::Transaction, MessageType::Lite].map(|kind| kind as u32).contains(&kind);
    !needs_client && !is_derived(&topic.name) && session.permits(&request(topic, v2::Message::default()))
}

/// Returns the topic's type, unless the user may not read it or no broker group responds.
async fn type_of(session: &Session, topic: &Resource) -> Option<u32> {
    let request = Some(offsets_request(topic)).filter(|request| session.permits(request))?;
    Some(session.gather("", &request).await.ok()?.found.pop()?.1.topic?.message_type)
}

pub(super) async fn form(session: &Session) -> Result<Page> {
    let (params, topic) = (&session.params, session.params.resource("topic"));
    session.require(&request(&topic, v2::Message::default()))?;
    let kind = type_of(session, &topic).await;
    let special = [
        (MessageType::Fifo, "message_group", "Message group"),
        (MessageType::Delay, "delay", "Delay in seconds"),
        (MessageType::Priority, "priority", "Priority"),
    ];
    let accepts = |wanted| kind.is_none_or(|kind| topic_type::accepted(kind).any(|one| one == wanted));
    // A browser drops the first line break in a text area.
    let area = |name: &str, rows: u32| {
        let is_body = name == "body";
        html! {
            textarea name=(name) rows=(rows) required[is_body] autofocus[is_body] spellcheck="false" {
                "\n" (params.raw(name))
            }
        }
    };
    let form = html! {
        form.stacked method="post" action="/topic/send" {
            input type="hidden" name="namespace" value=(topic.namespace);
            input type="hidden" name="topic" value=(topic.name);
            (field("Body", "", area("body", 8)))
            div.row {
                (text_field(params, "keys", "Keys", "optional, separated by spaces"))
                (text_field(params, "tag", "Tag", "optional"))
            }
            div.row {
                @for (needed_by, name, text) in special {
                    @if accepts(needed_by) {
                        (text_field(params, name, text, if kind == Some(needed_by as u32) { "" } else { "optional" }))
                    }
                }
            }
            (field("Properties", "optional, one name=value per line", area("properties", 3)))
            div.actions {
                button.primary { "Send" }
                a.button href=(topic_url("/topic", &topic, &[])) { "Back to the topic" }
            }
        }
    };
    Ok(Page::fixed(
        format!("Send to {}", label(&topic)),
        html! { (confirmation(session, &topic)) (card("", form)) },
    ))
}

fn confirmation(session: &Session, topic: &Resource) -> Markup {
    let id = session.params.text("sent");
    html! {
        @if id.len() == MESSAGE_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            p.notice.good role="status" {
                "Sent message " a.id href=(topic_url("/message", topic, &[("id", id)])) { (id) } "."
            }
        }
    }
}

pub(super) async fn submit(session: &Session) -> Result<Outcome> {
    let topic = session.params.resource("topic");
    let id = send(session, &topic).await?;
    Ok(Outcome::Done(topic_url("/topic/send", &topic, &[("sent", &id)])))
}

/// Sends the message in the form and returns its id.
async fn send(session: &Session, topic: &Resource) -> Result<String> {
    let (id, broker) = (new_id(session), &session.admin.broker);
    let request = request(topic, message(session, &id)?);
    let send = async {
        // The sends of clients are not audited, but this one is an operator's.
        let details = format!("topic {:?}, message id {id}", label(topic));
        let change = AuditedChange::new(session.caller.clone(), "SendMessage", details);
        let result = async {
            let decoded = decode::send(request.messages.clone(), &MetadataMap::new())?;
            broker.send(&session.context(), decoded).await?.into_iter().try_for_each(|one| one.map(drop))
        };
        let result = result.await;
        audit(change, &result);
        result
    };
    session.authorized(&request, send).await?;
    Ok(id)
}

fn new_id(session: &Session) -> String {
    let [mac @ .., high, low] = session.admin.random.u64().to_be_bytes();
    let seconds = (session.now_ms() / 1_000).saturating_sub(CLIENT_ID_EPOCH_S) as u32;
    client_message_id(mac, u16::from_be_bytes([high, low]), seconds, session.admin.random.u64() as u32)
}

fn message(session: &Session, id: &str) -> Result<v2::Message> {
    let params = &session.params;
    let optional = |name| Some(params.text(name).to_owned()).filter(|text| !text.is_empty());
    let due = params.number::<u32>("delay")?.map(|delay| session.now_ms() + u64::from(delay) * 1_000);
    let system = v2::SystemProperties {
        message_id: id.to_owned(),
        tag: optional("tag"),
        keys: params.text("keys").split_whitespace().map(str::to_owned).collect(),
        message_group: optional("message_group"),
        delivery_timestamp: due.map(|ms| convert::timestamp(ms.cast_signed())),
        priority: params.number("priority")?,
        ..v2::SystemProperties::default()
    };
    let mut user_properties = HashMap::new();
    for line in params.text("properties").lines().filter(|line| !line.trim().is_empty()) {
        let malformed = || bad_request(format!("a property must have the form name=value, got {line:?}"));
        let (name, value) = line.split_once('=').ok_or_else(malformed)?;
        if user_properties.insert(name.trim().to_owned(), value.trim().to_owned()).is_some() {
            return Err(bad_request(format!("property {:?} is given twice", name.trim())));
        }
    }
    // Browsers submit every line break as CRLF.
    let body = params.raw("body").replace("\r\n", "\n").into();
    Ok(v2::Message { topic: None, user_properties, system_properties: Some(system), body })
}
