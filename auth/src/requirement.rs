//! What a request needs in order to be served.

use std::fmt;
use std::ops::BitOr;

use mq_protocol::acl::ResourceType;
use mq_protocol::cluster::AclAction;
use mq_protocol::names::{RETRY_PREFIX, resource_key};

/// A set of actions. In a requirement, the most specific rule that has any one of them decides, as in RocketMQ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Actions(u16);

#[expect(missing_docs, reason = "RocketMQ's names")]
impl Actions {
    pub const PUB: Self = Self::of(AclAction::Pub);
    pub const SUB: Self = Self::of(AclAction::Sub);
    pub const CREATE: Self = Self::of(AclAction::Create);
    pub const UPDATE: Self = Self::of(AclAction::Update);
    pub const DELETE: Self = Self::of(AclAction::Delete);
    pub const GET: Self = Self::of(AclAction::Get);
    pub const LIST: Self = Self::of(AclAction::List);
    /// Reading messages, as consumers and administrators both do.
    pub const READ: Self = Self(Self::SUB.0 | Self::GET.0);
    /// Looking up a route. It is enough that one of the actions is allowed.
    pub const ROUTE: Self = Self(Self::PUB.0 | Self::READ.0);
    /// Reading offsets, members or settings. It is enough that one of the actions is allowed.
    pub(crate) const DESCRIBE: Self = Self(Self::READ.0 | Self::SEPARATELY);
    /// A flag in the bit that no action has.
    const SEPARATELY: u16 = 1;
    pub(crate) const NONE: Self = Self(0);

    pub(crate) const fn of(action: AclAction) -> Self {
        match action {
            AclAction::Unspecified => Self::NONE,
            AclAction::All => Self(!0b11),
            action => Self(1 << action as u16),
        }
    }

    /// Returns whether each action is decided alone, so that a denial of one leaves what another needs. Producers and
    /// consumers share the requests that accept `Pub` among others.
    pub(crate) fn are_separate(self) -> bool {
        self.0 & (Self::SEPARATELY | Self::PUB.0) != 0
    }

    pub(crate) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    fn contains(self, action: AclAction) -> bool {
        self.0 & Self::of(action).0 != 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = AclAction> {
        use AclAction::{Create, Delete, Get, List, Pub, Sub, Update};
        [Pub, Sub, Create, Update, Delete, Get, List].into_iter().filter(move |action| self.contains(*action))
    }
}

impl BitOr for Actions {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl fmt::Display for Actions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(|action| action.to_string()).collect::<Vec<_>>().join(" or "))
    }
}

/// The least privileged kind of caller that may send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    User,
    Super,
    Node,
}

/// A permission on one resource. An empty name stands for this cluster, or for all topics or groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Permission {
    pub kind: ResourceType,
    pub name: String,
    pub actions: Actions,
}

/// A role, and the permissions that a normal user must all have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    pub(crate) role: Role,
    pub(crate) permissions: Vec<Permission>,
    /// A topic that needs no rule, but that no rule may forbid the user to read.
    pub(crate) origin: Option<String>,
}

impl Requirement {
    /// Any authenticated user.
    pub const USER: Self = Self { role: Role::User, permissions: Vec::new(), origin: None };
    /// A Super user or a node.
    pub const SUPER: Self = Self { role: Role::Super, permissions: Vec::new(), origin: None };
    /// A node.
    pub const NODE: Self = Self { role: Role::Node, permissions: Vec::new(), origin: None };

    /// Requires a permission on the cluster.
    pub fn cluster(actions: Actions) -> Self {
        Self::USER.with(ResourceType::Cluster, String::new(), actions)
    }

    /// Adds a permission on a topic. A retry topic counts as its consumer group.
    #[must_use]
    pub fn topic(self, namespace: &str, name: &str, actions: Actions) -> Self {
        match name.strip_prefix(RETRY_PREFIX) {
            // Consumers send to their retry topic.
            Some(group) if actions == Actions::PUB => self.group(namespace, group, Actions::SUB),
            Some(group) => self.group(namespace, group, actions),
            None => self.with(ResourceType::Topic, resource_key(namespace, name), actions),
        }
    }

    /// Adds a permission on a consumer group.
    #[must_use]
    pub fn group(self, namespace: &str, name: &str, actions: Actions) -> Self {
        self.with(ResourceType::Group, resource_key(namespace, name), actions)
    }

    /// Adds the topic that a retry or a dead letter was first sent to.
    #[doc(hidden)]
    #[must_use]
    pub fn origin(self, origin: Option<String>) -> Self {
        Self { origin, ..self }
    }

    /// Returns whether `allow_anonymous` waives it. That leaves the users, the backups and the members protected.
    pub(crate) fn is_open_to_anonymous(&self) -> bool {
        let changes_cluster =
            |needed: &Permission| needed.kind == ResourceType::Cluster && needed.actions != Actions::GET;
        self.role == Role::User && !self.permissions.iter().any(changes_cluster)
    }

    fn with(mut self, kind: ResourceType, name: String, actions: Actions) -> Self {
        let permission = Permission { kind, name, actions };
        if self.permissions.last() != Some(&permission) {
            self.permissions.push(permission);
        }
        self
    }
}

/// What else the guard does for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Nothing.
    Plain,
    /// An administrative change, which is written to the audit log.
    Change,
    /// A long poll or a stream, which a revocation ends. No other request is interrupted, because a denial must mean
    /// that nothing was stored.
    Waiting,
}
