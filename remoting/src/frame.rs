//! A request or response, and typed access to its header fields.

use std::collections::BTreeMap;
use std::str::FromStr;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{response, version};

/// Client text in a remark is truncated to this many bytes.
const QUOTE_MAX: usize = 64;

/// The encoding of a frame's header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Serialization {
    /// A JSON object.
    #[default]
    Json,
    /// RocketMQ's binary form.
    Binary,
}

/// A request or a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// A [`request`](crate::request) or [`response`] code.
    pub code: i32,
    /// The sender's language, such as `JAVA`.
    pub language: &'static str,
    /// The sender's [`version`].
    pub version: i32,
    /// Chosen by the sender of a request, and repeated in the response.
    pub opaque: i32,
    /// Whether this is a response.
    pub is_response: bool,
    /// Whether the sender of this request expects no response.
    pub one_way: bool,
    /// The description of an error.
    pub remark: String,
    /// The fields that depend on the code.
    pub fields: BTreeMap<String, String>,
    /// The payload.
    pub body: Bytes,
    /// The encoding of the header.
    pub serialization: Serialization,
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{remark}")]
pub struct Rejection {
    /// A [`response`] code.
    pub code: i32,
    /// The description for the client.
    pub remark: String,
}

impl Rejection {
    /// Creates a rejection.
    pub fn new(code: i32, remark: impl Into<String>) -> Self {
        Self { code, remark: remark.into() }
    }

    /// Rejects a request that a retry cannot fix.
    pub fn invalid(remark: impl Into<String>) -> Self {
        Self::new(response::INVALID_PARAMETER, remark)
    }
}

impl From<Rejection> for Frame {
    fn from(rejection: Rejection) -> Self {
        Self::error(rejection.code, rejection.remark)
    }
}

impl Frame {
    /// Creates a request without fields.
    pub fn request(code: i32) -> Self {
        Self {
            code,
            // The oldest clients know no more specific name for a Rust program.
            language: "OTHER",
            version: version::V5_3_3,
            opaque: 0,
            is_response: false,
            one_way: false,
            remark: String::new(),
            fields: BTreeMap::new(),
            body: Bytes::new(),
            serialization: Serialization::Json,
        }
    }

    /// Creates a successful response.
    pub fn ok() -> Self {
        Self::error(response::SUCCESS, "")
    }

    /// Creates a response with a code and a remark.
    pub fn error(code: i32, remark: impl Into<String>) -> Self {
        Self { is_response: true, remark: remark.into(), ..Self::request(code) }
    }

    /// Sets a field.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.fields.insert(name.to_owned(), value.to_string());
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn with_body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Sets the body to the JSON form of `value`, or returns an error response if it has none.
    #[must_use]
    pub fn with_json(self, value: &impl Serialize) -> Self {
        match serde_json::to_vec(value) {
            Ok(body) => self.with_body(body),
            Err(error) => Self::error(response::SYSTEM_ERROR, format!("failed to encode the body: {error}")),
        }
    }

    /// Marks a request as one that gets no response.
    #[must_use]
    pub fn into_one_way(self) -> Self {
        Self { one_way: true, ..self }
    }

    /// Returns a field, unless it is missing or empty.
    pub fn optional_text(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns a required field.
    pub fn text(&self, name: &str) -> Result<&str, Rejection> {
        self.optional_text(name).ok_or_else(|| missing(name))
    }

    /// Parses a numeric field, if it is present.
    pub fn optional<T: FromStr>(&self, name: &str) -> Result<Option<T>, Rejection> {
        let parse = |text: &str| {
            let (shown, kind) = (&text[..text.floor_char_boundary(QUOTE_MAX)], std::any::type_name::<T>());
            let invalid =
                || format!("header field {name} is {shown:?}, which is not a number of type {kind}");
            text.parse().map_err(|_| Rejection::invalid(invalid()))
        };
        self.optional_text(name).map(parse).transpose()
    }

    /// Parses a required numeric field.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<T, Rejection> {
        self.optional(name)?.ok_or_else(|| missing(name))
    }

    /// Returns whether a field is `true`, in any letter case.
    pub fn flag(&self, name: &str) -> bool {
        self.optional_text(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Like [`Self::json`], but rejects a body above the limit for consumers' requests.
    #[doc(hidden)]
    pub fn bounded_json<T: DeserializeOwned>(&self) -> Result<T, Rejection> {
        let (size, limit) = (self.body.len(), crate::JSON_BODY_BYTES_MAX);
        if size > limit {
            return Err(Rejection::invalid(format!("the body has {size} bytes, the limit is {limit}")));
        }
        self.json()
    }

    /// Parses the body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Rejection> {
        serde_json::from_slice(&self.body).map_err(|error| {
            // The error quotes the offending value, however long it is.
            let error = error.to_string();
            Rejection::invalid(format!("invalid JSON body: {}", &error[..error.floor_char_boundary(256)]))
        })
    }
}

fn missing(name: &str) -> Rejection {
    Rejection::invalid(format!("header field {name} is missing"))
}
