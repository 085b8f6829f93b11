//! The fields of a query or a form, and the URLs that carry them.

use std::str::FromStr;

use crate::model::{Error, InvalidRequest, Resource, Result, resource};

pub(super) struct Params(Vec<(String, String)>);

pub(super) fn bad_request(text: impl Into<String>) -> Error {
    InvalidRequest::BadRequest(text.into()).into()
}

impl Params {
    pub(super) fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Returns a field as it was sent. A missing one is empty.
    pub(super) fn raw(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns a field without surrounding white space.
    pub(super) fn text(&self, name: &str) -> &str {
        self.raw(name).trim()
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let text = self.text(name);
        let invalid = |_| {
            let shown = &text[..text.floor_char_boundary(40)];
            bad_request(format!("{name} must be a whole number of at least 0, got {shown:?}"))
        };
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
