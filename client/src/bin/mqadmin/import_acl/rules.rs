//! Expresses RocketMQ 4's permissions as rules that make the same decisions.
//!
//! There, the entry for a topic or group replaces the default. Here, a rule applies only to the actions that it lists, so
//! an entry must also deny what the default would add.

use std::collections::BTreeMap;

use mq_protocol::cluster::{AclAction, AclDecision, AclPolicy, AclRule};

/// RocketMQ 4 lets every user publish message traces.
const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";
const ADMIN_ACTIONS: [AclAction; 5] =
    [AclAction::Create, AclAction::Update, AclAction::Delete, AclAction::Get, AclAction::List];

/// A subset of `Pub` and `Sub`.
pub(super) type Permission = &'static [AclAction];
pub(super) const DENY: Permission = &[];
pub(super) const PUB: Permission = &[AclAction::Pub];
pub(super) const SUB: Permission = &[AclAction::Sub];
pub(super) const PUB_SUB: Permission = &[AclAction::Pub, AclAction::Sub];

/// An account's permissions for topics, or for groups.
pub(super) struct Permissions {
    pub(super) default: Permission,
    pub(super) named: BTreeMap<String, Permission>,
}

/// Returns the rules of a user who is not of type `Super`.
pub(super) fn rules(mut topics: Permissions, groups: &Permissions, admin: bool) -> Vec<AclRule> {
    let trace = *topics.named.get(TRACE_TOPIC).unwrap_or(&topics.default);
    if !trace.contains(&AclAction::Pub) {
        topics.named.insert(TRACE_TOPIC.to_owned(), if trace == SUB { PUB_SUB } else { PUB });
    }
    let mut rules = topics.rules("Topic", PUB_SUB, admin);
    rules.extend(groups.rules("Group", SUB, admin));
    if admin {
        // The denial of `Sub` has taken the one default rule for `Topic:*`.
        let publish = if topics.default == PUB { PUB } else { DENY };
        rules.push(rule(AclPolicy::Default, "*", AclDecision::Allow, &[publish, &ADMIN_ACTIONS].concat()));
    }
    rules
}

impl Permissions {
    /// `relevant` has the actions that RocketMQ 4 checks for this kind of resource.
    fn rules(&self, kind: &str, relevant: Permission, admin: bool) -> Vec<AclRule> {
        let effective = |permission: Permission| -> Vec<_> {
            relevant.iter().copied().filter(|action| permission.contains(action)).collect()
        };
        let (mut rules, default) = (Vec::new(), effective(self.default));
        for (name, permission) in &self.named {
            let (resource, allowed) = (format!("{kind}:{name}"), effective(permission));
            if allowed.is_empty() {
                rules.push(rule(AclPolicy::Custom, &resource, AclDecision::Deny, relevant));
                continue;
            }
            rules.push(rule(AclPolicy::Custom, &resource, AclDecision::Allow, &allowed));
            // A policy has one rule per resource. In the default policy, the exact name outranks the wildcard.
            let withheld: Vec<_> =
                default.iter().copied().filter(|action| !allowed.contains(action)).collect();
            if !withheld.is_empty() {
                rules.push(rule(AclPolicy::Default, &resource, AclDecision::Deny, &withheld));
            }
        }
        if admin && !default.contains(&AclAction::Sub) {
            // `Get` and `Update` would otherwise allow message queries and commits.
            rules.push(rule(AclPolicy::Default, &format!("{kind}:*"), AclDecision::Deny, SUB));
        } else if !default.is_empty() {
            rules.push(rule(AclPolicy::Default, &format!("{kind}:*"), AclDecision::Allow, &default));
        }
        rules
    }
}

fn rule(policy: AclPolicy, resource: &str, decision: AclDecision, actions: &[AclAction]) -> AclRule {
    AclRule {
        policy: policy.into(),
        resource: resource.to_owned(),
        actions: actions.iter().map(|&action| action.into()).collect(),
        sources: Vec::new(),
        decision: decision.into(),
    }
}
