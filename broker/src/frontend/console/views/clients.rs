//! The clients that are connected to any broker.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use mq_protocol::cluster::list_clients_request::Of;
use mq_protocol::cluster::{
    ConnectedClient, ListAllClientsRequest, ListAllClientsResponse, ListClientsRequest, ListedClient,
};
use mq_protocol::names::resource_key;

use crate::frontend::console::history::LARGE;
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::url;
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{card, duration, empty, filter_form, or_none, table, warnings};
use crate::model::{ClientType, Result};

/// Maximum number of clients on the page of a topic or consumer group.
const SECTION_ROWS_MAX: usize = 50;
const HEADINGS: [&str; 7] = ["Client", "Type", "Group", "Topics", "Library", "Brokers", "#Last seen"];

/// A client, merged from the reports of all brokers.
struct Row {
    listed: ListedClient,
    client: ConnectedClient,
    nodes: BTreeSet<String>,
}

fn merge(reports: impl Iterator<Item = ListedClient>) -> Vec<Row> {
    let mut rows = BTreeMap::<_, Row>::new();
    for mut listed in reports {
        let client = listed.client.take().unwrap_or_default();
        let key = (client.client_id.clone(), listed.consumer_group.clone());
        let mut row = Row { nodes: BTreeSet::from([client.node.clone()]), listed, client };
        if let Some(mut other) = rows.remove(&key) {
            // The broker that has the connection knows the most.
            if !other.client.address.is_empty() {
                std::mem::swap(&mut row, &mut other);
            }
            row.client.producer_groups.append(&mut other.client.producer_groups);
            row.nodes.append(&mut other.nodes);
            row.client.heard_ms_ago = row.client.heard_ms_ago.min(other.client.heard_ms_ago);
        }
        rows.insert(key, row);
    }
    rows.into_values().collect()
}

/// Returns the responses of all brokers, and a warning for each that has none.
fn split<T>(own: T, others: Vec<(String, Option<T>)>) -> (Vec<T>, Vec<String>) {
    let silent = others.iter().filter(|(_, response)| response.is_none());
    let gaps =
        silent.map(|(address, _)| format!("The broker at {address} did not list its clients.")).collect();
    (others.into_iter().filter_map(|(_, response)| response).chain([own]).collect(), gaps)
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let (admin, params, cx) = (&session.admin, &session.params, session.context());
    let request = ListAllClientsRequest { filter: params.text("filter").to_owned(), all: true };
    let ask =
        async { Ok(split(admin.list_all_clients(&request), admin.ask_other_brokers(&cx, &request).await)) };
    let is_large = |(responses, _): &(Vec<ListAllClientsResponse>, _)| {
        responses.iter().any(|one| one.clients.len() >= LARGE)
    };
    let listed = async {
        match request.filter.is_empty() {
            true => Ok(session.history.clients.get(ask, is_large).await?.value.clone()),
            false => ask.await,
        }
    };
    let (responses, mut gaps) = session.authorized(&request, listed).await?;
    if responses.iter().any(|response| response.more) {
        gaps.push("There are more clients than a broker lists; use the filter.".to_owned());
    }
    let rows = merge(responses.into_iter().flat_map(|response| response.clients));
    let content = match (rows.is_empty(), params.text("filter")) {
        (true, "") => {
            empty("No clients are connected", "Producers and consumers appear with their first heartbeat.")
        }
        (true, _) => empty("No client matches", "The filter looks at client ids, groups and topics."),
        (false, _) => listing(params, &HEADINGS, rows, sort_keys, |row| client_row(row, true))?,
    };
    let body = html! { (warnings(&gaps)) (card("", content)) };
    Ok(Page::live("Clients", body).with_actions(filter_form(params, "clients")))
}

/// Lists the producers of a topic or the consumers of a group. It is empty if the user may not see them.
pub(super) async fn section(session: &Session, title: &str, namespace: &str, of: Of) -> Markup {
    let (admin, cx) = (&session.admin, session.context());
    let with_group = matches!(of, Of::Topic(_));
    let headings = Vec::from_iter(HEADINGS.into_iter().filter(|name| with_group || *name != "Group"));
    let (Of::Topic(name) | Of::SubscriptionGroup(name)) = &of;
    let all = url("/clients", &[("filter", &resource_key(namespace, name))]);
    let (namespace, limit) = (namespace.to_owned(), SECTION_ROWS_MAX as u32);
    let request = ListClientsRequest { namespace, of: Some(of), limit, ..ListClientsRequest::default() };
    if !session.permits(&request) {
        return html! {};
    }
    let (own, others) =
        tokio::join!(admin.list_clients(&cx, &request), admin.ask_other_brokers(&cx, &request));
    let (responses, gaps) = split(own.unwrap_or_default(), others);
    let is_cut = responses.iter().any(|response| response.more);
    let clients = responses.into_iter().flat_map(|response| response.clients);
    let rows = merge(clients.map(|client| ListedClient { client: Some(client), ..ListedClient::default() }));
    let content = html! {
        (warnings(&gaps))
        @if rows.is_empty() {
            (empty("None connected", "Clients appear with their first heartbeat."))
        } @else {
            (table(&headings, html! { @for row in rows.iter().take(SECTION_ROWS_MAX) { (client_row(row, with_group)) } }))
        }
        @if is_cut || rows.len() > SECTION_ROWS_MAX {
            p.pager { "The first " (SECTION_ROWS_MAX) " by client id. " a href=(all) { "Show all" } }
        }
    };
    card(title, content)
}

fn kind(client: &ConnectedClient) -> &'static str {
    match ClientType::try_from(client.client_type).unwrap_or_default() {
        ClientType::Producer => "Producer",
        ClientType::PushConsumer | ClientType::LitePushConsumer => "Push consumer",
        ClientType::SimpleConsumer | ClientType::LiteSimpleConsumer => "Simple consumer",
        ClientType::PullConsumer => "Pull consumer",
        ClientType::Unspecified => "Unknown",
    }
}

/// Returns the topics of a client, each with its filter if it has one.
fn topics(Row { listed, client, .. }: &Row) -> String {
    let subscriptions = client.subscriptions.iter().map(|entry| match entry.expression.as_str() {
        "" | "*" => entry.topic.clone(),
        filter => format!("{} ({filter})", entry.topic),
    });
    let mut topics =
        if client.subscriptions.is_empty() { listed.topics.clone() } else { subscriptions.collect() };
    topics.extend((client.left_out > 0).then(|| format!("and {} more", client.left_out)));
    topics.join(", ")
}

/// Returns the consumer group, or the producer groups without the one that every Java client has for itself.
fn groups(Row { listed, client, .. }: &Row) -> String {
    let names = client.producer_groups.iter().chain([&listed.consumer_group]).map(String::as_str);
    let names = BTreeSet::from_iter(names.filter(|name| !["", "CLIENT_INNER_PRODUCER"].contains(name)));
    Vec::from_iter(names).join(", ")
}

fn sort_keys(row: &Row) -> [Key; 5] {
    let (client, library) = (&row.client, format!("{} {}", row.client.language, row.client.version));
    [client.client_id.as_str(), kind(client), &groups(row), &topics(row), &library].map(Key::text)
}

fn client_row(row: &Row, with_group: bool) -> Markup {
    let client = &row.client;
    html! {
        tr {
            th.wrap scope="row" { div.id { (client.client_id) } small { (client.address) } }
            td { (kind(client)) }
            @if with_group { td.wrap { (or_none(&groups(row))) } }
            td.wrap { (or_none(&topics(row))) }
            td { div { (client.language) " " (client.version) } small { (row.listed.protocol) } }
            td.wrap { (Vec::from_iter(row.nodes.iter().map(String::as_str)).join(", ")) }
            td.number { (duration(Some(client.heard_ms_ago))) " ago" }
        }
    }
}
