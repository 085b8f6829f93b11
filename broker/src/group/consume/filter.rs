//! Message filters: by tag, or by an SQL-92 condition on the properties.

use std::fmt;
use std::sync::Arc;

use mq_protocol::message::properties::{self, Properties, name};
use mq_protocol::message::tag::{addressee, tag_hash, unaddressed};
use mq_protocol::sql::Expression;

use crate::model::BrokerError;

const MAX_TAGS: usize = 1_024;
/// Maximum length of a tag expression.
const MAX_BYTES: usize = 16 << 10;

/// Selects the messages for a receive. Other messages are skipped for the whole consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter(Kind);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    All,
    /// Tags with their hashes.
    Tags(Vec<(i64, String)>),
    Sql(Arc<Expression>),
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::All => f.write_str("*"),
            Kind::Tags(tags) => {
                let names: Vec<&str> = tags.iter().map(|(_, tag)| tag.as_str()).collect();
                f.write_str(&names.join(" || "))
            }
            Kind::Sql(condition) => f.write_str(condition.text()),
        }
    }
}

impl Filter {
    /// Returns a filter that matches every message, tagged or not.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Parses a tag expression: `a || b` matches either tag; `*` or an empty string matches everything. Fails
    /// if the expression has no tag or more than 1,024 tags, or is longer than 16 KiB.
    pub fn tags(expression: &str) -> Result<Self, BrokerError> {
        if expression.len() > MAX_BYTES {
            let detail = format!("tag expression has {} bytes, limit is {MAX_BYTES}", expression.len());
            return Err(BrokerError::InvalidFilter { detail });
        }
        let expression = expression.trim();
        if expression.is_empty() || expression == "*" {
            return Ok(Self::all());
        }
        let tags: Vec<_> = expression
            .split("||")
            .map(str::trim)
            .filter(|tag| !tag.is_empty())
            .map(|tag| (tag_hash(Some(tag)), tag.to_owned()))
            .take(MAX_TAGS + 1)
            .collect();
        if tags.is_empty() {
            return Err(BrokerError::InvalidFilter { detail: format!("{expression:?} contains no tag") });
        }
        if tags.len() > MAX_TAGS {
            let detail = format!("tag expression exceeds the limit of {MAX_TAGS} tags");
            return Err(BrokerError::InvalidFilter { detail });
        }
        // `*` matches everything even when combined with other tags.
        let all = tags.iter().any(|(_, tag)| tag == "*");
        Ok(if all { Self::all() } else { Self(Kind::Tags(tags)) })
    }

    /// Parses an SQL-92 condition on the properties; `*` or an empty string matches everything. Fails if the
    /// expression is not a condition or exceeds the limits of [`mq_protocol::sql`].
    pub fn sql(expression: &str) -> Result<Self, BrokerError> {
        if matches!(expression.trim(), "" | "*") {
            return Ok(Self::all());
        }
        match Expression::parse(expression) {
            Ok(expression) => Ok(Self(Kind::Sql(Arc::new(expression)))),
            Err(error) => Err(BrokerError::InvalidFilter { detail: error.to_string() }),
        }
    }

    pub(crate) fn parse(expression: &str, sql: bool) -> Result<Self, BrokerError> {
        if sql { Self::sql(expression) } else { Self::tags(expression) }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.0 == Kind::All
    }

    /// Returns whether the filter can only be evaluated on the record, not on the tag hash.
    pub(crate) fn needs_record(&self) -> bool {
        matches!(self.0, Kind::Sql(_))
    }

    /// Returns false if a unit's hash rules out a match for the consumer group with the id `reader`. True is
    /// inconclusive, because hashes can collide.
    pub(crate) fn may_match(&self, hash: i64, reader: Option<u32>) -> bool {
        if addressee(hash).is_some_and(|id| Some(id) != reader) {
            return false;
        }
        match &self.0 {
            Kind::All | Kind::Sql(_) => true,
            Kind::Tags(tags) => tags.iter().any(|(expected, _)| *expected == unaddressed(hash)),
        }
    }

    pub(crate) fn matches(&self, encoded_properties: &[u8]) -> bool {
        match &self.0 {
            Kind::All => true,
            Kind::Tags(tags) => {
                let tag = properties::find(encoded_properties, name::TAGS);
                tag.is_some_and(|tag| tags.iter().any(|(_, expected)| expected == tag))
            }
            // Parse once: a condition may refer to hundreds of properties.
            Kind::Sql(expression) => Properties::parse(encoded_properties)
                .is_ok_and(|all| expression.matches(&|name| all.get(name))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tagged(tag: &str) -> Vec<u8> {
        format!("KEYS\u{1}k\u{2}TAGS\u{1}{tag}\u{2}").into_bytes()
    }

    #[test]
    fn tag_expression_length_is_limited() {
        assert!(Filter::tags(&"x".repeat(MAX_BYTES)).is_ok());
        let error = Filter::tags(&"x".repeat(MAX_BYTES + 1)).expect_err("too long").to_string();
        assert!(error.contains("16385") && error.contains("16384"), "{error}");
    }

    #[test]
    fn tag_expressions_match_all_or_listed_tags() {
        for all in ["", "*", "  * ", "a || *"] {
            assert!(Filter::tags(all).expect(all).is_all(), "{all:?}");
        }
        let some = Filter::tags(" a||b ||").expect("two tags");
        assert!(some.matches(&tagged("a")) && some.matches(&tagged("b")));
        assert!(!some.matches(&tagged("c")) && !some.matches(b""), "an untagged message matches only `*`");
        assert!(some.may_match(tag_hash(Some("b")), None) && !some.may_match(0, None));
        let exact = Filter::tags("A").expect("a tag");
        assert!(
            exact.matches(&tagged("A")) && !exact.matches(&tagged("a")) && !exact.matches(&tagged("A B"))
        );
        Filter::tags("||").expect_err("no tag");
        Filter::tags(&"t||".repeat(1_025)).expect_err("too many");
    }

    #[test]
    fn tags_with_colliding_hashes_are_distinguished() {
        // "Aa" and "BB" have the same Java hash.
        let filter = Filter::tags("Aa").expect("one tag");
        assert!(filter.may_match(tag_hash(Some("BB")), None));
        assert!(!filter.matches(&tagged("BB")));
        assert!(filter.matches(&tagged("Aa")));
    }

    #[test]
    fn sql_filter_sees_user_properties_and_tag() {
        let filter = Filter::sql("TAGS = 'a' AND price > 5").expect("a condition");
        assert!(filter.needs_record() && filter.may_match(0, None) && !filter.is_all());
        assert!(filter.matches("TAGS\u{1}a\u{2}price\u{1}7\u{2}".as_bytes()));
        assert!(!filter.matches(&tagged("a")), "no price");
        assert!(Filter::sql(" ").expect("empty expression").is_all());
        assert!(matches!(Filter::sql("price >"), Err(BrokerError::InvalidFilter { .. })));
    }
}
