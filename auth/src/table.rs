//! Users and their rules, prepared for lookups.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use mq_protocol::acl::{self, IpNet, Pattern, ResourceType};
use mq_protocol::cluster::{AclDecision, AclPolicy, AclRule, AclTable, User, UserType};
use mq_protocol::signature::SigningKey;

use crate::Actions;

#[derive(Debug)]
pub(crate) struct Table {
    pub accounts: HashMap<String, Arc<Account>>,
}

impl Table {
    /// Leaves out any user that this release cannot interpret in full, since the unknown part could be a denial.
    pub(crate) fn new(table: &AclTable) -> Self {
        let account = |user: &User| {
            let account = Account::new(user);
            if let Err(error) = &account {
                tracing::error!(user = user.name, %error, "ignored a user that is not valid");
            }
            Some((user.name.clone(), Arc::new(account.ok()?)))
        };
        Self { accounts: table.users.iter().filter_map(account).collect() }
    }
}

#[derive(Debug)]
pub(crate) struct Account {
    pub name: String,
    pub key: SigningKey,
    pub is_super: bool,
    pub disabled: bool,
    /// In order of precedence.
    rules: Vec<Rule>,
}

impl Account {
    fn new(user: &User) -> Result<Self, acl::InvalidAcl> {
        let secret = user.secret.as_ref().map_or("", |secret| &secret.value);
        acl::secret(secret)?;
        let mut rules = user.rules.iter().map(Rule::new).collect::<Result<Vec<_>, _>>()?;
        rules.sort_by_key(|rule| (rule.is_default, Reverse(rule.specificity()), rule.allows));
        let (name, is_super) = (user.name.clone(), user.r#type() == UserType::Super);
        Ok(Self { name, key: SigningKey::new(secret), is_super, disabled: user.disabled, rules })
    }

    /// Returns whether a rule allows the request. Without a matching rule it is denied.
    pub(crate) fn allows(
        &self,
        kind: ResourceType,
        name: &str,
        actions: Actions,
        source: Option<IpAddr>,
    ) -> bool {
        let allows = |actions| self.decision(kind, name, actions, source) == Some(true);
        if actions.are_separate() { actions.iter().map(Actions::of).any(allows) } else { allows(actions) }
    }

    /// Returns whether a rule forbids queries of a topic that the user cannot consume either.
    pub(crate) fn is_denied(&self, topic: &str, source: Option<IpAddr>) -> bool {
        self.decision(ResourceType::Topic, topic, Actions::READ, source) == Some(false)
            && !self.allows(ResourceType::Topic, topic, Actions::SUB, source)
    }

    /// Returns whether the first rule that has any of the actions allows them.
    fn decision(
        &self,
        kind: ResourceType,
        name: &str,
        actions: Actions,
        source: Option<IpAddr>,
    ) -> Option<bool> {
        self.rules.iter().find(|rule| rule.matches(kind, name, actions, source)).map(|rule| rule.allows)
    }
}

#[derive(Debug)]
struct Rule {
    pattern: Pattern,
    actions: Actions,
    sources: Vec<IpNet>,
    allows: bool,
    is_default: bool,
}

impl Rule {
    fn new(rule: &AclRule) -> Result<Self, acl::InvalidAcl> {
        let rule = acl::rule(rule)?;
        Ok(Self {
            pattern: rule.resource.parse()?,
            actions: rule.actions().map(Actions::of).fold(Actions::NONE, |all, action| all | action),
            sources: rule.sources.iter().map(|source| acl::source(source)).collect::<Result<_, _>>()?,
            allows: rule.decision() == AclDecision::Allow,
            is_default: rule.policy() == AclPolicy::Default,
        })
    }

    fn specificity(&self) -> usize {
        match &self.pattern {
            Pattern::Everything => 0,
            Pattern::Prefix(_, prefix) => 1 + prefix.len(),
            Pattern::Literal(..) => usize::MAX,
        }
    }

    fn matches(&self, kind: ResourceType, name: &str, actions: Actions, source: Option<IpAddr>) -> bool {
        let is_listed =
            |address: IpAddr| self.sources.iter().any(|net| net.contains(&address.to_canonical()));
        self.actions.intersects(actions)
            && match &self.pattern {
                Pattern::Everything => true,
                Pattern::Prefix(own, prefix) => *own == kind && name.starts_with(prefix),
                Pattern::Literal(own, literal) => *own == kind && name == literal,
            }
            // An unknown address gets the worse result.
            && (self.sources.is_empty() || source.map_or(!self.allows, is_listed))
    }
}
