//! The form that creates a topic.

use maud::html;
use mq_protocol::cluster::PutTopicRequest;
use mq_protocol::placement::DEFAULT_QUEUES;
use mq_protocol::topic_type;

use super::Outcome;
use super::topics::offsets_request;
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{card, field, label, text_field};
use crate::model::{Resource, Result};
use crate::service::data::MAX_QUEUES;

const TYPES: [&str; 6] = ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "MIXED"];

pub(super) fn form(session: &Session) -> Page {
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
            p.hint {
                "The topic is created in every broker group. A FIFO or MIXED topic goes to the one with the fewest "
                "FIFO topics, which keeps its messages in order."
            }
            div.actions { button.primary { "Create topic" } a.button href="/topics" { "Cancel" } }
        }
    };
    Page::fixed("Create topic", card("", form))
}

pub(super) async fn submit(session: &Session) -> Outcome {
    let topic = session.params.resource("topic");
    match create(session, &topic).await {
        Ok(()) if session.permits(&offsets_request(&topic)) => {
            Outcome::Done(topic_url("/topic", &topic, &[("created", "1")]))
        }
        Ok(()) => {
            let notice = html! { p.notice.good role="status" { "Created topic " (label(&topic)) "." } };
            Outcome::Show(Page::fixed("Create topic", notice))
        }
        Err(error) => Outcome::Show(form(session).with_error(&error)),
    }
}

async fn create(session: &Session, topic: &Resource) -> Result<()> {
    let kind = Some(session.params.text("type")).filter(|kind| !kind.is_empty()).unwrap_or(TYPES[0]);
    let unknown = || bad_request(format!("type must be one of {}, got {kind:?}", TYPES.join(", ")));
    let request = PutTopicRequest {
        namespace: topic.namespace.clone(),
        name: topic.name.clone(),
        queues: Some(session.params.number("queues")?.unwrap_or(DEFAULT_QUEUES)),
        message_type: Some(topic_type::parse(kind).ok_or_else(unknown)?),
        create_only: true,
        ..PutTopicRequest::default()
    };
    session.authorized(&request, session.admin.create_topic(&session.context(), &request)).await
}
