//! The caller, deadline and forwarding state of a request.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mq_node::listener::Connection;
use mq_protocol::headers::TIMEOUT_MAX;
use mq_store::Term;

use super::InvalidRequest;

/// The timeout of a request without one, as in the official clients.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity that a request is executed as.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Principal {
    /// A node, or a client that was not authenticated.
    #[default]
    Anonymous,
    /// A user that the first broker authenticated.
    User(String),
}

impl From<&mq_auth::Caller> for Principal {
    fn from(caller: &mq_auth::Caller) -> Self {
        caller.user().map_or(Self::Anonymous, |name| Self::User(name.to_owned()))
    }
}

/// The client that issued a request, also after forwarding.
#[derive(Debug, Clone, Default)]
pub struct ClientInfo {
    /// The id that the client chose.
    pub id: String,
    /// The language that the client reports, such as `JAVA`.
    pub language: String,
    /// The version that the client reports.
    pub version: String,
    /// The client's address as the first broker saw it.
    pub address: Option<SocketAddr>,
    /// The connection on which the request reached this broker.
    pub connection: Connection,
}

impl ClientInfo {
    /// Returns whether this is RaftMQ's Rust client.
    pub(crate) fn is_native(&self) -> bool {
        self.version.starts_with("raftmq-")
    }
}

/// Whether a request may be forwarded to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forwarding {
    /// A follower forwards the request.
    Allowed,
    /// The client follows leaders itself: a follower rejects the request with a leader hint.
    Disabled,
    /// The named node forwarded the request. It is never forwarded twice.
    AlreadyForwarded(String),
}

/// Protects a request that may be repeated, but would undo later requests if a copy took effect after its response.
///
/// A copy can outlive a broken connection. Each is therefore valid in one term only, and no term gets a second one.
/// A forwarded send is also valid in one term only, but may be retried in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermFence {
    /// The request needs no fence.
    Off,
    /// The request came from a client.
    On,
    /// Another node forwarded the request to the leader of this term.
    Forwarded(Term),
}

/// Everything that the service needs to know about a request apart from its payload.
#[derive(Debug, Clone)]
pub struct RequestContext {
    /// The authenticated identity.
    pub principal: Principal,
    /// The originating client.
    pub client: ClientInfo,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Whether the caller set the deadline. A default deadline is extended for long polling.
    pub explicit_deadline: bool,
    /// Whether the request may be forwarded.
    pub forwarding: Forwarding,
    /// Limits the terms in which the request is executed.
    pub fence: TermFence,
}

impl RequestContext {
    /// Creates the context of an anonymous request that may be forwarded.
    pub fn new(client: ClientInfo, timeout: Option<Duration>) -> Self {
        Self {
            principal: Principal::Anonymous,
            client,
            deadline: Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT).min(TIMEOUT_MAX),
            explicit_deadline: timeout.is_some(),
            forwarding: Forwarding::Allowed,
            fence: TermFence::Off,
        }
    }

    /// Returns when the response must be ready in order to reach the caller before the deadline.
    pub fn respond_by(&self) -> Instant {
        let left = self.deadline.saturating_duration_since(Instant::now());
        self.deadline - (left / 10).min(Duration::from_millis(150))
    }

    /// Returns the authenticated user.
    pub(crate) fn user(&self) -> Option<&str> {
        if let Principal::User(user) = &self.principal { Some(user) } else { None }
    }

    /// Returns the node that forwarded the request.
    pub fn forwarded_by(&self) -> Option<&str> {
        match &self.forwarding {
            Forwarding::AlreadyForwarded(node) => Some(node),
            Forwarding::Allowed | Forwarding::Disabled => None,
        }
    }

    /// Rejects a request whose deadline has passed.
    pub fn check_deadline(&self) -> Result<(), InvalidRequest> {
        if self.deadline <= Instant::now() { Err(InvalidRequest::Expired) } else { Ok(()) }
    }
}
