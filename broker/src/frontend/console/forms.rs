//! The parts of the forms that change something: their controls, their confirmations and the notice of their success.

use std::str::FromStr;

use maud::{Markup, html};

use super::params::{Params, bad_request, invalid};
use super::widgets::{card, field};
use crate::model::Result;

/// What a change has done. The URL of the next page carries it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Done {
    Created,
    Saved,
    Deleted,
    Reset,
}

impl Done {
    pub(super) fn of(params: &Params) -> Option<Self> {
        [Self::Created, Self::Saved, Self::Deleted, Self::Reset]
            .into_iter()
            .find(|done| format!("{done:?}") == params.text("done"))
    }

    pub(super) fn at(self, url: &str) -> String {
        format!("{url}{}done={self:?}", if url.contains('?') { '&' } else { '?' })
    }

    pub(super) fn notice(self) -> Markup {
        let text = match self {
            Self::Created => "Created.",
            Self::Saved => "Saved.",
            Self::Deleted => "Deleted.",
            Self::Reset => "The offsets were reset.",
        };
        html! { p.notice.good role="status" { (text) } }
    }
}

/// Passes on fields of the request.
pub(super) fn hidden(params: &Params, names: &[&str]) -> Markup {
    html! { @for name in names { input type="hidden" name=(name) value=(params.raw(name)); } }
}

/// Renders a form that sends `fields`, and the request's values of `kept`.
pub(super) fn post(params: &Params, action: &str, kept: &[&str], fields: Markup) -> Markup {
    card("", html! { form.stacked method="post" action=(action) { (hidden(params, kept)) (fields) } })
}

/// `style` is `primary` or `danger`.
pub(super) fn buttons(style: &str, text: &str, cancel: &str) -> Markup {
    html! { div.actions { button class=(style) { (text) } a.button href=(cancel) { "Cancel" } } }
}

pub(super) fn checkbox(name: &str, label: &str, is_checked: bool) -> Markup {
    html! { label.check { input type="checkbox" name=(name) value="1" checked[is_checked]; span { (label) } } }
}

/// Each option is a value and its text.
pub(super) fn select(name: &str, label: &str, options: &[(&str, &str)], selected: &str) -> Markup {
    let options = html! { @for (value, text) in options { option value=(value) selected[*value == selected] { (text) } } };
    field(label, "", html! { select name=(name) { (options) } })
}

/// Renders an input for [`Params::time`].
pub(super) fn time_field(params: &Params, name: &str, label: &str) -> Markup {
    let time = params
        .time(name)
        .ok()
        .flatten()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms.cast_signed()).ok());
    let value = time.map(|time| time.to_string()[..19].to_owned());
    html! {
        label.field {
            span { (label) " " small.zone { "UTC" } }
            input type="datetime-local" name=(name) step="1" max="9999-01-01T00:00" value=[value];
        }
    }
}

pub(super) fn type_to_confirm(name: &str) -> Markup {
    let input = html! { input name="confirm" required autofocus autocomplete="off" spellcheck="false"; };
    field(&format!("To confirm, type {name}"), "", input)
}

pub(super) fn require_typed(params: &Params, name: &str) -> Result<()> {
    match params.text("confirm") {
        typed if typed == name => Ok(()),
        typed => Err(invalid("nothing was deleted: the confirmation", &format!("{name:?}"), typed)),
    }
}

pub(super) fn check_to_confirm(consequence: &str) -> Markup {
    html! { label.check { input type="checkbox" name="confirm" value="1" required; span { (consequence) } } }
}

pub(super) fn require_checked(params: &Params) -> Result<()> {
    params
        .is_set("confirm")
        .then_some(())
        .ok_or_else(|| bad_request("nothing was changed: check the box to confirm"))
}

/// Returns a setting that all copies share, or else an empty text.
pub(super) fn common<T, V: ToString>(copies: &[T], setting: impl Fn(&T) -> V) -> String {
    let mut values = copies.iter().map(|copy| setting(copy).to_string());
    values.next().filter(|first| values.all(|other| other == *first)).unwrap_or_default()
}

/// The controls for existing settings. The form remembers what it showed, and only what the user has changed is applied.
/// Saving therefore neither undoes a concurrent change nor levels copies that differ on purpose, as in a drain.
pub(super) struct Edit<'a>(pub &'a Params);

impl Edit<'_> {
    fn remember(&self, name: &str, current: &str) -> Markup {
        let name = format!("was_{name}");
        html! { input type="hidden" name=(name) value=(self.0.get(&name).unwrap_or(current)); }
    }

    pub(super) fn input(&self, name: &str, label: &str, hint: &str, current: &str) -> Markup {
        let value = self.0.get(name).unwrap_or(current);
        let input = html! { input name=(name) value=(value) placeholder="Unchanged" autocomplete="off" spellcheck="false"; };
        html! { (self.remember(name, current)) (field(label, hint, input)) }
    }

    pub(super) fn select(&self, name: &str, label: &str, options: &[(&str, &str)], current: &str) -> Markup {
        let mixed = current.is_empty().then_some(("", "Differs by broker group"));
        let options = Vec::from_iter(mixed.into_iter().chain(options.iter().copied()));
        html! { (self.remember(name, current)) (select(name, label, &options, self.0.get(name).unwrap_or(current))) }
    }

    pub(super) fn changed(&self, name: &str) -> Option<&str> {
        Some(self.0.text(name))
            .filter(|text| !text.is_empty() && *text != self.0.text(&format!("was_{name}")))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.changed(name).map_or(Ok(None), |_| self.0.number(name))
    }

    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        self.changed(name)
            .map(|text| text.parse().map_err(|_| invalid(name, "true or false", text)))
            .transpose()
    }
}
