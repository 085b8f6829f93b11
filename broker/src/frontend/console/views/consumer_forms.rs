//! The forms that create, edit and delete a consumer group.

use std::time::Duration;

use maud::{Markup, html};
use mq_protocol::cluster::{
    DeleteSubscriptionGroupRequest, GetConsumerProgressRequest, ListSubscriptionGroupsRequest,
    PutSubscriptionGroupRequest, SubscriptionGroupInfo,
};

use super::Outcome;
use super::consumers::progress_request;
use crate::frontend::console::forms::{self, Done, Edit, checkbox, common};
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::{bad_request, group_url, invalid};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{count, label, text_field, warnings};
use crate::model::{BrokerError, Error, ErrorCode, Resource, Result};
use crate::service::cluster_progress::Totals;
use crate::service::data::DEFAULT_MAX_ATTEMPTS;
use crate::service::validate;

const NAME: [&str; 2] = ["namespace", "group"];

fn put_request(group: &Resource) -> PutSubscriptionGroupRequest {
    let Resource { namespace, name } = group.clone();
    PutSubscriptionGroupRequest { namespace, name, ..Default::default() }
}

fn delete_request(group: &Resource) -> DeleteSubscriptionGroupRequest {
    let Resource { namespace, name } = group.clone();
    DeleteSubscriptionGroupRequest { namespace, name, ..Default::default() }
}

pub(super) async fn create_button(session: &Session) -> Markup {
    let is_offered =
        session.permits_some(|name| PutSubscriptionGroupRequest { name, ..Default::default() }).await;
    html! { @if is_offered { a.button.primary href="/consumers/new" { "Create group" } } }
}

pub(super) fn buttons(session: &Session, group: &Resource) -> Markup {
    html! {
        @if session.permits(&delete_request(group)) {
            a.button.danger href=(group_url("/consumer/delete", group, &[])) { "Delete" }
        }
        @if session.permits(&put_request(group)) { a.button href=(group_url("/consumer/edit", group, &[])) { "Edit" } }
    }
}

/// Returns the URL of the request's consumer group, if the user may see it.
pub(super) fn own_page(session: &Session) -> Option<String> {
    let group = session.params.resource("group");
    session.permits(&progress_request(&group)).then(|| group_url("/consumer", &group, &[]))
}

pub(super) fn new(session: &Session) -> Page {
    let params = &session.params;
    let fields = html! {
        div.row {
            (text_field(params, "group", "Name", ""))
            (text_field(params, "namespace", "Namespace", "optional"))
            (text_field(params, "max_attempts", "Attempts", &format!("{DEFAULT_MAX_ATTEMPTS} by default")))
        }
        (checkbox("ordered", "Deliver each message group in order", params.is_set("ordered")))
        (checkbox("from_latest", "Start after the newest message", params.is_set("from_latest")))
        (forms::buttons("primary", "Create group", "/consumers"))
    };
    Page::fixed("Create consumer group", forms::post(params, "/consumers/new", &[], fields))
}

pub(super) async fn create(session: &Session) -> Result<Outcome> {
    let (params, cx) = (&session.params, session.long_context());
    let request = PutSubscriptionGroupRequest {
        ordered: Some(params.is_set("ordered")),
        from_latest: Some(params.is_set("from_latest")),
        max_attempts: params.number("max_attempts")?,
        create_only: true,
        ..put_request(&params.resource("group"))
    };
    let notes = session.authorized(&request, session.admin.change_consumer_group(&cx, &request)).await?;
    Ok(Outcome::done(Done::Created, own_page(session), &notes))
}

/// Returns all copies of an existing consumer group.
async fn copies(session: &Session, group: &Resource) -> Result<Vec<SubscriptionGroupInfo>> {
    validate::group(group)?;
    let Resource { namespace, name } = group.clone();
    let gathered =
        session.gather("", &ListSubscriptionGroupsRequest { namespace, name, ..Default::default() }).await?;
    if !gathered.gaps.is_empty() {
        return Err(Error::new(ErrorCode::HaNotAvailable, gathered.gaps.join(" ")));
    }
    let copies = Vec::from_iter(gathered.found.into_iter().flat_map(|(_, response)| response.groups));
    if copies.is_empty() {
        Err(BrokerError::UnknownGroup { group: group.name.clone() }.into())
    } else {
        Ok(copies)
    }
}

fn pauses(copy: &SubscriptionGroupInfo) -> String {
    let format = |ms: &u64| humantime::format_duration(Duration::from_millis(*ms)).to_string();
    match &copy.exponential {
        Some(policy) => {
            format!("exponential from {} to {}", format(&policy.initial_ms), format(&policy.max_ms))
        }
        None => Vec::from_iter(copy.retry_pauses_ms.iter().map(format)).join(", "),
    }
}

fn parse_pauses(text: &str) -> Result<Vec<u64>> {
    let parse = |pause: &str| {
        let ms =
            humantime::parse_duration(pause.trim()).ok().and_then(|pause| pause.as_millis().try_into().ok());
        ms.ok_or_else(|| invalid("a retry pause", "a duration such as 10s or 5m", pause.trim()))
    };
    text.split(',').map(parse).collect()
}

pub(super) async fn edit(session: &Session) -> Result<Page> {
    let (params, group) = (&session.params, session.params.resource("group"));
    session.require(&put_request(&group))?;
    let (copies, edit) = (copies(session, &group).await?, Edit(params));
    let switch = |name, label, [on, off]: [&str; 2], setting: fn(&SubscriptionGroupInfo) -> bool| {
        edit.select(name, label, &[("true", on), ("false", off)], &common(&copies, setting))
    };
    let fields = html! {
        div.row {
            (switch("consume_enabled", "Consumption", ["Enabled", "Disabled"], |copy| copy.consume_enabled))
            (switch("ordered", "Delivery", ["Ordered", "Unordered"], |copy| copy.ordered))
            (switch("broadcast_enabled", "Broadcasting", ["Allowed", "Not allowed"], |copy| copy.broadcast_enabled))
        }
        (edit.input("max_attempts", "Attempts", "including the first", &common(&copies, |copy| copy.max_attempts)))
        (edit.input("retry_pauses", "Retry pauses", "the last one repeats", &common(&copies, pauses)))
        @if copies.iter().any(|copy| copy.ordered) {
            (checkbox("allow_reorder", "Allow reordering: needed to change to unordered delivery", false))
        }
        (forms::buttons("primary", "Save", &group_url("/consumer", &group, &[])))
    };
    Ok(Page::fixed(format!("Edit {}", label(&group)), forms::post(params, "/consumer/edit", &NAME, fields)))
}

pub(super) async fn update(session: &Session) -> Result<Outcome> {
    let (edit, group) = (Edit(&session.params), session.params.resource("group"));
    let request = PutSubscriptionGroupRequest {
        consume_enabled: edit.flag("consume_enabled")?,
        ordered: edit.flag("ordered")?,
        broadcast_enabled: edit.flag("broadcast_enabled")?,
        max_attempts: edit.number("max_attempts")?,
        retry_pauses_ms: edit.changed("retry_pauses").map_or(Ok(Vec::new()), parse_pauses)?,
        ..put_request(&group)
    };
    let update = async {
        // A form that was left open must not create a deleted consumer group again.
        let is_ordered = copies(session, &group).await?.iter().any(|copy| copy.ordered);
        if is_ordered && request.ordered == Some(false) && !session.params.is_set("allow_reorder") {
            return Err(bad_request(
                "nothing was changed: message groups would lose their order; allow reordering to proceed",
            ));
        }
        session.admin.change_consumer_group(&session.long_context(), &request).await
    };
    let notes = session.authorized(&request, update).await?;
    Ok(Outcome::done(Done::Saved, own_page(session), &notes))
}

pub(super) async fn confirm_deletion(session: &Session) -> Result<Page> {
    let (params, group) = (&session.params, session.params.resource("group"));
    session.require(&delete_request(&group))?;
    validate::group(&group)?;
    let progress = session.progress(&progress_request(&group)).await?;
    let lag = progress.groups.values().map(|queues| Totals::of(queues).lag).sum();
    let fields = html! {
        p {
            "This deletes the consumer group and its offsets from every broker group. Its lag is " b { (count(lag)) }
            ". It cannot be undone."
        }
        p.hint {
            "Stop its consumers first, or they may create it again and start over. Its retry and dead-letter topics "
            "stay until you delete them."
        }
        (forms::type_to_confirm(&group.name))
        (forms::buttons("danger", "Delete group", &group_url("/consumer", &group, &[])))
    };
    let body = html! { (warnings(&progress.gaps)) (forms::post(params, "/consumer/delete", &NAME, fields)) };
    Ok(Page::fixed(format!("Delete {}", label(&group)), body))
}

pub(super) async fn delete(session: &Session) -> Result<Outcome> {
    let (request, cx) = (delete_request(&session.params.resource("group")), session.long_context());
    session.require(&request)?;
    forms::require_typed(&session.params, &request.name)?;
    session.authorized(&request, session.admin.delete_consumer_group_everywhere(&cx, &request)).await?;
    let list = session.permits(&GetConsumerProgressRequest::default()).then(|| "/consumers".to_owned());
    Ok(Outcome::done(Done::Deleted, list, &[]))
}
