//! The text forms and limits of users and access rules.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

pub use ipnet::IpNet;

use crate::cluster::{AclAction, AclDecision, AclPolicy, AclRule, Secret, UserType};
use crate::names::quote;

/// Maximum length of a user name, in bytes.
pub const USER_NAME_LIMIT: usize = 128;
/// Maximum length of a secret, in bytes.
pub const SECRET_LIMIT: usize = 256;
/// Maximum length of the name in a rule's resource, in bytes.
pub const RESOURCE_NAME_LIMIT: usize = 384;
/// Maximum number of source addresses in a rule.
pub const SOURCES_LIMIT: usize = 256;
/// Maximum size of the encoded table of all users and rules.
pub const TABLE_BYTES_LIMIT: usize = 8 << 20;

/// A malformed user or rule. The text never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidAcl(pub String);

/// The kind of resource that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ResourceType {
    /// The cluster's members, settings and key-value store.
    Cluster,
    /// A topic.
    Topic,
    /// A consumer group.
    Group,
}

/// The resources that a rule applies to. `Display` gives the canonical form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pattern {
    /// `*`.
    Everything,
    /// `Topic:orders*`, or with an empty prefix `Topic:*`.
    Prefix(ResourceType, String),
    /// `Topic:orders`.
    Literal(ResourceType, String),
}

impl FromStr for Pattern {
    type Err = InvalidAcl;

    fn from_str(text: &str) -> Result<Self, InvalidAcl> {
        let invalid = |problem: &str| Err(InvalidAcl(format!("resource {} {problem}", quote(text))));
        if text.trim() == "*" {
            return Ok(Self::Everything);
        }
        let (kind, name) = text.trim().split_once(':').unwrap_or_default();
        let kind = match kind.to_ascii_lowercase().as_str() {
            "cluster" => ResourceType::Cluster,
            "topic" => ResourceType::Topic,
            "group" => ResourceType::Group,
            "namespace" => return invalid("is not supported; use Topic:NAMESPACE%* and Group:NAMESPACE%*"),
            _ => return invalid("must be * or start with Cluster:, Topic: or Group:"),
        };
        let prefix = name.strip_suffix('*');
        if name.is_empty() || name.len() > RESOURCE_NAME_LIMIT {
            return invalid(&format!("must have a name of 1 to {RESOURCE_NAME_LIMIT} bytes"));
        }
        if !prefix.unwrap_or(name).bytes().all(|byte| byte.is_ascii_graphic() && !b"*,".contains(&byte)) {
            return invalid("must be printable ASCII without spaces or commas, with * only at the end");
        }
        Ok(prefix
            .map_or_else(|| Self::Literal(kind, name.into()), |prefix| Self::Prefix(kind, prefix.into())))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everything => f.write_str("*"),
            Self::Prefix(kind, prefix) => write!(f, "{kind:?}:{prefix}*"),
            Self::Literal(kind, name) => write!(f, "{kind:?}:{name}"),
        }
    }
}

/// Implements RocketMQ's names of an enumeration. Parsing ignores case.
macro_rules! named {
    ($type:ident, $what:literal, $($variant:ident),+) => {
        impl FromStr for $type {
            type Err = InvalidAcl;

            fn from_str(text: &str) -> Result<Self, InvalidAcl> {
                let all = [$(Self::$variant),+];
                all.into_iter().find(|value| value.to_string().eq_ignore_ascii_case(text.trim())).ok_or_else(|| {
                    let names = all.map(|value| value.to_string()).join(", ");
                    InvalidAcl(format!("{} {} is not one of {names}", $what, quote(text)))
                })
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, f)
            }
        }
    };
}

named!(AclAction, "action", All, Pub, Sub, Create, Update, Delete, Get, List);
named!(AclDecision, "decision", Allow, Deny);
named!(AclPolicy, "policy type", Custom, Default);
named!(UserType, "user type", Normal, Super);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

/// Parses an IP address or a CIDR block.
pub fn source(text: &str) -> Result<IpNet, InvalidAcl> {
    let text = text.trim();
    let parsed = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    parsed.ok_or_else(|| InvalidAcl(format!("source {} is not an IP address or a CIDR block", quote(text))))
}

/// Checks a user name. The excluded characters are separators in the `authorization` header.
pub fn user_name(name: &str) -> Result<(), InvalidAcl> {
    let is_valid = |byte: u8| byte.is_ascii_graphic() && !b"/,:".contains(&byte);
    if (1..=USER_NAME_LIMIT).contains(&name.len()) && name.bytes().all(is_valid) {
        return Ok(());
    }
    Err(InvalidAcl(format!(
        "user name {} must have 1 to {USER_NAME_LIMIT} printable ASCII characters, and no space, '/', ',' or ':'",
        quote(name)
    )))
}

/// Checks a secret.
pub fn secret(secret: &str) -> Result<(), InvalidAcl> {
    match secret.len() {
        1..=SECRET_LIMIT if !secret.contains(char::is_control) => Ok(()),
        1..=SECRET_LIMIT => Err(InvalidAcl("the secret contains a control character".into())),
        bytes => Err(InvalidAcl(format!("the secret has {bytes} bytes; it must have 1 to {SECRET_LIMIT}"))),
    }
}

/// Checks a rule and returns it in canonical form.
pub fn rule(rule: &AclRule) -> Result<AclRule, InvalidAcl> {
    let resource = rule.resource.parse::<Pattern>()?.to_string();
    let invalid = |problem: String| Err(InvalidAcl(format!("the rule for {resource} {problem}")));
    let mut actions = rule.actions.clone();
    actions.sort_unstable();
    actions.dedup();
    if actions.is_empty() || actions.iter().any(|&action| action == 0 || AclAction::try_from(action).is_err())
    {
        return invalid("has no action or an unknown one".into());
    }
    if AclDecision::try_from(rule.decision).is_err() || AclPolicy::try_from(rule.policy).is_err() {
        return invalid("has an unknown decision or policy type".into());
    }
    if rule.sources.len() > SOURCES_LIMIT {
        return invalid(format!("has {} sources; the limit is {SOURCES_LIMIT}", rule.sources.len()));
    }
    rule.sources.iter().try_for_each(|text| source(text).map(drop))?;
    let sources = rule.sources.iter().map(|text| text.trim().to_owned()).collect();
    Ok(AclRule { resource, actions, sources, ..*rule })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_have_a_canonical_form() {
        for (text, canonical) in
            [(" * ", "*"), ("topic:a*", "Topic:a*"), ("GROUP:*", "Group:*"), ("Cluster:c", "Cluster:c")]
        {
            assert_eq!(text.parse::<Pattern>().expect(text).to_string(), canonical);
        }
        for text in
            ["", "orders", "Topic:", "Topic:a*b", "Topic:**", "Topic:a,Topic:b", "Queue:a", "Namespace:a"]
        {
            assert!(text.parse::<Pattern>().is_err_and(|error| error.0.contains(text)), "{text}");
        }
    }

    #[test]
    fn rules_are_checked() {
        let valid = AclRule { resource: "topic:a".into(), actions: vec![3, 2, 3], ..AclRule::default() };
        assert_eq!(
            rule(&valid),
            Ok(AclRule { resource: "Topic:a".into(), actions: vec![2, 3], ..valid.clone() })
        );
        assert!(rule(&AclRule { sources: vec!["10.0.0.0/8".into(), "::1".into()], ..valid.clone() }).is_ok());
        assert!(rule(&AclRule { sources: vec!["10.0.*.*".into()], ..valid.clone() }).is_err());
        assert!(rule(&AclRule { actions: vec![], ..valid.clone() }).is_err());
        assert!(rule(&AclRule { actions: vec![99], ..valid.clone() }).is_err());
        assert!(rule(&AclRule { decision: 2, ..valid }).is_err());
    }

    #[test]
    fn secret_is_never_printed() {
        let user =
            crate::cluster::User { secret: Some(Secret { value: "hunter2".into() }), ..Default::default() };
        assert!(!format!("{user:?}").contains("hunter2"));
        assert!(secret("hunter2\n").is_err_and(|error| !error.0.contains("hunter2")));
    }
}
