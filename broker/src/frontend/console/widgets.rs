//! The parts that several pages have, and the formats of numbers and times.

use std::time::{Duration, UNIX_EPOCH};

use maud::{Markup, Render, html};
pub(super) use mq_protocol::internal::topic_retention::display as retention;
use mq_protocol::names::resource_key;

use super::params::{Params, group_url, topic_url};
use crate::model::Resource;

/// Stands for a missing value.
pub(super) const NONE: &str = "\u{2013}";

/// Formats a number with thousands separators.
pub(super) fn count(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", count(thousands), number % 1_000),
    }
}

/// Formats a rate that is given in tenths.
pub(super) fn per_second(tenths: Option<u64>) -> String {
    match tenths {
        None => NONE.to_owned(),
        Some(tenths @ 1..100) => format!("{}.{}", tenths / 10, tenths % 10),
        Some(tenths) => count(tenths / 10),
    }
}

pub(super) fn duration(ms: Option<u64>) -> String {
    match ms.map(|ms| ms / 1_000) {
        None => NONE.to_owned(),
        Some(0) => "< 1 s".to_owned(),
        Some(s @ ..60) => format!("{s} s"),
        Some(s @ ..3_600) => format!("{} min {} s", s / 60, s % 60),
        Some(s @ ..86_400) => format!("{} h {} min", s / 3_600, s / 60 % 60),
        Some(s) => format!("{} d {} h", s / 86_400, s / 3_600 % 24),
    }
}

/// Formats a size in binary units.
pub(super) fn size(bytes: Option<u64>) -> String {
    let Some(bytes) = bytes else { return NONE.to_owned() };
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|&(shift, _): &(u32, &str)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

/// Formats Unix milliseconds in UTC, which the script converts to local time. 0 stands for no time.
pub(super) fn time(ms: u64) -> Markup {
    const YEAR_10000: u64 = 253_402_300_800_000;
    if !(1..YEAR_10000).contains(&ms) {
        return html! { (NONE) };
    }
    let text = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
    html! { time datetime=(text) title=(text) { (text[..19].replace('T', " ")) " UTC" } }
}

pub(super) fn or_none(text: &str) -> &str {
    if text.is_empty() { NONE } else { text }
}

pub(super) fn label(name: &Resource) -> String {
    resource_key(&name.namespace, &name.name)
}

pub(super) fn topic_link(topic: &Resource) -> Markup {
    html! { a href=(topic_url("/topic", topic, &[])) { (label(topic)) } }
}

pub(super) fn group_link(group: &Resource) -> Markup {
    html! { a href=(group_url("/consumer", group, &[])) { (label(group)) } }
}

/// `tone` is `good`, `warn`, `bad` or `plain`.
pub(super) fn badge(tone: &str, text: &str) -> Markup {
    html! { span class={ "badge " (tone) } { (text) } }
}

pub(super) fn warnings(texts: &[String]) -> Markup {
    html! { div.notices { @for text in texts { p.notice.warn { (text) } } } }
}

/// Shows key figures, each with its name.
pub(super) fn tiles(figures: &[(&str, String)]) -> Markup {
    html! { dl.tiles { @for (name, value) in figures { div { dt { (name) } dd { (value) } } } } }
}

pub(super) fn card(title: &str, content: Markup) -> Markup {
    html! { section.card { @if !title.is_empty() { h2 { (title) } } (content) } }
}

pub(super) fn empty(title: &str, hint: &str) -> Markup {
    html! { div.empty { strong { (title) } p { (hint) } } }
}

/// Renders a table around its `tbody` elements. A heading that starts with `#` belongs to a column of numbers.
pub(super) fn grouped_table(headings: &[&str], bodies: Markup) -> Markup {
    html! {
        div.scroll {
            table {
                thead { tr { @for heading in headings {
                    th.number[heading.starts_with('#')] scope="col" { (heading.trim_start_matches('#')) }
                } } }
                (bodies)
            }
        }
    }
}

pub(super) fn table(headings: &[&str], rows: Markup) -> Markup {
    grouped_table(headings, html! { tbody { (rows) } })
}

/// Returns whether the request's filter, if any, is a part of `name`.
pub(super) fn passes_filter(params: &Params, name: &str) -> bool {
    name.to_lowercase().contains(&params.text("filter").to_lowercase())
}

pub(super) fn filter_form(params: &Params, what: &str) -> Markup {
    html! {
        form.filter role="search" {
            input type="search" name="filter" value=(params.text("filter")) placeholder={ "Filter " (what) }
                aria-label={ "Filter " (what) } aria-keyshortcuts="/";
            @for name in ["sort", "namespace", "topic"].into_iter().filter(|name| params.is_set(name)) {
                input type="hidden" name=(name) value=(params.text(name));
            }
        }
    }
}

/// Renders a labelled control.
pub(super) fn field(label: &str, hint: &str, control: impl Render) -> Markup {
    html! { label.field { span { (label) @if !hint.is_empty() { " " small { (hint) } } } (control) } }
}

/// Renders a labelled text input that keeps what the request had in it.
pub(super) fn text_field(params: &Params, name: &str, label: &str, hint: &str) -> Markup {
    field(
        label,
        hint,
        html! { input name=(name) value=(params.raw(name)) autocomplete="off" spellcheck="false"; },
    )
}

/// Renders a form that opens a topic or consumer group, for a user who may not list them.
pub(super) fn open_by_name(params: &Params, action: &str, (name, label): (&str, &str)) -> Markup {
    let form = html! {
        form.inline action=(action) {
            (field(label, "", html! { input name=(name) required spellcheck="false"; }))
            (text_field(params, "namespace", "Namespace", "optional"))
            button.primary { "Open" }
        }
    };
    card("Open by name", form)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_times() {
        assert_eq!([0, 999, 1_000, 12_034_005].map(count), ["0", "999", "1,000", "12,034,005"]);
        assert_eq!([Some(999), Some(61_000), None].map(duration), ["< 1 s", "1 min 1 s", NONE]);
        assert!(time(1_700_000_000_123).into_string().ends_with(">2023-11-14 22:13:20 UTC</time>"));
        assert_eq!(
            [Some(1_023), Some(1_536), Some(3 << 30), None].map(size),
            ["1023 B", "1.5 KiB", "3.0 GiB", NONE]
        );
        assert_eq!([0, 90, 5_400, 7_200, 86_400].map(retention), ["default", "90s", "90m", "2h", "1d"]);
        assert_eq!(time(u64::MAX).into_string(), NONE);
    }
}
