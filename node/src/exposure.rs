//! Startup warnings about listeners that are less protected than an operator may assume.

use std::net::ToSocketAddrs as _;

use crate::tls::{NodeTlsMode, TlsMode};

const MANUAL: &str = "docs/operations/security.md";

/// A server's listeners and what protects them.
#[derive(Debug)]
pub struct Exposure<'a> {
    /// The setting and address of each listener that `[auth]` protects.
    pub listeners: Vec<(&'a str, &'a str)>,
    /// The address of the Raft port, which `[node_tls]` protects.
    pub raft_listen: &'a str,
    /// Whether `auth.mode` is `required`.
    pub auth_required: bool,
    /// The value of `tls.mode`.
    pub tls: TlsMode,
    /// The value of `node_tls.mode`.
    pub node_tls: NodeTlsMode,
}

impl Exposure<'_> {
    /// Returns the warnings to log. May resolve host names.
    pub fn warnings(&self) -> Vec<String> {
        let raft = (self.node_tls != NodeTlsMode::Required).then_some(("raft_listen", self.raft_listen));
        let open = self.listeners.iter().copied().filter(|_| !self.auth_required).chain(raft);
        let open = open.filter(|(_, address)| !is_loopback(address));
        let open: Vec<_> = open.map(|(setting, address)| format!("{setting} = {address}")).collect();
        let mut warnings = Vec::new();
        if !open.is_empty() {
            warnings.push(format!(
                "these listeners are not on loopback and require no authentication, so anyone who reaches them has \
                 full access: {}; see {MANUAL}",
                open.join(", ")
            ));
        }
        if self.auth_required && self.tls != TlsMode::Required {
            warnings.push(format!(
                "auth.mode is `required` but tls.mode is not: whoever can read a plaintext connection can replay its \
                 signatures; see {MANUAL}"
            ));
        }
        warnings
    }
}

fn is_loopback(address: &str) -> bool {
    address.to_socket_addrs().is_ok_and(|mut all| all.all(|each| each.ip().to_canonical().is_loopback()))
}
