//! The sections `[tls]` and `[node_tls]`.

use std::path::PathBuf;

use mq_protocol::names::NODE_CERTIFICATE_NAME;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

/// `[tls]`: encryption of the connections of clients, administrators and monitoring.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Connections to accept. `permissive` (default): plaintext and TLS on the same port, detected from the
    /// first byte. `required`: TLS only; needs `certificate` and `key`. `off`: plaintext only. Even with
    /// `required`, probes accept plaintext, gRPC on the API port does until `node_tls.mode` is `required` too, and
    /// `/metrics` does until `auth.mode` is.
    pub mode: TlsMode,
    /// Path of a PEM file with the server certificate, followed by its intermediates. If unset in
    /// `permissive` mode, the server generates a self-signed certificate in `<data>/tls`. When the file or the key
    /// changes, new connections use the new pair within 3 s.
    pub certificate: Option<PathBuf>,
    /// Path of a PEM file with the unencrypted private key. Must be set together with `certificate`.
    pub key: Option<PathBuf>,
}

impl TlsSection {
    /// Checks that the settings fit together. The error is a key and its problem.
    pub fn validate(&self) -> Result<(), (&'static str, &'static str)> {
        Err(match (self.mode, &self.certificate, &self.key) {
            (_, Some(_), None) => ("tls.key", "is not set, but `tls.certificate` is; set both or neither"),
            (_, None, Some(_)) => ("tls.certificate", "is not set, but `tls.key` is; set both or neither"),
            (TlsMode::Required, None, None) => {
                ("tls.certificate", "is not set; `tls.mode = \"required\"` needs it and `tls.key`")
            }
            (TlsMode::Off, Some(_), Some(_)) => {
                ("tls.certificate", "is set, but `tls.mode = \"off\"` uses no certificate")
            }
            _ => return Ok(()),
        })
    }
}

/// The connections that clients may open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plaintext and TLS.
    #[default]
    Permissive,
    /// TLS only.
    Required,
    /// Plaintext only.
    Off,
}

/// `[node_tls]`: mutual TLS between nodes, on the Raft port and the API port.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeTlsSection {
    /// How nodes connect to each other. `off` (default): in plaintext. `permissive`: accepts mutual TLS and
    /// plaintext, and connects in plaintext. `preferred`: accepts both, and connects with mutual TLS. `required`:
    /// mutual TLS only. There is no fallback to plaintext, so move a running cluster by one mode per rolling restart.
    pub mode: NodeTlsMode,
    /// Path of a PEM file with the certificate authorities that issue the nodes' certificates. List both the old and
    /// the new one during a rotation. Required unless the mode is `off`. When this file, the certificate or the key
    /// changes, new connections use the new files within 3 s.
    pub ca: Option<PathBuf>,
    /// Path of a PEM file with this node's certificate, followed by its intermediates. It must chain to
    /// `node_tls.ca`, have the DNS name `node_tls.name`, and allow both server and client authentication. Required
    /// unless the mode is `off`.
    pub certificate: Option<PathBuf>,
    /// Path of a PEM file with the certificate's unencrypted private key. Required unless the mode is `off`.
    pub key: Option<PathBuf>,
    /// The DNS name that marks a certificate as a node's, identical on every node. Whoever holds such a certificate
    /// may do everything. Wildcards do not match it. It is never resolved, and must not be a host name that clients
    /// connect to. Default `node.raftmq.internal`.
    pub name: String,
}

impl Default for NodeTlsSection {
    fn default() -> Self {
        let name = NODE_CERTIFICATE_NAME.to_owned();
        Self { mode: NodeTlsMode::Off, ca: None, certificate: None, key: None, name }
    }
}

impl NodeTlsSection {
    /// Checks that the settings fit together. The error is a key and its problem.
    pub fn validate(&self) -> Result<(), (&'static str, String)> {
        for (key, path) in self.files() {
            match (self.mode, path) {
                (NodeTlsMode::Off, Some(_)) => {
                    return Err((
                        key,
                        "is set, but `node_tls.mode` is `off`, which uses no files".to_owned(),
                    ));
                }
                (NodeTlsMode::Off, None) | (_, Some(_)) => {}
                (_, None) => {
                    return Err((key, "is not set; every `node_tls.mode` but `off` needs it".to_owned()));
                }
            }
        }
        if DnsName::try_from(self.name.as_str()).is_err() || self.name.ends_with('.') {
            let problem = format!("{:?} is not a DNS name such as {NODE_CERTIFICATE_NAME:?}", self.name);
            return Err(("node_tls.name", problem));
        }
        Ok(())
    }

    pub(super) fn files(&self) -> [(&'static str, Option<&PathBuf>); 3] {
        [
            ("node_tls.certificate", self.certificate.as_ref()),
            ("node_tls.key", self.key.as_ref()),
            ("node_tls.ca", self.ca.as_ref()),
        ]
    }
}

/// How nodes connect to each other, from the least to the most secure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeTlsMode {
    /// Plaintext only.
    #[default]
    Off,
    /// Accepts mutual TLS and plaintext, and connects in plaintext.
    Permissive,
    /// Accepts mutual TLS and plaintext, and connects with mutual TLS.
    Preferred,
    /// Mutual TLS only.
    Required,
}
