//! The lag of all consumer groups, and one consumer group with its queues and consumers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use maud::{Markup, html};
use mq_protocol::cluster::GetConsumerProgressRequest;
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::names::resource_key;

use super::{clients, consumer_forms, dead_letters, reset};
use crate::frontend::console::chart::{self, SERIES_MAX, Series};
use crate::frontend::console::history::{Sample, rate};
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::{bad_request, group_url, topic_url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, duration, empty, filter_form, group_link, label, open_by_name, or_none, passes_filter,
    per_second, table, tiles, topic_link, warnings,
};
use crate::model::{ErrorCode, Resource, Result, resource};
use crate::service::cluster_progress::{Name, Progress, Queue, Totals};

const TITLE: &str = "Consumer groups";

/// Draws the consumer groups with the most lag. The caller checks that the user may see the progress of all.
pub(super) fn lag_chart(session: &Session) -> Markup {
    let latest = session.history.latest().into_iter().map(|(name, _)| name);
    let matching =
        latest.filter(|(namespace, name)| passes_filter(&session.params, &resource_key(namespace, name)));
    // In the order of their names, so that they keep their colours.
    let shown = BTreeSet::from_iter(matching.take(SERIES_MAX));
    let series = |name: &Name| Series::lag(resource_key(&name.0, &name.1), &session.history.of(name));
    let series = Vec::from_iter(shown.iter().map(series));
    card(
        "Consumer lag",
        chart::lines("Unacknowledged messages of the consumer groups with the most lag", &series),
    )
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let (params, create) = (&session.params, consumer_forms::create_button(session).await);
    let request = GetConsumerProgressRequest::default();
    let reading = match session.authorized(&request, session.history.progress(&session.admin)).await {
        Err(error) if error.code == ErrorCode::Forbidden => {
            let form = open_by_name(params, "/consumer", ("group", "Consumer group"));
            return Ok(Page::fixed(TITLE, form).with_actions(create).with_error(&error));
        }
        result => result?,
    };
    let (Progress { groups, gaps, .. }, topic) = (&reading.value, params.resource("topic"));
    let matching = groups.iter().filter(|(name, queues)| {
        (topic.name.is_empty() || queues.iter().any(|queue| queue.topic == topic))
            && passes_filter(params, &resource_key(&name.0, &name.1))
    });
    let mut groups: Vec<_> = matching.map(|(name, queues)| Row::new(session, name, queues)).collect();
    // By the order of magnitude, so that rows do not swap places every second.
    groups.sort_by_key(|row| Reverse(row.totals.lag.checked_ilog10().filter(|digits| *digits >= 2)));
    let row = |Row { name, topics, totals, rate }: &Row| {
        html! {
            tr {
                th scope="row" { (group_link(&resource(&name.0, &name.1))) }
                td.wrap { (or_none(topics)) }
                (totals_cells(totals))
                td.number { (per_second(*rate)) }
                td.trend { (chart::sparkline(&session.history.of(name))) }
            }
        }
    };
    let headings =
        ["Consumer group", "Topics", "#Lag", "#In flight", "#Oldest", "#Consumed/s", "Lag, last 2 min"];
    let content = match (groups.is_empty(), params.text("filter")) {
        (true, "") => {
            card("", empty("No consumer groups yet", "Start a consumer, or run mqadmin group create."))
        }
        (true, _) => card("", empty("No consumer group matches", "The filter looks for a part of the name.")),
        (false, _) => {
            html! { (lag_chart(session)) (card("", listing(params, &headings, groups, Row::keys, row)?)) }
        }
    };
    let title =
        if topic.name.is_empty() { TITLE.to_owned() } else { format!("{TITLE} of {}", label(&topic)) };
    Ok(Page::live(title, html! { (warnings(gaps)) (content) })
        .with_actions(html! { (filter_form(params, "groups")) (create) }))
}

struct Row {
    name: Name,
    topics: String,
    totals: Totals,
    rate: Option<u64>,
}

impl Row {
    fn new(session: &Session, name: &Name, queues: &[Queue]) -> Self {
        let topics =
            Vec::from_iter(BTreeSet::from_iter(queues.iter().map(|queue| label(&queue.topic)))).join(", ");
        let rate = rate(&session.history.of(name), Sample::consumed);
        Self { name: name.clone(), topics, totals: Totals::of(queues), rate }
    }

    fn keys(&self) -> [Key; 6] {
        let (name, Totals { lag, in_flight, age_ms, .. }) =
            (resource_key(&self.name.0, &self.name.1), &self.totals);
        let [lag, in_flight, age, rate] = [Some(*lag), Some(*in_flight), *age_ms, self.rate].map(Key::Number);
        [Key::text(&name), Key::text(&self.topics), lag, in_flight, age, rate]
    }
}

pub(super) fn progress_request(group: &Resource) -> GetConsumerProgressRequest {
    let Resource { namespace, name: consumer_group } = group.clone();
    GetConsumerProgressRequest { namespace, consumer_group, ..Default::default() }
}

fn totals_cells(totals: &Totals) -> Markup {
    html! {
        td.number.strong[totals.lag > 0] { (count(totals.lag)) }
        td.number { (count(totals.in_flight)) }
        td.number { (duration(totals.age_ms)) }
    }
}

/// Lists the consumer groups of one topic.
pub(super) fn of_topic(topic: &Resource, progress: &Progress) -> Markup {
    const ROWS_MAX: usize = 50;
    if progress.groups.is_empty() {
        return empty("No consumer groups", "None has received from this topic yet.");
    }
    let rows = html! {
        @for ((namespace, name), queues) in progress.groups.iter().take(ROWS_MAX) {
            tr { th scope="row" { (group_link(&resource(namespace, name))) } (totals_cells(&Totals::of(queues))) }
        }
    };
    html! {
        (table(&["Consumer group", "#Lag", "#In flight", "#Oldest"], rows))
        @if progress.groups.len() > ROWS_MAX {
            p.pager { a href=(topic_url("/consumers", topic, &[])) { "All " (count(progress.groups.len() as u64)) } }
        }
    }
}

pub(super) async fn show(session: &Session) -> Result<Page> {
    let group = session.params.resource("group");
    if group.name.is_empty() {
        return Err(bad_request("a consumer group is required"));
    }
    let name = (group.namespace.clone(), group.name.clone());
    let request = GetConsumerProgressRequest { with_clients: true, ..progress_request(&group) };
    let (progress, consumers) = tokio::join!(
        session.progress(&request),
        clients::section(session, "Consumers", &group.namespace, Of::SubscriptionGroup(group.name.clone())),
    );
    let Progress { mut groups, mut problems, gaps } = progress?;
    let problems = problems.remove(&name).unwrap_or_default().into_values();
    let notices = Vec::from_iter(gaps.into_iter().chain(problems));
    let (queues, samples) = (groups.remove(&name).unwrap_or_default(), session.history.of(&name));
    let totals = Totals::of(&queues);
    let figures = [
        ("Lag", count(totals.lag)),
        ("In flight", count(totals.in_flight)),
        ("Oldest unacknowledged", duration(totals.age_ms)),
        ("Consumed per second", per_second(rate(&samples, Sample::consumed))),
        ("Queues", count(queues.len() as u64)),
    ];
    let lag = [Series::lag("Unacknowledged".to_owned(), &samples)];
    let rates = [
        Series::rate("Arriving", &samples, |sample| sample.arrived),
        Series::rate("Consumed", &samples, Sample::consumed),
    ];
    let actions = html! {
        (consumer_forms::buttons(session, &group))
        (reset::button(session, &group, &queues))
        @if session.permits(&dead_letters::list_request(&group, 0, 1)) {
            a.button href=(group_url("/dead-letters/group", &group, &[])) { "Dead letters" }
        }
    };
    let body = html! {
        (warnings(&notices))
        (tiles(&figures))
        div.columns {
            (card("Lag", chart::lines("Unacknowledged messages", &lag)))
            (card("Messages per second", chart::lines("Arriving and consumed messages per second", &rates)))
        }
        (consumers)
        (card("Queues", queue_table(session, queues)?))
    };
    Ok(Page::live(label(&group), body).with_actions(actions))
}

fn queue_table(session: &Session, mut queues: Vec<Queue>) -> Result<Markup> {
    if queues.is_empty() {
        return Ok(empty("Nothing consumed yet", "Queues appear with the first receive."));
    }
    queues.sort_by_cached_key(|queue| (label(&queue.topic), queue.broker_group.clone()));
    let keys = |Queue { topic, broker_group, state, age_ms }: &Queue| {
        let [queue, end, offset, lag, in_flight] =
            [u64::from(state.queue), state.broker_offset, state.consumer_offset, state.lag, state.in_flight]
                .map(Key::from);
        [
            Key::text(&label(topic)),
            Key::text(broker_group),
            queue,
            end,
            offset,
            lag,
            in_flight,
            Key::Number(*age_ms),
        ]
    };
    let row = |queue: &Queue| {
        html! {
            tr {
                td { (topic_link(&queue.topic)) }
                td { (queue.broker_group) }
                td.number { (queue.state.queue) }
                td.number { (count(queue.state.broker_offset)) }
                td.number { (count(queue.state.consumer_offset)) }
                (totals_cells(&Totals::of(std::slice::from_ref(queue))))
                td.id.wrap { (or_none(&queue.state.clients.join(", "))) }
            }
        }
    };
    let offsets = ["Topic", "Broker group", "#Queue", "#Broker offset", "#Consumer offset"];
    let headings = [&offsets[..], &["#Lag", "#In flight", "#Oldest", "Clients"]].concat();
    listing(&session.params, &headings, queues, keys, row)
}
