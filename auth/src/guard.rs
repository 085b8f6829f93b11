//! Decides whether a request is served.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mq_node::tls::{NodeTlsMode, TlsMode};
use mq_protocol::acl::{RESOURCE_NAME_LIMIT, ResourceType};
use mq_protocol::cluster::AclTable;
use mq_protocol::signature::SigningKey;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::DenialKind::{Forbidden, Unauthenticated, Unavailable};
use crate::audit::DenialLog;
use crate::caller::Identity;
use crate::metrics::Metrics;
use crate::requirement::{Permission, Role};
use crate::table::{Account, Table};
use crate::{Actions, AuthMode, AuthSection, Caller, Denial, Requirement};

const INVALID_CREDENTIALS: &str = "the access key is unknown or disabled, or the signature is wrong";

/// Authenticates and authorizes the requests of one server.
#[derive(Debug)]
pub struct Guard {
    cluster: String,
    mode: AuthMode,
    allow_anonymous: bool,
    pub(crate) public_routes: bool,
    nodes_required: bool,
    table: ArcSwapOption<Table>,
    changes: watch::Sender<()>,
    /// Makes the rejection of an unknown user take as long as that of a wrong signature.
    placeholder: SigningKey,
    denials: DenialLog,
    metrics: Arc<Metrics>,
}

impl Guard {
    /// Creates a guard without users. If `node_tls` is `Required`, the RPCs between nodes need a node's certificate,
    /// whatever the settings.
    pub fn new(cluster: &str, settings: &AuthSection, node_tls: NodeTlsMode) -> Arc<Self> {
        Self::with_anonymous(cluster, settings, node_tls, false)
    }

    /// Like [`Self::new`], with the servers' setting `allow_anonymous`.
    #[doc(hidden)]
    pub fn with_anonymous(
        cluster: &str,
        settings: &AuthSection,
        node_tls: NodeTlsMode,
        allow_anonymous: bool,
    ) -> Arc<Self> {
        let AuthSection { mode, public_routes } = *settings;
        Arc::new(Self {
            cluster: cluster.to_owned(),
            mode,
            allow_anonymous,
            public_routes,
            nodes_required: node_tls == NodeTlsMode::Required || mode == AuthMode::Required,
            table: ArcSwapOption::empty(),
            changes: watch::Sender::new(()),
            placeholder: SigningKey::new(""),
            denials: DenialLog::default(),
            metrics: Arc::default(),
        })
    }

    /// Returns whether credentials are checked, so that the guard needs the table of users.
    pub fn is_enabled(&self) -> bool {
        self.mode != AuthMode::Off
    }

    /// Returns whether clients are rejected because no table has been installed yet.
    pub fn lacks_users(&self) -> bool {
        self.mode == AuthMode::Required && !self.allow_anonymous && self.table.load().is_none()
    }

    pub(crate) fn requires_nodes(&self) -> bool {
        self.nodes_required
    }

    /// Replaces the users and rules, and ends the long polls and streams that are no longer allowed.
    pub fn install(&self, table: &AclTable) {
        self.table.store(Some(Arc::new(Table::new(table))));
        self.metrics.installed(table.revision);
        self.changes.send_replace(());
    }

    /// Records that the installed table has just been found to be current.
    pub fn confirm(&self) {
        self.metrics.confirmed();
    }

    /// Registers the guard's metrics. Only a copy of the table has an age.
    pub fn register_metrics(&self, registry: &mut Registry, is_copy: bool) {
        self.metrics.register(registry, is_copy && self.is_enabled());
    }

    /// Identifies the sender of a request that claims to come from the named user.
    pub(crate) fn authenticate(
        &self,
        name: &str,
        address: Option<SocketAddr>,
        verifies: impl FnOnce(&SigningKey) -> bool,
    ) -> Caller {
        // The Python client signs with empty keys if it has none.
        if name.is_empty() || !self.is_enabled() {
            return Caller::anonymous(address);
        }
        let table = self.table.load();
        let account = table.as_ref().and_then(|table| table.accounts.get(name).cloned());
        let is_verified = verifies(account.as_ref().map_or(&self.placeholder, |account| &account.key));
        let identity = match account {
            Some(account) if is_verified => Identity::User(account),
            Some(_) => Identity::Unverified { name: name.to_owned(), reason: "wrong signature" },
            // It may be a secret in the wrong place.
            None => {
                let name = format!("{}...", &name[..name.floor_char_boundary(4.min(name.len() / 2))]);
                match *table {
                    Some(_) => Identity::Unverified { name, reason: "unknown access key" },
                    None => Identity::Unchecked { name },
                }
            }
        };
        Caller { identity, address }
    }

    /// Returns the caller for a user that this or another node has authenticated.
    pub fn caller(&self, name: &str, address: Option<SocketAddr>) -> Caller {
        self.authenticate(name, address, |_| true)
    }

    /// Decides on a request, and records a denial. `operation` names the request in the audit log.
    pub fn authorize(
        &self,
        caller: &Caller,
        operation: &str,
        requirement: &Requirement,
    ) -> Result<(), Denial> {
        let Err(denial) = self.admit(caller, requirement) else { return Ok(()) };
        let enforced = self.enforces(requirement);
        self.metrics.denied(denial.kind);
        self.denials.record(caller, operation, &denial, enforced);
        if enforced { Err(denial) } else { Ok(()) }
    }

    /// Completes when a change of the table withdraws what [`Self::authorize`] has allowed.
    pub async fn revoked(&self, caller: &Caller, operation: &str, requirement: &Requirement) -> Denial {
        if self.mode != AuthMode::Required {
            return std::future::pending().await;
        }
        let mut changes = self.changes.subscribe();
        loop {
            if let Err(denial) = self.authorize(caller, operation, requirement) {
                return denial;
            }
            // The sender lives as long as the guard.
            let _ = changes.changed().await;
        }
    }

    /// Like [`Self::authorize`] without a record, for choosing the recipient of a push.
    pub fn permits(&self, caller: &Caller, requirement: &Requirement) -> bool {
        !self.enforces(requirement) || self.admit(caller, requirement).is_ok()
    }

    /// Returns whether the caller has proved to be a node or a Super user, whether or not the mode demands it.
    pub fn is_trusted(&self, caller: &Caller) -> bool {
        matches!(caller.identity, Identity::Node)
            || (self.is_enabled() && self.decide(caller, &Requirement::SUPER).is_ok())
    }

    /// Identifies the sender of an HTTP request by its Basic credentials.
    fn authenticate_basic(&self, authorization: Option<&str>, peer: SocketAddr) -> Caller {
        let basic = authorization.and_then(|header| header.split_once(' '));
        let encoded =
            basic.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")).map(|(_, rest)| rest.trim());
        let text = encoded.and_then(|encoded| String::from_utf8(STANDARD.decode(encoded).ok()?).ok());
        let (name, secret) = text.as_deref().and_then(|text| text.split_once(':')).unwrap_or_default();
        self.authenticate(name, Some(peer), |key| key.is_same(&SigningKey::new(secret)))
    }

    /// Returns the user whose HTTP Basic credentials a browser has sent. Permissive mode needs them too, because a
    /// browser sends none until it is rejected. For the same reason only wrong credentials are recorded.
    pub fn log_in(&self, authorization: Option<&str>, peer: SocketAddr) -> Result<Caller, Denial> {
        let caller = self.authenticate_basic(authorization, peer);
        let Err(denial) = self.decide(&caller, &Requirement::USER) else { return Ok(caller) };
        if authorization.is_some() {
            self.metrics.denied(denial.kind);
            self.denials.record(&caller, "console login", &denial, true);
        }
        Err(denial)
    }

    fn admit_metrics(&self, authorization: Option<&str>, peer: SocketAddr) -> Result<(), Denial> {
        let caller = self.authenticate_basic(authorization, peer);
        self.authorize(&caller, "/metrics", &Requirement::cluster(Actions::GET))
    }

    /// Returns the `/metrics` route. It rejects plaintext if both credentials and TLS are required.
    pub fn metrics_routes(
        self: &Arc<Self>,
        metrics: mq_runtime::metrics::Metrics,
        tls: TlsMode,
    ) -> axum::Router {
        let (guard, allows_plaintext) =
            (Arc::clone(self), self.mode != AuthMode::Required || tls != TlsMode::Required);
        mq_node::monitoring::metrics_routes(metrics, allows_plaintext, move |header, peer| {
            Ok(guard.admit_metrics(header, peer)?)
        })
    }

    fn enforces(&self, requirement: &Requirement) -> bool {
        if requirement.role == Role::Node { self.nodes_required } else { self.mode == AuthMode::Required }
    }

    /// Like [`Self::decide`], but applies `allow_anonymous` to a caller who is not a valid user. The rules still bind those who are.
    fn admit(&self, caller: &Caller, requirement: &Requirement) -> Result<(), Denial> {
        let is_open = self.allow_anonymous && requirement.is_open_to_anonymous();
        if is_open && caller.user().is_none() {
            return Ok(());
        }
        // The user may be disabled, or have been deleted during a long poll.
        self.decide(caller, requirement)
            .or_else(|denial| if is_open && denial.kind != Forbidden { Ok(()) } else { Err(denial) })
    }

    fn decide(&self, caller: &Caller, requirement: &Requirement) -> Result<(), Denial> {
        const NODES_ONLY: &str = "only nodes may send this request; it needs a node's certificate";
        let is_for_nodes = requirement.role == Role::Node;
        match &caller.identity {
            Identity::Node => return Ok(()),
            _ if !self.is_enabled() && !self.enforces(requirement) => return Ok(()),
            Identity::Anonymous if is_for_nodes => return Err(Unauthenticated.because(NODES_ONLY)),
            Identity::Anonymous => {
                return Err(Unauthenticated.because("the request has no access key and signature"));
            }
            Identity::Unverified { .. } | Identity::Unchecked { .. } | Identity::User(_) => {}
        }
        let table = self.table.load();
        let Some(table) = table.as_ref().filter(|_| !matches!(caller.identity, Identity::Unchecked { .. }))
        else {
            return Err(Unavailable.because("this node has not yet loaded the users from the name servers"));
        };
        let Identity::User(verified) = &caller.identity else {
            return Err(Unauthenticated.because(INVALID_CREDENTIALS));
        };
        let is_valid = |current: &&Arc<Account>| {
            !current.disabled && (Arc::ptr_eq(current, verified) || current.key.is_same(&verified.key))
        };
        let account = table.accounts.get(&verified.name).filter(is_valid);
        let account = account.ok_or_else(|| Unauthenticated.because(INVALID_CREDENTIALS))?;
        match requirement.role {
            Role::Node => Err(Forbidden.because(NODES_ONLY)),
            _ if account.is_super => Ok(()),
            Role::Super => Err(Forbidden.because(format!("user {} is not a Super user", account.name))),
            Role::User => {
                requirement.permissions.iter().try_for_each(|one| self.check(caller, account, one))?;
                requirement.origin.iter().try_for_each(|topic| check_origin(caller, account, topic))
            }
        }
    }

    fn check(&self, caller: &Caller, account: &Account, permission: &Permission) -> Result<(), Denial> {
        let Permission { kind, name, actions } = permission;
        let name = if *kind == ResourceType::Cluster { &self.cluster } else { name };
        if account.allows(*kind, name, *actions, caller.address.map(|address| address.ip())) {
            return Ok(());
        }
        let name = if name.is_empty() { "*" } else { &name[..name.floor_char_boundary(RESOURCE_NAME_LIMIT)] };
        let (user, name) = (&account.name, name.escape_debug());
        Err(Forbidden.because(format!("user {user} has no permission to {actions} {kind:?}:{name}")))
    }
}

fn check_origin(caller: &Caller, account: &Account, topic: &str) -> Result<(), Denial> {
    if !account.is_denied(topic, caller.address.map(|address| address.ip())) {
        return Ok(());
    }
    let (user, topic) =
        (&account.name, topic[..topic.floor_char_boundary(RESOURCE_NAME_LIMIT)].escape_debug());
    Err(Forbidden.because(format!("user {user} is denied Topic:{topic}, from which a message originates")))
}

#[cfg(test)]
mod tests;
