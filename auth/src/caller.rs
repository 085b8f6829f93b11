//! The sender of a request, and the reasons for denying it.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::table::Account;

const ANONYMOUS: &str = ":anonymous";

/// The sender of a request, as far as its credentials prove it.
#[derive(Debug, Clone)]
pub struct Caller {
    pub(crate) identity: Identity,
    pub(crate) address: Option<SocketAddr>,
}

#[derive(Debug, Clone)]
pub(crate) enum Identity {
    /// The request has no credentials, or they were not looked at.
    Anonymous,
    /// The credentials are wrong. Only the audit log tells why, so that nobody can probe for user names.
    Unverified {
        name: String,
        reason: &'static str,
    },
    /// The request arrived before the first table of users.
    Unchecked {
        name: String,
    },
    /// The account as it was when the signature was verified.
    User(Arc<Account>),
    Node,
}

impl Caller {
    /// Returns a caller without credentials.
    pub fn anonymous(address: Option<SocketAddr>) -> Self {
        Self { identity: Identity::Anonymous, address }
    }

    /// Returns the name of an authenticated user.
    pub fn user(&self) -> Option<&str> {
        match &self.identity {
            Identity::User(account) => Some(&account.name),
            _ => None,
        }
    }

    /// Returns the name for the audit log. No user name contains a colon.
    pub(crate) fn name(&self) -> &str {
        match &self.identity {
            Identity::Anonymous => ANONYMOUS,
            Identity::Unverified { name, .. } | Identity::Unchecked { name } => name,
            Identity::User(account) => &account.name,
            Identity::Node => ":node",
        }
    }

    /// Like [`Self::name`], but never a name that the caller has merely claimed.
    pub(crate) fn proven_name(&self) -> &str {
        match self.identity {
            Identity::Unverified { .. } | Identity::Unchecked { .. } => ANONYMOUS,
            _ => self.name(),
        }
    }
}

/// A request was not served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Denial {
    /// Determines the response code.
    pub kind: DenialKind,
    /// The explanation for the client.
    pub message: String,
}

/// The reason for a [`Denial`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DenialKind {
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The user lacks a permission.
    Forbidden,
    /// This node has never loaded the users. Another node may have.
    Unavailable,
}

impl DenialKind {
    /// Returns the RocketMQ 5 status code.
    pub fn code(self) -> mq_protocol::ErrorCode {
        match self {
            Self::Unauthenticated => mq_protocol::ErrorCode::Unauthorized,
            Self::Forbidden => mq_protocol::ErrorCode::Forbidden,
            Self::Unavailable => mq_protocol::ErrorCode::HaNotAvailable,
        }
    }

    pub(crate) fn because(self, message: impl Into<String>) -> Denial {
        Denial { kind: self, message: message.into() }
    }
}

impl From<Denial> for mq_node::monitoring::Rejection {
    fn from(Denial { kind, message }: Denial) -> Self {
        let status = match kind {
            DenialKind::Unauthenticated => http::StatusCode::UNAUTHORIZED,
            DenialKind::Forbidden => http::StatusCode::FORBIDDEN,
            DenialKind::Unavailable => http::StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, message }
    }
}
