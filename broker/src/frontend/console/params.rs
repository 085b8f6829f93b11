//! The fields of a query or a form, and the URLs that carry them.

use std::str::FromStr;

use jiff::tz::Offset;
use jiff::{Timestamp, civil};

use crate::model::{Error, InvalidRequest, Resource, Result, resource};

pub(super) struct Params(Vec<(String, String)>);

pub(super) fn bad_request(text: impl Into<String>) -> Error {
    InvalidRequest::BadRequest(text.into()).into()
}

pub(super) fn invalid(field: &str, expected: &str, text: &str) -> Error {
    bad_request(format!("{field} must be {expected}, got {:?}", &text[..text.floor_char_boundary(40)]))
}

impl Params {
    pub(super) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Returns a field as it was sent. A missing one is empty.
    pub(super) fn raw(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns whether a box is checked, or a field is filled in.
    pub(super) fn is_set(&self, name: &str) -> bool {
        !self.text(name).is_empty()
    }

    /// Returns a time in Unix milliseconds. Without an offset it is in UTC; the script converts local times.
    pub(super) fn time(&self, name: &str) -> Result<Option<u64>> {
        let text = self.text(name);
        let in_utc = || Offset::UTC.to_timestamp(text.parse::<civil::DateTime>().ok()?).ok();
        let time = text.parse::<Timestamp>().ok().or_else(in_utc);
        match time.and_then(|time| u64::try_from(time.as_millisecond()).ok()) {
            None if !text.is_empty() => {
                Err(invalid(name, "a time since 1970, such as 2026-11-29T21:03:11", text))
            }
            time => Ok(time),
        }
    }

    /// Returns the URL of `path` with the request's values of `kept`, and further fields.
    pub(super) fn link(&self, path: &str, kept: &[&str], more: &[(&str, &str)]) -> String {
        url(
            path,
            &Vec::from_iter(kept.iter().map(|name| (*name, self.raw(name))).chain(more.iter().copied())),
        )
    }

    /// Returns a field without surrounding white space.
    pub(super) fn text(&self, name: &str) -> &str {
        self.raw(name).trim()
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let text = self.text(name);
        let invalid = |_| invalid(name, "a whole number without a sign", text);
        Some(text).filter(|text| !text.is_empty()).map(|text| text.parse().map_err(invalid)).transpose()
    }

    /// Returns the topic or consumer group that the field names, in the namespace of the request.
    pub(super) fn resource(&self, name: &str) -> Resource {
        resource(self.text("namespace"), self.text(name))
    }
}

/// Returns `path` with the fields that are not empty.
pub(super) fn url(path: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

pub(super) fn topic_url(path: &str, topic: &Resource, more: &[(&str, &str)]) -> String {
    url(path, &[&[("namespace", topic.namespace.as_str()), ("topic", topic.name.as_str())], more].concat())
}

pub(super) fn group_url(path: &str, group: &Resource, more: &[(&str, &str)]) -> String {
    url(path, &[&[("namespace", group.namespace.as_str()), ("group", group.name.as_str())], more].concat())
}
