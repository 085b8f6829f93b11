//! Lists, sets and deletes quotas.

use maud::html;
use mq_protocol::cluster::{DeleteKvRequest, ListKvRequest, PutKvRequest};
use mq_protocol::quota::{Kind, NAMESPACE, Quota, Subject};
use mq_runtime::config_file::parse_bytes;

use super::Outcome;
use crate::frontend::console::forms::{self, Done, select};
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::{Params, bad_request, url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, empty, filter_form, or_none, passes_filter, text_field,
};
use crate::model::Result;

const LIST: &str = "/quotas";
const KINDS: [(&str, &str); 3] = [("topic", "Topic"), ("user", "User"), ("group", "Consumer group")];

fn noun(kind: Kind) -> &'static str {
    KINDS.iter().find(|(name, _)| *name == kind.as_str()).map_or("", |(_, noun)| noun)
}

fn subject(params: &Params) -> Result<Subject> {
    Subject::new(Kind::parse(params.text("kind")).map_err(bad_request)?, params.text("name"))
        .map_err(bad_request)
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let (params, request) =
        (&session.params, ListKvRequest { namespace: NAMESPACE.to_owned(), ..Default::default() });
    let mut quotas = session.authorized(&request, session.admin.list_quotas()).await?;
    quotas.retain(|(subject, _)| passes_filter(params, &subject.name));
    let may_change = session.permits(&PutKvRequest::default());
    let rates = |quota: &Quota| [quota.messages, quota.bytes].map(|rate| rate.map(u64::from));
    let keys = |(subject, quota): &(Subject, Quota)| {
        let [messages, bytes] = rates(quota).map(Key::Number);
        [Key::text(&subject.name), Key::text(noun(subject.kind)), messages, bytes]
    };
    let row = |(Subject { kind, name }, quota): &(Subject, Quota)| {
        let [messages, bytes] =
            rates(quota).map(|rate| rate.map(|rate| rate.to_string()).unwrap_or_default());
        let fields = [("kind", kind.as_str()), ("name", name), ("messages", &messages), ("bytes", &bytes)];
        html! {
            tr {
                th.id.wrap scope="row" { (name) }
                td { (noun(*kind)) }
                @for rate in rates(quota) { td.number { (or_none(&rate.map(count).unwrap_or_default())) } }
                td.number {
                    @if may_change {
                        a.button href=(url("/quota", &fields)) { "Change" } " "
                        a.button.danger href=(url("/quota/delete", &fields[..2])) { "Delete" }
                    }
                }
            }
        }
    };
    let content = match (quotas.is_empty(), params.text("filter")) {
        (true, "") => empty("No quotas", "A quota limits the rate of a topic, a user or a consumer group."),
        (true, _) => empty("No quota matches", "The filter looks for a part of the name."),
        (false, _) => {
            listing(params, &["Name", "Kind", "#Messages/s", "#Bytes/s", "#Quota"], quotas, keys, row)?
        }
    };
    let actions = html! { (filter_form(params, "quotas")) @if may_change { a.button.primary href="/quota" { "New quota" } } };
    Ok(Page::fixed("Quotas", card("", content)).with_actions(actions))
}

pub(super) fn edit(session: &Session) -> Result<Page> {
    session.require(&PutKvRequest::default())?;
    let params = &session.params;
    let fields = html! {
        div.row {
            (select("kind", "Kind", &KINDS, params.text("kind")))
            (text_field(params, "name", "Name", "in a namespace: namespace%name"))
        }
        div.row {
            (text_field(params, "messages", "Messages per second", "empty for no limit"))
            (text_field(params, "bytes", "Bytes per second", "such as 10MiB; not for a consumer group"))
        }
        p.hint { "The rates apply in each broker group, and replace an earlier quota of that name." }
        (forms::buttons("primary", "Save quota", LIST))
    };
    Ok(Page::fixed("Set a quota", forms::post(params, "/quota", &[], fields)))
}

pub(super) async fn put(session: &Session) -> Result<Outcome> {
    let (params, subject) = (&session.params, subject(&session.params)?);
    let bytes = params.is_set("bytes").then(|| parse_bytes(params.text("bytes"))).transpose();
    let quota = Quota::new(subject.kind, params.number("messages")?, bytes.map_err(bad_request)?);
    let (quota, cx) = (quota.map_err(bad_request)?, session.context());
    let request = PutKvRequest { namespace: NAMESPACE.to_owned(), key: subject.key(), ..Default::default() };
    session.authorized(&request, session.admin.store_quota(&cx, &subject, Some(quota))).await?;
    Ok(Outcome::Done(Done::Saved.at(LIST)))
}

pub(super) fn confirm_deletion(session: &Session) -> Result<Page> {
    session.require(&DeleteKvRequest::default())?;
    let fields = html! {
        (forms::check_to_confirm(&format!("Stop limiting {}", subject(&session.params)?)))
        (forms::buttons("danger", "Delete quota", LIST))
    };
    Ok(Page::fixed(
        "Delete a quota",
        forms::post(&session.params, "/quota/delete", &["kind", "name"], fields),
    ))
}

pub(super) async fn delete(session: &Session) -> Result<Outcome> {
    let (subject, cx) = (subject(&session.params)?, session.context());
    let request = DeleteKvRequest { namespace: NAMESPACE.to_owned(), key: subject.key(), expected: None };
    let delete = async {
        forms::require_checked(&session.params)?;
        session.admin.store_quota(&cx, &subject, None).await
    };
    session.authorized(&request, delete).await?;
    Ok(Outcome::Done(Done::Deleted.at(LIST)))
}
