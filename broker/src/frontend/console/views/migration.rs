//! Shows the stage of each topic in a migration from RocketMQ, and what remains.

use maud::{Markup, html};
use mq_protocol::cluster::GetConfigRequest;
use mq_remoting::migration::{Direction, Measurement, Migration, Move, SOURCE_KEY, Stage, topic_key};

use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{
    card, count, empty, filter_form, passes_filter, table, tiles, time, topic_link,
};
use crate::model::{Result, resource};

const TITLE: &str = "Migration from RocketMQ";

pub(super) async fn show(session: &Session) -> Result<Page> {
    session.require(&GetConfigRequest {})?;
    let Some((Migration { source, topics }, measured)) = session.admin.migration().await? else {
        return Ok(Page::live(TITLE, card("", empty("No migration", "Begin with mqadmin migrate check."))));
    };
    let reached = |stage| {
        let forward = topics.values().filter(|state| state.direction == Direction::Forward);
        count(forward.filter(|state| state.stage >= stage).count() as u64)
    };
    let figures = [
        ("Topics", count(topics.len() as u64)),
        ("Switched to RaftMQ", reached(Stage::Switched)),
        ("Drained on RocketMQ", reached(Stage::Drained)),
    ];
    let row = |(name, state): &(&String, &Move)| {
        let last = measured.get(&topic_key(name));
        html! {
            tr {
                th.id scope="row" { (topic_link(&resource("", name))) }
                td { (state.to_string()) }
                td.wrap { @if let Some(last) = last { (remaining(last)) } @else { "Not measured" } }
                td { @if let Some(last) = last { (time(last.at)) } }
            }
        }
    };
    let params = &session.params;
    let rows = topics.iter().filter(|(name, _)| passes_filter(params, name)).collect();
    let keys = |(name, state): &(&String, &Move)| [Key::text(name), Key::text(&state.to_string())];
    let stages = listing(params, &["Topic", "Stage", "Remaining", "Measured"], rows, keys, row)?;
    let body = html! {
        div.notices {
            @if topics.values().any(|state| state.held) {
                p.notice.warn { "The held topics deliver no new messages until their move completes. If no command is running, repeat it." }
            }
            p.notice.plain {
                "Registered at " (source.name_servers.join(", ")) ". "
                @if source.finished { "Finished. Once RocketMQ's brokers have stopped and all applications have their new address, run " code { "mqadmin migrate leave" } "." }
                @else { "To measure again, run " code { "mqadmin migrate status" } "." }
            }
        }
        (tiles(&figures))
        (card("", stages))
        @if let Some(other) = measured.get(SOURCE_KEY).filter(|other| !other.remaining.is_empty()) {
            (card("Of no single topic", table(&["Remaining", "Measured"], html! {
                tr { td.wrap { (remaining(other)) } td { (time(other.at)) } }
            })))
        }
    };
    Ok(Page::live(TITLE, body).with_actions(filter_form(params, "topics")))
}

fn remaining(Measurement { remaining, omitted, .. }: &Measurement) -> Markup {
    html! {
        @if remaining.is_empty() { "Nothing" }
        @for remainder in remaining { div { (remainder.to_string()) } }
        @if *omitted > 0 { div { "and " (omitted) " more" } }
    }
}
