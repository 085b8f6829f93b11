//! The list of topics, and one topic with its queues and producers.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::{
    GetConsumerProgressRequest, ListTopicsRequest, QueueOffsetsRequest, QueueOffsetsResponse, TopicInfo,
};
use mq_protocol::names::resource_key;
use mq_protocol::topic_type;

use super::{clients, consumers, send};
use crate::frontend::console::layout::Page;
use crate::frontend::console::params::topic_url;
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    badge, card, count, empty, filter_form, label, open_by_name, paginate, passes_filter, table, tiles, time,
    topic_link, warnings,
};
use crate::model::{ErrorCode, Resource, Result, is_derived, resource};
use crate::service::cluster_progress::Progress;

fn stored(copy: &TopicInfo) -> u64 {
    copy.queue_info.iter().map(|queue| queue.max_offset.saturating_sub(queue.min_offset)).sum()
}

fn access(permission: u32) -> &'static str {
    match permission & 6 {
        6 => "Read and write",
        4 => "Read only",
        2 => "Write only",
        _ => "None",
    }
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let params = &session.params;
    let create = html! { a.button.primary href="/topics/new" { "Create topic" } };
    let gathered =
        match session.gather("", &ListTopicsRequest { with_queues: true, ..Default::default() }).await {
            Err(error) if error.code == ErrorCode::Forbidden => {
                let form = open_by_name(params, "/topic", ("topic", "Topic"));
                return Ok(Page::fixed("Topics", form).with_actions(create).with_error(&error));
            }
            result => result?,
        };
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (group, response) in &gathered.found {
        let shown = |copy: &&TopicInfo| passes_filter(params, &resource_key(&copy.namespace, &copy.name));
        for copy in response.topics.iter().filter(shown) {
            let key = (is_derived(&copy.name), &copy.namespace, &copy.name);
            topics.entry(key).or_default().push((group.as_str(), copy));
        }
    }
    let topics = Vec::from_iter(topics.into_values());
    let (shown, pager) = paginate(params, &["filter"], &topics)?;
    let headings = ["Topic", "Type", "Broker groups", "Access", "#Queues", "#Stored messages"];
    let content = match (topics.is_empty(), params.text("filter")) {
        (true, "") => empty("No topics yet", "Create one here or with mqadmin topic create."),
        (true, _) => empty("No topic matches", "The filter looks for a part of the name."),
        (false, _) => html! { (table(&headings, html! { @for copies in shown { (row(copies)) } })) (pager) },
    };
    let body = html! { (warnings(&gathered.gaps)) (card("", content)) };
    Ok(Page::live("Topics", body).with_actions(html! { (filter_form(params, "topics")) (create) }))
}

fn row(copies: &[(&str, &TopicInfo)]) -> Markup {
    let (first, all) = (copies[0].1, || copies.iter().map(|(_, copy)| *copy));
    html! {
        tr {
            th scope="row" { (topic_link(&resource(&first.namespace, &first.name))) }
            td { (badge("plain", topic_type::name(first.message_type))) }
            td.wrap { (Vec::from_iter(copies.iter().map(|(group, _)| *group)).join(", ")) }
            td { (access(all().fold(0, |any, copy| any | copy.permission))) }
            td.number { (count(all().map(|copy| u64::from(copy.queues)).sum())) }
            td.number { (count(all().map(stored).sum())) }
        }
    }
}

pub(super) fn offsets_request(topic: &Resource) -> QueueOffsetsRequest {
    QueueOffsetsRequest {
        namespace: topic.namespace.clone(),
        topic: topic.name.clone(),
        ..Default::default()
    }
}

/// Returns the progress of the consumer groups that consume a topic, or `None` if the user may not see it.
pub(super) async fn consumers_of(session: &Session, topic: &Resource) -> Option<Result<Progress>> {
    let (namespace, name) = (topic.namespace.clone(), topic.name.clone());
    let request = GetConsumerProgressRequest { namespace, topic: name, ..Default::default() };
    if !session.permits(&request) {
        return None;
    }
    Some(session.progress(&request).await)
}

pub(super) async fn show(session: &Session) -> Result<Page> {
    let topic = session.params.resource("topic");
    let request = offsets_request(&topic);
    let (gathered, progress, producers) = tokio::join!(
        session.gather("", &request),
        consumers_of(session, &topic),
        clients::section(session, "Producers", &topic.namespace, Of::Topic(topic.name.clone())),
    );
    let gathered = gathered?;
    let copies = || gathered.found.iter().filter_map(|(_, response)| response.topic.as_ref());
    let kind = copies().next().map_or(0, |copy| copy.message_type);
    let figures = [
        ("Type", topic_type::name(kind).to_owned()),
        ("Broker groups", copies().count().to_string()),
        ("Queues", count(copies().map(|copy| u64::from(copy.queues)).sum())),
        ("Stored messages", count(copies().map(stored).sum())),
    ];
    let body = html! {
        (confirmation(session, &topic))
        (warnings(&gathered.gaps))
        (tiles(&figures))
        @if let Some(progress) = &progress {
            (card("Consumer groups", match progress {
                Ok(progress) => consumers::of_topic(progress),
                Err(error) => empty("Unavailable", &error.message),
            }))
        }
        (card("Queues", queues(session, &topic, &gathered.found)?))
        (producers)
    };
    let actions = html! {
        a.button href=(topic_url("/messages", &topic, &[])) { "Browse messages" }
        @if send::is_offered(session, &topic, kind) {
            a.button.primary href=(topic_url("/topic/send", &topic, &[])) { "Send a message" }
        }
    };
    Ok(Page::live(label(&topic), body).with_actions(actions))
}

/// Confirms the change that led to this page.
fn confirmation(session: &Session, topic: &Resource) -> Markup {
    html! {
        @if !session.params.text("created").is_empty() {
            p.notice.good role="status" { "Created topic " (label(topic)) "." }
        }
    }
}

fn queues(session: &Session, topic: &Resource, found: &[(String, QueueOffsetsResponse)]) -> Result<Markup> {
    let mut queues = Vec::new();
    for (group, response) in found {
        let Some(copy) = &response.topic else { continue };
        let times = response.last_store_times.iter();
        queues.extend(copy.queue_info.iter().zip(times).map(|(queue, time)| (group, copy, queue, *time)));
    }
    let (shown, pager) = paginate(&session.params, &["namespace", "topic"], &queues)?;
    let rows = html! {
        @for (group, copy, queue, last) in shown {
            @let (number, from) = (queue.queue.to_string(), queue.min_offset.to_string());
            @let fields = [("by", "offset"), ("broker_group", group.as_str()), ("queue", &number), ("q", &from)];
            @let is_drained = (1..=queue.queue).contains(&copy.write_queues);
            tr {
                td { (group) }
                td { a href=(topic_url("/messages", topic, &fields)) { "Queue " (number) } }
                td { (access(copy.permission & if is_drained { 4 } else { 6 })) }
                td.number { (count(queue.min_offset)) }
                td.number { (count(queue.max_offset)) }
                td.number { (count(queue.max_offset.saturating_sub(queue.min_offset))) }
                td.number { (time(*last)) }
            }
        }
    };
    let headings = [
        "Broker group",
        "Queue",
        "Access",
        "#First offset",
        "#Next offset",
        "#Messages",
        "#Last stored (UTC)",
    ];
    Ok(html! { (table(&headings, rows)) (pager) })
}
