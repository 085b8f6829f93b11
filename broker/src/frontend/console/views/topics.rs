//! The list of topics, and one topic with its queues and producers.

use std::collections::BTreeMap;

use maud::{Markup, html};
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::topic_usage::Holder;
use mq_protocol::cluster::{
    GetConsumerProgressRequest, ListTopicsRequest, QueueInfo, QueueOffsetsRequest, QueueOffsetsResponse,
    ReadTopicRequest, TopicInfo, TopicUsage,
};
use mq_protocol::names::resource_key;
use mq_protocol::plan::{READ, WRITE};
use mq_protocol::topic_type;

use super::{clients, consumers, send, topic_forms};
use crate::frontend::console::chart::{self, Series};
use crate::frontend::console::forms::common;
use crate::frontend::console::history::rate;
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::topic_url;
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    NONE, badge, card, count, empty, filter_form, label, open_by_name, or_none, passes_filter, per_second,
    retention, size, table, tiles, time, topic_link, warnings,
};
use crate::model::{ErrorCode, Resource, Result, is_derived, resource};
use crate::service::cluster_progress::Progress;

pub(super) fn access(permission: u32) -> &'static str {
    match (permission & READ != 0, permission & WRITE != 0) {
        (true, true) => "Read and write",
        (true, false) => "Read only",
        (false, true) => "Write only",
        (false, false) => "None",
    }
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let params = &session.params;
    let create = topic_forms::create_button(session).await;
    let reading = match session
        .authorized(&ListTopicsRequest::default(), session.history.topic_list(&session.admin))
        .await
    {
        Err(error) if error.code == ErrorCode::Forbidden => {
            let form = open_by_name(params, "/topic", ("topic", "Topic"));
            return Ok(Page::fixed("Topics", form).with_actions(create).with_error(&error));
        }
        result => result?,
    };
    let (gathered, mut topics) = (&reading.value, BTreeMap::<_, Vec<_>>::new());
    for (group, response) in &gathered.found {
        let shown = |copy: &&TopicInfo| passes_filter(params, &resource_key(&copy.namespace, &copy.name));
        for copy in response.topics.iter().filter(shown) {
            let key = (is_derived(&copy.name), &copy.namespace, &copy.name);
            topics.entry(key).or_default().push((group.as_str(), copy));
        }
    }
    let topics = Vec::from_iter(topics.into_values().map(|copies| Row::new(session, &copies)));
    let headings = [
        "Topic",
        "Type",
        "Broker groups",
        "Access",
        "#Queues",
        "#Stored messages",
        "#Messages/s",
        "#Size",
        "Retention",
        "Held by",
    ];
    let content = match (topics.is_empty(), params.text("filter")) {
        (true, "") => empty("No topics yet", "Create one here or with mqadmin topic create."),
        (true, _) => empty("No topic matches", "The filter looks for a part of the name."),
        (false, _) => listing(params, &headings, topics, Row::keys, Row::render)?,
    };
    let body = html! { (warnings(&gathered.gaps)) (card("", content)) };
    Ok(Page::live("Topics", body).with_actions(html! { (filter_form(params, "topics")) (create) }))
}

/// A topic, summed over its copies.
struct Row {
    topic: Resource,
    kind: &'static str,
    broker_groups: String,
    access: &'static str,
    queues: u64,
    stored: u64,
    rate: Option<u64>,
    /// `None` if no broker has measured it.
    bytes: Option<u64>,
    retention_text: String,
    /// Of the copy with the most needed messages.
    holder: String,
}

/// Names what keeps the messages of a copy on a full disk. The text is empty if nothing does.
fn holder(usage: &TopicUsage) -> String {
    match usage.holder() {
        Holder::Retention => String::new(),
        Holder::ConsumerGroup => format!("Consumer group {}", usage.consumer_group),
        Holder::DeadLetters => "Unread dead letters".to_owned(),
        Holder::NoSubscriber => "No subscriber yet".to_owned(),
    }
}

impl Row {
    fn new(session: &Session, copies: &[(&str, &TopicInfo)]) -> Self {
        let (first, all) = (copies[0].1, || copies.iter().map(|(_, copy)| *copy));
        let samples = session.history.of_topic(&(first.namespace.clone(), first.name.clone()));
        let usage = || copies.iter().filter_map(|(_, copy)| copy.usage.as_ref());
        let shared = common(copies, |(_, copy)| retention(copy.retention_s));
        Self {
            bytes: usage().map(|usage| usage.bytes).reduce(u64::saturating_add),
            retention_text: if shared.is_empty() { "Differs by broker group".to_owned() } else { shared },
            holder: usage().max_by_key(|usage| usage.needed_messages).map(holder).unwrap_or_default(),
            topic: resource(&first.namespace, &first.name),
            kind: topic_type::name(first.message_type),
            broker_groups: Vec::from_iter(copies.iter().map(|(group, _)| *group)).join(", "),
            access: access(all().fold(0, |any, copy| any | copy.permission)),
            queues: all().map(|copy| u64::from(copy.queues)).sum(),
            stored: all().map(TopicInfo::stored).sum(),
            rate: rate(&samples, |sample| sample.arrived),
        }
    }

    fn keys(&self) -> [Key; 8] {
        let [topic, kind, groups, access] =
            [&label(&self.topic), self.kind, &self.broker_groups, self.access].map(Key::text);
        [
            topic,
            kind,
            groups,
            access,
            self.queues.into(),
            self.stored.into(),
            Key::Number(self.rate),
            Key::Number(self.bytes),
        ]
    }

    fn render(&self) -> Markup {
        html! {
            tr {
                th scope="row" { (topic_link(&self.topic)) }
                td { (badge("plain", self.kind)) }
                td.wrap { (self.broker_groups) }
                td { (self.access) }
                td.number { (count(self.queues)) }
                td.number { (count(self.stored)) }
                td.number { (per_second(self.rate)) }
                td.number { (size(self.bytes)) }
                td { (self.retention_text) }
                td.wrap { (or_none(&self.holder)) }
            }
        }
    }
}

fn may_read(session: &Session, topic: &Resource) -> bool {
    let Resource { namespace, name: topic } = topic.clone();
    session.permits(&ReadTopicRequest { namespace, topic, ..Default::default() })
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
    let (gathered, usage, progress, producers) = tokio::join!(
        session.gather("", &request),
        usage_of(session, &topic),
        consumers_of(session, &topic),
        clients::section(session, "Producers", &topic.namespace, Of::Topic(topic.name.clone())),
    );
    let gathered = gathered?;
    let copies = || gathered.found.iter().filter_map(|(_, response)| response.topic.as_ref());
    let kind = copies().next().map_or(0, |copy| copy.message_type);
    let samples = session.history.of_topic(&(topic.namespace.clone(), topic.name.clone()));
    let arriving = [Series::rate("Arriving", &samples, |sample| sample.arrived)];
    let figures = [
        ("Type", topic_type::name(kind).to_owned()),
        ("Broker groups", copies().count().to_string()),
        ("Queues", count(copies().map(|copy| u64::from(copy.queues)).sum())),
        ("Stored messages", count(copies().map(TopicInfo::stored).sum())),
        ("Messages per second", per_second(rate(&samples, |sample| sample.arrived))),
    ];
    let body = html! {
        (warnings(&gathered.gaps))
        (tiles(&figures))
        (card("Messages per second", chart::lines("Arriving messages per second", &arriving)))
        @if let Some(progress) = &progress {
            (card("Consumer groups", match progress {
                Ok(progress) => consumers::of_topic(&topic, progress),
                Err(error) => empty("Unavailable", &error.message),
            }))
        }
        (card("Storage", storage(&gathered.found, &usage)))
        (card("Queues", queues(session, &topic, &gathered.found)?))
        (producers)
    };
    let actions = html! {
        (topic_forms::buttons(session, &topic))
        @if may_read(session, &topic) { a.button href=(topic_url("/messages", &topic, &[])) { "Browse messages" } }
        @if send::is_offered(session, &topic, kind) {
            a.button.primary href=(topic_url("/topic/send", &topic, &[])) { "Send a message" }
        }
    };
    Ok(Page::live(label(&topic), body).with_actions(actions))
}

/// Returns a topic's usage by broker group. It comes with the list of topics, so the user must be allowed to see that.
async fn usage_of(session: &Session, topic: &Resource) -> BTreeMap<String, TopicUsage> {
    let Resource { namespace, name } = topic.clone();
    let request = ListTopicsRequest { namespace, name, with_usage: true, ..Default::default() };
    let mut usage = BTreeMap::new();
    if session.permits(&request)
        && let Ok(gathered) = session.gather("", &request).await
    {
        for (group, response) in gathered.found {
            let copy = response
                .topics
                .into_iter()
                .find(|copy| copy.namespace == topic.namespace && copy.name == topic.name);
            usage.extend(copy.and_then(|copy| copy.usage).map(|measured| (group, measured)));
        }
    }
    usage
}

fn storage(found: &[(String, QueueOffsetsResponse)], usage: &BTreeMap<String, TopicUsage>) -> Markup {
    let rows = html! {
        @for (group, response) in found {
            @let measured = usage.get(group);
            @let held_by = measured.map(holder).unwrap_or_default();
            tr {
                td { (group) }
                td { (retention(response.topic.as_ref().map_or(0, |copy| copy.retention_s))) }
                td.number { (size(measured.map(|usage| usage.bytes))) }
                td.number { (measured.map_or_else(|| NONE.to_owned(), |usage| count(usage.needed_messages))) }
                td.wrap { (or_none(&held_by)) }
            }
        }
    };
    table(&["Broker group", "Retention", "#Size", "#Needed messages", "Held by"], rows)
}

/// A queue with its broker group, its access and the time of its last message.
type QueueRow<'a> = (&'a str, &'a QueueInfo, &'static str, u64);

fn queues(session: &Session, topic: &Resource, found: &[(String, QueueOffsetsResponse)]) -> Result<Markup> {
    let (mut queues, may_read) = (Vec::new(), may_read(session, topic));
    for (group, response) in found {
        let Some(copy) = &response.topic else { continue };
        for (queue, last) in copy.queue_info.iter().zip(&response.last_store_times) {
            let is_drained = (1..=queue.queue).contains(&copy.write_queues);
            queues.push((
                group.as_str(),
                queue,
                access(copy.permission & if is_drained { 4 } else { 6 }),
                *last,
            ));
        }
    }
    let numbers = |queue: &QueueInfo| {
        [queue.min_offset, queue.max_offset, queue.max_offset.saturating_sub(queue.min_offset)]
    };
    let keys = |&(group, queue, access, last): &QueueRow<'_>| {
        let [first, next, stored] = numbers(queue).map(Key::from);
        [Key::text(group), u64::from(queue.queue).into(), Key::text(access), first, next, stored, last.into()]
    };
    let row = |&(group, queue, access, last): &QueueRow<'_>| {
        let (number, from) = (queue.queue.to_string(), queue.min_offset.to_string());
        let fields = [("by", "offset"), ("broker_group", group), ("queue", &number), ("q", &from)];
        html! {
            tr {
                td { (group) }
                td { a href=[may_read.then(|| topic_url("/messages", topic, &fields))] { "Queue " (number) } }
                td { (access) }
                @for number in numbers(queue) { td.number { (count(number)) } }
                td.number { (time(last)) }
            }
        }
    };
    let headings =
        ["Broker group", "Queue", "Access", "#First offset", "#Next offset", "#Messages", "#Last stored"];
    listing(&session.params, &headings, queues, keys, row)
}
