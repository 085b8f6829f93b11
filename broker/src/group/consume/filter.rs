//! Which messages a receive wants: by tag, or by a condition on the properties.

use std::fmt;
use std::sync::Arc;

use mq_protocol::message::properties::{self, Properties, name};
use mq_protocol::message::tag::tag_hash;
use mq_protocol::sql::Expression;

use crate::model::BrokerError;

/// Most tags of one expression.
const MAX_TAGS: usize = 1_024;
/// Most bytes of an expression of tags.
const MAX_BYTES: usize = 16 << 10;

/// The messages that a receive takes; others are passed over for its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter(Wanted);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Wanted {
    /// All messages, tagged or not.
    #[default]
    All,
    /// Wanted tags with their hashes.
    Tags(Vec<(i64, String)>),
    /// Those of which this is true.
    Sql(Arc<Expression>),
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Wanted::All => f.write_str("*"),
            Wanted::Tags(tags) => {
                let names: Vec<&str> = tags.iter().map(|(_, tag)| tag.as_str()).collect();
                f.write_str(&names.join(" || "))
            }
            Wanted::Sql(condition) => f.write_str(condition.text()),
        }
    }
}

impl Filter {
    /// All messages.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// From a tag expression: `*` or nothing = all, `a || b` = any of them.
    ///
    /// # Errors
    /// An expression without a tag, with more than 1,024, or longer than 16 KiB.
    pub fn tags(expression: &str) -> Result<Self, BrokerError> {
        if expression.len() > MAX_BYTES {
            let detail = format!("{} bytes of tags, the limit is {MAX_BYTES}", expression.len());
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
            return Err(BrokerError::InvalidFilter { detail: format!("{expression:?} names no tag") });
        }
        if tags.len() > MAX_TAGS {
            let detail = format!("more than {MAX_TAGS} tags, which is the limit");
            return Err(BrokerError::InvalidFilter { detail });
        }
        // `*` among others still means everything.
        let all = tags.iter().any(|(_, tag)| tag == "*");
        Ok(if all { Self::all() } else { Self(Wanted::Tags(tags)) })
    }

    /// From an SQL-92 condition on the properties; nothing = all.
    ///
    /// # Errors
    /// An expression that is no condition, or beyond the limits of [`mq_protocol::sql`].
    pub fn sql(expression: &str) -> Result<Self, BrokerError> {
        if matches!(expression.trim(), "" | "*") {
            return Ok(Self::all());
        }
        match Expression::parse(expression) {
            Ok(expression) => Ok(Self(Wanted::Sql(Arc::new(expression)))),
            Err(error) => Err(BrokerError::InvalidFilter { detail: error.to_string() }),
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.0 == Wanted::All
    }

    /// Whether only the record says which messages are wanted.
    pub(crate) fn needs_record(&self) -> bool {
        matches!(self.0, Wanted::Sql(_))
    }

    /// False when no wanted tag has this hash; true decides nothing yet, for tags may share a hash.
    pub(crate) fn may_match(&self, hash: i64) -> bool {
        match &self.0 {
            Wanted::All | Wanted::Sql(_) => true,
            Wanted::Tags(tags) => tags.iter().any(|(wanted, _)| *wanted == hash),
        }
    }

    /// Whether a message with these properties is wanted.
    pub(crate) fn matches(&self, encoded_properties: &[u8]) -> bool {
        match &self.0 {
            Wanted::All => true,
            Wanted::Tags(tags) => {
                let tag = properties::find(encoded_properties, name::TAGS);
                tag.is_some_and(|tag| tags.iter().any(|(_, wanted)| wanted == tag))
            }
            // Decoded once: a condition may name hundreds.
            Wanted::Sql(expression) => Properties::parse(encoded_properties)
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
    fn tags_are_bounded_in_bytes() {
        assert!(Filter::tags(&"x".repeat(MAX_BYTES)).is_ok());
        let refused = Filter::tags(&"x".repeat(MAX_BYTES + 1)).expect_err("too long").to_string();
        assert!(refused.contains("16385") && refused.contains("16384"), "{refused}");
    }

    /// RB-98
    #[test]
    fn expressions_name_all_or_some_tags() {
        for all in ["", "*", "  * ", "a || *"] {
            assert!(Filter::tags(all).expect(all).is_all(), "{all:?}");
        }
        let some = Filter::tags(" a||b ||").expect("two tags");
        assert!(some.matches(&tagged("a")) && some.matches(&tagged("b")));
        assert!(!some.matches(&tagged("c")) && !some.matches(b""), "no tag matches only `*`");
        assert!(some.may_match(tag_hash(Some("b"))) && !some.may_match(0));
        let exact = Filter::tags("A").expect("a tag");
        assert!(
            exact.matches(&tagged("A")) && !exact.matches(&tagged("a")) && !exact.matches(&tagged("A B"))
        );
        Filter::tags("||").expect_err("names nothing");
        Filter::tags(&"t||".repeat(1_025)).expect_err("too many");
    }

    #[test]
    fn tags_of_equal_hash_are_told_apart() {
        // "Aa" and "BB" have the same Java hash.
        let filter = Filter::tags("Aa").expect("one tag");
        assert!(filter.may_match(tag_hash(Some("BB"))));
        assert!(!filter.matches(&tagged("BB")));
        assert!(filter.matches(&tagged("Aa")));
    }

    #[test]
    fn conditions_look_at_user_properties_and_the_tag() {
        let filter = Filter::sql("TAGS = 'a' AND price > 5").expect("a condition");
        assert!(filter.needs_record() && filter.may_match(0) && !filter.is_all());
        assert!(filter.matches("TAGS\u{1}a\u{2}price\u{1}7\u{2}".as_bytes()));
        assert!(!filter.matches(&tagged("a")), "no price");
        assert!(Filter::sql(" ").expect("nothing").is_all());
        assert!(matches!(Filter::sql("price >"), Err(BrokerError::InvalidFilter { .. })));
    }
}
