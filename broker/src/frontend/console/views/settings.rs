//! Shows the settings of this broker, and changes those that need no restart.

use std::collections::BTreeMap;

use maud::html;
use mq_protocol::cluster::{GetConfigRequest, Setting, UpdateSettingsRequest};
use mq_runtime::telemetry::LogLevel;
use toml::Value;

use super::Outcome;
use crate::config::changes::{Changes, is_retention};
use crate::frontend::console::forms::{self, Done};
use crate::frontend::console::layout::Page;
use crate::frontend::console::listing::{Key, listing};
use crate::frontend::console::params::{bad_request, url};
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{card, field, filter_form, passes_filter};
use crate::model::{Error, ErrorCode, Result};

/// Returns the effective values by dotted key, and the notes on changes at run time.
async fn effective(session: &Session) -> Result<(BTreeMap<String, String>, Vec<String>)> {
    let request = GetConfigRequest {};
    let text =
        session.authorized(&request, session.admin.get_config(&session.context(), &request)).await?.toml;
    let unreadable =
        |error| Error::new(ErrorCode::InternalError, format!("failed to read the settings: {error}"));
    let mut pending = Vec::from_iter(toml::from_str::<toml::Table>(&text).map_err(unreadable)?);
    let mut values = BTreeMap::new();
    while let Some((key, value)) = pending.pop() {
        match value {
            Value::Table(table) => {
                pending.extend(table.into_iter().map(|(name, value)| (format!("{key}.{name}"), value)))
            }
            Value::String(text) => drop(values.insert(key, text)),
            value => drop(values.insert(key, value.to_string())),
        }
    }
    Ok((values, text.lines().map_while(|line| line.strip_prefix("# ")).map(str::to_owned).collect()))
}

/// Fails with the reason why a setting cannot change at run time.
fn check_changeable(session: &Session, key: &str) -> Result<()> {
    let reset = [Setting { key: key.to_owned(), value: None }];
    Changes::parse(&session.admin.broker.config, &reset).map(drop).map_err(bad_request)
}

pub(super) async fn list(session: &Session) -> Result<Page> {
    let (params, (mut values, notes)) = (&session.params, effective(session).await?);
    values.retain(|key, _| passes_filter(params, key));
    let rows = values.into_iter().map(|(key, value)| (check_changeable(session, &key).is_err(), key, value));
    let (mut rows, may_change) = (Vec::from_iter(rows), session.permits(&UpdateSettingsRequest::default()));
    rows.sort();
    let row = |(needs_restart, key, value): &(bool, String, String)| {
        html! {
            tr {
                th.id scope="row" { (key) }
                td.id.wrap { (value) }
                td.number {
                    @if *needs_restart { small { "With a restart" } }
                    @else if may_change { a.button href=(url("/setting", &[("key", key)])) { "Change" } }
                    @else { small { "At run time" } }
                }
            }
        }
    };
    let table =
        listing(params, &["Setting", "Value", "#Changes"], rows, |(_, key, _)| [Key::text(key)], row)?;
    let body = html! { div.notices { @for note in notes { p.notice.plain { (note) } } } (card("", table)) };
    let title = format!("Settings of {}", session.admin.broker.config.node);
    Ok(Page::fixed(title, body).with_actions(filter_form(params, "settings")))
}

pub(super) async fn edit(session: &Session) -> Result<Page> {
    let (params, key, config) = (&session.params, session.params.text("key"), &session.admin.broker.config);
    session.require(&UpdateSettingsRequest::default())?;
    check_changeable(session, key)?;
    let current = effective(session).await?.0.remove(key).unwrap_or_default();
    let groups = Vec::from_iter(config.data_groups().map(|group| group.name.as_str())).join(", ");
    let consequence = match key {
        LogLevel::KEY => format!("Apply it to {} until its next restart", config.node),
        key if is_retention(key) => {
            format!("Apply it to {groups}. Less retention deletes messages, consumed or not.")
        }
        _ => format!("Apply it to {groups}, also for running clients"),
    };
    let input = html! { input name="value" value=(params.get("value").unwrap_or(&current)) autofocus autocomplete="off"; };
    let fields = html! {
        (field("Value", "empty: return to the settings file", input))
        (forms::check_to_confirm(&consequence))
        (forms::buttons("primary", "Save", "/settings"))
    };
    Ok(Page::fixed(format!("Change {key}"), forms::post(params, "/setting", &["key"], fields)))
}

pub(super) async fn update(session: &Session) -> Result<Outcome> {
    let (params, key) = (&session.params, session.params.text("key"));
    let value = params.is_set("value").then(|| params.text("value").to_owned());
    let request = UpdateSettingsRequest {
        settings: vec![Setting { key: key.to_owned(), value }],
        ..Default::default()
    };
    session.require(&request)?;
    forms::require_checked(params)?;
    session.authorized(&request, session.admin.update_settings(&session.long_context(), &request)).await?;
    Ok(Outcome::Done(Done::Saved.at(&url("/settings", &[("filter", key)]))))
}
